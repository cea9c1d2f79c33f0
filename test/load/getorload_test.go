package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// withCallers runs test with the caches of three members and a client.
func withCallers(
	t *testing.T, name string, opts peercache.Options[string],
	test func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]),
) {
	t.Run(name, func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 3)
			all := append(clustertest.NewCaches(t, c, opts), clustertest.NewCache(t, c.StartClient(), opts))
			c.Network.DelayAll(time.Millisecond)
			test(t, c, all)
		})
	})
}

// after returns a load function that takes the time d.
func after(d time.Duration, v string, err error) func(context.Context) (string, error) {
	return func(context.Context) (string, error) {
		time.Sleep(d)
		return v, err
	}
}

// requireLoads checks that GetOrLoad returns want, given a function that returns own.
func requireLoads(t *testing.T, cache *peercache.Cache[string], key, own, want string, opts ...peercache.SetOption) {
	t.Helper()
	v, err := cache.GetOrLoad(t.Context(), key, after(0, own, nil), opts...)
	assert.NoError(t, err)
	assert.Equal(t, want, v)
}

func TestGetOrLoadLoadsOnce(t *testing.T) {
	type callerKey struct{}
	errDown := errors.New("source is down")
	opts := peercache.Options[string]{Load: clustertest.EchoKey, Errors: []error{errDown}}
	withCallers(t, "cluster", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		// Errors are not cached, so they reach only the requests that were already sent.
		for result, maxLoads := range map[error]int64{nil: 1, errDown: 2, peercache.ErrNotFound: 2} {
			var loads atomic.Int64
			var wg sync.WaitGroup
			for i := range 400 {
				wg.Go(func() {
					ctx := context.WithValue(t.Context(), callerKey{}, i)
					v, err := all[i%4].GetOrLoad(ctx, fmt.Sprint(result), func(ctx context.Context) (string, error) {
						assert.Equal(t, i, ctx.Value(callerKey{}))
						loads.Add(1)
						return after(1400*time.Millisecond, "row", result)(ctx)
					})
					assert.ErrorIs(t, err, result)
					assert.Equal(t, result == nil, v == "row")
				})
			}
			wg.Wait()
			require.LessOrEqual(t, loads.Load(), maxLoads, result)
		}
	})
}

func TestGetOrLoadTakeover(t *testing.T) {
	long.Medium(t)
	opts := peercache.Options[string]{LoadTimeout: 5 * time.Second, ErrorBackoff: time.Hour, NegativeTTL: time.Hour}
	withCallers(t, "failing", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		for name, fail := range map[string]func(cancel func()) error{
			"canceled": func(cancel func()) error { cancel(); return errors.New("connection closed") },
			"absent":   func(cancel func()) error { cancel(); return peercache.ErrNotFound },
			"panic":    func(func()) error { panic("bug") },
			"Goexit":   func(func()) error { runtime.Goexit(); return nil },
			"slow":     func(func()) error { time.Sleep(time.Minute); return nil },
		} {
			for i, first := range all {
				key := fmt.Sprint(name, i)
				ctx, cancel := context.WithCancel(t.Context())
				var wg sync.WaitGroup
				wg.Go(func() {
					_, err := first.GetOrLoad(ctx, key, func(context.Context) (string, error) {
						for _, other := range all {
							wg.Go(func() { requireLoads(t, other, key, "second", "second") })
						}
						time.Sleep(100 * time.Millisecond)
						return "first", fail(cancel)
					})
					assert.Equal(t, name == "slow", err == nil)
					assert.Equal(t, name == "panic", errors.As(err, new(*peercache.PanicError)))
				})
				start := time.Now()
				wg.Wait()
				cancel()
				require.True(t, name == "slow" || time.Since(start) < 200*time.Millisecond)
				cached := "second"
				if name == "slow" { // The other callers have sent direct queries.
					cached = "first"
				}
				clustertest.RequireAll(t, key, cached, all...)
			}
		}
	})
	withCallers(t, "in flight", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		for d := time.Duration(0); d < 8*time.Millisecond; d += 500 * time.Microsecond {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			_, _ = all[3].GetOrLoad(ctx, d.String(), after(0, "row", nil))
			cancel()
			start := time.Now()
			requireLoads(t, all[0], d.String(), "row", "row")
			require.Less(t, time.Since(start), 50*time.Millisecond)
		}
	})
	for victim, name := range []string{"primary dies", "replica dies", "loading member dies"} {
		withCallers(t, name, opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
			key := clustertest.KeyOf(c, 0, 1)
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() { _, _ = all[victim].GetOrLoad(t.Context(), key, after(10*time.Second, "first", nil)) })
			time.Sleep(100 * time.Millisecond)
			start := time.Now()
			wg.Go(func() { c.Vanish(victim) })
			requireLoads(t, all[3], key, "second", "second")
			require.Less(t, time.Since(start), 3*time.Second)
		})
	}
	withCallers(t, "no owner", opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
		for i := range 3 {
			c.Vanish(i)
		}
		requireLoads(t, all[3], "k", "row", "row")
	})
}

