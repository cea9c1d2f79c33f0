package cache

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestValuesExpireOnAllNodes(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := clustertest.NewSkewedCluster(t, -200*time.Millisecond, 200*time.Millisecond, 0, 100*time.Millisecond)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{TTL: 10 * time.Second, NearTTL: 10 * time.Second})
		short := clustertest.KeysOf(c, 3, 0, 1)[0]
		usual := clustertest.KeysOf(c, 3, 0, 1)[1]
		forever := clustertest.KeysOf(c, 3, 1, 0)[2]
		require.NoError(t, all[2].Set(ctx, short, "v", peercache.WithTTL(3*time.Second)))
		require.NoError(t, all[2].Set(ctx, usual, "v"))
		require.NoError(t, all[2].Set(ctx, forever, "v", peercache.WithTTL(0)))
		for range 3 { // Read repeatedly to populate the near caches.
			for _, key := range []string{short, usual, forever} {
				clustertest.RequireAll(t, key, "v", all...)
			}
		}
		e, _, err := all[3].LookupEntry(ctx, short)
		require.NoError(t, err)
		until := c.Network.Host(c.Host(3)).Now().Add(3 * time.Second)
		require.WithinDuration(t, until, e.Expires, 50*time.Millisecond)
		e, _, err = all[3].LookupEntry(ctx, forever)
		require.NoError(t, err)
		require.True(t, e.Expires.IsZero())

		gone := func(key string, all ...*peercache.Cache[string]) {
			t.Helper()
			for i, cache := range all {
				_, err := cache.Get(ctx, key)
				require.ErrorIs(t, err, peercache.ErrNotFound, "node %d", i)
				got, err := cache.GetMany(ctx, []string{key})
				require.NoError(t, err)
				require.Empty(t, got)
			}
		}
		time.Sleep(2800 * time.Millisecond)
		clustertest.RequireAll(t, short, "v", all...)
		time.Sleep(250 * time.Millisecond)
		gone(short, all...)
		c.Kill(0) // Transferring the entries to a new owner must not extend their TTL.
		c.WaitAgree()
		time.Sleep(100 * time.Millisecond)
		gone(short, all[1:]...)
		clustertest.RequireAll(t, usual, "v", all[1:]...)
		for _, n := range c.Running() {
			if left, ok := clustertest.InternalsOf(n).ExpiresIn("things", usual); ok {
				require.LessOrEqual(t, left, 7*time.Second)
			}
		}
		time.Sleep(7 * time.Second)
		gone(usual, all[1:]...)
		time.Sleep(time.Hour)
		clustertest.RequireAll(t, forever, "v", all[1:]...)
	})
}

func TestNearCacheOfOwnedShardsIsNeverStale(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		for i := range 50 {
			require.NoError(t, all[2].Set(ctx, key, fmt.Sprint(i)))
			for range 3 {
				clustertest.RequireAll(t, key, fmt.Sprint(i), all...)
			}
		}
		require.Positive(t, all[0].Stats().NearHits)
		require.Positive(t, all[1].Stats().NearHits)
		require.Positive(t, all[2].Stats().NearHits, "a non-owner should hold leased copies")
		require.NoError(t, all[2].Clear(ctx))
		for _, cache := range all {
			_, err := cache.Get(ctx, key)
			require.ErrorIs(t, err, peercache.ErrNotFound)
		}
	})
}

