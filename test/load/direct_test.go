package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests direct queries and their brake.

// The database finishes 40 queries per second. There are 24 new keys per second, each with
// three callers.
func TestDatabaseRecoversFromAnOverload(t *testing.T) {
	long.Medium(t)
	for _, tt := range []struct {
		members int
		speed   float64
		gap     time.Duration // between the callers of a key
	}{{3, 0.2, 0}, {3, 0, 0}, {3, 0, 30 * time.Millisecond}, {3, 0.2, 300 * time.Millisecond}, {12, 0.2, 0}} {
		t.Run(fmt.Sprintf("%d members, speed %v, gap %v", tt.members, tt.speed, tt.gap), func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := newPooledDatabase(4, 100*time.Millisecond)
				_, all := startWithSource(t, tt.members, db.query, peercache.Options[string]{})
				time.AfterFunc(time.Second, func() { db.slowDown(3*time.Second, tt.speed) })
				recovery := time.Now().Add(4 * time.Second)
				var lastFailure atomic.Int64
				var wg sync.WaitGroup
				for key := range 24 * 26 {
					for caller := range 3 {
						wg.Go(func() {
							time.Sleep(time.Duration(caller) * tt.gap)
							cache := all[(key+caller)%len(all)]
							if _, err := m.read(cache, db.query, time.Second, fmt.Sprint(key)); err != nil {
								lastFailure.Store(int64(time.Since(recovery)))
							}
						})
					}
					time.Sleep(time.Second / 24)
				}
				wg.Wait()
				t.Log("last failure after", time.Duration(lastFailure.Load()))
				require.Less(t, time.Duration(lastFailure.Load()), 20*time.Second)
			})
		})
	}
}

// The database finishes 10 queries in a quarter of the timeout, so the formula in DATABASES.md
// gives a MaxLoads of 3 for each of three processes. Options.Load recovers without a limit.
func TestExpiringHotKeysRecoverFromAnOverload(t *testing.T) {
	long.Medium(t)
	for m, maxLoads := range map[readMethod]int{"GetOrLoad": 3, "Get": 0} {
		for _, speed := range []float64{0, 0.2} {
			t.Run(fmt.Sprint(m, " ", speed), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					db := newPooledDatabase(4, 100*time.Millisecond)
					opts := peercache.Options[string]{TTL: 5 * time.Second, MaxLoads: maxLoads}
					_, all := startWithSource(t, 3, db.query, opts)
					time.AfterFunc(7*time.Second, func() { db.slowDown(3*time.Second, speed) })
					recovery := time.Now().Add(10 * time.Second)
					rng := rand.New(rand.NewPCG(1, 1))
					var lastFailure atomic.Int64
					var wg sync.WaitGroup
					for i := range 200 * 40 {
						key := fmt.Sprint(rng.IntN(min(1+i/10, 100)))
						wg.Go(func() {
							if _, err := m.read(all[i%3], db.query, time.Second, key); err != nil {
								lastFailure.Store(int64(time.Since(recovery)))
							}
						})
						time.Sleep(time.Second / 200)
					}
					wg.Wait()
					t.Log("last failure after", time.Duration(lastFailure.Load()))
					require.Less(t, time.Duration(lastFailure.Load()), 20*time.Second)
				})
			})
		}
	}
}

// startWithBrokenPrimary starts three members, of which member 0 gets failure from every query.
// If failure is nil, its queries hang.
func startWithBrokenPrimary(
	t *testing.T, db rowSource, failure error, opts peercache.Options[string],
) (c *peercachetest.Cluster, all []*peercache.Cache[string]) {
	c = peercachetest.NewCluster(t, 3)
	opts.Load = func(ctx context.Context, _ string) (string, error) {
		if failure == nil {
			<-ctx.Done()
		}
		return "", cmp.Or(failure, errors.New("statement canceled"))
	}
	for _, node := range c.Nodes {
		all = append(all, clustertest.NewCache(t, node, opts))
		opts.Load = nil
		opts.LoadMany = db
		opts.LoadTimeout = 0
		opts.ErrorBackoff = 0
	}
	return c, all
}

