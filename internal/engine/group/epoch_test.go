package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A script drives a Tracker with scripted lease requests and a manual clock.
type script struct {
	*Tracker
	group  *protocol.Group
	voters []uint64
	now    time.Duration
}

func nodeMeta(id uint64, state ring.State) *protocol.NodeMeta {
	return &protocol.NodeMeta{
		Member:            ring.Member{Incarnation: id, State: state, Weight: 1},
		ReplicationFactor: 2,
		Algorithm:         1,
	}
}

// newScript returns a script for a new group with the given members. The first
// member is the leader and only voter.
func newScript(ids ...uint64) *script {
	e := protocol.Epoch{Number: 1}
	for _, id := range ids {
		e.Members = append(e.Members, protocol.GroupMember{NodeMeta: *nodeMeta(id, ring.Active), Since: 1})
	}
	return &script{
		Tracker: NewTracker(0),
		group:   &protocol.Group{Generation: 1, Serial: 1, Epochs: []protocol.Epoch{e}},
		voters:  ids[:1],
	}
}

// renew renews the leases of the given members, which report being synced in
// the current epoch.
func (s *script) renew(ids ...uint64) {
	number := s.group.Current().Number
	for _, id := range ids {
		s.RecordRenewal(&protocol.LeaseRequest{Epoch: number, Synced: number, Member: nodeMeta(id, ring.Active)}, s.now)
		s.RecordGrant(id, s.now)
	}
}

// advance moves the clock forward by d and commits the tracker's next proposal.
// It reports whether there was a proposal.
func (s *script) advance(d time.Duration) bool {
	s.now += d
	next := s.Next(s.group, s.voters, s.now)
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

func TestOpen(t *testing.T) {
	s := newScript(1, 2, 3)
	s.renew(1, 2, 3)
	require.False(t, s.advance(0), "no leases until there are three voters")
	require.Equal(t, []uint64{1, 2, 3}, s.Voters(s.group, 1, s.voters, s.now))
	s.voters = []uint64{1, 2, 3}
	require.True(t, s.advance(0))
	require.EqualValues(t, 1, s.group.FirstLeasedEpoch)
	require.False(t, s.advance(0))
}

// TestDeadMemberIsRemovedAndEpochClosed checks that an unresponsive member is
// removed, and that its epoch is closed once its lease has expired and the
// other members have adopted the next epoch.
func TestDeadMemberIsRemovedAndEpochClosed(t *testing.T) {
	s := newScript(1, 2, 3)
	s.voters = []uint64{1, 2, 3}
	s.renew(1, 2, 3)
	s.advance(0)
	for range 4 {
		s.now += LeaseTime / 3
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
	require.Len(t, s.Voters(s.group, 1, s.voters, s.now), 3, "a synced joiner may vote")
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
	s.voters = []uint64{1, 2, 3}
	s.renew(1, 2, 3)
	s.advance(0)
	s.Tracker = NewTracker(s.now)
	s.now += LeaseTime
	s.renew(1, 2)
	require.False(t, s.advance(0), "member 3 may still have a lease")
	require.True(t, s.advance(LeaseExpiry-LeaseTime))
	require.Equal(t, []uint64{1, 2}, s.members())
}

func TestLeaving(t *testing.T) {
	s := newScript(1, 2, 3, 4)
	s.voters = []uint64{1, 2, 3}
	s.renew(1, 2, 3, 4)
	s.advance(0)
	s.RecordRenewal(&protocol.LeaseRequest{Epoch: 1, Synced: 1, Member: nodeMeta(3, ring.Leaving)}, s.now)
	require.True(t, s.advance(0))
	require.Equal(t, ring.Leaving, s.group.Current().Find(3).State)
	require.Equal(t, []uint64{1, 2, 4}, s.Voters(s.group, 1, s.voters, s.now))
	stays := func(voters ...uint64) bool {
		next := s.Next(s.group, voters, s.now)
		return next == nil || next.Current().Find(3) != nil
	}
	require.True(t, stays(1, 2, 4), "the other members are not synced yet")
	s.renew(1, 2, 4)
	require.True(t, stays(1, 2, 3), "member 3 is still a voter")
	s.voters = []uint64{1, 2, 4}
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2, 4}, s.members())
}

func TestVoters(t *testing.T) {
	for _, c := range []struct {
		zones string // one zone letter per member, or a space for no zone
		now   []uint64
		want  []uint64
	}{
		{" ", []uint64{1}, []uint64{1}},
		{"  ", []uint64{2}, []uint64{2}},
		{"  ", []uint64{1, 2}, []uint64{2}}, // the last voter listed is the leader
		{"   ", []uint64{2}, []uint64{1, 2, 3}},
		{"      ", []uint64{4, 5, 6}, []uint64{4, 5, 6}},
		{"       ", []uint64{4, 5, 6}, []uint64{1, 2, 4, 5, 6}},
		{"aaabbc", []uint64{1, 2, 3}, []uint64{3, 4, 6}},
		{"aabb", []uint64{2, 3, 4}, []uint64{2, 3, 4}},
	} {
		ids := make([]uint64, len(c.zones))
		for i := range ids {
			ids[i] = uint64(i + 1)
		}
		s := newScript(ids...)
		for i := range s.group.Epochs[0].Members {
			if zone := c.zones[i : i+1]; zone != " " {
				s.group.Epochs[0].Members[i].Zone = zone
			}
		}
		require.Equal(t, c.want, s.Voters(s.group, c.now[len(c.now)-1], c.now, 0), c.zones)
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
