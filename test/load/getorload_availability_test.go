package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file checks that a call through the cache succeeds whenever its query alone would.

// A hotKey is a key that is read on four nodes, with a timeout of one second.
type hotKey struct {
	*testing.T
	load   func(context.Context) (string, error) // set by the test
	read   func(node int) (string, error)
	delete func() error
}

// withEachLoader runs test for GetOrLoad, GetManyOrLoad, and each setup of Options.Load.
func withEachLoader(t *testing.T, test func(*hotKey)) {
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		k := &hotKey{T: c.T, delete: func() error { return c.all[0].Delete(c.Context(), c.key) }}
		k.read = func(node int) (string, error) { return c.get(node, time.Second, k.load) }
		test(k)
	})
	withEachCacheLoader(t, test)
}

// withEachCacheLoader runs test for each setup of Options.Load.
func withEachCacheLoader(t *testing.T, test func(*hotKey)) {
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		k := &hotKey{T: t}
		c := peercachetest.NewCluster(t, 4)
		all := s.open(t, c, peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) { return k.load(ctx) },
		})
		c.Network.DelayAll(time.Millisecond)
		k.delete = func() error { return all[0].Delete(t.Context(), "k") }
		k.read = func(node int) (string, error) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return s.get(ctx, all[node%len(all)], "k")
		}
		test(k)
	})
}

// callSteadily starts 100 calls per second for the time d, and waits for them.
func callSteadily(d time.Duration, call func(i int)) {
	const interval = 10 * time.Millisecond
	var wg sync.WaitGroup
	for i := range int(d / interval) {
		wg.Go(func() { call(i) })
		time.Sleep(interval)
	}
	wg.Wait()
}

func TestFrequentDeletesFailNoRead(t *testing.T) {
	long.Medium(t)
	for _, queryTime := range []time.Duration{300 * time.Millisecond, 700 * time.Millisecond} {
		withEachLoader(t, func(k *hotKey) {
			var row, acknowledged atomic.Int64
			k.load = func(ctx context.Context) (string, error) {
				return query(queryTime, fmt.Sprintf("%06d", row.Load()))(ctx)
			}
			callSteadily(3*time.Second, func(i int) {
				if i%10 == 9 {
					version := row.Add(1)
					assert.NoError(k, k.delete())
					acknowledged.Store(version)
					return
				}
				oldest := fmt.Sprintf("%06d", acknowledged.Load())
				v, err := k.read(i)
				if assert.NoError(k, err) {
					assert.GreaterOrEqual(k, v, oldest)
				}
			})
		})
	}
}

func TestFrequentTagDeletionsFailNoRead(t *testing.T) {
	long.Medium(t)
	var opts peercache.Options[string]
	withCallers(t, "tags", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		callSteadily(3*time.Second, func(i int) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			if i%20 == 19 {
				assert.NoError(t, all[0].DeleteTag(ctx, "tag"))
				return
			}
			start := time.Now()
			_, err := all[i%4].GetOrLoad(ctx, "k", query(800*time.Millisecond, "row"), peercache.WithTags("tag"))
			assert.NoError(t, err)
			assert.Less(t, time.Since(start), 900*time.Millisecond)
		})
	})
}

// ErrNotFound is not cached by default, so each caller needs a load that is still running.
func TestSlowQueryForMissingRowFailsNoRead(t *testing.T) {
	long.Medium(t)
	load := func(ctx context.Context) (string, error) {
		task.Sleep(ctx, 700*time.Millisecond)
		return "", cmp.Or(ctx.Err(), peercache.ErrNotFound)
	}
	var opts peercache.Options[string]
	withCallers(t, "own", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		callSteadily(3*time.Second, func(i int) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			assert.ErrorIs(t, clustertest.Err(all[i%4].GetOrLoad(ctx, "k", load)), peercache.ErrNotFound)
		})
	})
	withEachCacheLoader(t, func(k *hotKey) {
		k.load = load
		callSteadily(3*time.Second, func(i int) {
			assert.NotErrorIs(k, clustertest.Err(k.read(i)), context.DeadlineExceeded)
		})
	})
}

