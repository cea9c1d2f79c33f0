package write

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// This file tests that Entry.Expires is the time that was passed to WithExpiry for as
// long as that time applies, and no longer.

// oneWayDelay is the network latency. It makes the stored expiry differ from the time
// that was passed to WithExpiry.
const oneWayDelay = 7 * time.Millisecond

// requireExpiry requires every cache to report an expiry time for key that is within
// tolerance of want.
func requireExpiry[V any](
	t *testing.T, key string, want time.Time, tolerance time.Duration, caches ...*peercache.Cache[V],
) {
	t.Helper()
	for _, cache := range caches {
		e, ok, err := cache.LookupEntry(t.Context(), key)
		require.NoError(t, err)
		require.True(t, ok)
		require.WithinDuration(t, want, e.Expires, tolerance)
	}
}

func TestExactExpiryIsKeptWithTheTTL(t *testing.T) {
	withCounters(t, 3, oneWayDelay, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		key := clustertest.KeyOf(c, 0, 1)
		for _, at := range []time.Time{time.Unix(1<<50, 1), time.Now().Add(time.Hour + 1)} {
			require.NoError(t, all[2].SetMany(ctx, map[string]int64{"a": 1, "b": 1}, peercache.WithExpiry(at)))
			requireExpiry(t, "b", at, 0, all...)
			require.NoError(t, all[2].Set(ctx, key, 1, peercache.WithExpiry(at)))
			requireExpiry(t, key, at, 0, all...)
			require.NoError(t, clustertest.Err(all[2].Update(ctx, key, addOne)))
			_, err := peercache.Increment(ctx, all[2], key, 1, peercache.WithTTL(time.Minute))
			require.NoError(t, err)
			requireExpiry(t, key, at, 0, all...)
		}
	})
}

func TestExactExpiryIsReplacedWithTheTTL(t *testing.T) {
	long.Medium(t)
	const shift = 300 * time.Millisecond
	withCounters(t, 3, oneWayDelay, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		key := clustertest.KeyOf(c, 0, 1)
		cache := all[2]
		for _, replace := range []func(ttl time.Duration) error{
			func(ttl time.Duration) error { return cache.Touch(ctx, key, ttl) },
			func(ttl time.Duration) error { return cache.Set(ctx, key, 2, peercache.WithTTL(ttl)) },
			func(ttl time.Duration) error {
				return clustertest.Err(cache.Update(ctx, key, addOne, peercache.WithTTL(ttl)))
			},
			func(ttl time.Duration) error {
				_, _, err := cache.LookupAndTouch(ctx, key, ttl)
				return err
			},
		} {
			at := time.Now().Add(time.Minute)
			require.NoError(t, cache.Set(ctx, key, 1, peercache.WithExpiry(at)))
			require.NoError(t, replace(time.Until(at)+shift))
			require.NoError(t, clustertest.Err(cache.Update(ctx, key, addOne)))
			requireExpiry(t, key, at.Add(shift), shift/2, all...)
		}
	})
}

// TestExactExpiryOfSharedWrite covers several Updates that are combined into one write.
// Only one of them sets the expiry time.
func TestExactExpiryOfSharedWrite(t *testing.T) {
	long.Medium(t)
	withCounters(t, 3, oneWayDelay, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		key := clustertest.KeyOf(c, 0, 1)
		at := time.Now().Add(time.Minute)
		var updates sync.WaitGroup
		for _, opts := range [][]peercache.SetOption{nil, {peercache.WithExpiry(at)}, nil, nil} {
			updates.Go(func() { assert.NoError(t, clustertest.Err(all[2].Update(t.Context(), key, addOne, opts...))) })
			time.Sleep(time.Millisecond)
		}
		updates.Wait()
		requireExpiry(t, key, at, 0, all...)
	})
}

func TestExactExpirySurvivesHandoffAndRestore(t *testing.T) {
	long.Medium(t)
	withCounters(t, 3, oneWayDelay, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		key := clustertest.KeyOf(c, 0, 1)
		at := time.Now().Add(time.Hour)
		opts := all[0].Options()
		require.NoError(t, all[2].Set(t.Context(), key, 1, peercache.WithExpiry(at)))
		c.Shutdown(0)
		joined := clustertest.NewCache(t, c.Start(3), opts)
		require.NoError(t, joined.Node().WaitReady(t.Context()))
		c.Shutdown(1)
		requireExpiry(t, key, at, 0, all[2], joined)

		file := clustertest.ClusterSnapshot(t, c.Nodes[2])
		n := peercachetest.NewCluster(t, 1, clustertest.WithConsensus).Nodes[0]
		restored := clustertest.NewCache(t, n, opts)
		require.NoError(t, n.WaitReady(t.Context()))
		clustertest.Restore(t, n, file, snapshot.RestoreOptions{})
		requireExpiry(t, key, at, 0, restored)
	})
}

