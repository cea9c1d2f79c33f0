package load

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests load functions that fail or are slow.

// An ownCallers reads keys on three members and a client.
type ownCallers struct {
	*testing.T
	sync.WaitGroup
	cluster *peercachetest.Cluster
	all     []*peercache.Cache[string]
	key     string // key whose primary is node 0
	batch   bool
	loads   atomic.Int64 // loads of key
	calls   atomic.Int64
}

// withOwnCallers runs test with GetOrLoad and with GetManyOrLoad.
func withOwnCallers(t *testing.T, opts peercache.Options[string], test func(*ownCallers)) {
	for _, name := range []string{"single", "batch"} {
		withCallers(t, name, opts, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
			callers := &ownCallers{T: t, cluster: c, all: all, key: clustertest.KeyOf(c, 0), batch: name == "batch"}
			defer callers.Wait()
			test(callers)
		})
	}
}

// get reads c.key on a node. A batch has a second key, which is missing and loads at once.
func (c *ownCallers) get(node int, timeout time.Duration, load func(context.Context) (string, error)) (string, error) {
	ctx, cancel := context.WithTimeout(c.Context(), timeout)
	defer cancel()
	counted := func(ctx context.Context) (string, error) {
		c.loads.Add(1)
		return load(ctx)
	}
	if !c.batch {
		return c.all[node%4].GetOrLoad(ctx, c.key, counted)
	}
	other := fmt.Sprint("other", c.calls.Add(1))
	values, err := c.all[node%4].GetManyOrLoad(ctx, []string{c.key, other},
		func(ctx context.Context, missing []string) (map[string]string, error) {
			rows := map[string]string{other: ""}
			if missing[0] != c.key {
				return rows, nil
			}
			v, err := counted(ctx)
			if err == nil {
				rows[c.key] = v
			}
			return rows, err
		})
	if failed, ok := errors.AsType[*peercache.KeysError](err); ok {
		err = failed.Errs[c.key]
	}
	return values[c.key], err
}

// expect starts a call that must return want.
func (c *ownCallers) expect(want string, node int, timeout time.Duration, load func(context.Context) (string, error)) {
	c.Go(func() {
		v, err := c.get(node, timeout, load)
		assert.NoError(c, err)
		assert.Equal(c, want, v)
	})
}

// query returns a load function that takes the time d, unless it is canceled.
func query(d time.Duration, v string) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		task.Sleep(ctx, d)
		return v, ctx.Err()
	}
}

func TestEachCallerGetsItsOwnError(t *testing.T) {
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		const queryTime = 200 * time.Millisecond
		for i := range 64 {
			c.Go(func() {
				own := fmt.Errorf("no row for caller %d", i)
				assert.Same(c, own, clustertest.Err(c.get(i, time.Hour, after(queryTime, "", own))))
			})
		}
		time.Sleep(queryTime * 3 / 4)
		for _, total := range []int{1, 2, 64} {
			require.EqualValues(c, total, c.loads.Load())
			time.Sleep(queryTime)
		}
	})
}

// Plain cache-aside sends one query for each call. A batch that takes over the keys of other
// failed batches must not send more.
func TestOverlappingBatchesQueryFailingSourceOnce(t *testing.T) {
	long.Medium(t)
	withCallers(t, "batch", peercache.Options[string]{}, func(
		t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string],
	) {
		var wg sync.WaitGroup
		for i := range 615 {
			keys := clustertest.NumberedKeys("row", 400)[i*7%380:][:20]
			wg.Go(func() {
				own := fmt.Errorf("query of caller %d failed", i)
				queries := 0
				_, err := all[i%len(all)].GetManyOrLoad(t.Context(), keys,
					func(context.Context, []string) (map[string]string, error) {
						queries++
						time.Sleep(300 * time.Millisecond)
						return nil, own
					})
				assert.Equal(t, 1, queries)
				if failed, ok := errors.AsType[*peercache.KeysError](err); assert.True(t, ok, err) {
					for _, key := range keys {
						assert.Same(t, own, failed.Errs[key])
					}
				}
			})
			time.Sleep(5 * time.Millisecond)
		}
		wg.Wait()
	})
}

