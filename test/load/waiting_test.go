package load

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/collide"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
)

// This file tests that a read asks the data source last.

// sumOf returns the sum of a statistic over caches.
func sumOf(caches []*peercache.Cache[string], field func(peercache.CacheStats) int64) (sum int64) {
	for _, cache := range caches {
		sum += field(cache.Stats())
	}
	return sum
}

func directQueries(s peercache.CacheStats) int64 { return s.DirectQueries }

func TestExpensiveQueryRunsOnce(t *testing.T) {
	long.Medium(t)
	for _, event := range []string{"none", "new primary"} {
		t.Run(event, func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := newPooledDatabase(30, 10*time.Second)
				c, all := startWithSource(t, 5, db.query, peercache.Options[string]{})
				keys := keyRange("k", 30)
				var wg sync.WaitGroup
				for i := range 60 {
					for first := range keys {
						if first == 0 || !m.isBatch() {
							wg.Go(func() {
								_, err := m.read(all[i%5], db.query, 30*time.Second, keys[first:]...)
								assert.NoError(t, err)
							})
						}
					}
					if i == 2 && event == "new primary" {
						clustertest.NewCache(t, c.Start(5), peercache.Options[string]{LoadMany: db.query})
					}
					time.Sleep(200 * time.Millisecond)
				}
				wg.Wait()
				require.EqualValues(t, len(keys), db.rows.Load())
				require.Zero(t, sumOf(all, directQueries))
			})
		})
	}
}

func TestCallWithoutDeadlineWaitsForHalfOfLoadTimeout(t *testing.T) {
	long.Medium(t)
	waits := map[time.Duration]time.Duration{0: 15 * time.Second, 4 * time.Second: 2 * time.Second}
	for loadTimeout, wait := range waits {
		eachLoadingMethod(t, func(t *testing.T, m readMethod) {
			var queries atomic.Int64
			source := func(ctx context.Context, keys []string) (map[string]string, error) {
				if queries.Add(1) == 1 {
					return hang(ctx, keys)
				}
				return map[string]string{keys[0]: "row"}, nil
			}
			_, all := startWithSource(t, 2, source, peercache.Options[string]{LoadTimeout: loadTimeout})
			var first sync.WaitGroup
			defer first.Wait()
			first.Go(func() { _, _ = readMethod("GetOrLoad").read(all[0], source, 20*time.Second, "k") })
			time.Sleep(10 * time.Millisecond)
			took := clustertest.Elapsed(func() {
				require.NoError(t, clustertest.Err(m.read(all[1], source, time.Hour, "k")))
			})
			require.InDelta(t, wait, took, float64(10*time.Millisecond))
			require.EqualValues(t, 1, all[1].Stats().DirectQueries)
			require.Zero(t, all[0].Stats().DirectQueries)
			require.EqualValues(t, 1, all[0].Node().Report(t.Context(), report.Options{}).Caches[0].Loads.Direct)
		})
	}
}

// A round trip to member 0 takes longer than the wait of the impatient callers.
func TestReplicaIsAskedBeforeTheSource(t *testing.T) {
	long.Medium(t)
	for name, timeouts := range map[string][]time.Duration{
		"equal timeouts": {100 * time.Millisecond},
		"mixed timeouts": {time.Minute, 100 * time.Millisecond, time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := newPooledDatabase(100, time.Millisecond)
				c, all := startWithSource(t, 5, db.query, peercache.Options[string]{DisableNearLeases: true})
				keys := slices.Concat(clustertest.KeysOf(c, 2, 0), keyRange("k", 2))
				for _, key := range keys {
					require.NoError(t, all[1].Set(t.Context(), key, "written"))
				}
				for i := 1; i < len(all); i++ {
					c.Network.Delay(c.Host(0), c.Host(i), 30*time.Millisecond)
					c.Network.Delay(c.Host(i), c.Host(0), 30*time.Millisecond)
				}
				callSteadily(5*time.Second, func(i int) {
					wanted := keys[i/100%2:]
					values, err := m.read(all[1+i/50%4], db.query, timeouts[i%len(timeouts)], wanted...)
					assert.NoError(t, err)
					assert.Equal(t, "written", values[wanted[0]])
				})
				require.Zero(t, db.queries.Load())
			})
		})
	}
}

