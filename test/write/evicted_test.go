package write

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestConditionalWriteAfterEvictionOnPrimary checks that a conditional write
// succeeds if the primary has evicted the key but the replica still serves it,
// and the condition is based on the value read from the replica.
func TestConditionalWriteAfterEvictionOnPrimary(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(
			t,
			2,
			func(i int, cfg *peercache.Config) { cfg.MaxBytes = []int64{1 << 20, 64 << 20}[i] },
		)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for n, changed := 0, 0; changed < 20; n++ {
			require.Less(t, n, 1000, "too few keys are evicted")
			key := fmt.Sprint(n)
			if c.Nodes[0].Owners("things", key)[0].Name != c.Nodes[0].Self().Name {
				continue
			}
			require.NoError(t, all[0].Set(t.Context(), key, "1", peercache.WithTTL(time.Hour)))
			// Write more data than node 0 can hold. Node 1 has capacity for all
			// of it.
			for i := range 120 {
				require.NoError(
					t,
					all[0].Set(t.Context(), fmt.Sprint("other ", (n*120+i)%3000), strings.Repeat("v", 10_000)),
				)
			}
			if c.Nodes[1].InspectKey(t.Context(), "things", key)[0].State == "value" {
				continue // Some entries escape eviction even though they are never read.
			}
			changed++
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			switch changed % 3 {
			case 0:
				require.NoError(
					t,
					clustertest.Err(all[1].Update(ctx, key, func(old string, _ bool) (string, error) {
						return old + "2", nil
					})),
				)
			case 1:
				e, ok, err := all[1].LookupEntry(ctx, key)
				require.NoError(t, err)
				require.True(t, ok)
				require.NoError(
					t,
					all[1].Set(ctx, key, e.Value+"2", peercache.IfVersion(e.Version), peercache.KeepTTL()),
				)
			case 2:
				require.NoError(t, all[1].Touch(ctx, key, time.Hour))
				require.NoError(
					t,
					clustertest.Err(all[1].Update(ctx, key, func(old string, _ bool) (string, error) {
						return old + "2", nil
					})),
				)
			}
			cancel()
			e, ok, err := all[1].LookupEntry(t.Context(), key)
			require.NoError(t, err)
			require.True(t, ok)
			require.Equal(t, "12", e.Value)
			require.InDelta(t, time.Hour, time.Until(e.Expires), float64(time.Minute))
		}
	})
}

// The primary has also evicted a value that was written before the load. Its watermark then
// makes the replica's loaded value look stale, although the replica keeps serving that value.
func TestUpdateOfLoadedValueThatThePrimaryHasEvicted(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey})
		key := clustertest.KeyOf(c, 0, 1)
		primary := clustertest.InternalsOf(c.Nodes[0])
		earlierWrite := primary.Local.HLC.Next()
		loaded, err := all[0].Get(t.Context(), key)
		require.NoError(t, err)
		time.Sleep(time.Second) // The load reaches the replica.
		primary.Evict("things", key)
		shard := ring.ShardOf(primary.Namespace("things").Keyspace, key)
		primary.Store.MergeGCWatermarks(shard, version.Watermarks{All: earlierWrite})

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		calls := 0
		updated, err := all[1].Update(ctx, key, func(old string, _ bool) (string, error) {
			calls++
			if calls > 3 {
				return "", errors.New("too many conflicts")
			}
			return old + " updated", nil
		})
		require.NoError(t, err)
		require.Equal(t, loaded+" updated", updated)
	})
}

// setAndEvictOnPrimary writes a key and then evicts it from its primary, node
// 0, leaving it on node 1. It returns the key and its version.
func setAndEvictOnPrimary(
	t *testing.T,
	c *peercachetest.Cluster,
	cache *peercache.Cache[string],
) (key string, v peercache.Version) {
	key = clustertest.KeyOf(c, 0, 1)
	require.NoError(t, cache.Set(t.Context(), key, "first"))
	e, _, err := cache.LookupEntry(t.Context(), key)
	require.NoError(t, err)
	clustertest.InternalsOf(c.Nodes[0]).Evict("things", key)
	return key, e.Version
}

// TestEvictionDuringKeyRecovery covers a primary that fetches an evicted entry
// from the replica in order to evaluate a conditional write. If a newer write
// to the key is applied and evicted before the response arrives, the fetched
// entry is stale and the conditional write must fail. If only a different key
// is evicted, the write must succeed.
func TestEvictionDuringKeyRecovery(t *testing.T) {
	for _, written := range []bool{false, true} {
		t.Run(fmt.Sprint("written ", written), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key, first := setAndEvictOnPrimary(t, c, all[0])

				// Recovery takes two round trips: one for the replica's version
				// vector and one for the entry.
				const delay = 20 * time.Millisecond
				c.Network.Delay(c.Host(0), c.Host(1), delay)
				c.Network.Delay(c.Host(1), c.Host(0), delay)
				var background sync.WaitGroup
				background.Go(func() {
					time.Sleep(5 * delay / 2)
					if !written {
						clustertest.InternalsOf(c.Nodes[0]).RaiseGCWatermark("things", key)
						return
					}
					background.Go(func() { all[0].Set(t.Context(), key, "later") })
					time.Sleep(delay / 10)
					clustertest.InternalsOf(c.Nodes[0]).Evict("things", key)
				})
				// Time out before the replica can reject the write, so that only
				// the primary's check is tested.
				ctx, cancel := context.WithTimeout(t.Context(), 5*delay)
				defer cancel()
				if !written {
					ctx = t.Context()
				}
				err := all[0].Set(ctx, key, "change", peercache.IfVersion(first))
				background.Wait()
				if !written {
					require.NoError(t, err)
					return
				}
				require.Error(t, err)
				require.NotContains(t, clustertest.InternalsOf(c.Nodes[0]).Describe("things", key), "first")
			})
		})
	}
}

// TestKeyRecoveryRetriesAreBounded checks that a primary does not retry
// fetching an evicted entry forever while other keys in the shard keep being
// evicted.
func TestKeyRecoveryRetriesAreBounded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key, first := setAndEvictOnPrimary(t, c, all[0])
		c.Network.DelayAll(20 * time.Millisecond)
		done := make(chan struct{})
		go func() {
			defer close(done)
			assert.ErrorIs(t, all[0].Set(t.Context(), key, "change", peercache.IfVersion(first)), peercache.ErrConflict)
		}()
		for i := 0; ; i++ {
			select {
			case <-done:
				return
			case <-time.After(30 * time.Millisecond):
				require.Less(t, i, 100)
				clustertest.InternalsOf(c.Nodes[0]).RaiseGCWatermark("things", key)
			}
		}
	})
}