// A batch whose query has failed leaves the keys that it takes over to the other callers.
func TestFailedBatchFailsNoOtherCaller(t *testing.T) {
	withCallers(t, "batch", peercache.Options[string]{}, func(
		t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string],
	) {
		var wg sync.WaitGroup
		for i, keys := range [][]string{{"shared"}, {"shared", "own"}, {"shared"}} {
			wg.Go(func() {
				values, err := all[i].GetManyOrLoad(t.Context(), keys,
					func(context.Context, []string) (map[string]string, error) {
						time.Sleep(100 * time.Millisecond)
						if i < 2 {
							return nil, errDatabaseDown
						}
						return map[string]string{"shared": "v"}, nil
					})
				if i == 2 {
					assert.NoError(t, err)
					assert.Equal(t, "v", values["shared"])
				}
			})
			time.Sleep(10 * time.Millisecond)
		}
		wg.Wait()
		clustertest.RequireAll(t, "shared", "v", all...)
	})
}

// A query that fails for only some of its keys is no sign of a failing source.
func TestBatchWithOneBadRowTakesOverOtherKeys(t *testing.T) {
	withCallers(t, "batch", peercache.Options[string]{}, func(
		t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string],
	) {
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { all[0].GetOrLoad(t.Context(), "shared", after(time.Second, "", errDatabaseDown)) })
		time.Sleep(100 * time.Millisecond)
		values, err := all[1].GetManyOrLoad(t.Context(), []string{"shared", "good", "bad"},
			func(_ context.Context, missing []string) (map[string]string, error) {
				if missing[0] == "shared" {
					return map[string]string{"shared": "v"}, nil
				}
				return map[string]string{"good": "v"}, errors.New("corrupt row")
			})
		require.ErrorContains(t, err, "corrupt row")
		require.Equal(t, map[string]string{"shared": "v", "good": "v"}, values)
	})
}

// ErrNotFound for the keys of one query says nothing about other keys.
func TestBatchWithoutRowsTakesOverOtherKeys(t *testing.T) {
	withCallers(t, "batch", peercache.Options[string]{}, func(
		t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string],
	) {
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { all[0].GetOrLoad(t.Context(), "shared", after(time.Second, "", errDatabaseDown)) })
		time.Sleep(100 * time.Millisecond)
		values, _ := all[1].GetManyOrLoad(t.Context(), []string{"shared", "absent"},
			func(_ context.Context, missing []string) (map[string]string, error) {
				if missing[0] == "shared" {
					return map[string]string{"shared": "v"}, nil
				}
				return nil, peercache.ErrNotFound
			})
		require.Equal(t, map[string]string{"shared": "v"}, values)
	})
}

func TestOneFailureCostsOneQuery(t *testing.T) {
	for name, fail := range map[string]func(context.Context) (string, error){
		"error": after(100*time.Millisecond, "", assert.AnError),
		"panic": func(context.Context) (string, error) {
			time.Sleep(100 * time.Millisecond)
			panic("broken")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
				c.Go(func() { assert.Error(c, clustertest.Err(c.get(1, time.Hour, fail))) })
				time.Sleep(50 * time.Millisecond)
				for i := range 300 {
					c.expect("row", i, time.Hour, query(100*time.Millisecond, "row"))
				}
				c.Wait()
				require.EqualValues(c, 2, c.loads.Load())
			})
		})
	}
}

// The holder of the claim hangs, so the callers in another process share a direct query.
func TestOneFailedDirectQueryCostsOneQuery(t *testing.T) {
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		c.Go(func() { _, _ = c.get(1, 2*time.Second, query(time.Hour, "")) })
		time.Sleep(10 * time.Millisecond)
		var hasFailed atomic.Bool
		var failures atomic.Int64
		failOnce := func(context.Context) (string, error) {
			time.Sleep(100 * time.Millisecond)
			if !hasFailed.Swap(true) {
				return "", assert.AnError
			}
			return "row", nil
		}
		for range 100 {
			c.Go(func() {
				if _, err := c.get(2, time.Second, failOnce); err != nil {
					failures.Add(1)
				}
			})
		}
		c.Wait()
		require.EqualValues(c, 1, failures.Load())
		require.EqualValues(c, 1+2, c.loads.Load())
	})
}

