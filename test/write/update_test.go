package write

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

type counters = []*peercache.Cache[int64]

// withCounters runs test in both consistency models. delay is the one-way latency.
func withCounters(t *testing.T, n int, delay time.Duration, test func(*testing.T, *peercachetest.Cluster, counters)) {
	for _, model := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		t.Run(model.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, n, clustertest.WithConsensus)
				all := clustertest.NewCaches(t, c, peercache.Options[int64]{Consistency: model, TTL: time.Hour})
				c.Network.DelayAll(delay)
				time.Sleep(6 * time.Second)
				test(t, c, all)
			})
		})
	}
}

func addOne(old int64, _ bool) (int64, error) { return old + 1, nil }

func requireCount(t *testing.T, cache *peercache.Cache[int64], key string, want int64) {
	t.Helper()
	got, err := cache.Get(t.Context(), key)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

func TestIncrement(t *testing.T) {
	withCounters(t, 3, 0, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		end := time.Now().Add(time.Minute)
		for i, cache := range all {
			e, err := peercache.Increment(ctx, cache, "k", -2, peercache.WithTTL(time.Minute))
			require.NoError(t, err)
			require.EqualValues(t, -2*(i+1), e.Value)
			require.WithinDuration(t, end, e.Expires, 5*time.Millisecond)
			stored, _, err := all[0].LookupEntry(ctx, "k")
			require.NoError(t, err)
			require.Equal(t, stored.Version, e.Version)
			require.ErrorContains(t, clustertest.Err(peercache.Increment(ctx, cache, "k", math.MinInt64)),
				"overflow")
			time.Sleep(21 * time.Second)
		}
		e, err := peercache.Increment(ctx, all[0], "k", 0)
		require.NoError(t, err)
		require.Zero(t, e.Value)
		require.WithinDuration(t, time.Now().Add(time.Hour), e.Expires, 5*time.Millisecond)

		// Of the calls that share a write, only the calls that overflow fail.
		c.Network.DelayAll(time.Millisecond)
		require.NoError(t, all[0].Set(ctx, "k", math.MaxInt64-5))
		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() { _, _ = peercache.Increment(ctx, all[0], "k", 1) })
		}
		wg.Wait()
		requireCount(t, all[1], "k", math.MaxInt64)

		loading, err := peercache.New(c.Nodes[0], "loading", peercache.Options[int64]{
			Load: func(context.Context, string) (int64, error) { return 7, nil },
		})
		require.NoError(t, err)
		require.ErrorContains(t, clustertest.Err(peercache.Increment(ctx, loading, "k", 1)), "Options.Load")
	})
}

// The cache's TTL is an hour. An option applies only if it creates the counter.
func TestIncrementTTL(t *testing.T) {
	withCounters(t, 3, 0, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		never := peercache.WithTTL(0)
		minute := peercache.WithTTL(time.Minute)
		for name, c := range map[string]struct {
			opts []peercache.SetOption
			want time.Duration
		}{
			"no option":      {nil, time.Hour},
			"zero option":    {[]peercache.SetOption{{}}, time.Hour},
			"a minute":       {[]peercache.SetOption{minute}, time.Minute},
			"never":          {[]peercache.SetOption{never}, 0},
			"last TTL holds": {[]peercache.SetOption{minute, never}, 0},
		} {
			for i, cache := range all {
				key := fmt.Sprint(name, i)
				var want time.Time
				if c.want != 0 {
					want = time.Now().Add(c.want)
				}
				for _, opts := range [][]peercache.SetOption{c.opts, nil, {never}, {minute}} {
					e, err := peercache.Increment(ctx, cache, key, 1, opts...)
					require.NoError(t, err, name)
					require.WithinDuration(t, want, e.Expires, 5*time.Millisecond, name)
				}
				stored, _, err := all[0].LookupEntry(ctx, key)
				require.NoError(t, err, name)
				require.EqualValues(t, 4, stored.Value, name)
				require.WithinDuration(t, want, stored.Expires, 5*time.Millisecond, name)
			}
		}
	})
}

