package load

import (
	"context"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

var refreshOptions = peercache.Options[string]{TTL: 10 * time.Second, RefreshAfter: 5 * time.Second}

// TestHotKeyNeverWaits reads keys at several rates, and checks that each is loaded
// once per period and that only the first read waits.
func TestHotKeyNeverWaits(t *testing.T) {
	long.Medium(t)
	for _, interval := range []time.Duration{time.Second, 10 * time.Millisecond} {
		t.Run(interval.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, refreshOptions)
				c.db.setDelay(100 * time.Millisecond)
				c.warm("k", "v1")
				stop := c.readInBackground(interval, "k")
				time.Sleep(time.Minute)
				for _, r := range stop() {
					require.NoError(t, r.err)
					require.Less(t, r.took, 50*time.Millisecond)
				}
				starts := c.db.starts("k")
				for i := 1; i < len(starts); i++ {
					require.InDelta(t, 5500*time.Millisecond, starts[i].Sub(starts[i-1]), float64(time.Second))
				}
				require.GreaterOrEqual(t, len(starts), 10)
				time.Sleep(time.Second)
				refreshes := c.total(func(s peercache.CacheStats) int64 { return s.Refreshes })
				require.EqualValues(t, c.db.count("k")-1, refreshes)
			})
		})
	}
}

// TestReadOnAnyNodeRefreshes checks that a single read starts a refresh, whether it
// is served by the primary, a replica, a near copy or to a client without a loader.
func TestReadOnAnyNodeRefreshes(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{RefreshAfter: 5 * time.Second})
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{NearTTL: time.Hour})
		for i, cache := range append(slices.Clone(c.caches), client) {
			c.warm("k", "v1")
			clustertest.RequireAll(t, "k", "v1", client)
			time.Sleep(20 * time.Second)
			require.Equal(t, i+1, c.db.count("k"), "a value that nobody reads is not refreshed")
			clustertest.RequireAll(t, "k", "v1", cache)
			time.Sleep(100 * time.Millisecond)
			require.Equal(t, i+2, c.db.count("k"))
		}
	})
}

// TestFailedRefreshIsRetried checks that a value that is served from near copies is
// refreshed within two seconds after the source has recovered.
func TestFailedRefreshIsRetried(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{RefreshAfter: 5 * time.Second})
		c.warm("k", "v1")
		c.db.setDown(true)
		c.db.setDelay(50 * time.Millisecond)
		stop := c.readInBackground(time.Millisecond, "k")
		clustertest.Eventually(t, "four failures", func() bool { return c.db.count("k") == 5 })
		c.db.set("k", "v2")
		c.db.setDown(false)
		time.Sleep(1200 * time.Millisecond)
		c.requireAll("k", "v2")
		for _, r := range stop() {
			require.NoError(t, r.err)
		}
		starts := c.db.starts("k")
		for i := 1; i < len(starts); i++ {
			// The backoff starts when the failed query ends.
			require.GreaterOrEqual(t, starts[i].Sub(starts[i-1]), time.Second+50*time.Millisecond)
		}
	})
}

// TestWrittenValuesAreNotRefreshed checks that a refresh neither reloads a written
// value nor overwrites a write that is made while the refresh runs.
func TestWrittenValuesAreNotRefreshed(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{RefreshAfter: 5 * time.Second})
		c.requireAll("k", "v1")
		c.db.setDelay(time.Second)
		time.Sleep(5 * time.Second)
		c.requireAll("k", "v1")
		time.Sleep(500 * time.Millisecond)
		require.Equal(t, 2, c.db.count("k"))
		require.NoError(t, c.caches[0].Set(t.Context(), "k", "written"))
		for range 20 {
			time.Sleep(time.Second)
			c.requireAll("k", "written")
		}
		require.Equal(t, 2, c.db.count("k"))
	})
}

// TestRefreshFindsRowDeleted checks that a refresh removes a value from all owners,
// even if the primary has evicted its own copy.
func TestRefreshFindsRowDeleted(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{RefreshAfter: 5 * time.Second})
		for _, key := range []string{"held", "evicted"} {
			c.warm(key, "v1")
			c.db.set(key, noRow)
			time.Sleep(5 * time.Second)
			owners := clustertest.OwnersOf(c.Cluster, key)
			if key == "evicted" {
				clustertest.InternalsOf(c.Nodes[owners[0]]).Evict("things", key)
			}
			clustertest.RequireAll(t, key, "v1", c.caches[owners[1]])
			time.Sleep(100 * time.Millisecond)
			c.requireAllFail(key, peercache.ErrNotFound)
		}
	})
}