// Some drivers give up a round trip before the deadline.
func TestEarlyTimeoutOfAnImpatientCallerStartsNoBackoff(t *testing.T) {
	for _, timeout := range []error{context.DeadlineExceeded, os.ErrDeadlineExceeded} {
		withOwnCallers(t, peercache.Options[string]{ErrorBackoff: time.Minute}, func(c *ownCallers) {
			own := fmt.Errorf("query: %w", timeout)
			c.Go(func() {
				_, err := c.get(1, 100*time.Millisecond, func(ctx context.Context) (string, error) {
					deadline, _ := ctx.Deadline()
					time.Sleep(time.Until(deadline) - time.Millisecond)
					return "", own
				})
				assert.Same(c, own, err)
			})
			time.Sleep(20 * time.Millisecond)
			for i := range 30 {
				c.expect("row", i, 5*time.Second, query(200*time.Millisecond, "row"))
			}
			c.Wait()
			require.EqualValues(c, 2, c.loads.Load())
		})
	}
}

// Once a query has timed out, callers get the fallback without waiting for the next query.
func TestEarlyTimeoutsKeepTheFallbackFast(t *testing.T) {
	long.Medium(t)
	eachOwnLoader(t, func(t *testing.T, m readMethod) {
		_, all := startWithSource(t, 2, nil, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour})
		keys := keyRange("k", 5)
		for _, key := range keys {
			require.NoError(t, clustertest.Err(m.read(all[0], idleSource(0), time.Second, key)))
		}
		time.Sleep(2 * time.Second)
		var queries atomic.Int64
		db := func(ctx context.Context, _ []string) (map[string]string, error) {
			queries.Add(1)
			deadline, _ := ctx.Deadline()
			time.Sleep(time.Until(deadline) - time.Millisecond)
			return nil, context.DeadlineExceeded
		}
		calls := callAtRate(50, 10*time.Second, func(i int) error {
			return clustertest.Err(m.read(all[i%2], db, 300*time.Millisecond, keys[i%len(keys)]))
		})
		require.Zero(t, calls.failed.Load())
		require.Less(t, queries.Load(), calls.total()/10)
	})
}

func TestTimeoutLongBeforeTheDeadlineStartsABackoff(t *testing.T) {
	withOwnCallers(t, peercache.Options[string]{ErrorBackoff: time.Minute}, func(c *ownCallers) {
		for i := range 4 {
			_, err := c.get(i, time.Second, after(900*time.Millisecond, "", context.DeadlineExceeded))
			require.ErrorIs(c, err, context.DeadlineExceeded)
		}
		require.EqualValues(c, 1, c.loads.Load())
	})
}

func TestOwnErrorsAreUnchanged(t *testing.T) {
	long.Medium(t)
	listed := errors.New("no rows")
	withOwnCallers(t, peercache.Options[string]{Errors: []error{listed}}, func(c *ownCallers) {
		for _, cause := range []error{peercache.ErrNotFound, listed, context.Canceled, peercache.ErrClosed} {
			own := fmt.Errorf("query: %w", cause)
			for _, timeout := range []time.Duration{time.Second, time.Hour} {
				require.Same(c, own, clustertest.Err(c.get(1, timeout, after(2*time.Second, "", own))))
			}
		}
		// The last failure may release the callers that begin up to 100 ms after it.
		time.Sleep(200 * time.Millisecond)
		c.loads.Store(0)
		for i := range 30 {
			c.Go(func() {
				assert.Same(c, listed, clustertest.Err(c.get(i, time.Hour, after(time.Second, "", listed))))
			})
		}
		c.Wait()
		require.LessOrEqual(c, c.loads.Load(), int64(2))
	})
}

// A failure releases only the callers that were waiting for it.
func TestReleaseEndsWithTheFailures(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		for i := range 8 {
			c.Go(func() {
				assert.Error(c, clustertest.Err(c.get(i, time.Hour, after(100*time.Millisecond, "", assert.AnError))))
			})
		}
		c.Wait()
		time.Sleep(200 * time.Millisecond)
		for i := range 100 {
			c.expect("row", i, time.Hour, query(time.Second, "row"))
		}
		c.Wait()
		require.EqualValues(c, 8+1, c.loads.Load())
	})
}

