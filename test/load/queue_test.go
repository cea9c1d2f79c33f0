package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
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
)

// This file tests the queue of MaxLoads under load. The scripts in
// internal/base/task/testdata/queue.txt specify its order.

// callCounts counts the results of calls.
type callCounts struct{ succeeded, failed atomic.Int64 }

func (c *callCounts) add(err error) {
	if err == nil {
		c.succeeded.Add(1)
	} else {
		c.failed.Add(1)
	}
}

func (c *callCounts) total() int64 { return c.succeeded.Load() + c.failed.Load() }

// callAtRate starts calls at regular intervals for the time d, and waits for them.
func callAtRate(perSecond int, d time.Duration, call func(i int) error) *callCounts {
	var counts callCounts
	var wg sync.WaitGroup
	for i := range int(d.Seconds() * float64(perSecond)) {
		wg.Go(func() { counts.add(call(i)) })
		time.Sleep(time.Second / time.Duration(perSecond))
	}
	wg.Wait()
	return &counts
}

// callInLoops lets each worker make one call after another for the time d.
func callInLoops(workers int, d time.Duration, call func(i int) error) *callCounts {
	var counts callCounts
	var calls atomic.Int64
	var wg sync.WaitGroup
	end := time.Now().Add(d)
	for range workers {
		wg.Go(func() {
			for time.Now().Before(end) {
				counts.add(call(int(calls.Add(1))))
			}
		})
	}
	wg.Wait()
	return &counts
}

// readOrHangUp is like read, but cancels the call after the given time instead of setting a
// deadline.
func (m readMethod) readOrHangUp(
	c *peercache.Cache[string], db rowSource, patience time.Duration, keys ...string,
) (map[string]string, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer time.AfterFunc(patience, cancel).Stop()
	return m.readWith(ctx, c, db, keys...)
}

// idleSource returns a source with unlimited capacity.
func idleSource(queryTime time.Duration) rowSource {
	return func(ctx context.Context, keys []string) (map[string]string, error) {
		task.Sleep(ctx, queryTime)
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		rows := make(map[string]string)
		for _, key := range keys {
			rows[key] = "row"
		}
		return rows, nil
	}
}

// A limitedNode is a single member with a MaxLoads of 4.
type limitedNode struct {
	t        *testing.T
	node     *peercache.Node
	maxLoads int // Options.MaxLoads
}

func newLimitedNode(t *testing.T, option string) *limitedNode {
	n := &limitedNode{t: t}
	n.node = peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
		if option == "Config.MaxLoads" {
			cfg.MaxLoads = 4
		} else {
			n.maxLoads = 4
		}
	}).Nodes[0]
	return n
}

func (n *limitedNode) newCache(name string, db rowSource, opts peercache.Options[string]) *peercache.Cache[string] {
	opts.LoadMany = db
	opts.MaxLoads = n.maxLoads
	cache, err := peercache.New(n.node, name, opts)
	require.NoError(n.t, err)
	return cache
}

// eachLimit runs test for each method that loads, with the limit of a cache and of a node.
func eachLimit(t *testing.T, test func(*testing.T, readMethod, *limitedNode)) {
	for _, option := range []string{"Options.MaxLoads", "Config.MaxLoads"} {
		t.Run(option, func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) { test(t, m, newLimitedNode(t, option)) })
		})
	}
}

// The workers always refill the queue, so LIFO order would starve most of them.
func TestQueueStarvesNoWorker(t *testing.T) {
	long.Medium(t)
	for _, workers := range []int{16, 32} {
		t.Run(fmt.Sprint(workers), func(t *testing.T) {
			eachLimit(t, func(t *testing.T, m readMethod, n *limitedNode) {
				db := idleSource(50 * time.Millisecond)
				cache := n.newCache("rows", db, peercache.Options[string]{})
				calls := callInLoops(workers, 5*time.Second, func(i int) error {
					return clustertest.Err(m.read(cache, db, time.Second, fmt.Sprint(i)))
				})
				require.Zero(t, calls.failed.Load())
			})
		})
	}
}

// Callers that give up teach the queue to skip old waiters. That must not starve later workers.
func TestQueueIsFairAfterAnOverload(t *testing.T) {
	long.Medium(t)
	for _, patience := range []time.Duration{60 * time.Millisecond, 300 * time.Millisecond, time.Second} {
		t.Run(patience.String(), func(t *testing.T) {
			eachLoadingMethod(t, func(t *testing.T, m readMethod) {
				db := idleSource(50 * time.Millisecond)
				cache := newLimitedNode(t, "Options.MaxLoads").newCache("rows", db, peercache.Options[string]{})
				callAtRate(240, 2*time.Second, func(i int) error {
					return clustertest.Err(m.readOrHangUp(cache, db, patience, fmt.Sprint("early", i)))
				})
				calls := callInLoops(16, 5*time.Second, func(i int) error {
					return clustertest.Err(m.read(cache, db, time.Second, fmt.Sprint(i)))
				})
				require.Zero(t, calls.failed.Load())
			})
		})
	}
}