// TestNearTTL checks that a non-owner may serve a stale value from its near
// cache for at most NearTTL, and never after its own write.
func TestNearTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4)
		clustertest.WaitGracePeriod(c)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{NearTTL: time.Second})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, all[0].Set(ctx, key, "one"))
		clustertest.RequireAll(t, key, "one", all...)
		clustertest.RequireAll(t, key, "one", all...)
		require.Positive(t, all[2].Stats().NearHits)
		require.NoError(t, all[2].Set(ctx, key, "two"))
		// The writer and the key's owners never see the stale value.
		clustertest.RequireAll(t, key, "two", all[:3]...)
		clustertest.RequireAll(t, key, "one", all[3])
		e, _, err := all[3].LookupEntry(ctx, key)
		require.NoError(t, err)
		require.Equal(t, "two", e.Value, "LookupEntry should bypass the near cache")
		time.Sleep(time.Second + time.Millisecond)
		clustertest.RequireAll(t, key, "two", all...)
		require.NoError(t, all[3].Delete(ctx, key))
		for _, i := range []int{0, 1, 3} {
			_, err := all[i].Get(ctx, key)
			require.ErrorIs(t, err, peercache.ErrNotFound)
		}
	})
}

// TestNegativeTTL checks that a loader's ErrNotFound is cached for NegativeTTL,
// and is not cached by default.
func TestNegativeTTL(t *testing.T) {
	for _, ttl := range []time.Duration{0, time.Second} {
		t.Run(ttl.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				var loads atomic.Int64
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{
					NegativeTTL: ttl,
					Load: func(ctx context.Context, key string) (string, error) {
						loads.Add(1)
						return "", fmt.Errorf("no row: %w", peercache.ErrNotFound)
					},
				})
				key := clustertest.KeyOf(c, 0, 1)
				gets := func() {
					for range 3 {
						for _, cache := range all {
							_, err := cache.Get(ctx, key)
							require.ErrorIs(t, err, peercache.ErrNotFound)
							require.NotErrorIs(t, err, peercache.ErrLoad)
							_, ok, err := cache.Lookup(ctx, key)
							require.NoError(t, err)
							require.False(t, ok)
							_, ok, err = cache.LookupEntry(ctx, key)
							require.NoError(t, err)
							require.False(t, ok)
							got, err := cache.GetMany(ctx, []string{key})
							require.NoError(t, err)
							require.Empty(t, got)
						}
					}
				}
				gets()
				if ttl == 0 {
					require.EqualValues(t, 18, loads.Load(), "misses should not be cached without NegativeTTL")
					return
				}
				require.EqualValues(t, 1, loads.Load())
				time.Sleep(ttl + time.Millisecond)
				gets()
				require.EqualValues(t, 2, loads.Load())
				require.NoError(
					t,
					all[2].Set(ctx, key, "there", peercache.IfAbsent()),
					"IfAbsent should succeed on a cached miss",
				)
				v, err := all[1].Get(ctx, key)
				require.NoError(t, err)
				require.Equal(t, "there", v)
			})
		})
	}
}

// TestLoadTTL checks that LoadTTL sets the TTL of a loaded value. Zero selects
// Options.TTL, and a negative result prevents caching.
func TestLoadTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		src := new(clustertest.Source)
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: src.Load,
			TTL:  10 * time.Second,
			LoadTTL: func(key string, v string) time.Duration {
				switch key {
				case "never":
					return -1
				case "short":
					return time.Second
				default:
					return 0
				}
			},
		})
		loads := func(key string) int64 {
			before := src.Calls.Load()
			for _, cache := range all {
				v, err := cache.Get(ctx, key)
				require.NoError(t, err)
				require.Equal(t, "value of "+key, v)
			}
			// Wait for the loaded value to reach the replica.
			time.Sleep(100 * time.Millisecond)
			for _, cache := range all {
				_, err := cache.Get(ctx, key)
				require.NoError(t, err)
			}
			return src.Calls.Load() - before
		}
		require.EqualValues(t, 6, loads("never"))
		require.EqualValues(t, 1, loads("short"))
		require.EqualValues(t, 1, loads("usual"))
		time.Sleep(900 * time.Millisecond)
		require.EqualValues(t, 1, loads("short"))
		require.EqualValues(t, 0, loads("usual"))
		time.Sleep(9 * time.Second)
		require.EqualValues(t, 1, loads("usual"))
	})
}