// The slow primary keeps sending the values of earlier reads, which puts off the hedges.
func TestReplicaIsAskedForLargeValuesBeforeTheSource(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(100, time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{DisableNearLeases: true})
		keys := clustertest.KeysOf(c, 3, 0, 1)
		value := clustertest.LargeValue(300<<10, 1)
		for _, key := range keys {
			require.NoError(t, all[1].Set(t.Context(), key, value))
		}
		c.Network.Delay(c.Host(0), c.Host(2), 30*time.Millisecond)
		c.Network.Delay(c.Host(2), c.Host(0), 30*time.Millisecond)
		callSteadily(2*time.Second, func(i int) {
			assert.NoError(t, clustertest.Err(m.read(all[2], db.query, 100*time.Millisecond, keys[i%3:]...)))
		})
		require.Zero(t, db.queries.Load())
	})
}

// A round trip takes a fifth of the wait, and the owner reports its loads in that time.
func TestPromptOwnerCausesNoHedge(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(1000, 200*time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{DisableNearLeases: true})
		c.Network.DelayAll(50 * time.Millisecond)
		keys := clustertest.KeysOf(c, 20, 0, 1)
		read := func(i int) { assert.NoError(t, clustertest.Err(m.read(all[2], db.query, time.Second, keys[i/25]))) }
		callSteadily(2500*time.Millisecond, read) // The caller learns the usual latency.
		before := c.Nodes[2].Stats().Hedges
		callSteadily(2500*time.Millisecond, func(i int) { read(250 + i) })
		require.LessOrEqual(t, c.Nodes[2].Stats().Hedges-before, int64(2*250/50), "2% of two requests per call")
	})
}

// On a narrow link, the progress reply to a batch is queued behind the values of other batches.
func TestLargeValuesOnANarrowLinkAreNotHedged(t *testing.T) {
	long.Medium(t)
	const size = 300 << 10
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{DisableNearLeases: true})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, all[0].Set(t.Context(), key, clustertest.LargeValue(size, 1)))
		c.Network.RateAll(4 << 20)
		before := c.Network.Bytes(c.Host(1), c.Host(2))
		for range 30 {
			var wg sync.WaitGroup
			for range 5 {
				wg.Go(func() { _, _ = m.read(all[2], db.query, 200*time.Millisecond, key) })
				time.Sleep(3 * time.Millisecond)
			}
			wg.Wait()
			time.Sleep(400 * time.Millisecond)
		}
		require.Less(t, c.Network.Bytes(c.Host(1), c.Host(2))-before, int64(30*size), "of 150 reads")
	})
}

func TestQueriesWithoutAnOwnerAreCounted(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, time.Millisecond)
		c, _ := startWithSource(t, 1, db.query, peercache.Options[string]{})
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{LoadMany: db.query})
		c.Kill(0)
		for round := range 2 { // In the second round, the client knows no member.
			require.NoError(t, clustertest.Err(m.read(client, db.query, time.Second, keyRange(round, 3)...)))
			time.Sleep(30 * time.Second)
		}
		require.Equal(t, db.rows.Load(), client.Stats().DirectQueries)
	})
}

// The loads of member 0 hang, so a direct query is the only way to a value.
func TestStarvedProcessSendsNoDirectQuery(t *testing.T) {
	long.Medium(t)
	for _, gap := range []time.Duration{200 * time.Millisecond, 1100 * time.Millisecond} {
		t.Run(gap.String(), func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := newPooledDatabase(10, time.Millisecond)
				c, all := startWithBrokenPrimary(t, db.query, nil, peercache.Options[string]{})
				clustertest.WaitGracePeriod(c)
				key := clustertest.KeyOf(c, 0, 1)
				var wg sync.WaitGroup
				defer wg.Wait()
				wg.Go(func() { _, _ = readMethod("Get").read(all[0], nil, 30*time.Second, key) })
				stop := clustertest.Overload(t, c, 2, gap)
				time.Sleep(gap)
				_, _ = m.read(all[2], db.query, 4*time.Second, key) // A failover may provide a value.
				require.Zero(t, all[2].Stats().DirectQueries)

				time.AfterFunc(time.Second, stop)
				require.NoError(t, clustertest.Err(m.read(all[2], db.query, 20*time.Second, key)), "after the overload")
			})
		})
	}
}

