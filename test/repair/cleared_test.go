package repair

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// abandonCaches creates count caches with distinct names, and writes to, clears
// and closes each cache.
func abandonCaches(t *testing.T, n *peercache.Node, prefix string, count int) {
	for i := range count {
		cache := clustertest.NewStore(t, n, fmt.Sprint(prefix, i))
		require.NoError(t, cache.Set(t.Context(), "k", "v"))
		require.NoError(t, cache.Clear(t.Context()))
		require.NoError(t, cache.Close())
	}
}

// TestClearedCachesTakeBoundedMemory checks that the watermarks of cleared and
// closed caches do not accumulate without limit.
func TestClearedCachesTakeBoundedMemory(t *testing.T) {
	long.Scale(t)
	// This test measures the heap, so it must not run in parallel.
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 16 << 20 })
		abandonCaches(t, c.Nodes[0], "warm-up ", 10)
		before := clustertest.HeapInUse()
		abandonCaches(t, c.Nodes[0], "few ", 200)
		require.Less(t, clustertest.HeapInUse()-before, int64(1<<20))
		abandonCaches(t, c.Nodes[0], "many ", 1000)
		require.Less(t, clustertest.HeapInUse()-before, int64(4<<20))
		namespaces := &clustertest.InternalsOf(c.Nodes[0]).Store.Namespaces
		require.Less(t, len(namespaces.All()), 600)
	})
}

// TestDroppedWatermarksAffectNoOtherCache checks that dropping the clear
// watermarks of abandoned caches has no effect on other caches. It must not
// undo the Clear of a cache that is still open on its owners, and it must not
// lose any entry, even one that is stored only on an offline member.
func TestDroppedWatermarksAffectNoOtherCache(t *testing.T) {
	long.Scale(t)
	for _, o := range []outage{outages[1], outages[3]} {
		t.Run(o.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				_, dirs := clustertest.SnapshotDirs(t, 2*o.every)
				c := peercachetest.NewCluster(t, 3, dirs, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
				kept := clustertest.NewStore(
					t,
					c.Nodes[1],
					"kept",
				)
				cleared := clustertest.NewStore(
					t,
					c.Nodes[1],
					"cleared",
				)
				// Open the cache on node 2 as well, so that node 2 does not treat
				// it as abandoned.
				clustertest.NewStore(t, c.Nodes[2], "cleared")
				require.NoError(t, kept.SetMany(ctx, clustertest.NumberedValues(300)))
				require.NoError(t, cleared.SetMany(ctx, clustertest.NumberedValues(300)))
				time.Sleep(30 * time.Second)
				o.begin(c)
				c.WaitAgreeAmong(c.Nodes[1:]...)
				require.NoError(t, cleared.Clear(ctx))
				want := 300
				if o.name == "partition" {
					require.NoError(
						t,
						clustertest.NewStore(t, c.Nodes[0], "kept").Set(ctx, "written on the other side", "v"),
					)
					want++
				}
				time.Sleep(time.Second)
				for i := 0; clustertest.InternalsOf(c.Nodes[1]).Store.ClearsByName(0)[store.HorizonName].IsZero(); i++ {
					abandonCaches(t, c.Nodes[1], fmt.Sprint("tenant ", i), 1)
				}

				o.end(c)
				time.Sleep(time.Minute)
				c.Start(3)
				c.WaitAgree()
				time.Sleep(10 * time.Second)
				for cache, want := range map[*peercache.Cache[string]]int{kept: want, cleared: 0} {
					count, err := cache.Len(ctx)
					require.NoError(t, err)
					require.Equal(t, want, count, cache.Name())
				}
				for _, n := range c.Nodes {
					require.Zero(t, n.Stats().ReplicasBehind, "no replica should be behind")
				}
			})
		})
	}
}
