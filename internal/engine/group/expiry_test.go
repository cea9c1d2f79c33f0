package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// newExpiryScript returns a script whose members have a DeadAfter of one minute.
func newExpiryScript(minMembers int, ids ...uint64) *script {
	s := newScript(ids...)
	s.group.MinMembers = minMembers
	s.group.DeadAfter = time.Minute
	for _, id := range ids {
		s.settings[id] = s.group.GroupSettings
	}
	return s
}

func TestExpiryCountsPerMember(t *testing.T) {
	s := newExpiryScript(2, 1, 2, 3, 4, 5)
	s.run(30*time.Second, 1, 2, 3, 4)
	s.run(29*time.Second, 1, 2, 3)
	require.Len(t, s.group.Voters, 5)
	s.run(5*time.Second, 1, 2, 3)
	require.Equal(t, []uint64{1, 2, 3, 4}, s.raft.Voters)
	s.run(time.Second, 1, 2, 3, 5)
	require.True(t, s.group.HasMember(5), "an expired voter may return")
}

func TestExpiryKeepsEnoughVoters(t *testing.T) {
	for minMembers, voters := range map[int]int{1: 3, 4: 4} {
		s := newExpiryScript(minMembers, 1, 2, 3, 4, 5)
		s.run(2*time.Minute, 1, 2, 3)
		s.run(2*time.Minute, 1, 2)
		require.Len(t, s.group.Voters, voters)
		require.Empty(t, s.group.Dead, "an expiry is no proof of death")
	}
}

func TestExpiryStartsAgain(t *testing.T) {
	for name, interrupt := range map[string]func(*script){
		"new leader":    func(s *script) { s.Tracker = NewTracker(s.now) },
		"paused leader": func(s *script) { s.now += time.Hour },
	} {
		s := newExpiryScript(2, 1, 2, 3, 4)
		s.run(50*time.Second, 1, 2, 4)
		interrupt(s)
		s.run(50*time.Second, 1, 2, 4)
		require.True(t, s.group.HasVoter(3), name)
		s.run(15*time.Second, 1, 2, 4)
		require.False(t, s.group.HasVoter(3), name)
	}
}

func TestExpiryUsesLargestSetting(t *testing.T) {
	for _, largest := range []time.Duration{time.Hour, -1} {
		s := newExpiryScript(2, 1, 2, 3, 4)
		s.settings[3] = Settings{MinMembers: 2, Lease: DefaultLease, DeadAfter: largest}
		s.run(time.Second, 1, 2, 3)
		s.run(10*time.Minute, 1, 2, 4)
		require.True(t, s.group.HasVoter(3))
	}
}