func TestLaterCallerGetsNoErrorFromBeforeAWrite(t *testing.T) {
	var inserted atomic.Bool
	opts := peercache.Options[string]{Errors: []error{errNoRows}}
	opts.Load = func(context.Context, string) (string, error) {
		if inserted.Load() {
			return "row", nil
		}
		time.Sleep(30 * time.Millisecond)
		return "", errNoRows
	}
	withCallers(t, "Get", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		var first sync.WaitGroup
		defer first.Wait()
		first.Go(func() { assert.ErrorIs(t, clustertest.Err(all[3].Get(t.Context(), "k")), errNoRows) })
		time.Sleep(15 * time.Millisecond)
		inserted.Store(true)
		require.NoError(t, all[0].Delete(t.Context(), "k"))
		clustertest.GetAll(t, 1, "k", "row", all[3])
	})
}

func TestWaitersRecoverSoonAfterAHang(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{LoadTimeout: 6 * time.Second}, func(c *ownCallers) {
		recovery := time.Now().Add(10 * time.Second)
		for i := range 100 {
			c.Go(func() {
				hangs := false
				_, err := c.get(i, time.Hour, func(context.Context) (string, error) {
					hangs = time.Now().Before(recovery)
					if hangs {
						time.Sleep(time.Minute)
					}
					return "row", nil
				})
				assert.NoError(c, err)
				assert.True(c, hangs || time.Since(recovery) < 3100*time.Millisecond)
			})
			time.Sleep(100 * time.Millisecond)
		}
		require.LessOrEqual(c, c.loads.Load(), int64(4*4))
	})
}

func TestHungLoaderIsReplaced(t *testing.T) {
	long.Medium(t)
	withEachCacheLoader(t, func(k *hotKey) {
		recovery := time.Now().Add(5500 * time.Millisecond)
		var started, running atomic.Int64
		k.load = func(ctx context.Context) (string, error) {
			isOldest := started.Add(1) == 1
			running.Add(1)
			defer running.Add(-1)
			if time.Now().Before(recovery) {
				<-ctx.Done()
				assert.False(k, isOldest && time.Now().Before(recovery), "the oldest call was canceled")
			}
			return query(20*time.Millisecond, "row")(ctx)
		}
		callSteadily(8*time.Second, func(i int) {
			assert.LessOrEqual(k, running.Load(), int64(5+4*3), "five loads, and three direct queries per process")
			mustSucceed := time.Now().After(recovery)
			_, err := k.read(i)
			if mustSucceed {
				assert.NoError(k, err)
			}
		})
		require.LessOrEqual(k, started.Load(), int64((1+4)*12), "per wait, a load and a direct query in each process")
		require.Zero(k, running.Load())
	})
}

func TestLoaderRunsOnceWithinItsCallersWait(t *testing.T) {
	long.Medium(t)
	withEachCacheLoader(t, func(k *hotKey) {
		var loads atomic.Int64
		k.load = func(ctx context.Context) (string, error) {
			loads.Add(1)
			return query(480*time.Millisecond, "row")(ctx)
		}
		callSteadily(2*time.Second, func(i int) { assert.NoError(k, clustertest.Err(k.read(i))) })
		require.EqualValues(k, 1, loads.Load())
	})
}

// The queries are too slow for half of the callers. With Get, the first query also hangs.
func TestShortTimeoutsDoNotStarveOtherCallers(t *testing.T) {
	long.Medium(t)
	for _, name := range []string{"Get", "GetOrLoad"} {
		var loads atomic.Int64
		load := func(ctx context.Context) (string, error) {
			if loads.Add(1) == 1 && name == "Get" {
				return query(time.Hour, "")(ctx)
			}
			return query(400*time.Millisecond, "row")(ctx)
		}
		opts := peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) { return load(ctx) },
		}
		withCallers(t, name, opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
			callSteadily(4*time.Second, func(i int) {
				isPatient := i/4%2 == 1
				timeout := 300 * time.Millisecond
				if isPatient {
					timeout = time.Second
				}
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				var err error
				if name == "Get" {
					_, err = all[i%4].Get(ctx, "k")
				} else {
					_, err = all[i%4].GetOrLoad(ctx, "k", load)
				}
				assert.False(t, isPatient && i > 100 && err != nil, "call %d: %v", i, err)
			})
		})
	}
}