func TestGetRetriesTheFailureOfAnotherMember(t *testing.T) {
	type options = peercache.Options[string]
	for name, tt := range map[string]struct {
		failure error
		opts    options
		queries int
	}{
		"refused":      {assert.AnError, options{}, 1},
		"dial timeout": {context.DeadlineExceeded, options{}, 1},
		"hangs":        {nil, options{}, 1},
		"not found":    {peercache.ErrNotFound, options{}, 0},
		"listed":       {errNoRows, options{Errors: []error{errNoRows}}, 0},
		"backoff":      {assert.AnError, options{ErrorBackoff: time.Second}, 0},
		"cycle":        {peercache.ErrLoadCycle, options{}, 0},
		"LoadTimeout":  {nil, options{LoadTimeout: 100 * time.Millisecond}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "refused" {
				long.Medium(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				db := newPooledDatabase(10, 20*time.Millisecond)
				c, all := startWithBrokenPrimary(t, db.query, tt.failure, tt.opts)
				keys := clustertest.KeysOf(c, 10, 0)
				for i, m := range []readMethod{"Get", "GetMany"} {
					values, _ := m.read(all[1], nil, time.Second, keys[i:]...)
					require.Equal(t, tt.queries == 1, values[keys[i]] == rowValue(0))
					require.EqualValues(t, tt.queries, db.queries.Swap(0))
				}
				cached, err := all[1].LookupMany(t.Context(), keys)
				require.NoError(t, err)
				require.Empty(t, cached)
			})
		})
	}
}

func TestRefreshAndFallbackSendNoDirectQuery(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		db := newPooledDatabase(10, 0)
		opts := peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour}
		c, all := startWithBrokenPrimary(t, db.query, nil, opts)
		key := clustertest.KeyOf(c, 0)
		require.NoError(t, all[1].Set(t.Context(), key, "old"))
		time.Sleep(2 * time.Second)
		for _, m := range []readMethod{"Get", "GetMany"} {
			values, err := m.read(all[1], nil, time.Second, key)
			require.NoError(t, err)
			require.Equal(t, "old", values[key])
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Error(t, clustertest.Err(all[1].Refresh(ctx, key)))
		require.Zero(t, db.queries.Load())
	})
}

func TestValueDerivedFromADirectQueryIsNotCached(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		db := newPooledDatabase(10, 100*time.Millisecond)
		c, all := startWithBrokenPrimary(t, db.query, nil, peercache.Options[string]{})
		row := clustertest.KeyOf(c, 0)
		pages := clustertest.KeysOf(c, 2, 1)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		render := func(ctx context.Context) (string, error) { return all[1].Get(ctx, row) }
		var wg sync.WaitGroup
		for _, page := range pages {
			wg.Go(func() { assert.NoError(t, clustertest.Err(all[1].GetOrLoad(ctx, page, render))) })
		}
		wg.Wait()
		require.EqualValues(t, 2, db.queries.Load(), "nested reads share no direct query")
		cached, err := all[1].LookupMany(t.Context(), pages)
		require.NoError(t, err)
		require.Empty(t, cached)
	})
}

func TestPrivateResultOfADirectQueryIsNotShared(t *testing.T) {
	long.Medium(t)
	opts := peercache.Options[string]{LoadTTL: func(string, string) time.Duration { return -1 }}
	withOwnCallers(t, opts, func(c *ownCallers) {
		c.Go(func() { _, _ = c.get(0, 2*time.Second, query(time.Hour, "")) })
		time.Sleep(10 * time.Millisecond)
		fail := func(context.Context) (string, error) { return "", assert.AnError }
		c.Go(func() { assert.ErrorIs(c, clustertest.Err(c.get(2, time.Second, fail)), assert.AnError) })
		time.Sleep(time.Millisecond)
		for i := range 10 {
			c.expect(fmt.Sprint(i), 2, time.Second, query(100*time.Millisecond, fmt.Sprint(i)))
		}
	})
}

