package node

import (
	"context"
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestLargestValueIsAlwaysStored checks that a value of a quarter of MaxBytes
// can be stored even if the store is full.
func TestLargestValueIsAlwaysStored(t *testing.T) {
	long.Medium(t)
	for _, maxBytes := range []int64{64 << 10, 1 << 20, 8 << 20, 64 << 20} {
		node, err := peercache.Start(t.Context(), peercache.Config{MaxBytes: maxBytes, MaxValueBytes: int(maxBytes)})
		require.NoError(t, err)
		defer node.Close()
		cache, err := peercache.New(node, "c", peercache.Options[[]byte]{})
		require.NoError(t, err)
		ctx := context.Background()
		small := make([]byte, maxBytes/100)
		for i := range 200 {
			require.NoError(t, cache.Set(ctx, string(rune('a'+i)), small))
		}
		value := make([]byte, maxBytes/4)
		value[len(value)-1] = 7
		for range 3 {
			require.NoError(t, cache.Set(ctx, "large", value))
			got, err := cache.Get(ctx, "large")
			require.NoError(t, err)
			require.Equal(t, value, got)
		}
		require.ErrorIs(t, cache.Set(ctx, "large", append(value, 0)), peercache.ErrTooLarge)
	}
}

// TestCachesAreSmall checks that a cache with one small value uses little
// memory, and that Stats.Bytes accounts for most of it.
func TestCachesAreSmall(t *testing.T) {
	long.Medium(t)
	// This test measures the heap, so it must not run in parallel.
	synctest.Test(t, func(t *testing.T) {
		const count = 2000
		node := clustertest.StartNode(t, peercache.Config{MaxBytes: 16 << 20})
		ctx := context.Background()
		synctest.Wait() // The node's goroutines allocate memory when they start.
		used := clustertest.HeapInUse()
		counted := node.Stats().Bytes
		caches := make([]*peercache.Cache[[]byte], count)
		for i := range caches {
			var err error
			caches[i], err = peercache.New(node, fmt.Sprint("cache", i), peercache.Options[[]byte]{})
			require.NoError(t, err)
			require.NoError(t, caches[i].Set(ctx, "key", []byte("value")))
			_, err = caches[i].Get(ctx, "key")
			require.NoError(t, err)
		}
		used = clustertest.HeapInUse() - used
		counted = node.Stats().Bytes - counted
		t.Logf("%d bytes of heap each, %d counted", used/count, counted/count)
		require.Less(t, used/count, int64(6500), "the size varies by 2% from run to run")
		require.Greater(t, counted, used*2/3)
		require.LessOrEqual(t, node.Stats().Bytes, node.Stats().MaxBytes)
		runtime.KeepAlive(caches)
	})
}

// TestCacheCountIsLimited checks that New fails once the per-cache overhead
// reaches half of MaxBytes, and succeeds again after MaxBytes is raised.
func TestCacheCountIsLimited(t *testing.T) {
	node := clustertest.StartNode(t, peercache.Config{MaxBytes: 1 << 20})
	var err error
	made := 0
	for ; err == nil && made < 1000; made++ {
		_, err = peercache.New(node, fmt.Sprint("cache", made), peercache.Options[string]{})
	}
	require.ErrorContains(t, err, "a node with a MaxBytes of 1048576 (configured) can open at most")
	require.Greater(t, made, 100)
	require.NoError(t, node.SetMaxBytes(8<<20))
	_, err = peercache.New(node, "another", peercache.Options[string]{})
	require.NoError(t, err)
	_, err = peercache.New(node, "another", peercache.Options[string]{})
	require.ErrorIs(t, err, peercache.ErrExists)
}

// The index of a near cache and the histograms grow with use. Many busy caches must still
// fit into MaxBytes, keep some values, and count their requests exactly.
func TestBusyCachesStayWithinMaxBytes(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const keys = 200
		ctx := t.Context()
		node := clustertest.StartNode(t, peercache.Config{MaxBytes: 256 << 10})
		var caches []*peercache.Cache[string]
		for i := range 30 {
			cache, err := peercache.New(node, fmt.Sprint("cache", i), peercache.Options[string]{})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		for _, cache := range caches {
			for i := range keys {
				_, err := cache.GetOrLoad(ctx, fmt.Sprint(i), func(context.Context) (string, error) {
					time.Sleep(1 << (i % 24)) // Each range of durations needs more buckets.
					return "value", nil
				})
				require.NoError(t, err)
			}
			require.NoError(t, cache.Set(ctx, "written", "value"))
			require.NoError(t, clustertest.Err(cache.Get(ctx, "written")))
			require.LessOrEqual(t, node.Stats().Bytes, node.Stats().MaxBytes)
			require.EqualValues(t, keys, cache.Stats().Misses)
			require.EqualValues(t, 1, cache.Stats().Sets)
		}

		last := caches[len(caches)-1]
		require.Zero(t, last.Stats().LoadTime.Count)
		require.NoError(t, node.SetMaxBytes(8<<20))
		_, err := last.GetOrLoad(ctx, "new", func(context.Context) (string, error) { return "value", nil })
		require.NoError(t, err)
		require.EqualValues(t, 1, last.Stats().LoadTime.Count, "the histograms resume")
	})
}