func TestOverloadedQueueKeepsServing(t *testing.T) {
	long.Medium(t)
	const capacity, seconds = 40, 10
	const ms = time.Millisecond
	for _, tt := range []struct {
		perSecond int
		timeout   time.Duration
	}{{120, time.Second}, {120, 250 * ms}, {120, 130 * ms}, {50, time.Second}, {50, 250 * ms}} {
		for name, read := range map[string]func(
			readMethod, *peercache.Cache[string], rowSource, time.Duration, ...string,
		) (map[string]string, error){"deadline": readMethod.read, "hang-up": readMethod.readOrHangUp} {
			t.Run(fmt.Sprintf("%d calls per second, %s after %v", tt.perSecond, name, tt.timeout), func(t *testing.T) {
				eachLoadingMethod(t, func(t *testing.T, m readMethod) {
					db := idleSource(100 * ms)
					cache := newLimitedNode(t, "Options.MaxLoads").newCache("rows", db, peercache.Options[string]{})
					calls := callAtRate(tt.perSecond, seconds*time.Second, func(i int) error {
						return clustertest.Err(read(m, cache, db, tt.timeout, fmt.Sprint(i)))
					})
					t.Log("served", calls.succeeded.Load())
					require.GreaterOrEqual(t, calls.succeeded.Load(), int64(capacity*seconds*85/100))
				})
			})
		}
	}
}

// The slow cache keeps two of the four slots busy, and the workers of the fast cache share the rest.
func TestSlowCacheStarvesNoWorkerOfAFastCache(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		n := newLimitedNode(t, "Config.MaxLoads")
		var wg sync.WaitGroup
		work := func(name string, workers int, queryTime, timeout time.Duration) {
			db := idleSource(queryTime)
			cache := n.newCache(name, db, peercache.Options[string]{})
			wg.Go(func() {
				calls := callInLoops(workers, 6*time.Second, func(i int) error {
					return clustertest.Err(m.read(cache, db, timeout, fmt.Sprint(i)))
				})
				assert.Zero(t, calls.failed.Load(), name)
			})
		}
		work("slow", 2, 2*time.Second, 20*time.Second)
		work("fast", 12, 20*time.Millisecond, time.Second)
		wg.Wait()
	})
}

// In FIFO order, the calls of the fast cache would wait for five seconds.
func TestFastCachePassesTheBacklogOfASlowCache(t *testing.T) {
	long.Medium(t)
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		n := newLimitedNode(t, "Config.MaxLoads")
		slowDB := idleSource(200 * time.Millisecond)
		fastDB := idleSource(20 * time.Millisecond)
		slow := n.newCache("slow", slowDB, peercache.Options[string]{})
		fast := n.newCache("fast", fastDB, peercache.Options[string]{})
		var wg sync.WaitGroup
		for _, key := range keyRange("k", 100) {
			wg.Go(func() { assert.NoError(t, clustertest.Err(m.read(slow, slowDB, 20*time.Second, key))) })
		}
		time.Sleep(time.Millisecond)
		calls := callAtRate(8, 5*time.Second, func(i int) error {
			return clustertest.Err(m.read(fast, fastDB, time.Second, fmt.Sprint(i)))
		})
		wg.Wait()
		require.Zero(t, calls.failed.Load())
	})
}

// Each loader holds one of four connections while it reads another cache. If it first waits for
// a key that all loaders share, the load of its own key needs a slot while none is free.
func TestLoadersThatHoldConnectionsDoNotDeadlock(t *testing.T) {
	long.Medium(t)
	for name, shared := range map[string][]string{"own key": nil, "shared key first": {"rates"}} {
		t.Run(name, func(t *testing.T) {
			eachLimit(t, func(t *testing.T, m readMethod, n *limitedNode) {
				prices := n.newCache("prices", idleSource(30*time.Millisecond), peercache.Options[string]{})
				pool := semaphore.NewWeighted(4)
				db := func(ctx context.Context, keys []string) (map[string]string, error) {
					if err := pool.Acquire(ctx, 1); err != nil {
						return nil, err
					}
					defer pool.Release(1)
					for _, key := range slices.Concat(shared, keys) {
						if _, err := prices.Get(ctx, key); err != nil {
							return nil, err
						}
					}
					return map[string]string{keys[0]: "order"}, nil
				}
				orders := n.newCache("orders", db, peercache.Options[string]{})
				read := func(key string) error { return clustertest.Err(m.read(orders, db, time.Second, key)) }
				var burst callCounts
				var wg sync.WaitGroup
				for _, key := range keyRange("burst", 8) {
					wg.Go(func() { burst.add(read(key)) })
				}
				calls := callAtRate(10, 5*time.Second, func(i int) error { return read(fmt.Sprint(i)) })
				wg.Wait()
				require.Zero(t, burst.failed.Load())
				require.Zero(t, calls.failed.Load())
			})
		})
	}
}