// TestRefreshesAreBatchedAndSpread checks that due keys share calls of LoadMany, and
// that keys that were loaded together do not become due together.
func TestRefreshesAreBatchedAndSpread(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, refreshOptions)
		c.opts.LoadMany = c.db.LoadMany
		for i := range c.caches {
			c.reopen(i, c.opts)
		}
		keys := clustertest.NumberedKeys("key-", 200)
		read := func(after time.Duration) (loaded int) {
			time.Sleep(after)
			c.db.update(func() { c.db.batches = nil })
			values, err := c.caches[0].GetMany(t.Context(), keys)
			require.NoError(t, err)
			require.Len(t, values, len(keys))
			time.Sleep(50 * time.Millisecond)
			c.db.update(func() {
				require.LessOrEqual(t, len(c.db.batches), 5, "one call per primary")
				loaded = len(slices.Concat(c.db.batches...))
			})
			return loaded
		}
		require.Equal(t, 200, read(0))
		early := read(4700 * time.Millisecond)
		require.InDelta(t, 100, early, 60)
		require.Equal(t, 200-early, read(300*time.Millisecond))
	})
}

// TestRefreshesYieldToCallers checks that queued refreshes respect MaxLoads, let
// other loads pass, and still run.
func TestRefreshesYieldToCallers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		db := new(fakeDatabase)
		cache := clustertest.NewCache(t, peercachetest.NewCluster(t, 1).Nodes[0], peercache.Options[string]{
			Load: db.Load, RefreshAfter: time.Minute, MaxLoads: 1,
		})
		keys := clustertest.NumberedKeys("key-", 20)
		_, err := cache.GetMany(t.Context(), keys)
		require.NoError(t, err)
		db.setDelay(100 * time.Millisecond)
		time.Sleep(time.Minute)
		_, err = cache.GetMany(t.Context(), keys)
		require.NoError(t, err)
		var wg sync.WaitGroup
		time.Sleep(50 * time.Millisecond)
		start := time.Now()
		for _, key := range []string{"cold-1", "cold-2"} {
			wg.Go(func() { clustertest.RequireAll(t, key, "v1", cache) })
		}
		wg.Wait()
		require.Less(t, time.Since(start), 300*time.Millisecond)
		require.EqualValues(t, 1, cache.Stats().Refreshes)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 20, cache.Stats().Refreshes)

		// Refreshes that are queued later do not overtake a waiting caller either.
		time.Sleep(time.Minute)
		wg.Go(func() { clustertest.RequireAll(t, "cold-3", "v1", cache) })
		time.Sleep(time.Millisecond)
		wg.Go(func() {
			require.Less(t, clustertest.Elapsed(func() {
				clustertest.RequireAll(t, "cold-4", "v1", cache)
			}), 250*time.Millisecond)
		})
		_, err = cache.GetMany(t.Context(), keys)
		require.NoError(t, err)
		wg.Wait()
	})
}

// TestRefresh checks Cache.Refresh on every node, with near copies everywhere.
func TestRefresh(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, peercache.Options[string]{ErrorBackoff: time.Hour})
		c.Network.DelayAll(2 * time.Millisecond)
		c.db.setDelay(100 * time.Millisecond)
		value := "written"
		require.NoError(t, c.caches[0].Set(ctx, "k", value))
		for _, cache := range c.caches {
			c.warm("k", value)
			c.db.setDown(true)
			_, err := cache.Refresh(ctx, "k")
			require.ErrorIs(t, err, peercache.ErrLoad)
			c.warm("k", value)

			old := value
			value += "+"
			c.db.set("k", value)
			c.db.setDown(false)
			var wg sync.WaitGroup
			wg.Go(func() {
				time.Sleep(20 * time.Millisecond)
				c.requireAll("k", old)
			})
			got, err := cache.Refresh(ctx, "k")
			require.NoError(t, err)
			require.Equal(t, value, got)
			clustertest.GetAll(t, 5, "k", value, c.caches...)
			wg.Wait()
		}
		c.warm("k", value)
		c.db.set("k", noRow)
		_, err := c.caches[0].Refresh(ctx, "k")
		require.ErrorIs(t, err, peercache.ErrNotFound)
		c.requireAllFail("k", peercache.ErrNotFound)
	})
}

// TestRefreshOvertakesOlderLoad checks that Refresh does not join a load that has
// already read the source, and that this load cannot undo the refresh.
func TestRefreshOvertakesOlderLoad(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{})
		c.db.setDelay(10 * time.Second)
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = c.caches[0].Get(t.Context(), "k") })
		time.Sleep(time.Second)
		wg.Go(func() { _, _ = c.caches[1].Refresh(t.Context(), "k") })
		time.Sleep(time.Second)
		c.db.set("k", "v2")
		c.db.setDelay(0)
		require.Less(t, clustertest.Elapsed(func() {
			v, err := c.caches[2].Refresh(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, "v2", v)
		}), time.Second)
		wg.Wait()
		time.Sleep(20 * time.Second)
		c.requireAll("k", "v2")
	})
}