// A member keeps only 64 loads that have no callers. That must not affect the loads whose
// callers wait for a later load of the key.
func TestOldestLoadsOfManyKeysKeepRunning(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		source := &clustertest.Source{Delay: 3 * time.Second}
		node := clustertest.StartNode(t, peercache.Config{})
		cache := clustertest.NewCache(t, node, peercache.Options[string]{Load: source.Load})
		var wg sync.WaitGroup
		defer wg.Wait()
		for round := range 9 {
			for key := range 100 {
				wg.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					_, err := cache.Get(ctx, fmt.Sprint(key))
					assert.False(t, round >= 6 && err != nil, "round %d: %v", round, err)
				})
			}
			time.Sleep(400 * time.Millisecond)
		}
	})
}

func TestWriteFreesTheWaitersOfAHungLoad(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		var hangs atomic.Bool
		all := s.open(t, peercachetest.NewCluster(t, 3), peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) {
				if hangs.Swap(false) {
					<-ctx.Done()
				}
				return "new", ctx.Err()
			},
		})
		timeLimited, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		for _, tt := range []struct {
			ctx   context.Context
			key   string
			write func(key string) error
		}{
			{timeLimited, "set", func(key string) error { return all[0].Set(t.Context(), key, "new") }},
			{t.Context(), "deleted", func(key string) error { return all[0].Delete(t.Context(), key) }},
		} {
			hangs.Store(true)
			time.AfterFunc(time.Second, func() { assert.NoError(t, tt.write(tt.key)) })
			v, err := s.get(tt.ctx, all[1], tt.key)
			require.NoError(t, err, tt.key)
			require.Equal(t, "new", v)
		}
	})
}

func TestWrittenKeyLeavesSlotsToOtherKeys(t *testing.T) {
	long.Medium(t)
	for maxLoads, queryTime := range map[int]time.Duration{4: 300 * time.Millisecond, 8: time.Hour} {
		t.Run(queryTime.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				node := clustertest.StartNode(t, peercache.Config{})
				cache := clustertest.NewCache(t, node, peercache.Options[string]{
					MaxLoads: maxLoads,
					Load: func(ctx context.Context, key string) (string, error) {
						if key == "hot" {
							return query(queryTime, "row")(ctx)
						}
						return "row", nil
					},
				})
				callSteadily(5*time.Second, func(i int) {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					switch i % 5 {
					case 0:
						assert.NoError(t, cache.Delete(ctx, "hot"))
					case 1:
						assert.NoError(t, clustertest.Err(cache.Get(ctx, fmt.Sprint(i))))
					default:
						_, err := cache.Get(ctx, "hot")
						assert.False(t, queryTime < time.Second && err != nil, "%v", err)
					}
				})
			})
		})
	}
}

func TestHungLoadsLeaveRoomForCachedKeys(t *testing.T) {
	long.Test(t)
	opts := peercache.Options[string]{
		DisableNearLeases: true,
		Load:              func(ctx context.Context, _ string) (string, error) { return query(time.Hour, "")(ctx) },
	}
	withCallers(t, "Get", opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
		keys := clustertest.KeysOf(c, 101, 0)
		require.NoError(t, all[0].Set(t.Context(), keys[0], "cached"))
		var wg sync.WaitGroup
		defer wg.Wait()
		for range 50 {
			for _, key := range keys[1:] {
				wg.Go(func() { _, _ = all[3].Get(t.Context(), key) })
			}
			time.Sleep(60 * time.Millisecond)
		}
		before := all[0].Stats().ServerRequests
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		require.NoError(t, clustertest.Err(all[3].Get(ctx, keys[0])))
		require.Less(t, before, int64(1200))
	})
}

// slowPrimary delays the answers of node 0 to the other members.
func (c *ownCallers) slowPrimary(d time.Duration) {
	for i := 1; i < 3; i++ {
		c.cluster.Network.Delay(c.cluster.Host(0), c.cluster.Host(i), d)
	}
}