// A process that lags, as it does while it copies shards on a busy machine, is not starved. Its
// calls wait longer for the cluster, but do not fail because of another member.
func TestLaggingProcessSendsLateDirectQuery(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, time.Millisecond)
		c, all := startWithBrokenPrimary(t, db.query, nil, peercache.Options[string]{})
		clustertest.WaitGracePeriod(c)
		key := clustertest.KeyOf(c, 0, 1)
		defer clustertest.Overload(t, c, 2, 50*time.Millisecond)() // The process loses about 40% of its time.
		time.Sleep(time.Second)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { _, _ = readMethod("Get").read(all[0], nil, 30*time.Second, key) })
		time.Sleep(10 * time.Millisecond)
		took := clustertest.Elapsed(func() {
			require.NoError(t, clustertest.Err(m.read(all[2], db.query, 2*time.Second, key)))
		})
		require.GreaterOrEqual(t, took, 1500*time.Millisecond)
		require.EqualValues(t, 1, all[2].Stats().DirectQueries)
	})
}

// If the database causes the delay, late queries time out. They must then stop, so that they do
// not keep the database overloaded.
func TestLateDirectQueriesStopAfterTimeout(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(1000, 3*time.Second)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{})
		defer clustertest.Overload(t, c, 2, 50*time.Millisecond)()
		time.Sleep(time.Second)
		var wg sync.WaitGroup
		for _, key := range clustertest.KeysOf(c, 50, 0, 1) {
			wg.Go(func() { _, _ = m.read(all[2], db.query, 2*time.Second, key) })
			time.Sleep(100 * time.Millisecond)
		}
		wg.Wait()
		// The first late query times out after half a second, in which five calls reach their limit.
		require.LessOrEqual(t, all[2].Stats().DirectQueries, int64(7))
	})
}

func TestRowSurvivesTheClosingOfThePrimarysCache(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 100*time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour})
		key := clustertest.KeyOf(c, 0, 1)
		clustertest.RequireAll(t, key, rowValue(0), all[0])
		time.Sleep(2 * time.Second)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { _, _ = all[0].Get(t.Context(), key) })
		time.AfterFunc(50*time.Millisecond, func() { assert.NoError(t, all[0].Close()) })
		time.Sleep(10 * time.Millisecond)
		values, err := m.read(all[2], db.query, time.Second, key)
		require.NoError(t, err)
		require.Equal(t, map[string]string{key: rowValue(0)}, values)
	})
}

func TestDeadlineOfOneCallerFailsNoNestedRead(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 30*time.Millisecond)
		_, all := startWithSource(t, 3, db.query, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour})
		clustertest.RequireAll(t, "row", rowValue(0), all[0])
		time.Sleep(2 * time.Second)
		_, _ = readMethod("GetOrLoad").read(all[1], db.query, 20*time.Millisecond, "row")
		time.Sleep(10 * time.Millisecond)
		_, err := all[2].GetOrLoad(t.Context(), "page", func(ctx context.Context) (string, error) {
			values, err := m.readWith(ctx, all[2], db.query, "row")
			return values["row"], err
		})
		require.NoError(t, err)
	})
}

func TestKeptContextOfAFinishedLoadIsNoCycle(t *testing.T) {
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		var kept atomic.Pointer[context.Context]
		source := func(ctx context.Context, keys []string) (map[string]string, error) {
			kept.Store(new(context.WithoutCancel(ctx)))
			return map[string]string{keys[0]: "row"}, nil
		}
		c, all := startWithSource(t, 2, source, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0)
		require.NoError(t, clustertest.Err(m.read(all[1], source, time.Second, key)))
		for _, cache := range all {
			require.NoError(t, cache.Delete(t.Context(), key))
			values, err := m.readWith(*kept.Load(), cache, source, key)
			require.NoError(t, err)
			require.Equal(t, "row", values[key])
		}
	})
}