func TestExactExpiryWithTagsFallbackAndIdleTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const idle = time.Minute
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: clustertest.EchoKey, StaleIfError: time.Hour, IdleTTL: idle, TagsFor: tagAllValues,
		})
		c.Network.DelayAll(oneWayDelay)
		key := clustertest.KeyOf(c, 0, 1)
		at := time.Now().Add(idle / 2)
		require.NoError(t, all[2].Set(t.Context(), key, "v", peercache.WithExpiry(at)))
		requireExpiry(t, key, at, 0, all...)

		at = time.Now().Add(idle + 900*time.Millisecond)
		require.NoError(t, all[2].Set(t.Context(), key, "v", peercache.WithExpiry(at)))
		requireExpiry(t, key, time.Now().Add(idle), 100*time.Millisecond, all...)
	})
}

func TestSourceLagReplacesExactExpiry(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const lag = 10 * time.Second
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: clustertest.EchoKey, SourceLag: lag})
		require.NoError(t, all[0].Delete(ctx, "k"))
		require.NoError(t, clustertest.Err(all[0].Get(ctx, "k")))
		loaded, _, err := all[0].LookupEntry(ctx, "k")
		require.NoError(t, err)
		later := peercache.WithExpiry(loaded.Expires.Add(500 * time.Millisecond))
		require.NoError(t, all[0].Set(ctx, "k", "v", later, peercache.IfVersion(loaded.Version)))
		requireExpiry(t, "k", loaded.Expires, 5*time.Millisecond, all...)
	})
}

// TestExactExpiryOfWrongClock checks that other nodes do not report the time of a writer
// whose clock is far ahead.
func TestExactExpiryOfWrongClock(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const ahead = 30 * time.Second
		c := clustertest.NewSkewedCluster(t, 0, 0, 0)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.SetClock(c, 2, ahead)
		time.Sleep(10 * time.Second)
		at := time.Now().Add(time.Minute)
		require.NoError(t, all[2].Set(t.Context(), "k", "v", peercache.WithExpiry(at.Add(ahead))))
		requireExpiry(t, "k", at, 5*time.Millisecond, all[0], all[1])
		requireExpiry(t, "k", at.Add(ahead), 0, all[2])
	})
}

// A write must not outlive its expiry time because it has waited for a paused owner.
func TestStalledWriteExpiresOnTime(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		writer, paused int
		lifetime       time.Duration
		condition      peercache.SetOption
	}{
		"in transit":         {2, 0, 5 * time.Second, peercache.SetOption{}},
		"expired in transit": {2, 0, 500 * time.Millisecond, peercache.SetOption{}},
		"on the primary":     {0, 1, 5 * time.Second, peercache.IfAbsent()},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				time.Sleep(5 * time.Second) // The members measure each other's clocks.
				key := clustertest.KeyOf(c, 0, 1)
				at := time.Now().Add(tc.lifetime)
				c.Pause(tc.paused)
				time.AfterFunc(600*time.Millisecond, func() { c.Resume(tc.paused) })
				require.NoError(t, all[tc.writer].Set(ctx, key, "v", peercache.WithExpiry(at), tc.condition))
				time.Sleep(time.Until(at) - 150*time.Millisecond)
				if time.Now().Before(at) {
					clustertest.RequireAll(t, key, "v", all...)
				}
				time.Sleep(300 * time.Millisecond)
				for _, cache := range all {
					require.ErrorIs(t, clustertest.Err(cache.Get(ctx, key)), peercache.ErrNotFound)
				}
			})
		})
	}
}

// A loaded value must expire on time even if a paused primary receives it late.
func TestStalledLoadExpiresOnTime(t *testing.T) {
	long.Medium(t)
	for _, lifetime := range []time.Duration{500 * time.Millisecond, 5 * time.Second} {
		t.Run(lifetime.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				time.Sleep(5 * time.Second) // The members measure each other's clocks.
				key := clustertest.KeyOf(c, 0, 1)
				at := time.Now().Add(lifetime)
				v, err := all[2].GetOrLoad(ctx, key, func(context.Context) (string, error) {
					c.Pause(0)
					time.AfterFunc(600*time.Millisecond, func() { c.Resume(0) })
					return "v", nil
				}, peercache.WithExpiry(at))
				require.NoError(t, err)
				require.Equal(t, "v", v)
				time.Sleep(time.Until(at) - 150*time.Millisecond)
				if lifetime > time.Second {
					clustertest.RequireAll(t, key, "v", all...)
				}
				time.Sleep(300 * time.Millisecond)
				for _, cache := range all {
					require.ErrorIs(t, clustertest.Err(cache.Get(ctx, key)), peercache.ErrNotFound)
				}
			})
		})
	}
}

// The primary must not mistake a writer's clock that was just set back for a stall.
func TestExpiryAfterClockIsSetBack(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const back = 20 * time.Second
		c := clustertest.NewSkewedCluster(t, 0, 0, 0)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		time.Sleep(5 * time.Second)
		key := clustertest.KeyOf(c, 0, 1)
		at := time.Now().Add(time.Minute)
		clustertest.SetClock(c, 2, -back)
		require.NoError(t, all[2].Set(t.Context(), key, "v", peercache.WithExpiry(at.Add(-back))))
		requireExpiry(t, key, at, time.Second, all[0])
	})
}

// tagAllValues gives every value the tag "all".
func tagAllValues(string, string) []string { return []string{"all"} }
