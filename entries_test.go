package peercache_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// The owners of a full Linearizable cache evict different keys. Keys must list
// exactly the keys that some member can read.
func TestKeysOfFullLinearizableCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys = 1000
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
			func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 1 << 20 })
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{
			Consistency: peercache.Linearizable,
			Load:        func(context.Context, string) (string, error) { return strings.Repeat("v", 2000), nil },
		})
		for i := range keys {
			_, err := caches[i%3].Get(ctx, fmt.Sprint(i))
			require.NoError(t, err)
			time.Sleep(100 * time.Microsecond)
		}
		time.Sleep(time.Second)
		listed := clustertest.Keys(t, caches[0])
		count, err := caches[1].Len(ctx)
		require.NoError(t, err)
		var readable []string
		for i := range keys {
			if slices.ContainsFunc(caches, func(cache *peercache.Cache[string]) bool {
				_, ok, err := cache.Lookup(ctx, fmt.Sprint(i))
				require.NoError(t, err)
				return ok
			}) {
				readable = append(readable, fmt.Sprint(i))
			}
		}
		require.Less(t, count, keys)
		require.Equal(t, len(readable), count)
		require.ElementsMatch(t, readable, listed)
	})
}
