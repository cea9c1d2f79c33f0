package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/semaphore"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// This file tests the pause, which holds back the functions of GetOrLoad.

func loadPauses(s peercache.CacheStats) int64 { return s.LoadPauses }

// eachOwnLoader runs test in virtual time for the methods that take a function.
func eachOwnLoader(t *testing.T, test func(*testing.T, readMethod)) {
	for _, m := range []readMethod{"GetOrLoad", "GetManyOrLoad"} {
		t.Run(string(m), func(t *testing.T) { clustertest.Bubble(t, func(t *testing.T) { test(t, m) }) })
	}
}

// A sharedServer behaves like PostgreSQL. It divides its time among the running queries, and
// ends a query whose context has ended.
type sharedServer struct {
	queriesPerSecond int
	running          atomic.Int64
}

// pool returns a source with the given number of connections, which serves its waiters in order.
func (s *sharedServer) pool(connections int64) rowSource {
	const step = 20 * time.Millisecond
	const cores = 4
	free := semaphore.NewWeighted(connections)
	return func(ctx context.Context, keys []string) (map[string]string, error) {
		if err := free.Acquire(ctx, 1); err != nil {
			return nil, err
		}
		defer free.Release(1)
		s.running.Add(1)
		defer s.running.Add(-1)
		for work := time.Second / time.Duration(s.queriesPerSecond); work > 0 && ctx.Err() == nil; {
			task.Sleep(ctx, step)
			work -= step / time.Duration(max(s.running.Load(), cores))
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		return map[string]string{keys[0]: "row"}, nil
	}
}

// Four processes get 240 requests per second for 400 keys. The database finishes 40 queries
// per second. Without the pause, the cache never fills unless MaxLoads is set.
func TestColdCacheFillsBehindAnOverloadedDatabase(t *testing.T) {
	long.Test(t)
	for name, tt := range map[string]struct {
		maxLoads int
		timeout  time.Duration
		other    time.Duration // timeout of every other call, unless it is 0
		cancels  bool          // whether the callers are canceled instead of having a deadline
		stagger  time.Duration // how much later two of the processes get their first calls
	}{
		"defaults":       {timeout: time.Second},
		"MaxLoads":       {timeout: time.Second, maxLoads: 4},
		"cancellation":   {timeout: time.Second, cancels: true},
		"out of phase":   {timeout: time.Second, cancels: true, stagger: 1500 * time.Millisecond},
		"long timeout":   {timeout: 1800 * time.Millisecond},
		"mixed timeouts": {timeout: time.Second, other: 300 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			eachOwnLoader(t, func(t *testing.T, m readMethod) {
				server := &sharedServer{queriesPerSecond: 40}
				pools := []rowSource{server.pool(20), server.pool(20), server.pool(20), server.pool(20)}
				_, all := startWithSource(t, 4, nil, peercache.Options[string]{MaxLoads: tt.maxLoads})
				popularity := rand.NewZipf(rand.New(rand.NewPCG(1, 1)), 1.01, 1, 399)
				start := time.Now()
				var lastFailure atomic.Int64
				var wg sync.WaitGroup
				hasRecovered := func() bool {
					return time.Since(start) > time.Duration(lastFailure.Load())+3*time.Second
				}
				for i := 0; !hasRecovered() && time.Since(start) < 3*time.Minute; i++ {
					key := fmt.Sprint(popularity.Uint64())
					if i%4 >= 2 && time.Since(start) < tt.stagger {
						time.Sleep(time.Second / 240)
						continue
					}
					if tt.other != 0 && i/4%2 == 0 {
						wg.Go(func() { _, _ = m.read(all[i%4], pools[i%4], tt.other, key) })
						time.Sleep(time.Second / 240)
						continue
					}
					wg.Go(func() {
						ctx, cancel := context.WithTimeout(t.Context(), tt.timeout)
						if tt.cancels {
							cancel()
							ctx, cancel = context.WithCancel(t.Context())
							defer time.AfterFunc(tt.timeout, cancel).Stop()
						}
						defer cancel()
						if _, err := m.readWith(ctx, all[i%4], pools[i%4], key); err != nil {
							lastFailure.Store(int64(time.Since(start)))
						}
					})
					time.Sleep(time.Second / 240)
				}
				wg.Wait()
				t.Log("last failure after", time.Duration(lastFailure.Load()), "pauses", sumOf(all, loadPauses))
				require.Less(t, time.Since(start), 3*time.Minute, "the calls keep failing")
			})
		})
	}
}