func TestSlowPrimaryFailsNoCall(t *testing.T) {
	long.Medium(t)
	var opts peercache.Options[string]
	for _, delay := range []time.Duration{100, 200, 300, 450, 700, 1500} {
		withCallers(t, "cold keys", opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
			keys := clustertest.KeysOf(c, 600, 0)
			for i := 1; i < 3; i++ {
				c.Network.Delay(c.Host(0), c.Host(i), delay*time.Millisecond)
			}
			callSteadily(2*time.Second, func(i int) {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				load := query(250*time.Millisecond, "row")
				cache := all[1+i%2]
				if i%4 < 2 {
					assert.NoError(t, clustertest.Err(cache.GetOrLoad(ctx, keys[i], load)))
					return
				}
				batch := []string{keys[200+i], keys[400+i], fmt.Sprint("any primary ", i)}
				loadMany := func(ctx context.Context, _ []string) (map[string]string, error) {
					return nil, clustertest.Err(load(ctx))
				}
				assert.NoError(t, clustertest.Err(cache.GetManyOrLoad(ctx, batch, loadMany)))
			})
		})
	}
	withOwnCallers(t, opts, func(c *ownCallers) {
		c.slowPrimary(700 * time.Millisecond)
		callSteadily(3*time.Second, func(i int) {
			assert.NoError(c, clustertest.Err(c.get(1+i%2, time.Second, query(200*time.Millisecond, "row"))))
		})
		require.Less(c, c.loads.Load(), int64(40), "callers must share their queries")
	})
}

// One key of the batch needs a direct query before the wait has ended, because its value is too
// large to send. The load of the other key hangs, and the timeout leaves no time for two queries.
func TestEarlyDirectQueryIncludesWaitingKeys(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		large := clustertest.KeyOf(c, 0, 1)
		hung := clustertest.KeyOf(c, 1, 0)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(ctx context.Context, key string) (string, error) {
				if key == hung {
					return query(time.Hour, "")(ctx)
				}
				return query(300*time.Millisecond, clustertest.LargeValue(25<<20, 1))(ctx)
			},
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		go all[0].Get(ctx, large)
		go all[1].Get(ctx, hung)
		synctest.Wait()

		var queries [][]string
		load := func(ctx context.Context, keys []string) (map[string]string, error) {
			queries = append(queries, keys)
			return nil, clustertest.Err(query(400*time.Millisecond, "")(ctx))
		}
		require.NoError(t, clustertest.Err(all[2].GetManyOrLoad(ctx, []string{large, hung}, load)))
		require.Equal(t, [][]string{{large, hung}}, queries)
	})
}

// The delay is below the silence timeout, so the reads do not fail over.
const (
	slowLinkDelay = 200 * time.Millisecond
	shortTimeout  = 300 * time.Millisecond
)

func TestDirectQueryIsSharedOnlyWithEarlierCalls(t *testing.T) {
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		c.slowPrimary(slowLinkDelay)
		for range 10 {
			c.expect("old", 2, shortTimeout, query(20*time.Millisecond, "old"))
			time.Sleep(time.Millisecond)
		}
		time.Sleep(shortTimeout / 2)
		require.EqualValues(c, 1, c.loads.Load())
		c.expect("new", 2, 40*time.Millisecond, query(0, "new"))
		c.Wait()
		require.EqualValues(c, 2, c.loads.Load())
		time.Sleep(time.Second)
		_, found, err := c.all[0].Lookup(c.Context(), c.key)
		require.NoError(c, err)
		require.False(c, found)
	})
}

func TestLateClaimIsDropped(t *testing.T) {
	long.Medium(t)
	for _, queryTime := range []time.Duration{0, 120 * time.Millisecond} {
		withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
			clustertest.WaitGracePeriod(c.cluster)
			c.slowPrimary(slowLinkDelay)
			c.expect("row", 2, shortTimeout, query(queryTime, "row"))
			time.Sleep(slowLinkDelay + 10*time.Millisecond)
			require.Zero(c, clustertest.InternalsOf(c.cluster.Nodes[0]).LoadsInFlight())
		})
	}
}