func TestLoaderMayReadACollidingKey(t *testing.T) {
	keys := collide.Keys(1, 2)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		var all []*peercache.Cache[string]
		var source rowSource
		source = func(ctx context.Context, missing []string) (map[string]string, error) {
			if missing[0] == keys[1] {
				return map[string]string{keys[1]: "row"}, nil
			}
			values, err := m.readWith(ctx, all[0], source, keys[1])
			return map[string]string{keys[0]: values[keys[1]]}, err
		}
		_, all = startWithSource(t, 2, source, peercache.Options[string]{})
		values, err := m.read(all[1], source, time.Second, keys[0])
		require.NoError(t, err)
		require.Equal(t, "row", values[keys[0]])
	})
}

// One of the keys has no row, and only the other key has a tag.
func TestCollidingKeysOfABatchStayApart(t *testing.T) {
	long.Medium(t)
	opts := peercache.Options[string]{
		NegativeTTL: time.Hour,
		TagsFor:     func(_, row string) []string { return []string{row} },
	}
	for _, m := range []readMethod{"GetMany", "GetManyOrLoad"} {
		for caller := range 3 {
			t.Run(fmt.Sprint(m, " ", caller), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					keys := collide.Keys(1, 3)
					rows := map[string]string{keys[1]: "one", keys[2]: "two"}
					source := func(context.Context, []string) (map[string]string, error) { return rows, nil }
					_, all := startWithSource(t, 3, source, opts)
					for range 2 {
						for i := range all {
							values, err := m.read(all[(caller+i)%3], source, time.Second, keys...)
							require.NoError(t, err)
							require.Equal(t, rows, values)
						}
						rows = map[string]string{keys[1]: "one", keys[2]: "three"}
						require.NoError(t, all[0].DeleteTag(t.Context(), "two"))
					}
				})
			})
		}
	}
}

// A member that is starved, or is still copying a shard, tolerates more silence from its peers.
// That must not shorten its wait for a load of the previous primary.
func TestStarvedPrimaryWaitsForSlowLoad(t *testing.T) {
	long.Medium(t)
	run := func(t *testing.T, method readMethod, isStarved bool) {
		db := newPooledDatabase(100, 8*time.Second)
		opts := peercache.Options[string]{LoadMany: db.query, LoadTimeout: time.Minute}
		c, caches := startWithSource(t, 2, db.query, opts)
		keys := clustertest.KeysOf(c, 30, 0)
		keysPerCall := 1
		if method.isBatch() {
			keysPerCall = len(keys)
		}
		var wg sync.WaitGroup
		readAll := func(cache *peercache.Cache[string]) {
			for part := range slices.Chunk(keys, keysPerCall) {
				wg.Go(func() {
					_, err := method.readWith(t.Context(), cache, db.query, part...)
					assert.NoError(t, err)
				})
			}
		}
		waitUntilActive := func() {
			c.WaitFor("member 2 is active", 5*time.Second, func() bool {
				return c.Nodes[2].Self().State == peercache.MemberActive
			})
		}

		// Member 2 cannot finish its join before the loads have started.
		allowCompare := clustertest.RefuseRequests(c.Nodes[0], protocol.OpCompare)
		defer allowCompare()
		joiner := clustertest.NewCache(t, c.Start(2), opts)
		if isStarved {
			stop := clustertest.Overload(t, c, 2, 100*time.Millisecond)
			time.Sleep(2 * time.Second)
			readAll(caches[0])
			allowCompare()
			waitUntilActive()
			stop()
			require.False(t, clustertest.InternalsOf(c.Nodes[2]).Local.IsSteady())
		} else {
			time.Sleep(29 * time.Second) // After 30 s, the member becomes active without its shards.
			readAll(caches[0])
			waitUntilActive()
		}
		readAll(joiner)
		wg.Wait()
		require.EqualValues(t, len(keys), db.rows.Load())
	}
	for _, method := range loadingMethods {
		t.Run(string(method)+"/starved", func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { run(t, method, true) })
		})
		t.Run(string(method)+"/copying", func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { run(t, method, false) })
		})
	}
}
