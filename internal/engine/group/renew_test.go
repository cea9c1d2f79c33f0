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

// newIdleGroup returns a Group that is not running and has an empty view. Its
// latest state is the given state, which may be nil.
func newIdleGroup(t *testing.T, state *protocol.Group) *Group {
	l := local.New(local.Options{Interval: time.Second, Timeout: 5 * time.Second, Clock: clock.NewSystem()})
	t.Cleanup(l.Tasks.Close)
	l.View.Swap(cluster.Next(nil, nil, time.Now(), time.Second))
	g := New(l, Config{
		Settings:  defaults,
		NodeMeta:  func() *protocol.NodeMeta { return nodeMeta(l.Incarnation, ring.Active) },
		OnJoin:    func() {},
		Capacity:  func() int64 { return 0 },
		OnDiscard: func(uint64) {},
	})
	g.latest = state
	return g
}

// TestLeaderWithUnknownAddress checks that a leader missing from the view and
// from the group state counts as unknown. Otherwise the renewer would retry in a
// tight loop.
func TestLeaderWithUnknownAddress(t *testing.T) {
	g := newIdleGroup(t, newState(5))
	g.leader = 99
	g.term = 3
	_, leaderKnown := g.handleLease(&protocol.ConsensusLeaseResponse{Generation: 1, Leader: 99, Term: 3}, 5, 0)
	require.False(t, leaderKnown)
}

// TestResponseFromBeforeElection checks that a response sent before a member
// was elected does not invalidate that member's term.
func TestResponseFromBeforeElection(t *testing.T) {
	g := newIdleGroup(t, newState(5, 6))
	g.leader = 5
	g.term = 3
	lease := &protocol.ConsensusLeaseResponse{Generation: 1, Leader: 5, Term: 3}
	g.handleLease(&protocol.ConsensusLeaseResponse{Generation: 1, Term: 2}, 5, 0)
	g.handleLease(lease, 5, 0)
	require.EqualValues(t, 5, g.leader)

	g.handleLease(&protocol.ConsensusLeaseResponse{Generation: 1, Term: 4}, 5, 0)
	g.handleLease(lease, 6, 0)
	require.Zero(t, g.leader, "a stale response must not restore a leader that stepped down")

	g.leader = g.Incarnation
	g.handleLease(&protocol.ConsensusLeaseResponse{Generation: 1, Term: 4}, g.Incarnation, 0)
	require.Equal(t, g.Incarnation, g.leader, "a member's own response must not depose it")
}

// TestLeaseRequestsSkipDeadVoters checks that a member without a known leader
// asks only the voters that may be alive.
func TestLeaseRequestsSkipDeadVoters(t *testing.T) {
	r := renewer{Group: newIdleGroup(t, newState(4, 5))}
	r.recordDeath(4, ring.Member{})
	for r.failures = range 3 {
		m, ok := r.target()
		require.True(t, ok)
		require.EqualValues(t, 5, m.Incarnation)
	}
}

// TestDormantGroupKeepsItsLog checks that a voter that moves to another group
// still has its log when it returns.
func TestDormantGroupKeepsItsLog(t *testing.T) {
	first := newState(5)
	other := newState(6)
	other.Generation = 1 << lineageShift
	g := newIdleGroup(t, first)
	replica := new(struct{ Replica })
	g.replica = replica
	g.join(other)
	g.step(protocol.RaftMessage{Generation: first.Generation})
	require.Nil(t, g.replica, "a Raft message must not revive a dormant group")
	g.join(first)
	require.Same(t, replica, g.replica)
	require.True(t, g.participates())

	g.join(other)
	g.dropUnusedLogs(g.Clock.Elapsed() + 2*dormantTime)
	g.join(first)
	require.False(t, g.participates(), "a voter must not return without its log")
}

func TestDelayedEntryDoesNotSetTheClockBack(t *testing.T) {
	var c logClock
	c.observe(1, time.Minute, 0)
	c.observe(1, time.Minute, 2*time.Second)
	require.Equal(t, time.Minute-100*time.Millisecond, c.offset)
	c.observe(2, time.Minute, 3*time.Second)
	require.Equal(t, 57*time.Second, c.offset, "the clock of another leader may really be behind")
}