func TestHungKeyLeavesSlotsToOtherKeys(t *testing.T) {
	long.Medium(t)
	for _, maxLoads := range []int{2, 8} {
		eachLoadingMethod(t, func(t *testing.T, m readMethod) {
			db := newPooledDatabase(10, 5*time.Millisecond)
			source := func(ctx context.Context, keys []string) (map[string]string, error) {
				if slices.Contains(keys, "hung") {
					<-ctx.Done()
				}
				return db.query(ctx, keys)
			}
			_, all := startWithSource(t, 3, source, peercache.Options[string]{MaxLoads: maxLoads})
			callSteadily(3*time.Second, func(i int) {
				cache := all[i%3]
				switch i % 5 {
				case 0:
					assert.NoError(t, cache.Delete(t.Context(), "hung"))
				case 1:
					assert.NoError(t, clustertest.Err(m.read(cache, source, 200*time.Millisecond, keyRange(i, 3)...)))
				default:
					_, _ = m.read(cache, source, time.Second, "hung", fmt.Sprint(i))
				}
			})
		})
	}
}

func TestCallersShareAQueryThatIsKnownToBeSlow(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(100, 700*time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{})
		for round, key := range clustertest.KeysOf(c, 6, 0) {
			start := time.Now()
			var wg sync.WaitGroup
			for range 5 {
				wg.Go(func() { assert.NoError(t, clustertest.Err(m.read(all[1], db.query, time.Second, key))) })
			}
			wg.Wait()
			queries := db.queries.Swap(0)
			if round >= 3 {
				require.EqualValues(t, 1, queries)
				require.Less(t, time.Since(start), 750*time.Millisecond)
			}
		}
	})
}

func TestBrakedCallQueriesOnceTheSamplesExpire(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{LoadTimeout: 6 * time.Second}, func(c *ownCallers) {
		for _, key := range []string{"a", "b"} {
			c.Go(func() { _, _ = c.all[1].GetOrLoad(c.Context(), key, query(4*time.Second, "row")) })
		}
		c.Wait()
		c.Go(func() { _, _ = c.get(2, 12*time.Second, query(time.Hour, "")) })
		time.Sleep(100 * time.Millisecond)
		c.expect("row", 1, 11*time.Second, query(0, "row"))
		time.Sleep(9 * time.Second)
		require.EqualValues(c, 1, c.loads.Load())
	})
}

// A round trip takes 30% of the timeout.
func TestDistantCallerFillsTheCache(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 10*time.Millisecond)
		opts := peercache.Options[string]{TTL: 2 * time.Second, StaleIfError: time.Hour}
		c, all := startWithSource(t, 3, db.query, opts)
		c.Network.DelayAll(45 * time.Millisecond)
		key := clustertest.KeyOf(c, 0, 1)
		for _, state := range []string{"cold", "stale"} {
			require.NoError(t, clustertest.Err(m.read(all[2], db.query, 300*time.Millisecond, key)))
			time.Sleep(time.Second)
			_, found, err := all[0].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.True(t, found, state)
			time.Sleep(2 * time.Second)
		}
	})
}

func TestSlowKeyDoesNotRepeatTheRestOfItsBatch(t *testing.T) {
	long.Medium(t)
	var loads atomic.Int64
	opts := peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
		if strings.HasSuffix(key, "0") {
			return query(800*time.Millisecond, "row")(ctx)
		}
		loads.Add(1)
		return "row", nil
	}}
	withCallers(t, "GetMany", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		require.NoError(t, clustertest.Err(readMethod("GetMany").read(all[0], nil, time.Second, keyRange("k", 100)...)))
		require.EqualValues(t, 90, loads.Load())
	})
}

func TestLostClaimDoesNotBlockTheKey(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		clustertest.WaitGracePeriod(c.cluster)
		require.NoError(c, clustertest.Err(c.all[2].LookupMany(c.Context(), []string{c.key}))) // Connect.
		c.slowPrimary(10 * time.Millisecond)
		start := time.Now()
		c.expect("row", 2, time.Minute, query(0, "row"))
		time.Sleep(8 * time.Millisecond)
		c.cluster.Network.Reset(c.cluster.Host(0), c.cluster.Host(2))
		c.Wait()
		require.Less(c, time.Since(start), 500*time.Millisecond)
	})
}

