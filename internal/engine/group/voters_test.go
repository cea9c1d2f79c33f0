package group

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
)

// run lets d pass while the given members renew their leases. Raft completes
// each change of voters at once.
func (s *script) run(d time.Duration, ids ...uint64) {
	for end := s.now + d; s.now < end; {
		s.renew(ids...)
		s.advance(DefaultLease / 10)
		s.raft.Voters = s.voters()
	}
}

func (s *script) voters() []uint64 { return targetVoters(s.group.Voters) }

// limitVoters takes the vote from all but the first count members.
func (s *script) limitVoters(count int) {
	s.group.Voters, s.raft.Voters = s.group.Voters[:count], s.raft.Voters[:count]
}

func TestEveryMemberVotesUpToSeven(t *testing.T) {
	s := newScript(1)
	s.run(2*time.Second, 1, 2, 3, 4)
	require.Equal(t, []uint64{1, 2, 3, 4}, s.voters())
	s.run(2*time.Second, 1, 2, 3, 4, 5, 6, 7, 8, 9)
	require.Equal(t, []uint64{1, 2, 3, 4, 5, 6, 7}, s.voters())
}

func TestUnresponsiveVoterKeepsItsVote(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(time.Minute, 1, 2)
	require.Equal(t, []uint64{1, 2}, s.members())
	require.Equal(t, []uint64{1, 2, 3}, s.voters())
	s.RecordDeath(3)
	s.run(time.Second, 1, 2)
	require.Equal(t, []uint64{1, 2}, s.voters())
}

// TestNewMemberTakesSilentVotersPlace checks that a member that arrives just
// after a voter has failed replaces that voter instead of enlarging the quorum.
func TestNewMemberTakesSilentVotersPlace(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(time.Second, 1, 2, 3)
	s.run(4*time.Second, 1, 2, 4)
	require.Equal(t, []uint64{1, 2, 3}, s.voters())
	s.run(2*time.Second, 1, 2, 4)
	require.Equal(t, []uint64{1, 2, 4}, s.voters())
}

func TestVotersDoNotShrinkIntoQuorumLoss(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(2*time.Second, 1, 2)
	s.request(2, ring.Leaving)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3}, s.voters(), "members 1 and 3 would have no quorum")
}

func TestStuckChangeIsAbandoned(t *testing.T) {
	s := newScript(1, 2, 3, 4)
	s.limitVoters(3)
	s.renew(1, 2, 3, 4)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3, 4}, s.voters())
	for range 20 { // Member 4 fails before Raft has added it.
		s.renew(1, 2, 3)
		s.advance(DefaultLease / 10)
	}
	require.Equal(t, newState(1, 2, 3).Voters, s.group.Voters)
}

func TestVotersSpreadOverZones(t *testing.T) {
	for zones, want := range map[string][]uint64{
		"aaaaaaabc": {1, 4, 5, 6, 7, 8, 9}, // The leader keeps its vote.
		"aaaabbbb":  {1, 2, 3, 4, 5, 6, 7},
		"aaaabbbac": {1, 3, 4, 5, 6, 7, 9},
	} {
		ids := []uint64{1, 2, 3, 4, 5, 6, 7, 8, 9}[:len(zones)]
		s := newScript(ids...)
		for i := range ids {
			s.group.Members[i].Zone, s.group.Voters[i].Zone = zones[i:i+1], zones[i:i+1]
		}
		s.limitVoters(maxVoters)
		s.run(2*time.Second, ids...)
		require.Equal(t, want, s.voters(), zones)
	}
}

func TestSettled(t *testing.T) {
	s := newScript(1, 2, 3)
	settled := func(id uint64) bool { return s.Settled(s.group, id, 1, s.now) }
	s.run(time.Second, 1, 2, 3)
	require.True(t, settled(1))
	for !slices.Contains(s.voters(), 4) {
		require.Less(t, s.now, time.Minute)
		s.renew(1, 2, 4)
		require.False(t, settled(4), "member 4 has not replaced the failed voter")
		s.advance(DefaultLease / 10)
	}
	require.False(t, settled(4), "Raft has not been reconfigured")
	s.run(time.Second, 1, 2, 4)
	require.True(t, settled(4))
}