// TestHotMissingRow checks that the claims keep up with callers that arrive faster than
// one per round trip.
func TestHotMissingRow(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		missing := errors.New("not found")
		for range 1000 {
			c.Go(func() {
				_, err := c.get(1, 100*time.Millisecond, after(time.Millisecond, "", missing))
				assert.Same(c, missing, err)
			})
			time.Sleep(200 * time.Microsecond)
		}
	})
}

func TestHungProcessFailsNoOtherProcess(t *testing.T) {
	long.Medium(t)
	for hung, lead := range []int{1, 27, 49, 120} {
		hungTimeout := []time.Duration{5 * time.Second, 30 * time.Second}[hung%2]
		withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
			for i := range lead + 30 {
				c.Go(func() { _, _ = c.get(hung, hungTimeout, query(time.Hour, "")) })
				if i >= lead {
					c.expect("row", hung+1+i%3, 5*time.Second, query(time.Second, "row"))
				}
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
}

func TestEachProcessQueriesOncePerWait(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{LoadTimeout: 6 * time.Second}, func(c *ownCallers) {
		var byNode [4]atomic.Int64
		for i := range 40 {
			c.expect("row", i/10, time.Hour, func(ctx context.Context) (string, error) {
				byNode[i/10].Add(1)
				return query(20*time.Second, "row")(ctx)
			})
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(2 * time.Second)
		for waits := range int64(4) {
			require.Equal(c, 1+waits, byNode[0].Load())
			for node := 1; node < len(byNode); node++ {
				require.Equal(c, waits, byNode[node].Load())
			}
			time.Sleep(3 * time.Second)
		}
	})
}

// TestClaimantThatWaitsForItsWaiters fills a connection pool with transactions that want
// a key whose claimant needs a connection. Later callers need a connection too.
func TestClaimantThatWaitsForItsWaiters(t *testing.T) {
	long.Medium(t)
	for node := range 2 {
		withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
			pool := make(chan struct{}, 10)
			pooled := func(context.Context) (string, error) {
				pool <- <-pool
				return "row", nil
			}
			c.expect("row", node, 5*time.Second, pooled)
			time.Sleep(100 * time.Millisecond)
			for range cap(pool) {
				c.Go(func() {
					assert.NoError(c, clustertest.Err(c.get(node, 5*time.Second, query(0, "row"))))
					pool <- struct{}{}
				})
			}
			for range 40 {
				time.Sleep(70 * time.Millisecond)
				c.expect("row", node, 5*time.Second, pooled)
			}
		})
	}
}

func TestWaitIsBounded(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		for range 40 {
			c.Go(func() { _, _ = c.get(1, 3*time.Minute, query(time.Hour, "")) })
		}
		time.Sleep(time.Second)
		c.expect("row", 1, 61*time.Second, query(0, "row"))
	})
}

func TestSlowDirectQueryFailsNoCaller(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		for i := range 30 {
			c.expect("row", i, 5*time.Second, query(3*time.Second, "row"))
		}
	})
}

func TestMaxLoadsLimitsReleasedCallers(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{MaxLoads: 2}, func(c *ownCallers) {
		var running [4]atomic.Int64
		for i := range 40 {
			c.Go(func() {
				_, err := c.get(i, time.Hour, func(context.Context) (string, error) {
					assert.LessOrEqual(c, running[i%4].Add(1), int64(2))
					defer running[i%4].Add(-1)
					time.Sleep(100 * time.Millisecond)
					return "", assert.AnError
				})
				assert.Same(c, assert.AnError, err)
			})
		}
	})
}

func TestKeysShareTheProbesOfAHungSource(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		opts := peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour}
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), opts)
		readAll := func(d time.Duration, want string) (loads int64) {
			time.Sleep(2 * time.Second)
			before := cache.Stats().Loads
			var wg sync.WaitGroup
			for i := range 50 {
				wg.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					v, err := cache.GetOrLoad(ctx, fmt.Sprint(i), query(d, want))
					assert.NoError(t, err)
					assert.Equal(t, want, v)
				})
				time.Sleep(time.Millisecond)
			}
			wg.Wait()
			return cache.Stats().Loads - before
		}
		readAll(0, "old")
		readAll(time.Hour, "old")
		require.EqualValues(t, 1, readAll(time.Hour, "old"))
		readAll(0, "new")
	})
}

