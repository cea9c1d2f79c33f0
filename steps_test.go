package peercache

import (
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/lifecycle"
)

// A goroutine can be stopped between any two statements. Each test in this file performs the
// first step of a change, reads, and then performs the second step. See "Changes in two steps"
// in docs/design/races.md.

// A steppedNode is an active member that runs no goroutine, with a cache.
type steppedNode struct {
	*node
	t     *testing.T
	cache *Cache[string]
}

func newSteppedNode(t *testing.T) steppedNode {
	n, err := prepareNode(t.Context(), Config{Heartbeat: Heartbeat{Timeout: time.Hour}}, new(net.Listener))
	require.NoError(t, err)
	t.Cleanup(func() { n.Close() })
	n.refresh()
	n.local.State.Store(lifecycle.Active)
	n.refresh()
	cache, err := New(&Node{impl: n}, "c", Options[string]{})
	require.NoError(t, err)
	return steppedNode{n, t, cache}
}

// nextView returns the view in which new members with the given incarnations have the state.
func (n steppedNode) nextView(state ring.State, incarnations ...uint64) *cluster.View {
	members := n.membership.LiveMembers()
	for _, id := range incarnations {
		m := members[0]
		m.Member = ring.Member{Addr: string(rune('a' + id)), Incarnation: id, Weight: 1, State: state}
		members = append(members, m)
	}
	return cluster.Next(members, n.local.View.Load(), time.Now(), n.local.Timeouts.Grace)
}

// heat writes a key, and reads it until the near cache has it.
func (n steppedNode) heat(key string) {
	require.NoError(n.t, n.cache.Set(n.t.Context(), key, "old"))
	for range 1000 {
		n.cache.Get(n.t.Context(), key)
	}
	require.True(n.t, n.isNear(key))
}

func (n steppedNode) isNear(key string) bool {
	e, _ := n.cache.core.Hits.(*read.Hits).Near(n.t.Context(), key, false)
	return e != nil
}

// The node is the replica of a key, and a new member takes its place. The primary stays the
// same, so the near-copy leases are not affected.
func TestNearCopyOfLostShardGoesBeforeViewIsPublished(t *testing.T) {
	n := newSteppedNode(t)
	pair := n.nextView(ring.Active, 1)
	trio := n.nextView(ring.Active, 1, 2)
	key := "k"
	shardOf := func(key string) int { return ring.ShardOf(ring.Keyspace("c"), key) }
	for pair.Primary(shardOf(key)) != 1 || !slices.Equal(trio.WriteReplicaIncarnations(shardOf(key)), []uint64{1, 2}) {
		key += "k"
	}
	require.NoError(t, n.cache.Set(t.Context(), key, "old"))
	install := func(v *cluster.View) { n.installView(n.local.View.Load(), v) }
	install(n.nextView(ring.Joining, 1))
	install(n.nextView(ring.Active, 1))
	for range 1000 {
		n.cache.Get(t.Context(), key)
	}
	require.True(t, n.isNear(key))

	n.applyView(n.local.View.Load(), n.nextView(ring.Active, 1, 2))
	require.False(t, n.isNear(key))
	var hit read.LocalHit
	_, isServed := n.cache.core.Hits.(*read.Hits).Local(&hit, 0, key, nil, protocol.MaxValueBytes)
	require.False(t, isServed)
}

// The first goroutine that notices a pause marks the shards as syncing, and then empties the
// near caches. Any other read must wait for both steps.
func TestReadWaitsUntilPauseHasBeenHandled(t *testing.T) {
	n := newSteppedNode(t)
	n.heat("k")
	const limit = time.Millisecond
	var wg sync.WaitGroup
	var isStale bool
	n.local.Pauses.Init(n.local.Clock, limit, func(time.Duration, bool) {
		if n.local.Rejoins.Load() == 0 {
			n.shards.MarkStale()
			wg.Go(func() { isStale = n.isNear("k") })
			time.Sleep(10 * limit) // Virtual time would not advance while a mutex is contended.
			n.clearNearCaches()
		}
	})
	time.Sleep(2 * limit)
	n.local.Pauses.Check()
	wg.Wait()
	require.False(t, isStale)
}

// A false death marks the shards as syncing, and then empties the near caches. A read in
// between must not leave a near copy behind.
func TestReadAfterFalseDeathLeavesNoNearCopy(t *testing.T) {
	n := newSteppedNode(t)
	n.heat("k")
	n.installView(n.local.View.Load(), n.nextView(ring.Joining, 1))
	hits := n.cache.core.Hits.(*read.Hits)
	var hit read.LocalHit
	_, isServed := hits.Local(&hit, nearOf(n.cache).Hash("k"), "k", nil, protocol.MaxValueBytes)
	require.True(t, isServed)

	n.shards.DeclaredDead()
	_, _, mayKeep := hits.Generation(&hit)
	require.False(t, mayKeep)
	n.clearNearCaches()
	require.False(t, n.isNear("k"))
}
