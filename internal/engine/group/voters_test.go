package group

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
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
	s.group.Voters = s.group.Voters[:count]
	s.raft.Voters = s.raft.Voters[:count]
}

// newScriptWithMinimum returns a script in which members 1 to 9 have the given
// MinMembers.
func newScriptWithMinimum(minMembers int, ids ...uint64) *script {
	s := newScript(ids...)
	s.group.MinMembers = minMembers
	for _, id := range upTo(9) {
		s.settings[id] = s.group.GroupSettings
	}
	return s
}

// upTo returns the IDs from 1 to last.
func upTo(last int) []uint64 { return []uint64{1, 2, 3, 4, 5, 6, 7, 8, 9}[:last:last] }

// leave is like run, but the member leaver reports that it is leaving.
func (s *script) leave(d time.Duration, leaver uint64, ids ...uint64) {
	for end := s.now + d; s.now < end; {
		s.request(leaver, ring.Leaving)
		s.run(DefaultLease/10, ids...)
	}
}

// votersByMinMembers lists the number of voters in groups of one to nine members.
var votersByMinMembers = map[int][]int{
	1: {1, 1, 3, 3, 5, 5, 7, 7, 7},
	2: {1, 2, 3, 3, 5, 5, 7, 7, 7},
	3: {1, 2, 3, 3, 5, 5, 7, 7, 7},
	4: {1, 2, 3, 4, 5, 5, 7, 7, 7},
	8: {1, 2, 3, 4, 5, 6, 7, 7, 7},
}

func TestVotersGrowToOddNumberOrMinMembers(t *testing.T) {
	for minMembers, counts := range votersByMinMembers {
		oneAtATime := newScriptWithMinimum(minMembers, 1)
		for i, count := range counts {
			together := newScriptWithMinimum(minMembers, 1)
			for _, s := range []*script{oneAtATime, together} {
				s.run(2*time.Second, upTo(i+1)...)
				require.Equal(t, upTo(count), s.voters(), "%d members, MinMembers %d", i+1, minMembers)
			}
		}
	}
}

func TestNewGroupHasOddNumberOfVotersOrMinMembers(t *testing.T) {
	for minMembers, counts := range votersByMinMembers {
		r := recovery{settings: Settings{MinMembers: minMembers}}
		for i, count := range counts {
			// The coordinator is the youngest process, as after a recovery from its log.
			r.members = append(r.members, statusOf(uint64(9-i), nil))
			for _, base := range []*protocol.Group{nil, newState(9)} {
				first := r.firstState(base, time.Now())
				require.Len(t, first.Members, i+1)
				require.Equal(t, upTo(9)[9-count:], targetVoters(first.Voters), "MinMembers %d", minMembers)
			}
		}
	}
}

// Neither the choice of new voters nor a later move of a vote may give the majority
// to as many new members as there are old members.
func TestZonesDoNotGiveNewMembersTheMajority(t *testing.T) {
	for _, zones := range []string{"aabc", "aaabcd"} {
		ids := upTo(len(zones))
		s := newScript(ids...)
		for i := range ids {
			s.group.Members[i].Zone = zones[i : i+1]
			s.group.Voters[i].Zone = zones[i : i+1]
		}
		s.limitVoters(1)
		s.run(2*time.Second, ids...)
		require.Equal(t, upTo(len(zones)-1), s.voters(), zones)
	}
}

func TestCrashedMemberWithoutVoteChangesNoVoter(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(2*time.Second, 1, 2, 3, 4)
	s.run(2*time.Second, 1, 2, 3)
	require.False(t, s.group.Lists(4))
	s.run(2*time.Second, 1, 2, 3, 5)
	require.Equal(t, upTo(3), s.voters())
}

func TestLeavingVoterHandsOverItsVote(t *testing.T) {
	for _, voters := range []int{1, 3} {
		s := newScript(upTo(voters)...)
		s.run(time.Second, upTo(voters+1)...)
		staying := upTo(voters + 1)[1:]
		s.leave(DefaultLease/10, 1, staying...)
		require.Equal(t, staying, s.voters(), "one change should move the vote")
	}
}