func TestCallersShareTheirDirectQueries(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{LoadTimeout: 6 * time.Second}, func(c *ownCallers) {
		for i := range 40 {
			c.expect("row", i, 20*time.Second, func(ctx context.Context) (string, error) {
				return query(11*time.Second, "row")(ctx)
			})
		}
		c.Wait()
		require.EqualValues(c, 1+3*4, c.loads.Load(), "one direct query per process and wait")
	})
}

func TestLargeValueInTransitNeedsNoQuery(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		c.key = clustertest.KeyOf(c.cluster, 0, 1)
		value := strings.Repeat("v", 700<<10)
		require.NoError(c, c.all[0].Set(c.Context(), c.key, value))
		c.cluster.Network.RateAll(1 << 20)
		v, err := c.get(2, time.Second, query(time.Hour, ""))
		require.NoError(c, err)
		require.Len(c, v, len(value))
		require.Zero(c, c.loads.Load())
	})
}

// getManyWithQuery calls GetManyOrLoad with a timeout of one second. Its query takes queryTime, and
// then fails with queryErr unless that is nil.
func getManyWithQuery(
	t *testing.T, cache *peercache.Cache[string], queryTime time.Duration, queryErr error, keys ...string,
) (map[string]string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	return cache.GetManyOrLoad(ctx, keys, func(ctx context.Context, missing []string) (map[string]string, error) {
		task.Sleep(ctx, queryTime)
		if err := cmp.Or(ctx.Err(), queryErr); err != nil {
			return nil, err
		}
		rows := make(map[string]string)
		for _, key := range missing {
			rows[key] = "row"
		}
		return rows, nil
	})
}

// TestLastQueryOfBatchDoesNotRelyOnAnotherCall checks that a batch whose query leaves no time for
// a second query also loads the key that another call is querying, because that query may fail.
func TestLastQueryOfBatchDoesNotRelyOnAnotherCall(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const queryTime = 450 * time.Millisecond
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 4, 0, 1)
		getMany := func(queryErr error, keys ...string) error {
			return clustertest.Err(getManyWithQuery(t, caches[2], queryTime, queryErr, keys...))
		}
		require.NoError(t, getMany(nil, keys[0])) // The process learns how long a query takes.

		// Another member keeps the claim on the common key, and the other claims arrive late.
		common := keys[1]
		go caches[0].GetOrLoad(t.Context(), common, func(ctx context.Context) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		})
		c.Network.DelayAll(75 * time.Millisecond)
		errLost := errors.New("connection lost")
		var wg sync.WaitGroup
		wg.Go(func() { assert.ErrorIs(t, getMany(errLost, common, keys[2]), errLost) })
		time.Sleep(10 * time.Millisecond)
		assert.NoError(t, getMany(nil, common, keys[3]))
		wg.Wait()
	})
}

// TestFailedBatchStillSharesQueries checks that a batch whose function has failed, and will not be
// called again, still takes the result of another call's direct query.
func TestFailedBatchStillSharesQueries(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 4, 0, 1)
		clustertest.WaitGracePeriod(c)
		// The process learns that half of a call's timeout leaves no time for two queries.
		require.NoError(t, clustertest.Err(getManyWithQuery(t, caches[2], 300*time.Millisecond, nil, keys[3])))
		var wg sync.WaitGroup
		defer wg.Wait()
		// Another member holds two of the claims until the waits of the other calls have ended.
		wg.Go(func() { getManyWithQuery(t, caches[1], 900*time.Millisecond, nil, keys[:2]...) })
		time.Sleep(10 * time.Millisecond)
		wg.Go(func() { getManyWithQuery(t, caches[2], 100*time.Millisecond, nil, keys[0]) })
		time.Sleep(20 * time.Millisecond)
		errLost := errors.New("connection lost")
		rows, err := getManyWithQuery(t, caches[2], 300*time.Millisecond, errLost, keys[:3]...)
		require.ErrorIs(t, err, errLost)
		require.Equal(t, map[string]string{keys[0]: "row"}, rows)
	})
}