func TestGetOrLoadStoresNoStaleValue(t *testing.T) {
	long.Medium(t)
	type cache = *peercache.Cache[string]
	for name, opts := range map[string]peercache.Options[string]{
		"WithTags": {},
		"TagsFor":  {TagsFor: func(string, string) []string { return []string{"TagsFor"} }},
	} {
		withCallers(t, name, opts, func(t *testing.T, _ *peercachetest.Cluster, all []cache) {
			ctx := t.Context()
			for op, change := range map[string]func(c cache, key string) error{
				"Set":       func(c cache, key string) error { return c.Set(ctx, key, "new") },
				"Delete":    func(c cache, key string) error { return c.Delete(ctx, key) },
				"DeleteTag": func(c cache, _ string) error { return c.DeleteTag(ctx, name) },
				"Clear":     func(c cache, _ string) error { return c.Clear(ctx) },
			} {
				for i := range 16 {
					key := fmt.Sprint(op, i)
					start := time.Now()
					_, err := all[i%4].GetOrLoad(ctx, key, func(context.Context) (string, error) {
						require.NoError(t, change(all[0], key))
						if i >= 4 {
							requireLoads(t, all[i/4], key, "new", "new")
						}
						return "old", nil
					}, peercache.WithTags("WithTags"))
					require.NoError(t, err)
					require.Less(t, time.Since(start), 200*time.Millisecond, key)
					for _, c := range all {
						requireLoads(t, c, key, "new", "new")
					}
				}
			}
		})
	}
}

func TestGetManyOrLoad(t *testing.T) {
	type cache = *peercache.Cache[string]
	opts := peercache.Options[string]{MaxLoads: 1}
	withCallers(t, "overlapping", opts, func(t *testing.T, _ *peercachetest.Cluster, all []cache) {
		rows := clustertest.PrefixedValues("row", 100)
		var loaded atomic.Int64
		var wg sync.WaitGroup
		for i := range 20 {
			wg.Go(func() {
				keys := slices.Collect(maps.Keys(rows))
				calls := 0
				got, err := all[i%4].GetManyOrLoad(t.Context(), append(keys, keys[:5]...),
					func(_ context.Context, missing []string) (map[string]string, error) {
						calls++
						loaded.Add(int64(len(missing)))
						time.Sleep(time.Second)
						return rows, nil
					})
				assert.NoError(t, err)
				assert.Equal(t, rows, got)
				assert.LessOrEqual(t, calls, 1)
			})
		}
		wg.Wait()
		require.EqualValues(t, len(rows), loaded.Load())
		requireLoads(t, all[3], "single", "row", "row")
		require.Zero(t, all[3].Stats().PeerErrors, "a claim is not an error")
	})
	withCallers(t, "nested", opts, func(t *testing.T, _ *peercachetest.Cluster, all []cache) {
		for i, c := range all {
			parent := fmt.Sprint("parent", i)
			child := fmt.Sprint("child", i)
			start := time.Now()
			got, err := c.GetManyOrLoad(t.Context(), []string{parent, child, "absent"},
				func(ctx context.Context, _ []string) (map[string]string, error) {
					v, err := c.GetOrLoad(ctx, parent, func(ctx context.Context) (string, error) {
						_, err := c.GetOrLoad(ctx, parent, after(0, "cycle", nil))
						assert.ErrorIs(t, err, peercache.ErrLoadCycle)
						return "p", nil
					})
					return map[string]string{parent: v, child: v + "c"}, err
				})
			require.NoError(t, err)
			require.Equal(t, map[string]string{parent: "p", child: "pc"}, got)
			require.Less(t, time.Since(start), time.Second)
			clustertest.RequireAll(t, child, "pc", all...)
		}
	})
}