// If a loader kept its slot while it reads another cache, the orders would hold all slots that
// their customers need for the first orders.
func TestCachesThatReadEachOtherDoNotDeadlock(t *testing.T) {
	eachLimit(t, func(t *testing.T, m readMethod, n *limitedNode) {
		var orders, customers *peercache.Cache[string]
		loadOrders := func(ctx context.Context, keys []string) (map[string]string, error) {
			if strings.HasPrefix(keys[0], "first") {
				return idleSource(30*time.Millisecond)(ctx, keys)
			}
			time.Sleep(10 * time.Millisecond) // All slots are taken before the first nested read.
			return customers.GetMany(ctx, keys)
		}
		customers = n.newCache("customers", func(ctx context.Context, keys []string) (map[string]string, error) {
			order, err := orders.Get(ctx, "first order of "+keys[0])
			return map[string]string{keys[0]: order}, err
		}, peercache.Options[string]{})
		orders = n.newCache("orders", loadOrders, peercache.Options[string]{})
		calls := callAtRate(1000, 8*time.Millisecond, func(i int) error {
			return clustertest.Err(m.read(orders, loadOrders, time.Second, fmt.Sprint(i)))
		})
		require.Zero(t, calls.failed.Load())
	})
}

func TestRefreshesLeaveSlotsForMisses(t *testing.T) {
	long.Medium(t)
	eachLimit(t, func(t *testing.T, m readMethod, n *limitedNode) {
		hot := keyRange("hot", 30)
		db := func(ctx context.Context, keys []string) (map[string]string, error) {
			if keys[0][0] == 'h' {
				return idleSource(2*time.Second)(ctx, keys)
			}
			return idleSource(10*time.Millisecond)(ctx, keys)
		}
		cache := n.newCache("rows", db, peercache.Options[string]{RefreshAfter: 10 * time.Second})
		require.NoError(t, clustertest.Err(cache.GetMany(t.Context(), hot)))
		// Depending on the jitter of RefreshAfter, the second refresh may start as late as 10.1 s.
		// The calls run for 31 s, so that 20 refreshes can finish.
		calls := callAtRate(10, 31*time.Second, func(i int) error {
			_, _ = cache.Get(t.Context(), hot[i%len(hot)])
			return clustertest.Err(m.read(cache, db, time.Second, fmt.Sprint(i)))
		})
		require.GreaterOrEqual(t, cache.Stats().Refreshes, int64(20), "two slots for 20 s")
		require.Zero(t, calls.failed.Load())
	})
}

func TestSlowRefreshesLeaveSlotsForOtherCaches(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		n := newLimitedNode(t, "Config.MaxLoads")
		opts := peercache.Options[string]{RefreshAfter: time.Second}
		slow := n.newCache("slow", idleSource(2*time.Second), opts)
		fast := n.newCache("fast", idleSource(5*time.Millisecond), opts)
		hot := keyRange("hot", 60)
		require.NoError(t, clustertest.Err(slow.GetMany(t.Context(), hot)))
		const keys, seconds = 10, 20
		callAtRate(20, seconds*time.Second, func(i int) error {
			_, _ = slow.Get(t.Context(), hot[i%len(hot)])
			return clustertest.Err(fast.Get(t.Context(), fmt.Sprint(i%keys)))
		})
		require.Greater(t, fast.Stats().Refreshes, int64(keys*seconds/2))
	})
}

func TestDirectQueriesDoNotDelayAColdStart(t *testing.T) {
	long.Medium(t)
	const keys = 400
	eachLoadingMethod(t, func(t *testing.T, m readMethod) {
		db := newPooledDatabase(4, 100*time.Millisecond)
		_, all := startWithSource(t, 2, db.query, peercache.Options[string]{MaxLoads: 4})
		calls := callAtRate(120, 25*time.Second, func(i int) error {
			key := rand.New(rand.NewPCG(uint64(i), 1)).IntN(keys)
			return clustertest.Err(m.read(all[i%2], db.query, time.Second, fmt.Sprint(key)))
		})
		t.Log("queries", db.queries.Load(), "failed calls", calls.failed.Load())
		require.LessOrEqual(t, db.queries.Load(), int64(keys*115/100))
	})
}
