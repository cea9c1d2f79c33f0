//go:build !race

package load

import (
	"context"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestMissAllocations bounds the allocations and the garbage of a GetOrLoad miss on a member that
// owns no copy of the key. The counts cover all members.
func TestMissAllocations(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCaches(t, c, peercache.Options[profile]{TTL: time.Hour})[0]
		time.Sleep(30 * time.Second)
		row := newProfile()
		query := func(context.Context) (profile, error) { return row, nil }
		const misses = 2000
		keys := clustertest.KeysOf(c, 2*misses, 1, 2)
		load := func(keys []string) {
			for i, key := range keys {
				if _, err := cache.GetOrLoad(context.Background(), key, query); err != nil {
					t.Fatal(err)
				}
				if i%200 == 199 {
					time.Sleep(replication.FillDelay)
				}
			}
		}
		load(keys[:misses])
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		load(keys[misses:])
		runtime.ReadMemStats(&after)
		allocations := (after.Mallocs - before.Mallocs) / misses
		garbage := (after.TotalAlloc - before.TotalAlloc) / misses
		require.LessOrEqual(t, allocations, uint64(85), "about 79, and 107 if the near copy is decoded")
		require.LessOrEqual(t, garbage, uint64(14_500), "about 13,500")
	})
}