func TestLaterCallerGetsNoAbsenceFromBeforeDeleteTag(t *testing.T) {
	long.Medium(t)
	for _, missing := range []error{errNoRows, nil} {
		eachLoadingMethod(t, func(t *testing.T, m readMethod) {
			var inserted atomic.Bool
			source := func(context.Context, []string) (map[string]string, error) {
				if inserted.Load() {
					return map[string]string{"k": "row"}, nil
				}
				time.Sleep(200 * time.Millisecond)
				if missing == nil && m == "GetOrLoad" {
					return nil, peercache.ErrNotFound
				}
				return nil, missing
			}
			opts := peercache.Options[string]{Errors: []error{errNoRows}, ErrorBackoff: time.Hour}
			_, all := startWithSource(t, 3, source, opts)
			var first sync.WaitGroup
			defer first.Wait()
			first.Go(func() { _, _ = m.read(all[1], source, time.Second, "k") })
			time.Sleep(50 * time.Millisecond)
			inserted.Store(true)
			require.NoError(t, all[0].DeleteTag(t.Context(), "tag"))
			values, err := m.read(all[2], source, time.Second, "k")
			require.NoError(t, err)
			require.Equal(t, "row", values["k"])
		})
	}
}

func TestHungKeyWithNestedReadsLeavesSlotsToOtherKeys(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		node := peercachetest.NewCluster(t, 1).Nodes[0]
		other, err := peercache.New(node, "other", peercache.Options[string]{})
		require.NoError(t, err)
		db := newPooledDatabase(10, 5*time.Millisecond)
		var parts atomic.Int64
		source := func(ctx context.Context, keys []string) (map[string]string, error) {
			if keys[0] == "hung" {
				_, _ = other.GetOrLoad(ctx, fmt.Sprint("part", parts.Add(1)), query(15*time.Millisecond, ""))
				<-ctx.Done()
			}
			return db.query(ctx, keys)
		}
		cache := clustertest.NewCache(t, node, peercache.Options[string]{LoadMany: source, MaxLoads: 8})
		render := func(ctx context.Context, _ []string) (map[string]string, error) {
			return cache.GetMany(ctx, []string{"hung"})
		}
		callSteadily(3*time.Second, func(i int) {
			switch i % 5 {
			case 0, 2:
				assert.NoError(t, cache.Delete(t.Context(), "hung"))
			case 1:
				_, _ = m.read(cache, source, time.Second, "hung")
			case 3:
				_, _ = readMethod("GetOrLoad").read(other, render, time.Second, fmt.Sprint("page", i))
			default:
				assert.NoError(t, clustertest.Err(m.read(cache, source, 200*time.Millisecond, fmt.Sprint(i))))
			}
		})
	})
}

func TestNestedReadOfADirectQueryMeetsTheCallersDeadline(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		db := newPooledDatabase(100, 20*time.Millisecond)
		c, rows := startWithBrokenPrimary(t, db.query, nil, peercache.Options[string]{})
		var pages *peercache.Cache[string]
		for i, node := range c.Nodes {
			var err error
			pages, err = peercache.New(node, "pages", peercache.Options[string]{Load: rows[i].Get})
			require.NoError(t, err)
		}
		require.NoError(t, clustertest.Err(readMethod("GetMany").read(pages, nil, time.Second, keyRange("k", 20)...)))
	})
}

func TestQueuedDirectQueryEndsWithTheClustersAnswer(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 600*time.Millisecond)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{MaxLoads: 1})
		key := clustertest.KeyOf(c, 0)
		var wg sync.WaitGroup
		wg.Go(func() { _, _ = all[1].GetOrLoad(t.Context(), "busy", query(700*time.Millisecond, "")) })
		wg.Go(func() { _, _ = m.read(all[2], db.query, time.Minute, key) })
		time.Sleep(10 * time.Millisecond)
		require.NoError(t, clustertest.Err(m.read(all[1], db.query, time.Second, key)))
		time.Sleep(time.Second)
		wg.Wait()
		require.EqualValues(t, 1, db.queries.Load())
	})
}