// TestRefreshYieldsToLaterWrite checks that a write during a Refresh wins.
func TestRefreshYieldsToLaterWrite(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{})
		c.db.setDelay(time.Second)
		time.AfterFunc(500*time.Millisecond, func() { _ = c.caches[1].Set(t.Context(), "k", "written") })
		v, err := c.caches[0].Refresh(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "written", v)
		time.Sleep(2 * time.Second)
		c.requireAll("k", "written")
	})
}

// TestSourceLag checks that no node serves the old row later than SourceLag plus
// the allowed clock skew after each kind of invalidation.
func TestSourceLag(t *testing.T) {
	long.Medium(t)
	type cache = *peercache.Cache[string]
	invalidations := map[string]func(context.Context, cache) error{
		"Delete":    func(ctx context.Context, c cache) error { return c.Delete(ctx, "ada/1") },
		"DeleteTag": func(ctx context.Context, c cache) error { return c.DeleteTag(ctx, "ada") },
		"Clear":     func(ctx context.Context, c cache) error { return c.Clear(ctx) },
		"short Set": func(ctx context.Context, c cache) error {
			return c.Set(ctx, "ada/1", "v2", peercache.WithTTL(time.Millisecond))
		},
	}
	for name, invalidate := range invalidations {
		for _, delay := range []time.Duration{0, 3 * time.Second} {
			t.Run(name+"/"+delay.String(), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					opts := staleOptions
					opts.SourceLag = time.Second
					opts.TTL = time.Hour
					c := newDatabaseCluster(t, opts)
					c.warm("ada/1", "v1")
					c.db.setDelay(delay)
					c.db.setAfter(500*time.Millisecond, "ada/1", "v2")
					require.NoError(t, invalidate(t.Context(), c.caches[0]))
					invalidated := time.Now()
					stop := c.readInBackground(time.Millisecond, "ada/1")
					time.Sleep(2 * time.Second)
					reads := stop()
					require.True(t, slices.ContainsFunc(reads, func(r readRecord) bool { return r.value == "v1" }))
					for _, r := range reads {
						require.NoError(t, r.err)
						if r.start.Sub(invalidated) >= 1500*time.Millisecond {
							require.Equal(t, "v2", r.value)
						}
					}
					time.Sleep(time.Minute)
					c.requireAll("ada/1", "v2")
					require.Equal(t, 3, c.db.count("ada/1"))
				})
			})
		}
	}
}

// TestSourceLagLimitsAbsenceAndFallback checks that a not-found result from a lagging
// source expires early, and that a value from it leaves no fallback.
func TestSourceLagLimitsAbsenceAndFallback(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		opts := staleOptions
		opts.SourceLag = time.Second
		opts.NegativeTTL = time.Hour
		c := newDatabaseCluster(t, opts)
		c.db.set("ada/new", noRow)
		c.db.setAfter(500*time.Millisecond, "ada/new", "v2")
		require.NoError(t, c.caches[0].DeleteTag(t.Context(), "ada"))
		c.requireAllFail("ada/new", peercache.ErrNotFound)
		c.requireAll("ada/1", "v1")
		c.requireAll("bob/1", "v1")
		time.Sleep(1500 * time.Millisecond)
		c.requireAll("ada/new", "v2")
		c.db.setDown(true)
		c.requireAllFail("ada/1", peercache.ErrLoad)
		clustertest.RequireHeld(t, c.caches, "bob/1", "v1")
	})
}

// TestTTLJitter checks which TTLs are shortened, and by how much.
func TestTTLJitter(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		cache := clustertest.NewCache(t, peercachetest.NewCluster(t, 1).Nodes[0], peercache.Options[string]{
			Load: clustertest.EchoKey, TTL: 100 * time.Second, TTLJitter: 0.2,
		})
		ttlRange := func(store func(key string) error) (shortest, longest float64) {
			require.NoError(t, cache.Clear(ctx))
			shortest = math.Inf(1)
			for _, key := range clustertest.NumberedKeys("key-", 300) {
				require.NoError(t, store(key))
				e, _, err := cache.LookupEntry(ctx, key)
				require.NoError(t, err)
				ttl := time.Until(e.Expires).Seconds()
				shortest = min(shortest, ttl)
				longest = max(longest, ttl)
			}
			return shortest, longest
		}
		set := func(key string) error { return cache.Set(ctx, key, "v") }
		for _, store := range []func(string) error{
			set,
			func(key string) error { _, err := cache.Get(ctx, key); return err },
		} {
			shortest, longest := ttlRange(store)
			require.InDelta(t, 81, shortest, 1)
			require.InDelta(t, 99, longest, 1)
		}
		for _, store := range []func(string) error{
			func(key string) error { return cache.Set(ctx, key, "v", peercache.WithTTL(time.Minute)) },
			func(key string) error { _ = set(key); return cache.Touch(ctx, key, time.Minute) },
		} {
			shortest, longest := ttlRange(store)
			require.InDeltaSlice(t, []float64{60, 60}, []float64{shortest, longest}, 0.001)
		}
	})
}