// hang is a source whose queries never return a result.
func hang(ctx context.Context, _ []string) (map[string]string, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// timeOutBurst returns when eight concurrent functions have reached their timeout of one second.
func timeOutBurst(m readMethod, cache *peercache.Cache[string]) {
	var wg sync.WaitGroup
	for _, key := range keyRange(rand.Int(), 8) {
		wg.Go(func() { _, _ = m.read(cache, hang, time.Second, key) })
	}
	wg.Wait()
}

// causePause returns when functions with a timeout of one second have started a pause. A single
// burst would not suffice, so later functions are still running when the burst times out.
func causePause(m readMethod, cache *peercache.Cache[string]) {
	ctx, cancel := context.WithCancel(context.Background())
	var later sync.WaitGroup
	for _, key := range keyRange(rand.Int(), 4) {
		later.Go(func() {
			time.Sleep(900 * time.Millisecond)
			_, _ = m.readWith(ctx, cache, hang, key)
		})
	}
	timeOutBurst(m, cache)
	cancel()
	later.Wait()
}

// The burst stands for one page with eight slow panels. Another page has one slow panel.
func TestSingleBurstCausesNoPause(t *testing.T) {
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 10*time.Millisecond)
		_, all := startWithSource(t, 2, nil, peercache.Options[string]{})
		var otherPage sync.WaitGroup
		defer otherPage.Wait()
		otherPage.Go(func() {
			time.Sleep(900 * time.Millisecond)
			_, _ = m.read(all[0], hang, time.Second, "slow")
		})
		timeOutBurst(m, all[0])
		require.NoError(t, clustertest.Err(m.read(all[0], db.query, time.Second, "cold")))
		require.Zero(t, all[0].Stats().LoadPauses)
	})
}

// The workers of a batch job call on the same tick, so no query starts during a burst.
func TestRepeatedBurstsCauseAPause(t *testing.T) {
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		_, all := startWithSource(t, 1, nil, peercache.Options[string]{})
		for range 2 {
			timeOutBurst(m, all[0])
			time.Sleep(time.Millisecond)
		}
		require.EqualValues(t, 1, all[0].Stats().LoadPauses)
	})
}

// A client starts eight slow calls, cancels them after 510 ms, and starts over.
func TestClientThatKeepsCancelingFailsFewCalls(t *testing.T) {
	long.Medium(t)
	for name, timeoutOf := range map[string]func(round int) time.Duration{
		"the timeout of the other calls": func(int) time.Duration { return 550 * time.Millisecond },
		"a long timeout":                 func(int) time.Duration { return time.Minute },
		"changing timeouts":              func(round int) time.Duration { return time.Second << (round % 10) },
	} {
		t.Run(name, func(t *testing.T) {
			eachOwnLoader(t, func(t *testing.T, m readMethod) {
				db := newPooledDatabase(10, 10*time.Millisecond)
				_, all := startWithSource(t, 1, nil, peercache.Options[string]{})
				var client sync.WaitGroup
				defer client.Wait()
				client.Go(func() {
					for round := range 120 {
						ctx, cancel := context.WithTimeout(t.Context(), timeoutOf(round))
						for _, key := range keyRange(round, 8) {
							client.Go(func() { _, _ = m.readWith(ctx, all[0], hang, key) })
						}
						time.AfterFunc(510*time.Millisecond, cancel)
						time.Sleep(505 * time.Millisecond)
					}
				})
				time.Sleep(600 * time.Millisecond) // The first round has then started a pause.
				calls := callAtRate(10, time.Minute, func(i int) error {
					return clustertest.Err(m.read(all[0], db.query, 550*time.Millisecond, fmt.Sprint(i)))
				})
				require.Less(t, calls.failed.Load(), calls.total()/50)
			})
		})
	}
}

func TestPauseHoldsBackOnlyItsOwnKindOfCall(t *testing.T) {
	long.Medium(t)
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 10*time.Millisecond)
		_, all := startWithSource(t, 2, db.query, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour})
		require.NoError(t, all[1].Set(t.Context(), "stale", "old"))
		require.NoError(t, all[1].Set(t.Context(), "cached", "row", peercache.WithTTL(time.Hour)))
		time.Sleep(time.Second)
		causePause(m, all[0])
		require.EqualValues(t, 1, all[0].Stats().LoadPauses)
		quickly := func(cache *peercache.Cache[string], timeout time.Duration, key, want string) {
			t.Helper()
			start := time.Now()
			values, err := m.read(cache, db.query, timeout, key)
			assert.NoError(t, err)
			assert.Equal(t, want, values[key])
			assert.Less(t, time.Since(start), 150*time.Millisecond)
		}
		quickly(all[0], time.Second, "cached", "row")
		quickly(all[0], time.Second, "stale", "old")
		require.Error(t, clustertest.Err(m.read(all[0], db.query, 600*time.Millisecond, "cold")))
		require.Zero(t, db.queries.Load())

		var wg sync.WaitGroup
		wg.Go(func() { quickly(all[0], time.Second, "loaded elsewhere", rowValue(0)) })
		time.Sleep(20 * time.Millisecond)
		quickly(all[1], time.Second, "loaded elsewhere", rowValue(0))
		wg.Wait()

		// The answer to a more patient call ends the pause.
		wg.Go(func() { quickly(all[0], time.Second, "held back", rowValue(0)) })
		time.Sleep(20 * time.Millisecond)
		quickly(all[0], 2*time.Second, "patient", rowValue(0))
		wg.Wait()
		require.Zero(t, sumOf(all, directQueries))
	})
}