func TestIncrementRejectsOptions(t *testing.T) {
	withCounters(t, 1, 0, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		require.NoError(t, all[0].Set(ctx, "k", 7))
		for name, opt := range map[string]peercache.SetOption{
			"negative TTL":  peercache.WithTTL(-1),
			"WithExpiry":    peercache.WithExpiry(time.Now().Add(time.Hour)),
			"WithTags":      peercache.WithTags("a"),
			"KeepTTL":       peercache.KeepTTL(),
			"KeepTags":      peercache.Entry[int64]{}.KeepTags(),
			"IfAbsent":      peercache.IfAbsent(),
			"IfVersion":     peercache.IfVersion(peercache.Version{}),
			"ReportVersion": peercache.ReportVersion(new(peercache.Version)),
		} {
			e, err := peercache.Increment(ctx, all[0], "k", 1, peercache.WithTTL(time.Minute), opt)
			require.ErrorContains(t, err, "WithTTL", name)
			require.Zero(t, e, name)
		}
		requireCount(t, all[0], "k", 7)
	})
}

// TestIncrementCountsOnce checks that no two acknowledged calls get the same count, and
// that every count belongs to a call.
func TestIncrementCountsOnce(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(c *peercachetest.Cluster){
		"kill":   func(c *peercachetest.Cluster) { c.Kill(0) },
		"vanish": func(c *peercachetest.Cluster) { c.Vanish(0) },
		"deploy": func(c *peercachetest.Cluster) { c.Start(3); c.Shutdown(0) },
		"resets": func(c *peercachetest.Cluster) {
			for i := range 20 {
				c.Network.Reset(c.Host(i%3), c.Host((i+1)%3))
				time.Sleep(137 * time.Millisecond)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCounters(t, 3, 10*time.Millisecond, func(t *testing.T, c *peercachetest.Cluster, all counters) {
				const keys = 7
				var acked, unknown [keys]atomic.Int64
				var seen sync.Map
				var wg sync.WaitGroup
				end := time.Now().Add(8 * time.Second)
				for i := range 6 * keys {
					wg.Go(func() {
						for ; time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
							e, err := peercache.Increment(t.Context(), all[1+i%2], fmt.Sprint(i%keys), 1)
							if err != nil {
								assert.ErrorIs(t, err, peercache.ErrUnavailable)
								unknown[i%keys].Add(1)
								continue
							}
							acked[i%keys].Add(1)
							_, repeated := seen.LoadOrStore(fmt.Sprint(e.Key, "=", e.Value), true)
							assert.False(t, repeated)
						}
					})
				}
				time.Sleep(time.Second)
				fault(c)
				wg.Wait()
				for k := range keys {
					total, err := all[1].Get(t.Context(), fmt.Sprint(k))
					require.NoError(t, err)
					require.GreaterOrEqual(t, total, acked[k].Load())
					require.LessOrEqual(t, total, acked[k].Load()+unknown[k].Load())
					require.True(t, unknown[k].Load() == 0 || name == "kill" || name == "vanish")
				}
			})
		})
	}
}

func TestContendedKeyIsFair(t *testing.T) {
	long.Medium(t)
	type cache = *peercache.Cache[int64]
	type op func(context.Context, cache) (added int64, err error)
	update := func(ctx context.Context, c cache) (int64, error) {
		return 1, clustertest.Err(c.Update(ctx, "k", addOne))
	}
	increment := func(ctx context.Context, c cache) (int64, error) {
		return 1, clustertest.Err(peercache.Increment(ctx, c, "k", 1))
	}
	touch := func(ctx context.Context, c cache) (int64, error) { return 0, c.Touch(ctx, "k", time.Hour) }
	lookupAndTouch := func(ctx context.Context, c cache) (int64, error) {
		_, _, err := c.LookupAndTouch(ctx, "k", time.Hour)
		return 0, err
	}
	withCounters(t, 3, 250*time.Microsecond, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		for n, ops := range [][]op{{update}, {touch}, {update, increment, touch, lookupAndTouch}} {
			require.NoError(t, all[0].Set(t.Context(), "k", 0))
			var done [3]atomic.Int64
			var sum atomic.Int64
			var wg sync.WaitGroup
			end := time.Now().Add(600 * time.Millisecond)
			for i := range 64 {
				wg.Go(func() {
					for ; time.Now().Before(end); done[i%3].Add(1) {
						ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
						added, err := ops[i%len(ops)](ctx, all[i%3])
						cancel()
						assert.NoError(t, err)
						sum.Add(added)
					}
				})
			}
			wg.Wait()
			a := done[0].Load()
			b := done[1].Load()
			c := done[2].Load()
			t.Log(n, a, b, c)
			require.Greater(t, min(a, b, c), (a+b+c)/6)
			requireCount(t, all[0], "k", sum.Load())
		}
	})
}

