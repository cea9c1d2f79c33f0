package test

import (
	"context"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// Five members of 8 MiB serve 60 MB of loaded values. The replicas must give up
// their copies of the rarely read values, and keep their copies of the hot keys.
func TestFullCacheEvictsSpareCopiesFirst(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const keys, hotKeys = 4000, 30
		c := peercachetest.NewCluster(t, 5, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 8 << 20 })
		value := strings.Repeat("v", 15_000)
		var loads atomic.Int64
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				loads.Add(1)
				return value, nil
			},
		})
		zipf := rand.NewZipf(rand.New(rand.NewPCG(3, 4)), 1.01, 1, keys-1)
		loadRatio := func(reads int) float64 {
			loads.Store(0)
			for i := range reads {
				_, err := caches[i%len(caches)].Get(t.Context(), strconv.FormatUint(zipf.Uint64(), 10))
				require.NoError(t, err)
				if i%100 == 0 {
					time.Sleep(10 * time.Millisecond)
				}
			}
			return float64(loads.Load()) / float64(reads)
		}
		// insertions counts the entries that are stored or have been evicted.
		insertions := func() (n uint64) {
			for _, node := range c.Nodes {
				stats := clustertest.InternalsOf(node).Store.Entries.Stats()
				n += uint64(stats.Entries) + stats.Evictions
			}
			return n
		}

		loadRatio(24_000)
		ratio := loadRatio(12_000)
		t.Logf("reads that load: %.3f", ratio)
		// The ratio is about 0.15, depending on the hash seeds. If replicas evict
		// like primaries, it is 0.18.
		require.Less(t, ratio, 0.165)

		time.Sleep(100 * time.Millisecond) // The last loads reach their replicas.
		before := insertions()
		time.Sleep(time.Minute)
		require.Equal(t, before, insertions(), "repair copied evicted values back")

		c.Kill(0)
		loads.Store(0)
		for key := range hotKeys {
			_, err := caches[1].Get(t.Context(), strconv.Itoa(key))
			require.NoError(t, err)
		}
		require.Zero(t, loads.Load(), "hot keys were lost in the crash")
	})
}