func TestQuerySlowerThanLoadTimeoutIsCached(t *testing.T) {
	long.Medium(t)
	withOwnCallers(t, peercache.Options[string]{LoadTimeout: time.Second}, func(c *ownCallers) {
		for i := range 200 {
			c.expect("row", i, time.Hour, query(1500*time.Millisecond, "row"))
			time.Sleep(20 * time.Millisecond)
		}
		require.EqualValues(c, 3+2*4, c.loads.Load(), "a load in each wait, and two direct queries in each process")
	})
}

// DATABASES.md recommends this remedy for a query that outlasts its callers' deadlines.
func TestQueryWithItsOwnTimeoutFillsTheCache(t *testing.T) {
	withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
		c.expect("v", 1, time.Second, func(ctx context.Context) (string, error) {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
			defer cancel()
			return query(5*time.Second, "v")(ctx)
		})
		time.Sleep(6 * time.Second)
		clustertest.RequireAll(c.T, c.key, "v", c.all...)
	})
}

func TestAttemptsGoToCallersWithTimeLeft(t *testing.T) {
	long.Medium(t)
	for node := range 2 {
		withOwnCallers(t, peercache.Options[string]{}, func(c *ownCallers) {
			var served atomic.Bool
			for i, d := 0, time.Hour; !served.Load(); i++ {
				require.Less(c, i, 1000, "the cache has not recovered")
				if i == 60 {
					d = 800 * time.Millisecond
				}
				c.Go(func() {
					if _, err := c.get(node, time.Second, query(d, "row")); err == nil {
						served.Store(true)
					}
				})
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
}

func TestFallbackWhileOwnLoadsHang(t *testing.T) {
	long.Medium(t)
	for _, limits := range [][2]time.Duration{{time.Second, 0}, {time.Minute, time.Second}} {
		timeout := limits[0]
		opts := peercache.Options[string]{TTL: time.Minute, StaleIfError: time.Hour, LoadTimeout: limits[1]}
		withOwnCallers(t, opts, func(c *ownCallers) {
			requireLoads(c.T, c.all[0], c.key, "old", "old")
			time.Sleep(61 * time.Second)
			for i := range 200 {
				c.Go(func() {
					start := time.Now()
					probed := false
					v, err := c.get(i, timeout, func(ctx context.Context) (string, error) {
						probed = true
						return query(time.Hour, "")(ctx)
					})
					assert.NoError(c, err)
					assert.True(c, v == "old" || (probed && v == "new"), v)
					assert.True(c, i <= 20 || probed || time.Since(start) < 20*time.Millisecond, i)
				})
				time.Sleep(50 * time.Millisecond)
			}
			require.LessOrEqual(c, c.loads.Load(), int64(1+4+10), "a query per process, then a probe per second")
			time.Sleep(30 * time.Second)
			requireLoads(c.T, c.all[1], c.key, "new", "new")
		})
	}
}

func TestChangeVoidsAllAttempts(t *testing.T) {
	long.Medium(t)
	opts := peercache.Options[string]{
		LoadTimeout: 6 * time.Second,
		TagsFor:     func(string, string) []string { return []string{"tag"} },
	}
	for _, change := range []func(*ownCallers) error{
		func(c *ownCallers) error { return c.all[0].Delete(c.Context(), c.key) },
		func(c *ownCallers) error { return c.all[0].DeleteTag(c.Context(), "tag") },
		func(c *ownCallers) error { return c.all[0].Clear(c.Context()) },
	} {
		withOwnCallers(t, opts, func(c *ownCallers) {
			for node := range 2 {
				c.expect("old", node, time.Hour, query(5*time.Second, "old"))
			}
			time.Sleep(4 * time.Second)
			require.EqualValues(c, 2, c.loads.Load())
			require.NoError(c, change(c))
			c.Wait()
			c.expect("new", 2, time.Second, query(0, "new"))
		})
	}
}

// TestGetAndGetOrLoadDoNotFailEachOther uses both kinds of loader for one key.
func TestGetAndGetOrLoadDoNotFailEachOther(t *testing.T) {
	long.Medium(t)
	bad := []func(context.Context) (string, error){query(time.Hour, ""), after(time.Second, "", errors.New("down"))}
	for _, load := range bad {
		withOwnCallers(t, peercache.Options[string]{Load: clustertest.EchoKey}, func(c *ownCallers) {
			c.Go(func() { _, _ = c.get(1, time.Minute, load) })
			time.Sleep(100 * time.Millisecond)
			require.NoError(c, clustertest.Err(c.all[2].Get(c.Context(), c.key)))
		})
		opts := peercache.Options[string]{Load: func(ctx context.Context, _ string) (string, error) {
			return load(ctx)
		}}
		withOwnCallers(t, opts, func(c *ownCallers) {
			c.Go(func() { _, _ = c.all[1].Get(c.Context(), c.key) })
			time.Sleep(100 * time.Millisecond)
			c.expect("row", 2, 5*time.Second, query(0, "row"))
		})
	}
}

func TestBatchOfOneMayCallGetOrLoad(t *testing.T) {
	var opts peercache.Options[string]
	withCallers(t, "cluster", opts, func(t *testing.T, _ *peercachetest.Cluster, all []*peercache.Cache[string]) {
		for i, cache := range all {
			keys := []string{fmt.Sprint(i)}
			start := time.Now()
			var load func(context.Context, []string) (map[string]string, error)
			load = func(ctx context.Context, missing []string) (map[string]string, error) {
				require.ErrorIs(t, clustertest.Err(cache.GetManyOrLoad(ctx, missing, load)), peercache.ErrLoadCycle)
				v, err := cache.GetOrLoad(ctx, missing[0], query(0, "row"))
				require.NoError(t, err)
				return map[string]string{missing[0]: v}, nil
			}
			require.NoError(t, clustertest.Err(cache.GetManyOrLoad(t.Context(), keys, load)))
			require.Less(t, time.Since(start), 100*time.Millisecond)
			clustertest.RequireAll(t, keys[0], "row", all...)
		}
	})
}

func TestAbandonedLoadsAreBounded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cache := clustertest.NewCache(t, clustertest.StartNode(t, peercache.Config{}), peercache.Options[string]{
			Load: func(ctx context.Context, key string) (string, error) { return query(time.Hour, key)(ctx) },
		})
		for range 2 {
			for i := range 500 {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
				require.Error(t, clustertest.Err(cache.Get(ctx, fmt.Sprint(i))))
				cancel()
			}
			time.Sleep(time.Second)
			require.EqualValues(t, 64, cache.Stats().LoadsInFlight)
			time.Sleep(time.Minute)
		}
	})
}

func TestUnencodableValueIsReturnedUncached(t *testing.T) {
	type row = map[string]any
	type caller int
	clustertest.Bubble(t, func(t *testing.T) {
		opts := peercache.Options[row]{TTL: time.Second, StaleIfError: time.Hour, ErrorBackoff: time.Hour}
		all := clustertest.NewCaches(t, peercachetest.NewCluster(t, 3), opts)
		require.NoError(t, all[0].Set(t.Context(), "k", row{"a": "old"}))
		time.Sleep(2 * time.Second)
		start := time.Now()
		var wg sync.WaitGroup
		for i := range 60 {
			wg.Go(func() {
				v, err := all[i%3].GetOrLoad(t.Context(), "k", func(context.Context) (row, error) {
					time.Sleep(100 * time.Millisecond)
					return row{"a": caller(i)}, nil // The decoder could not create this type.
				})
				assert.NoError(t, err)
				assert.Equal(t, row{"a": caller(i)}, v)
			})
		}
		wg.Wait()
		require.Less(t, time.Since(start), 250*time.Millisecond)
		require.EqualValues(t, 20, all[0].Stats().EncodeErrors)
		_, err := all[0].GetOrLoad(t.Context(), "k", func(context.Context) (row, error) { return nil, assert.AnError })
		require.Same(t, assert.AnError, err, "the old value must not remain as a fallback")
	})
}