func TestThousandUpdatesPerSecond(t *testing.T) {
	long.Medium(t)
	withCounters(t, 5, time.Millisecond, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		requests := func() (sum int64) {
			for _, n := range c.Nodes {
				for _, p := range n.Stats().Peers {
					sum += p.Answers
				}
			}
			return sum
		}
		took := make([]time.Duration, 2000)
		before := requests()
		var wg sync.WaitGroup
		for i := range took {
			wg.Go(func() {
				start := time.Now()
				assert.NoError(t, clustertest.Err(all[i%5].Update(t.Context(), "k", addOne)))
				took[i] = time.Since(start)
			})
			time.Sleep(time.Millisecond)
		}
		wg.Wait()
		t.Log(slices.Max(took), requests()-before)
		require.Less(t, slices.Max(took), 300*time.Millisecond)
		require.Less(t, requests()-before, int64(5*len(took)))
		requireCount(t, all[0], "k", int64(len(took)))
	})
}

func TestUpdatesThatShareAWrite(t *testing.T) {
	long.Medium(t)
	withCounters(t, 3, time.Millisecond, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		errSoldOut := errors.New("sold out")
		var sold atomic.Int64
		var wg sync.WaitGroup
		for i := range 60 {
			wg.Go(func() {
				seat, err := all[i%3].Update(ctx, "seats", func(taken int64, _ bool) (int64, error) {
					time.Sleep(time.Duration(i%5) * 7 * time.Millisecond)
					if taken == 25 {
						return 0, errSoldOut
					}
					return taken + 1, nil
				})
				assert.True(t, err == nil || errors.Is(err, errSoldOut), err)
				sold.Add(seat)
			})
		}
		wg.Wait()
		require.EqualValues(t, 25*26/2, sold.Load())

		// A callback that is stuck during its turn blocks no other call.
		runs := 0
		start := time.Now()
		_, err := all[0].Update(ctx, "k", func(old int64, _ bool) (int64, error) {
			runs++
			if runs < 3 {
				for _, cache := range all {
					require.NoError(t, clustertest.Err(cache.Update(ctx, "k", addOne)))
				}
			}
			return old + 1, nil
		})
		require.NoError(t, err)
		require.Less(t, time.Since(start), 300*time.Millisecond)
		requireCount(t, all[1], "k", 7)
	})
}

// A canceled call that shares a write must not take effect after its caller's next write.
func TestCanceledIncrementPrecedesLaterWrite(t *testing.T) {
	long.Medium(t)
	withCounters(t, 3, time.Millisecond, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		for d := time.Millisecond; d < 30*time.Millisecond; d += time.Millisecond {
			var wg sync.WaitGroup
			for i := range 9 {
				wg.Go(func() { _, _ = peercache.Increment(t.Context(), all[i%3], "k", 0) })
			}
			synctest.Wait()
			ctx, cancel := context.WithTimeout(t.Context(), d)
			_, _ = peercache.Increment(ctx, all[0], "k", 1)
			cancel()
			require.NoError(t, all[0].Set(t.Context(), "k", 0))
			wg.Wait()
			requireCount(t, all[0], "k", 0)
		}
	})
}

