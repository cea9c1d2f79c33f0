package group

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
)

// TestLeaderWithUnknownAddress checks that a leader missing from the view and
// from all epochs counts as unknown. Otherwise the renewer would retry in a
// tight loop.
func TestLeaderWithUnknownAddress(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	g := New(l, Config{})
	g.generation, g.leader, g.term = 7, 99, 3
	_, leaderKnown := g.handleLease(&protocol.LeaseResponse{Generation: 7, Leader: 99, Term: 3}, 5, 0)
	require.False(t, leaderKnown)
}

// TestResponseFromBeforeElection checks that a response sent before a member
// was elected does not invalidate that member's term.
func TestResponseFromBeforeElection(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	g := New(l, Config{})
	g.generation, g.leader, g.term = 7, 5, 3
	lease := &protocol.LeaseResponse{Generation: 7, Leader: 5, Term: 3}
	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 2}, 5, 0)
	g.handleLease(lease, 5, 0)
	require.EqualValues(t, 5, g.Stats().Leader)

	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 4}, 5, 0)
	g.handleLease(lease, 6, 0)
	require.Zero(t, g.Stats().Leader, "a stale response must not restore a leader that stepped down")

	g.leader = g.Incarnation
	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 4}, g.Incarnation, 0)
	require.Equal(t, g.Incarnation, g.Stats().Leader, "a member's own response must not depose it")
}

// TestVoterWithUnknownAddress checks that a voter whose address is unknown does
// not prevent lease requests to the other members.
func TestVoterWithUnknownAddress(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	f := renewer{Group: New(l, Config{})}
	f.voters = []uint64{99}
	_, ok := f.target()
	require.False(t, ok)
	member := protocol.NodeMeta{Member: ring.Member{Incarnation: 5}}
	f.latest = &protocol.Group{
		Epochs: []protocol.Epoch{{Number: 1, Members: []protocol.GroupMember{{NodeMeta: member}}}},
	}
	for f.failures = range 3 {
		m, ok := f.target()
		require.True(t, ok)
		require.EqualValues(t, 5, m.Incarnation)
	}
}

// TestDormantGroupKeepsItsLog checks that a voter that is partitioned before
// its first lease still has its log when it rejoins the group.
func TestDormantGroupKeepsItsLog(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	f, replica := renewer{Group: New(l, Config{})}, new(struct{ Replica })
	f.generation, f.replica, f.leaderSeenAt = 7, replica, -time.Minute
	require.False(t, f.hasGroup())
	f.Group.step(7, nil)
	require.False(t, f.hasGroup(), "a Raft message must not revive a dormant group")
	f.maybeJoin(7, false)
	require.Same(t, replica, f.replica)
}
