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

// TestLeaderThatNobodyFinds: one that is in no list any more is not to be asked next, and again and again without a pause.
func TestLeaderWithUnknownAddress(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	g := New(l, Config{})
	g.generation, g.leader, g.term = 7, 99, 3
	_, leaderKnown := g.handleLease(&protocol.LeaseResponse{Generation: 7, Leader: 99, Term: 3}, 5, 0)
	require.False(t, leaderKnown)
}

// An answer from before a member's election must not make its term count as over.
func TestResponseFromBeforeElection(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	g := New(l, Config{})
	g.generation, g.leader, g.term = 7, 5, 3
	isLeader := &protocol.LeaseResponse{Generation: 7, Leader: 5, Term: 3}
	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 2}, 5, 0)
	g.handleLease(isLeader, 5, 0)
	require.EqualValues(t, 5, g.Stats().Leader)

	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 4}, 5, 0)
	g.handleLease(isLeader, 6, 0)
	require.Zero(t, g.Stats().Leader, "it has stepped down, and another member does not know yet")

	g.leader = g.Incarnation
	g.handleLease(&protocol.LeaseResponse{Generation: 7, Term: 4}, g.Incarnation, 0)
	require.Equal(t, g.Incarnation, g.Stats().Leader, "it asked itself")
}

// TestVoterThatNobodyFinds: one that voted and is gone keeps nobody from asking the others.
func TestVoterWithUnknownAddress(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	f := renewer{Group: New(l, Config{})}
	f.voters = []uint64{99}
	_, ok := f.target()
	require.False(t, ok)
	member := protocol.NodeMeta{Member: ring.Member{Incarnation: 5}}
	f.latest = &protocol.Group{Epochs: []protocol.Epoch{{Number: 1, Members: []protocol.GroupMember{{NodeMeta: member}}}}}
	for f.failures = range 3 {
		m, ok := f.target()
		require.True(t, ok)
		require.EqualValues(t, 5, m.Incarnation)
	}
}

// A voter may be cut off before its first lease.
func TestDormantGroupKeepsItsLog(t *testing.T) {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	defer l.Tasks.Close()
	f, replica := renewer{Group: New(l, Config{})}, new(struct{ Replica })
	f.generation, f.replica, f.leaderSeenAt = 7, replica, -time.Minute
	require.False(t, f.hasGroup())
	f.Group.step(7, nil)
	require.False(t, f.hasGroup(), "another voter asks for a vote")
	f.maybeJoin(7, false)
	require.Same(t, replica, f.replica)
}
