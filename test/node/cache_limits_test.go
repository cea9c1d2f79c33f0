package node

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestCacheMaxBytesAppliesOnMembersWithoutCache checks that Options.MaxBytes is
// also enforced on members that store shards of a cache without having called
// New for it.
func TestCacheMaxBytesAppliesOnMembersWithoutCache(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const limit = 1 << 20
		c := peercachetest.NewCluster(t, 2)
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[[]byte]{MaxBytes: limit})
		other, err := peercache.New(c.Nodes[0], "other", peercache.Options[[]byte]{})
		require.NoError(t, err)
		for i := range 13_000 {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), make([]byte, 1<<10)))
			require.NoError(t, other.Set(t.Context(), fmt.Sprint(i), make([]byte, 100)))
		}
		requireBound := func(n *peercache.Node) {
			t.Helper()
			bound, held := clustertest.InternalsOf(n).CacheUsage("things")
			require.EqualValues(t, limit, bound)
			require.LessOrEqual(t, held, int64(limit))
			require.Greater(t, held, int64(limit/2))
			bound, held = clustertest.InternalsOf(n).CacheUsage("other")
			require.Zero(t, bound, "the other cache should have no limit")
			require.Greater(t, held, int64(limit))
		}
		requireBound(c.Nodes[0])
		requireBound(c.Nodes[1])
		c.Start(2) // A member that joins later must learn the limit too.
		c.WaitAgree()
		clustertest.RequireReady(t, c.Nodes[2])
		time.Sleep(2 * time.Second)
		bound, held := clustertest.InternalsOf(c.Nodes[2]).CacheUsage("things")
		require.EqualValues(t, limit, bound)
		require.LessOrEqual(t, held, int64(limit))
	})
}

// TestCacheMaxBytesPrecedence checks which Options.MaxBytes applies when nodes
// configure different values. A member that has opened the cache uses its own
// value, and other members use the largest value of any live node.
func TestCacheMaxBytesPrecedence(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		bound := func(i int) int64 { limit, _ := clustertest.InternalsOf(c.Nodes[i]).CacheUsage("c"); return limit }
		open := func(n *peercache.Node, limit int64) {
			_, err := peercache.New(n, "c", peercache.Options[string]{MaxBytes: limit})
			require.NoError(t, err)
			time.Sleep(time.Second)
		}
		open(c.Nodes[0], 2<<20)
		for i := range 4 {
			require.EqualValues(t, 2<<20, bound(i))
		}
		open(c.Nodes[1], 4<<20)
		require.EqualValues(t, 2<<20, bound(0), "a member's own limit should take precedence")
		require.EqualValues(t, 4<<20, bound(1))
		require.EqualValues(t, 4<<20, bound(2), "a member without the cache should use the largest limit")
		open(c.Nodes[2], 0)
		require.EqualValues(t, 0, bound(2), "a member's own limit of 0 should take precedence")
		require.EqualValues(t, 4<<20, bound(3))

		client := c.StartClient()
		open(client, 8<<20)
		require.EqualValues(t, 8<<20, bound(3), "a client's limit should count too")
		require.NoError(t, client.Close())
		time.Sleep(3 * time.Minute)
		require.EqualValues(t, 4<<20, bound(3), "a closed client's limit should expire")
		c.Kill(1)
		c.WaitAgree()
		time.Sleep(3 * time.Minute)
		require.EqualValues(t, 2<<20, bound(3))
		c.Kill(0)
		time.Sleep(3 * time.Minute)
		require.EqualValues(t, 2<<20, bound(3), "the last known limit should remain in effect")
		c.Start(0)
		c.WaitAgree()
		open(c.Nodes[0], 1<<20)
		require.EqualValues(t, 1<<20, bound(3))
	})
}