func TestTouchMovesNoValue(t *testing.T) {
	withCounters(t, 3, 0, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		var caches []*peercache.Cache[string]
		for _, n := range c.Nodes {
			opts := peercache.Options[string]{Consistency: all[0].Options().Consistency}
			cache, err := peercache.New(n, "large", opts)
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		value := clustertest.LargeValue(60<<10, 1)
		require.NoError(t, caches[0].Set(t.Context(), "k", value, peercache.WithTTL(2*time.Second)))
		time.Sleep(100 * time.Millisecond) // A linearizable Set does not wait for the third copy.
		c.Network.RateAll(256 << 10)
		start := time.Now()
		for _, cache := range caches {
			require.NoError(t, cache.Touch(t.Context(), "k", time.Hour))
		}
		require.Less(t, time.Since(start), 100*time.Millisecond)
		primary := c.Nodes[0].Owners("large", "k")[0]
		i := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool { return n.Addr() == primary.Addr })
		c.Kill(i)
		time.Sleep(5 * time.Second)
		clustertest.RequireAll(t, "k", value, caches[(i+1)%3])
	})
}

func TestWithExpiryAndPrefixes(t *testing.T) {
	withCounters(t, 3, 0, func(t *testing.T, _ *peercachetest.Cluster, all counters) {
		ctx := t.Context()
		soon := time.Now().Add(time.Minute)
		require.NoError(t, all[0].SetMany(ctx, map[string]int64{"a/past": 1, "a/now": 1, "b": 1}))
		want := map[string]time.Time{"a/past": time.Unix(1, 0), "a/now": time.Now(), "a/soon": soon, "a/never": {}}
		for key, expiry := range want {
			require.NoError(t, all[1].Set(ctx, key, 2, peercache.WithExpiry(expiry)))
		}
		past := peercache.WithExpiry(time.Unix(1, 0))
		require.ErrorIs(t, all[1].Set(ctx, "a/soon", 3, past, peercache.IfAbsent()), peercache.ErrConflict)
		require.Equal(t, map[string]error{"a/soon": nil, "a/never": nil}, maps.Collect(all[2].Keys(ctx, "a/")))
		for e, err := range all[2].All(ctx, "a/") {
			require.NoError(t, err)
			require.WithinDuration(t, want[e.Key], e.Expires, 5*time.Millisecond)
		}
	})
}

// TestExpirySurvivesFailover checks that a retry does not postpone the time of WithExpiry.
func TestExpirySurvivesFailover(t *testing.T) {
	long.Medium(t)
	withCounters(t, 3, time.Millisecond, func(t *testing.T, c *peercachetest.Cluster, all counters) {
		c.Vanish(0)
		var wg sync.WaitGroup
		for i := range 40 {
			wg.Go(func() {
				key := fmt.Sprint(i)
				expiry := time.Now().Add(time.Duration(i+1) * 100 * time.Millisecond)
				assert.NoError(t, all[1].Set(t.Context(), key, 1, peercache.WithExpiry(expiry)))
				time.Sleep(time.Until(expiry) + 150*time.Millisecond)
				_, err := all[2].Get(t.Context(), key)
				assert.ErrorIs(t, err, peercache.ErrNotFound, key)
			})
		}
		wg.Wait()
	})
}

func TestOneOffKeysDoNotEvictBusyKeys(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 2 << 20 })
		ctx := t.Context()
		cache := clustertest.NewCaches(t, c, peercache.Options[int64]{})[0]
		for i := range int64(300) {
			flood := make(map[string]int64)
			for k := range 100 {
				flood[fmt.Sprintf("%200d.%d", i, k)] = 1
			}
			require.NoError(t, cache.SetMany(ctx, flood))
			if i < 100 { // Fill the cache first.
				continue
			} else if i == 100 {
				require.NoError(t, cache.Set(ctx, "touched", 1))
			}
			time.Sleep(300 * time.Millisecond) // The owners exchange their accesses and evictions.
			e, err := peercache.Increment(ctx, cache, "incremented", 1, peercache.WithTTL(time.Hour))
			require.NoError(t, err)
			require.Equal(t, i-99, e.Value)
			n, err := cache.Update(ctx, "updated", func(n int64, _ bool) (int64, error) { return n + 1, nil })
			require.NoError(t, err)
			require.Equal(t, i-99, n)
			require.NoError(t, cache.Touch(ctx, "touched", time.Hour))
			require.Equal(t, i == 100, cache.Set(ctx, "cooldown", 1, peercache.IfAbsent()) == nil)
		}
		require.NotZero(t, cache.Stats().Evictions)
	})
}
