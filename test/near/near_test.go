package near

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// A gatedCodec is a string codec that blocks while decoding the value "old"
// until gate is closed.
type gatedCodec struct{ gate chan struct{} }

func (gatedCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }

func (c gatedCodec) Decode(data []byte) (string, error) {
	if string(data) == "old" {
		<-c.gate
	}
	return string(data), nil
}

// whileDecoding sets each key to "old" and starts a Get for it. It calls
// meanwhile once all the Gets are blocked in Decode, and then lets them finish.
func (c gatedCodec) whileDecoding(t *testing.T, cache *peercache.Cache[string], keys []string, meanwhile func()) {
	var gets sync.WaitGroup
	for _, key := range keys {
		require.NoError(t, cache.Set(t.Context(), key, "old"))
		gets.Go(func() { _, _ = cache.Get(t.Context(), key) })
	}
	synctest.Wait()
	meanwhile()
	close(c.gate)
	gets.Wait()
}

func TestNearCacheSkipsValueChangedDuringDecode(t *testing.T) {
	for _, change := range []string{"Set", "Delete", "Clear", "Touch"} {
		t.Run(change, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				codec := gatedCodec{make(chan struct{})}
				cache := clustertest.NewCache(
					t,
					clustertest.StartNode(t, peercache.Config{}),
					peercache.Options[string]{Codec: codec},
				)
				codec.whileDecoding(t, cache, []string{"k"}, func() {
					require.NoError(t, map[string]func() error{
						"Set":    func() error { return cache.Set(ctx, "k", "new") },
						"Delete": func() error { return cache.Delete(ctx, "k") },
						"Clear":  func() error { return cache.Clear(ctx) },
						"Touch":  func() error { return cache.Touch(ctx, "k", time.Second) },
					}[change]())
				})
				time.Sleep(2 * time.Second)
				v, _, err := cache.Lookup(ctx, "k")
				require.NoError(t, err)
				require.NotEqual(t, "old", v)
			})
		})
	}
}

// TestNearCacheSkipsShardLostDuringDecode covers this race:
//
//  1. An owner reads a value from its store.
//  2. The shard moves to another member, but the old owner's store keeps the
//     data for a while.
//  3. The value is decoded. It must not enter the near cache, because the old
//     owner no longer receives the writes that would invalidate it.
func TestNearCacheSkipsShardLostDuringDecode(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		codec := gatedCodec{make(chan struct{})}
		opts := peercache.Options[string]{Codec: codec}
		first := clustertest.NewCache(t, c.Nodes[0], opts)
		var keys []string
		for i := range 40 {
			keys = append(keys, fmt.Sprint(i))
		}
		codec.whileDecoding(t, first, keys, func() {
			c.Start(1)
			c.WaitAgree()
		})
		time.Sleep(time.Minute)
		second := clustertest.NewCache(t, c.Nodes[1], opts)
		for _, key := range keys {
			require.NoError(t, second.Set(t.Context(), key, "new"))
			v, err := first.Get(t.Context(), key)
			require.NoError(t, err)
			require.Equal(t, "new", v, key)
		}
	})
}

// Close empties the near cache first. Its later steps stop the invalidations,
// so a concurrent Get could otherwise find a stale copy.
func TestCloseDropsNearCopiesFirst(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		release := make(chan struct{})
		defer close(release)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) { <-release; return "", nil },
		})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, caches[0].Set(t.Context(), key, "old"))
		for range 3 {
			clustertest.RequireAll(t, key, "old", caches[2])
		}
		require.EqualValues(t, 1, caches[2].Stats().NearEntries)

		go func() { _, _ = caches[2].Get(t.Context(), clustertest.KeyOf(c, 2, 0)) }()
		synctest.Wait()
		go caches[2].Close() // waits for the loader
		synctest.Wait()
		require.Zero(t, caches[2].Stats().NearEntries)
	})
}
