package group

import (
	"cmp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// newExpiryScript returns a script whose members have a DeadAfter of one minute.
func newExpiryScript(minMembers int, ids ...uint64) *script {
	s := newScript(ids...)
	s.group.MinMembers, s.group.DeadAfter = minMembers, time.Minute
	return s
}

// runUnsynced lets d pass while the given members renew their leases but cannot sync.
func (s *script) runUnsynced(d time.Duration, ids ...uint64) {
	for end := s.now + d; s.now < end; s.advance(DefaultLease / 4) {
		for _, id := range ids {
			s.RecordRenewal(&protocol.LeaseRequest{
				Epoch: s.group.Current().Number, Member: nodeMeta(id, ring.Active),
				Settings: cmp.Or(s.settings[id], s.group.GroupSettings),
			}, s.now)
		}
		s.raft.Voters = targetVoters(s.group.Voters)
	}
}

func TestExpiryCountsPerMember(t *testing.T) {
	s := newExpiryScript(2, 1, 2, 3, 4, 5)
	s.runUnsynced(30*time.Second, 1, 2, 3, 4)
	s.runUnsynced(29*time.Second, 1, 2, 3)
	require.Empty(t, s.group.Expired)
	epoch := s.group.Current().Number
	s.runUnsynced(5*time.Second, 1, 2, 3)
	require.Equal(t, []protocol.Expiry{{Incarnation: 5, Epoch: epoch + 1}}, s.group.Expired)
	require.Equal(t, []uint64{1, 2, 3, 4}, s.raft.Voters)
	s.runUnsynced(time.Second, 1, 2, 3, 5)
	require.Equal(t, []protocol.Expiry{{Incarnation: 5, Epoch: epoch + 1, Returned: true}}, s.group.Expired)
}

func TestExpiryKeepsEnoughVoters(t *testing.T) {
	for minMembers, voters := range map[int]int{1: 3, 4: 4} {
		s := newExpiryScript(minMembers, 1, 2, 3, 4, 5)
		s.runUnsynced(2*time.Minute, 1, 2, 3)
		s.runUnsynced(2*time.Minute, 1, 2)
		require.Len(t, s.group.Voters, voters)
		require.Empty(t, s.group.Dead, "an expiry is no proof of death")
	}
}

func TestExpiryStartsAgain(t *testing.T) {
	for name, interrupt := range map[string]func(*script){
		"new leader":    func(s *script) { s.Tracker = NewTracker(s.now) },
		"paused leader": func(s *script) { s.now += time.Hour },
	} {
		s := newExpiryScript(2, 1, 2, 3)
		s.runUnsynced(50*time.Second, 1, 2)
		interrupt(s)
		s.runUnsynced(50*time.Second, 1, 2)
		require.Empty(t, s.group.Expired, name)
		s.runUnsynced(15*time.Second, 1, 2)
		require.True(t, s.group.HasGivenUp(3), name)
	}
}

func TestExpiryUsesLargestSetting(t *testing.T) {
	for _, largest := range []time.Duration{time.Hour, -1} {
		s := newExpiryScript(2, 1, 2, 3)
		s.settings[1], s.settings[2] = s.group.GroupSettings, s.group.GroupSettings
		s.settings[3] = Settings{MinMembers: 2, Lease: DefaultLease, DeadAfter: largest}
		s.runUnsynced(time.Second, 1, 2, 3)
		s.runUnsynced(10*time.Minute, 1, 2)
		require.Empty(t, s.group.Expired)
	}
}

func TestMissedLeasesLeaveTwoMembers(t *testing.T) {
	s := newScript(1, 2, 3)
	s.runUnsynced(3*time.Second, 1, 2)
	s.runUnsynced(3*time.Second, 1)
	require.Equal(t, []uint64{1, 2}, s.members())
	s.runUnsynced(3*time.Second, 1, 3)
	require.Equal(t, []uint64{1, 3}, s.members())
}