// TestFreshnessOptionErrors checks that invalid combinations name their fields.
func TestFreshnessOptionErrors(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		type options = peercache.Options[string]
		n := peercachetest.NewCluster(t, 1, clustertest.WithConsensus).Nodes[0]
		load := clustertest.EchoKey
		second := time.Second
		for _, tc := range []struct {
			opts options
			want []string
		}{
			{options{Load: load, TTL: second, RefreshAfter: second}, []string{"RefreshAfter", "TTL"}},
			{options{Load: load, StaleTimeout: second}, []string{"StaleTimeout", "StaleIfError"}},
			{
				options{RefreshAfter: second, StaleIfError: second, StaleTimeout: second},
				[]string{"RefreshAfter", "StaleTimeout", "Load"},
			},
			{
				options{
					Load: load, RefreshAfter: -1, StaleIfError: -1, StaleTimeout: -1, ErrorBackoff: -1, SourceLag: -1,
				},
				[]string{"RefreshAfter", "StaleIfError", "StaleTimeout", "ErrorBackoff", "SourceLag"},
			},
			{options{TTL: second, TTLJitter: 1.5}, []string{"TTLJitter"}},
			{options{TTL: second, TTLJitter: math.NaN()}, []string{"TTLJitter"}},
			{options{TTLJitter: 0.1}, []string{"TTLJitter", "LoadTTL"}},
			{
				options{
					Consistency: peercache.Linearizable, Load: load, TTL: time.Hour, RefreshAfter: second,
					StaleIfError: second, StaleTimeout: second, ErrorBackoff: second, SourceLag: second,
					TTLJitter: 0.1, TagsFor: tagByPrefix,
				},
				[]string{
					"Linearizable", "RefreshAfter", "StaleIfError", "StaleTimeout", "ErrorBackoff", "SourceLag",
					"TTLJitter", "TagsFor",
				},
			},
		} {
			_, err := peercache.New(n, "things", tc.opts)
			require.ErrorAs(t, err, new(*peercache.ConfigError))
			for _, field := range tc.want {
				require.ErrorContains(t, err, field)
			}
		}

		linear := clustertest.NewCache(t, n, options{Consistency: peercache.Linearizable})
		_, err := linear.Refresh(t.Context(), "k")
		require.ErrorContains(t, err, "Linearizable")
		require.ErrorContains(t, linear.DeleteTag(t.Context(), "tag"), "Linearizable")
		require.ErrorContains(t, linear.Set(t.Context(), "k", "v", peercache.WithTags("tag")), "Linearizable")
		_, err = clustertest.NewStore(t, n, "plain").Refresh(t.Context(), "k")
		require.ErrorContains(t, err, "Options.Load")
	})
}

// renamedCodec encodes strings like the default codec, but has another ID.
type renamedCodec struct{}

func (renamedCodec) Append(dst []byte, v string) ([]byte, error) { return append(dst, v...), nil }
func (renamedCodec) Decode(data []byte) (string, error)          { return string(data), nil }

// TestMixedCodecsDoNotReloadForever checks that two versions of a program that
// cannot decode each other's entries cause a bounded number of loads, and still
// see invalidations.
func TestMixedCodecsDoNotReloadForever(t *testing.T) {
	long.Medium(t)
	for name, opts := range map[string]peercache.Options[string]{"plain": {}, "tags": {TagsFor: tagByPrefix}} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, opts)
				renamed := c.opts
				renamed.Codec = renamedCodec{}
				c.reopen(1, renamed)
				c.reopen(3, renamed)
				for range 200 {
					c.requireAll("ada/1", "v1")
				}
				require.LessOrEqual(t, c.db.count("ada/1"), 15)
				c.db.set("ada/1", "v2")
				require.NoError(t, c.caches[0].Delete(t.Context(), "ada/1"))
				c.requireAll("ada/1", "v2")
			})
		})
	}
}
