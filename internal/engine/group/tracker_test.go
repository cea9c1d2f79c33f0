package group

import (
	"cmp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A script drives a Tracker with scripted lease requests and a manual clock.
type script struct {
	*Tracker
	group    *protocol.Group
	raft     Status
	settings map[uint64]Settings // members that do not use the default settings
	now      time.Duration
}

var defaults = Settings{MinMembers: 1, Lease: DefaultLease}

func nodeMeta(id uint64, state ring.State) *protocol.NodeMeta {
	return &protocol.NodeMeta{
		Incarnation: id, State: state, Weight: 1,
		ReplicationFactor: 2,
		Algorithm:         1,
	}
}

// newState returns the first state of a group in which all members vote.
func newState(ids ...uint64) *protocol.Group {
	g := &protocol.Group{Generation: 1, Serial: 1, GroupSettings: defaults, Epoch: 1}
	for _, id := range ids {
		m := ring.Member{Incarnation: id}
		g.Members = append(g.Members, m)
		g.Voters = append(g.Voters, protocol.Voter{Member: m})
	}
	return g
}

// newScript returns a script for a new group with the given members. All of
// them vote, and the first is the leader.
func newScript(ids ...uint64) *script {
	return &script{
		Tracker: NewTracker(0), group: newState(ids...),
		raft: Status{Leader: ids[0], Voters: ids}, settings: make(map[uint64]Settings),
	}
}

// request records a lease request from a member, and returns the duration of the
// lease that it is granted.
func (s *script) request(id uint64, state ring.State) time.Duration {
	s.RecordRenewal(&protocol.ConsensusLeaseRequest{
		Settings: cmp.Or(s.settings[id], defaults), Member: nodeMeta(id, state),
	}, s.now)
	return s.Grant(s.group, id, s.now)
}

// renew renews the leases of the given members.
func (s *script) renew(ids ...uint64) {
	for _, id := range ids {
		s.request(id, ring.Active)
	}
}

// advance moves the clock forward by d and commits the tracker's next proposal.
// It reports whether there was a proposal.
func (s *script) advance(d time.Duration) bool {
	s.now += d
	next := s.Next(s.group, s.raft, s.now)
	if next != nil {
		s.group = next
	}
	return next != nil
}

func (s *script) members() (ids []uint64) {
	for _, m := range s.group.Members {
		ids = append(ids, m.Incarnation)
	}
	return ids
}

func TestSilentMemberIsRemovedUntilItReturns(t *testing.T) {
	s := newScript(1, 2, 3)
	s.run(2*DefaultLease, 1, 2)
	require.Equal(t, []uint64{1, 2}, s.members())
	s.run(DefaultLease, 1, 2, 3)
	require.Equal(t, []uint64{1, 2, 3}, s.members())
	require.EqualValues(t, 3, s.group.Epoch)
}

func TestSmallestCapacityApplies(t *testing.T) {
	s := newScript(1, 2)
	report := func(id uint64, capacity int64) int64 {
		q := protocol.ConsensusLeaseRequest{Settings: defaults, Capacity: capacity, Member: nodeMeta(id, ring.Active)}
		s.RecordRenewal(&q, 0)
		s.advance(0)
		return s.group.Capacity
	}
	s.group.Capacity = 100
	require.EqualValues(t, 100, report(1, 300), "member 2 has not reported to this leader")
	require.EqualValues(t, 200, report(2, 200))
	require.EqualValues(t, 50, report(3, 50))
	require.EqualValues(t, 200, report(3, 400))
}

// TestNewLeaderWaitsOutOldLeases checks that a new leader removes no member
// until all leases granted by its predecessor have expired.
func TestNewLeaderWaitsOutOldLeases(t *testing.T) {
	s := newScript(1, 2, 3)
	s.renew(1, 2, 3)
	s.advance(0)
	s.Tracker = NewTracker(s.now)
	s.now += DefaultLease
	s.renew(1, 2)
	require.False(t, s.advance(0), "member 3 may still have a lease")
	require.True(t, s.advance(leaseExpiry(DefaultLease)-DefaultLease))
	require.Equal(t, []uint64{1, 2}, s.members())
}

func TestLeavingMemberStaysWhileItVotes(t *testing.T) {
	s := newScript(1, 2, 3, 4)
	s.renew(1, 2, 4)
	s.request(3, ring.Leaving)
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2, 4}, s.voters())
	require.False(t, s.advance(0))
	require.True(t, s.group.HasMember(3))
	s.run(DefaultLease/2, 1, 2, 4)
	require.False(t, s.group.Lists(3))
}

// TestNoRemovalWhileAllMembersLeave checks that no member is removed while all
// members are leaving, since their successors may be about to join.
func TestNoRemovalWhileAllMembersLeave(t *testing.T) {
	s := newScript(1, 2, 3)
	for _, id := range s.members() {
		s.RecordRenewal(&protocol.ConsensusLeaseRequest{Member: nodeMeta(id, ring.Leaving)}, s.now)
	}
	s.advance(0)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3}, s.members())
}