func TestBlockedLeaveRemovesSilentVoters(t *testing.T) {
	for name, tc := range map[string]struct {
		voters           int
		responsive, want []uint64 // Voter 2 leaves.
	}{
		"one of three lost":   {3, []uint64{1}, []uint64{1}},
		"two of five lost":    {5, []uint64{1, 3}, []uint64{1, 3}},
		"a majority remains":  {5, []uint64{1, 3, 4}, []uint64{1, 3, 4, 5}},
		"a majority of three": {4, []uint64{1, 3}, []uint64{1, 3, 4}},
		"no responsive voter": {3, nil, []uint64{1, 2, 3}},
	} {
		s := newScript(upTo(tc.voters)...)
		s.run(10*time.Second, append(tc.responsive, 2)...)
		require.Equal(t, upTo(tc.voters), s.voters(), name)
		s.leave(DefaultLease/10, 2, tc.responsive...)
		require.Equal(t, tc.want, s.voters(), name)
		s.leave(time.Second, 2, tc.responsive...)
		require.Equal(t, tc.want, s.voters(), name)
		require.Empty(t, s.group.Dead, "silence is no proof of death")
	}
}

func TestBlockedLeaveWaitsForFiveSecondsOfSilence(t *testing.T) {
	for name, interrupt := range map[string]func(*script){
		"renewal":       func(s *script) { s.renew(3); s.run(DefaultLease/2, 1, 2) },
		"new leader":    func(s *script) { s.Tracker = NewTracker(s.now) },
		"paused leader": func(s *script) { s.now += time.Hour },
	} {
		s := newScript(1, 2, 3)
		s.run(10*time.Second, 1, 2)
		interrupt(s)
		s.leave(4*time.Second, 2, 1)
		require.Equal(t, upTo(3), s.voters(), name)
		s.leave(2*time.Second, 2, 1)
		require.Equal(t, upTo(1), s.voters(), name)
	}
}

// The leader may still propose a state just after it has lost its quorum.
func TestSilentVotersStayUnlessVoterLeaves(t *testing.T) {
	s := newScript(1, 2, 3, 4, 5)
	s.run(10*time.Second, 1, 2, 3)
	s.leave(2*time.Second, 6, 1, 2) // Member 6 has no vote.
	require.Equal(t, upTo(5), s.voters())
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

// TestNewMemberTakesSilentVotersPlace checks that members that arrive just
// after a voter has failed replace that voter instead of enlarging the quorum.
func TestNewMemberTakesSilentVotersPlace(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(time.Second, 1, 2, 3)
	s.run(4*time.Second, 1, 2, 4, 5)
	require.Equal(t, []uint64{1, 2, 3}, s.voters())
	s.run(2*time.Second, 1, 2, 4, 5)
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
	s := newScript(1, 2, 3, 4, 5)
	s.limitVoters(3)
	s.renew(1, 2, 3, 4, 5)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3, 4, 5}, s.voters())
	for range 20 { // Member 5 fails before Raft has added it.
		s.renew(1, 2, 3, 4)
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
			s.group.Members[i].Zone = zones[i : i+1]
			s.group.Voters[i].Zone = zones[i : i+1]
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

func TestSettledWithoutVote(t *testing.T) {
	s := newScript(1, 2, 3)
	settled := func() bool { return s.Settled(s.group, 4, 1, s.now) }
	s.run(time.Second, 1, 2, 3)
	s.run(DefaultLease/2, 1, 2, 4)
	require.False(t, settled(), "voter 3 may have failed just before member 4 arrived")
	s.run(DefaultLease/10, 1, 2, 3, 4)
	require.True(t, settled())
	require.Equal(t, upTo(3), s.voters())
	s.run(2*time.Second, 1, 2, 4)
	require.False(t, settled(), "member 4 has to replace voter 3")
}