func TestCallThatOutlastsAPauseFillsTheCache(t *testing.T) {
	long.Medium(t)
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 10*time.Millisecond)
		_, all := startWithSource(t, 3, nil, peercache.Options[string]{})
		causePause(m, all[0])
		time.Sleep(1300 * time.Millisecond)
		const calls = 10
		var wg sync.WaitGroup
		for i := range calls {
			keys := keyRange(i, 20)
			wg.Go(func() { assert.NoError(t, clustertest.Err(m.read(all[0], db.query, time.Second, keys...))) })
		}
		time.Sleep(650 * time.Millisecond)
		require.Zero(t, db.queries.Load())
		wg.Wait()
		clustertest.RequireHeld(t, all, "0/0", rowValue(0))
		require.EqualValues(t, calls, db.queries.Load())
		require.Zero(t, sumOf(all, directQueries))
	})
}

func TestPausedWaitersOfAHotKeyDelayNoOtherProcess(t *testing.T) {
	long.Medium(t)
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 70*time.Millisecond)
		c, all := startWithSource(t, 3, nil, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		causePause(m, all[2])
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() { assert.NoError(t, clustertest.Err(m.read(all[2], db.query, time.Second, key))) })
			time.Sleep(2 * time.Millisecond)
		}
		assert.NoError(t, clustertest.Err(m.read(all[1], db.query, 120*time.Millisecond, key)))
		wg.Wait()
		require.Less(t, all[2].Stats().PeerGets, int64(2000))
	})
}

// Only the calls whose own queries cannot succeed may fail.
func TestPauseFailsNoCallOfAWorkingSource(t *testing.T) {
	long.Medium(t)
	const ms = time.Millisecond
	for name, plan := range map[string]func(rng *rand.Rand) (queryTime, timeout time.Duration){
		"70% hang": func(rng *rand.Rand) (time.Duration, time.Duration) {
			if rng.IntN(10) < 7 {
				return time.Hour, time.Second
			}
			return 20 * ms, time.Second
		},
		"mixed timeouts": func(rng *rand.Rand) (time.Duration, time.Duration) {
			if rng.IntN(50) > 0 {
				return 1500 * ms, time.Second
			}
			return 1500 * ms, 1600 * ms
		},
		"near the deadline": func(rng *rand.Rand) (time.Duration, time.Duration) {
			return time.Duration(800+rng.IntN(260)) * ms, time.Second
		},
	} {
		t.Run(name, func(t *testing.T) {
			eachOwnLoader(t, func(t *testing.T, m readMethod) {
				_, all := startWithSource(t, 2, nil, peercache.Options[string]{})
				callSteadily(10*time.Second, func(i int) {
					queryTime, timeout := plan(rand.New(rand.NewPCG(uint64(i), 1)))
					db := newPooledDatabase(1, queryTime)
					_, err := m.read(all[i%2], db.query, timeout, fmt.Sprint(i))
					if queryTime < timeout-5*ms {
						assert.NoError(t, err)
					}
				})
			})
		})
	}
}

// The waiters of a query that takes most of the timeout send direct queries, which time out.
func TestCutShortDirectQueriesCauseNoPause(t *testing.T) {
	long.Medium(t)
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(100, 900*time.Millisecond)
		_, all := startWithSource(t, 2, nil, peercache.Options[string]{})
		var wg sync.WaitGroup
		for _, key := range keyRange("k", 25) { // The keys follow each other, unlike in a single burst.
			for _, cache := range all {
				wg.Go(func() { _, _ = m.read(cache, db.query, time.Second, key) })
				time.Sleep(10 * time.Millisecond)
			}
		}
		wg.Wait()
		require.EqualValues(t, 25, all[1].Stats().DirectQueries)
		require.Zero(t, sumOf(all, loadPauses))
	})
}

func TestPausesAreReported(t *testing.T) {
	long.Medium(t)
	for _, maxLoads := range []int{0, 16} {
		t.Run(fmt.Sprint(maxLoads), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.Logger = logs.Logger() })
				cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{MaxLoads: maxLoads})
				for range 2 {
					causePause("GetOrLoad", cache)
					time.Sleep(2 * time.Second)
				}
				require.EqualValues(t, 2, cache.Stats().LoadPauses)
				status := c.Nodes[0].Report(t.Context(), report.Options{})
				require.EqualValues(t, 2, status.Caches[0].Loads.Pauses)
				require.Equal(t, "cache things is pausing its loads", status.Problems[0].What)
				require.Len(t, logs.Matching("pausing loads"), 1)
				require.Equal(t, maxLoads == 0, len(logs.Matching("MaxLoads")) == 1)
			})
		})
	}
}