// The brake keeps the waiters from taking over the claims of canceled callers.
func TestBrakedWaiterAsksTheClusterAgain(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const m = readMethod("GetOrLoad")
		db := newPooledDatabase(100, 600*time.Millisecond)
		_, all := startWithSource(t, 3, db.query, peercache.Options[string]{})
		for i, timeout := range []time.Duration{time.Second, time.Second, 500 * time.Millisecond} {
			_, _ = m.read(all[1], db.query, timeout, fmt.Sprint(i))
		}
		var wg sync.WaitGroup
		for _, key := range keyRange("k", 4) {
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(160*time.Millisecond, cancel)
			time.AfterFunc(400*time.Millisecond, func() { assert.NoError(t, all[2].Set(t.Context(), key, "row")) })
			wg.Go(func() { _, _ = all[2].GetOrLoad(ctx, key, query(time.Hour, "")) })
			time.Sleep(5 * time.Millisecond)
			wg.Go(func() { assert.NoError(t, clustertest.Err(m.read(all[1], db.query, time.Second, key))) })
		}
		wg.Wait()
	})
}

func TestHotLargeValueSurvivesASilentPrimary(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(10, 0)
		c, all := startWithSource(t, 3, db.query, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, all[0].Set(t.Context(), key, clustertest.LargeValue(600<<10, 1)))
		require.NoError(t, clustertest.Err(readMethod("LookupEntry").read(all[2], nil, time.Second, key)))
		c.Vanish(0)
		require.NoError(t, clustertest.Err(m.read(all[2], db.query, 150*time.Millisecond, key)))
		require.Zero(t, db.queries.Load())
	})
}

// The first query hangs. Later queries are too slow for all callers but one, whose own
// process has lost the source.
func TestImpatientCallersDoNotCancelTheLoadOfAPatientCaller(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var loads atomic.Int64
		c := peercachetest.NewCluster(t, 1)
		clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) {
				if loads.Add(1) == 1 {
					<-ctx.Done()
				}
				return query(800*time.Millisecond, "row")(ctx)
			},
		})
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{
			Load: func(context.Context, string) (string, error) { return "", assert.AnError },
		})
		callSteadily(3*time.Second, func(i int) {
			if i == 50 {
				assert.NoError(t, clustertest.Err(readMethod("Get").read(client, nil, 2*time.Second, "k")))
			} else {
				_, _ = readMethod("Get").read(client, nil, 300*time.Millisecond, "k")
			}
		})
	})
}

// The pages of a shard transfer arrive from a primary that does not answer the read. Unlike
// the chunks of a large value, they are no reason to keep waiting.
func TestShardTransferHoldsBackNoDirectQuery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		load := func(_ context.Context, key string) (string, error) { return "value of " + key, nil }
		cache, err := peercache.New(c.Nodes[0], "things", peercache.Options[string]{Load: load})
		require.NoError(t, err)
		for i := range 40 {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(100_000, 1)))
		}
		primary := clustertest.InternalsOf(c.Nodes[0])
		serve := primary.Peers.Inbound.Handler().Serve
		primary.ReplaceServe(func(
			ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
		) mux.Reply {
			if req.Op == protocol.OpGet {
				<-ctx.Done()
			}
			return serve(ctx, from, req, progress)
		})
		c.Network.RateAll(1_000_000)
		joining := c.Start(1)
		cache, err = peercache.New(joining, "things", peercache.Options[string]{Load: load})
		require.NoError(t, err)
		time.Sleep(time.Second)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		value, err := cache.Get(ctx, "missing")
		require.NoError(t, err)
		require.Equal(t, "value of missing", value)
		require.Equal(t, peercache.MemberJoining, joining.Stats().State, "the transfer must still be running")
	})
}
