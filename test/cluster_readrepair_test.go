package test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// plantEntry stores e on one node only, as if the node had it from a snapshot.
func plantEntry(t *testing.T, n *peercache.Node, cache, key string, e protocol.Entry) {
	internals := clustertest.InternalsOf(n)
	ns, err := internals.Store.Namespace(cache)
	require.NoError(t, err)
	_, stored, err := internals.Store.Apply(ns, key, e, store.FromRequest)
	require.NoError(t, err)
	require.True(t, stored)
}

// A request may end on the owner a moment before its caller stops waiting for the reply.
func TestUnfinishedReadRepairServesNothing(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		clustertest.WaitGracePeriod(c)
		require.NoError(t, cache.Set(t.Context(), key, "old"))
		old, _ := clustertest.InternalsOf(c.Nodes[1]).Peek(cache.Name(), key)
		require.NoError(t, cache.Set(t.Context(), key, "new"))

		c.Network.Delay(c.Host(1), c.Host(2), 150*time.Millisecond)
		c.Kill(0)
		c.WaitFor("node 2 owns the key", time.Minute, func() bool { return len(c.Nodes[2].Members()) == 2 })
		plantEntry(t, c.Nodes[2], cache.Name(), key, old)

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Millisecond)
		defer cancel()
		get := protocol.Get{Mode: protocol.GetStored, Cache: cache.Name(), Key: key}
		reply := clustertest.InternalsOf(c.Nodes[2]).Reader.ServeGet(
			ctx, c.Nodes[1].Self().Incarnation, mux.Request{Body: get.Append(nil)},
			func(mux.Reply) bool { return true })
		require.EqualValues(t, protocol.ReplyError, reply.Code)
	})
}

// A member that restarts from a snapshot may have an entry that has since been deleted,
// and whose tombstone the other owners have replaced with a watermark.
func TestReadRepairTakesNoDeletedEntryFromJoiningMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		owner := clustertest.InternalsOf(c.Nodes[0])
		repairer := clustertest.InternalsOf(c.Nodes[1])
		require.NoError(t, cache.Set(t.Context(), "k", "deleted"))
		old, _ := owner.Peek(cache.Name(), "k")
		require.NoError(t, cache.Delete(t.Context(), "k"))

		c.Network.DelayAll(100 * time.Millisecond)
		joining := c.Start(2)
		c.WaitFor("node 2 is joining", time.Minute, func() bool {
			return slices.ContainsFunc(c.Nodes[1].Members(), func(m peercache.Member) bool {
				return m.State == peercache.MemberJoining
			})
		})
		c.Network.Delay(c.Host(1), c.Host(2), 0)
		c.Network.Delay(c.Host(2), c.Host(1), 0)
		plantEntry(t, joining, cache.Name(), "k", old)
		owner.Evict(cache.Name(), "k")
		ns := repairer.Namespace(cache.Name())
		repairer.Store.Entries.Remove(ns.Key("k")) // Node 1 plays a new owner.

		repairer.Shards.CopyFromCoOwners(t.Context(), ns, "k", true)
		e, _ := repairer.Peek(cache.Name(), "k")
		require.Empty(t, e.Value)
	})
}