func TestGetOrLoadOptions(t *testing.T) {
	opts := peercache.Options[string]{
		TTL: 10 * time.Second, NegativeTTL: time.Minute, StaleIfError: time.Minute,
		ErrorBackoff: time.Second, SourceLag: time.Second,
	}
	withCallers(t, "cluster", opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
		ctx := t.Context()
		cache := all[3]
		errDown := errors.New("source is down")
		for _, want := range []error{errDown, peercache.ErrNotFound} {
			require.ErrorIs(t, clustertest.Err(cache.GetOrLoad(ctx, want.Error(), after(0, "", want))), want)
			require.Error(t, clustertest.Err(all[0].GetOrLoad(ctx, want.Error(), after(0, "row", nil))))
		}
		require.NoError(t, cache.Delete(ctx, "lagging"))
		requireLoads(t, cache, "lagging", "old", "old")
		requireLoads(t, cache, "short", "old", "old", peercache.WithTTL(time.Second))
		requireLoads(t, cache, "past", "old", "old", peercache.WithExpiry(time.Now()))
		requireLoads(t, cache, "past", "new", "new")
		time.Sleep(2 * time.Second)
		requireLoads(t, cache, "lagging", "new", "new")
		v, err := cache.GetOrLoad(ctx, "short", after(0, "", errDown))
		require.NoError(t, err)
		require.Equal(t, "old", v)
		requireLoads(t, all[0], "short", "new", "old")
		time.Sleep(time.Second)
		requireLoads(t, all[0], "short", "new", "new")

		require.ErrorContains(t, clustertest.Err(cache.GetOrLoad(ctx, "short", nil)), "nil")
		require.ErrorContains(t, clustertest.Err(cache.GetManyOrLoad(ctx, nil, nil)), "nil")
		for _, bad := range []peercache.SetOption{peercache.IfAbsent(), peercache.KeepTTL(), peercache.WithTTL(-1)} {
			require.ErrorContains(t, clustertest.Err(all[0].GetOrLoad(ctx, "short", after(0, "", nil), bad)), "options")
		}

		// A value of another type counts as a miss.
		numbers := clustertest.NewCache(t, c.StartClient(), peercache.Options[int]{})
		for _, own := range []int{1, 2} {
			n, err := numbers.GetOrLoad(ctx, "short", func(context.Context) (int, error) { return own, nil })
			require.NoError(t, err)
			require.Equal(t, 1, n)
		}
	})
}

func TestGetManyOrLoadSharesUncachedResults(t *testing.T) {
	var opts peercache.Options[string]
	withCallers(t, "absent", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		var loaded atomic.Int64
		load := func(_ context.Context, missing []string) (map[string]string, error) {
			loaded.Add(int64(len(missing)))
			time.Sleep(100 * time.Millisecond)
			return nil, nil
		}
		var wg sync.WaitGroup
		for i, keys := range [][]string{{"a", "b"}, {"b", "c"}} {
			wg.Go(func() { assert.NoError(t, clustertest.Err(all[i].GetManyOrLoad(t.Context(), keys, load))) })
			time.Sleep(20 * time.Millisecond)
		}
		wg.Wait()
		require.EqualValues(t, 3, loaded.Load())
	})
}

func TestStuckGetOrLoadReleasesItsSlot(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		opts := peercache.Options[string]{MaxLoads: 1, LoadTimeout: 2 * time.Second}
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), opts)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { _, _ = cache.GetOrLoad(t.Context(), "stuck", after(200*time.Second, "late", nil)) })
		time.Sleep(150 * time.Second)
		requireLoads(t, cache, "other", "row", "row")
	})
}
