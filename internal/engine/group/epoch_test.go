package group

import (
	"cmp"
	"slices"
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
		Member:            ring.Member{Incarnation: id, State: state, Weight: 1},
		ReplicationFactor: 2,
		Algorithm:         1,
	}
}

// newState returns the first state of a group in which all members vote.
func newState(ids ...uint64) *protocol.Group {
	g := &protocol.Group{Generation: 1, Serial: 1, GroupSettings: defaults, Epochs: []protocol.Epoch{{Number: 1}}}
	for _, id := range ids {
		m := protocol.GroupMember{NodeMeta: *nodeMeta(id, ring.Active), Since: 1}
		g.Epochs[0].Members = append(g.Epochs[0].Members, m)
		g.Voters = append(g.Voters, protocol.Voter{Member: process(m.Member)})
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

// request records a lease request from a member that is synced in the current
// epoch, and returns the duration of the lease that it is granted.
func (s *script) request(id uint64, state ring.State) time.Duration {
	number := s.group.Current().Number
	s.RecordRenewal(&protocol.LeaseRequest{
		Epoch: number, Synced: number, SyncAttempted: number,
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
	for _, m := range s.group.Current().Members {
		ids = append(ids, m.Incarnation)
	}
	return ids
}

// TestDeadMemberIsRemovedAndEpochClosed checks that an unresponsive member is
// removed, and that its epoch is closed once its lease has expired and the
// other members have adopted the next epoch.
func TestDeadMemberIsRemovedAndEpochClosed(t *testing.T) {
	s := newScript(1, 2, 3)
	s.renew(1, 2, 3)
	s.advance(0)
	for range 4 {
		s.now += DefaultLease / 3
		s.renew(1, 2)
	}
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2}, s.members())
	require.False(t, s.group.Epochs[0].Closed, "members 1 and 2 still use the first epoch")
	require.True(t, s.RecordAdoption(1, 2))
	require.False(t, s.advance(0))
	require.True(t, s.RecordAdoption(2, 2))
	require.True(t, s.advance(0))
	require.True(t, s.group.Epochs[0].Closed)
	s.renew(1, 2)
	require.True(t, s.advance(0))
	require.Len(t, s.group.Epochs, 1, "closed epochs are dropped once all members are synced")

	s.RecordRenewal(&protocol.LeaseRequest{Member: nodeMeta(3, ring.Active)}, s.now)
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2, 3}, s.members())
	m := s.group.Current().Find(3)
	require.Equal(t, ring.Joining, m.State)
	require.Equal(t, s.group.Current().Number, m.Since, "a readmitted member counts as new")
	s.renew(1, 3)
	s.advance(0)
	require.Equal(t, ring.Joining, s.group.Current().Find(3).State, "member 2 is not synced yet")
	s.RecordRenewal(&protocol.LeaseRequest{Member: nodeMeta(3, ring.Leaving)}, s.now)
	s.advance(0)
	require.Equal(t, ring.Joining, s.group.Current().Find(3).State, "Leaving would also make the joiner an owner")
	s.renew(1, 2, 3)
	require.True(t, s.advance(0))
	require.Equal(t, ring.Active, s.group.Current().Find(3).State)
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

// TestLeaving checks that a leaving member is removed only after it has lost its
// vote and the other members are synced.
func TestLeaving(t *testing.T) {
	for _, syncFirst := range []bool{false, true} {
		s := newScript(1, 2, 3, 4)
		s.renew(1, 2, 3, 4)
		s.request(3, ring.Leaving)
		require.True(t, s.advance(0))
		require.Equal(t, ring.Leaving, s.group.Current().Find(3).State)
		require.Equal(t, []uint64{1, 2, 4}, targetVoters(s.group.Voters))
		steps := []func(){func() { s.raft.Voters = []uint64{1, 2, 4} }, func() { s.renew(1, 2, 4) }}
		if syncFirst {
			slices.Reverse(steps)
		}
		for _, step := range steps {
			require.Equal(t, []uint64{1, 2, 3, 4}, s.members())
			step()
			s.advance(0)
			s.advance(0)
		}
		require.Equal(t, []uint64{1, 2, 4}, s.members())
	}
}

// TestNoRemovalWhileAllMembersLeave checks that no member is removed while all
// members are leaving, since their successors may be about to join.
func TestNoRemovalWhileAllMembersLeave(t *testing.T) {
	s := newScript(1, 2, 3)
	for _, id := range s.members() {
		s.RecordRenewal(&protocol.LeaseRequest{Epoch: 1, Synced: 1, Member: nodeMeta(id, ring.Leaving)}, s.now)
	}
	s.advance(0)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3}, s.members())
}
