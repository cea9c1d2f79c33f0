package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A script is a group whose members say what a test has them say.
type script struct {
	*Tracker
	group  *protocol.Group
	voters []uint64
	now    time.Duration
}

func nodeMeta(id uint64, state ring.State) *protocol.NodeMeta {
	return &protocol.NodeMeta{Member: ring.Member{Incarnation: id, State: state, Weight: 1}, ReplicationFactor: 2, Algorithm: 1}
}

// found returns a group that some members founded, of which the first leads and votes.
func newScript(ids ...uint64) *script {
	e := protocol.Epoch{Number: 1}
	for _, id := range ids {
		e.Members = append(e.Members, protocol.GroupMember{NodeMeta: *nodeMeta(id, ring.Active), Since: 1})
	}
	return &script{Tracker: NewTracker(0), group: &protocol.Group{Generation: 1, Serial: 1, Epochs: []protocol.Epoch{e}}, voters: ids[:1]}
}

// renew has members renew their leases by the present epoch, in which they have all that they hold.
func (s *script) renew(ids ...uint64) {
	number := s.group.Current().Number
	for _, id := range ids {
		s.RecordRenewal(&protocol.LeaseRequest{Epoch: number, Synced: number, Member: nodeMeta(id, ring.Active)}, s.now)
		s.RecordGrant(id, s.now)
	}
}

// pass lets time go by, and goes by what the ledger proposes. It reports whether that was anything.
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
	require.False(t, s.advance(0), "one votes and three should")
	require.Equal(t, []uint64{1, 2, 3}, s.Voters(s.group, 1, s.voters, s.now))
	s.voters = []uint64{1, 2, 3}
	require.True(t, s.advance(0))
	require.EqualValues(t, 1, s.group.FirstLeasedEpoch)
	require.False(t, s.advance(0))
}

// TestDeathAndClosing: a member that says nothing is left out, and its epoch is closed when it has no lease and the
// others have adopted the next one.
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
	require.False(t, s.group.Epochs[0].Closed, "1 and 2 go by it still")
	require.True(t, s.RecordAdoption(1, 2))
	require.False(t, s.advance(0))
	require.True(t, s.RecordAdoption(2, 2))
	require.True(t, s.advance(0))
	require.True(t, s.group.Epochs[0].Closed)
	s.renew(1, 2)
	require.True(t, s.advance(0))
	require.Len(t, s.group.Epochs, 1, "nobody lacks anything any more")

	s.RecordRenewal(&protocol.LeaseRequest{Member: nodeMeta(3, ring.Active)}, s.now)
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2, 3}, s.members())
	m := s.group.Current().Find(3)
	require.Equal(t, ring.Joining, m.State)
	require.Equal(t, s.group.Current().Number, m.Since, "it is not what it was")
	s.renew(1, 3)
	s.advance(0)
	require.Equal(t, ring.Joining, s.group.Current().Find(3).State, "2 may lack something")
	require.Len(t, s.Voters(s.group, 1, s.voters, s.now), 3, "it may vote meanwhile")
	s.RecordRenewal(&protocol.LeaseRequest{Member: nodeMeta(3, ring.Leaving)}, s.now)
	s.advance(0)
	require.Equal(t, ring.Joining, s.group.Current().Find(3).State, "one that leaves would be an owner, too")
	s.renew(1, 2, 3)
	require.True(t, s.advance(0))
	require.Equal(t, ring.Active, s.group.Current().Find(3).State)
}

// TestNextLeader: one that leads from now on knows nothing of the leases that the one before it granted.
func TestNewLeaderWaitsOutOldLeases(t *testing.T) {
	s := newScript(1, 2, 3)
	s.voters = []uint64{1, 2, 3}
	s.renew(1, 2, 3)
	s.advance(0)
	s.Tracker = NewTracker(s.now)
	s.now += LeaseTime
	s.renew(1, 2)
	require.False(t, s.advance(0), "3 may have a lease")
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
	require.True(t, stays(1, 2, 4), "the others lack what it has")
	s.renew(1, 2, 4)
	require.True(t, stays(1, 2, 3), "it votes")
	s.voters = []uint64{1, 2, 4}
	require.True(t, s.advance(0))
	require.Equal(t, []uint64{1, 2, 4}, s.members())
}

func TestVoters(t *testing.T) {
	for _, c := range []struct {
		zones string // of members 1, 2 and so on; " ": none
		now   []uint64
		want  []uint64
	}{
		{" ", []uint64{1}, []uint64{1}},
		{"  ", []uint64{2}, []uint64{2}},
		{"  ", []uint64{1, 2}, []uint64{2}}, // the last of those that vote leads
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

// Their heirs may be about to join.
func TestNoRemovalWhileAllMembersLeave(t *testing.T) {
	s := newScript(1, 2, 3)
	for _, id := range s.members() {
		s.RecordRenewal(&protocol.LeaseRequest{Epoch: 1, Synced: 1, Member: nodeMeta(id, ring.Leaving)}, s.now)
	}
	s.advance(0)
	s.advance(0)
	require.Equal(t, []uint64{1, 2, 3}, s.members())
}
