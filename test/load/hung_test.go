package load

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// hangTimeout is the LoadTimeout used in tests with hanging loaders.
const hangTimeout = 2 * time.Second

// A hangingLoader is a loader that blocks, ignores its context, and counts its
// calls.
type hangingLoader struct {
	calls      atomic.Int64
	running    atomic.Int64
	maxRunning atomic.Int64 // peak value of running
	// duration returns how long a call blocks. If duration is nil or returns 0,
	// the call blocks until release is closed.
	duration func(call int64, key string) time.Duration
	release  chan struct{}
}

func newHangingLoader(t *testing.T) *hangingLoader {
	h := &hangingLoader{release: make(chan struct{})}
	t.Cleanup(func() { close(h.release) })
	return h
}

func (h *hangingLoader) load(_ context.Context, key string) (string, error) {
	call := h.calls.Add(1)
	running := h.running.Add(1)
	defer h.running.Add(-1)
	for peak := h.maxRunning.Load(); running > peak && !h.maxRunning.CompareAndSwap(peak, running); {
		peak = h.maxRunning.Load()
	}
	if h.duration == nil {
		<-h.release
	} else if d := h.duration(call, key); d > 0 {
		select {
		case <-time.After(d):
		case <-h.release: // The test has finished.
		}
	} else {
		<-h.release
	}
	return "value of " + key, nil
}

// TestHungLoadsAreRetriedWithBackoff repeatedly reads a key whose loads hang.
// Only a few loads may be started, at increasing intervals, and no caller may
// wait longer than LoadTimeout.
func TestHungLoadsAreRetriedWithBackoff(t *testing.T) {
	long.Medium(t)
	for name, caller := range map[string]time.Duration{"patient": time.Hour, "impatient": 100 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHangingLoader(t)
				opts := peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load}
				all := clustertest.NewCaches(t, c, opts)
				key := clustertest.KeyOf(c, 0, 1)
				start := time.Now()
				for i := 0; time.Since(start) < time.Minute; i++ {
					ctx, cancel := context.WithTimeout(t.Context(), caller)
					from := time.Now()
					_, err := all[i%len(all)].Get(ctx, key)
					cancel()
					require.ErrorIs(t, err, context.DeadlineExceeded)
					require.Less(t, time.Since(from), hangTimeout+50*time.Millisecond)
					time.Sleep(10 * time.Millisecond)
				}
				for _, cache := range all { // The backoff also applies to direct queries.
					if caller > hangTimeout {
						require.LessOrEqual(t, cache.Stats().Loads, int64(5), "loads start at 0, 2, 6, 14 and 30 s")
					}
					require.LessOrEqual(t, cache.Stats().Loads, int64(7), "a few overlapping loads, then a backoff")
				}
				require.GreaterOrEqual(t, h.calls.Load(), int64(4))
			})
		})
	}
}

// A hangCase is a test case in which callers wait for hanging loads.
type hangCase struct {
	name       string
	nodes      int
	opts       func(o *peercache.Options[string])
	cacheNodes []int // nodes that open the cache, or nil for all nodes
	keys       int
	many       bool
	owner      int   // primary of all keys, or -1 for any node
	maxLoads   int64 // maximum number of loads per key, apart from direct queries
	// fault, if not nil, runs concurrently with the calls.
	fault    func(t *testing.T, c *peercachetest.Cluster)
	duration func(call int64, key string) time.Duration
	maxWait  time.Duration // longest time that a caller may wait
}

// TestLoadTimeoutBoundsTotalWait checks that a call waits at most LoadTimeout
// for loads in total, no matter which node runs the loads or how often they are
// restarted.
func TestLoadTimeoutBoundsTotalWait(t *testing.T) {
	long.Test(t)
	const slack = 150 * time.Millisecond
	asLoadMany := func(o *peercache.Options[string]) {
		load := o.Load
		o.Load = nil
		o.LoadMany = func(ctx context.Context, keys []string) (map[string]string, error) {
			values := make(map[string]string)
			var mu sync.Mutex
			var wg sync.WaitGroup
			for _, key := range keys {
				wg.Go(func() {
					v, _ := load(ctx, key)
					mu.Lock()
					defer mu.Unlock()
					values[key] = v
				})
			}
			wg.Wait()
			return values, nil
		}
	}
	kill := func(at time.Duration, i int) func(*testing.T, *peercachetest.Cluster) {
		return func(_ *testing.T, c *peercachetest.Cluster) {
			time.Sleep(at)
			c.Kill(i)
		}
	}
	vanish := func(at time.Duration, i int) func(*testing.T, *peercachetest.Cluster) {
		return func(_ *testing.T, c *peercachetest.Cluster) {
			time.Sleep(at)
			c.Vanish(i)
		}
	}
	half := func(_ int64, key string) time.Duration {
		if key[len(key)-1]%2 == 0 {
			return 0
		}
		return time.Second
	}
	for _, tc := range []hangCase{
		{name: "one key", nodes: 3, keys: 1, owner: 0, maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "1,000 keys", nodes: 3, keys: 1000, many: true, owner: -1, maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "1,000 keys, half of them hang", nodes: 3, keys: 1000, many: true, owner: -1,
			maxLoads: 1, duration: half, maxWait: hangTimeout + slack},
		{name: "1,000 keys on one node", nodes: 1, keys: 1000, many: true, owner: 0,
			maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "1,000 keys, LoadMany", nodes: 3, keys: 1000, many: true, owner: -1, opts: asLoadMany,
			maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "1,000 keys, delegated", nodes: 3, cacheNodes: []int{2}, keys: 1000, many: true, owner: -1,
			maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "delegated", nodes: 3, cacheNodes: []int{2}, keys: 1, owner: 0,
			maxLoads: 1, maxWait: hangTimeout + slack},
		{name: "ReadReplicas", nodes: 3, keys: 200, many: true, owner: 0, maxLoads: 1, maxWait: hangTimeout + slack,
			opts: func(o *peercache.Options[string]) { o.ReadReplicas = true }},
		{name: "near", nodes: 3, keys: 1, owner: 0, maxLoads: 1, maxWait: hangTimeout + slack,
			opts: func(o *peercache.Options[string]) { o.NearTTL = time.Second }},
		{name: "owner killed", nodes: 3, cacheNodes: []int{1, 2}, keys: 1, owner: 0,
			maxLoads: 2, fault: kill(1900*time.Millisecond, 0), maxWait: hangTimeout + time.Second},
		{name: "owner with the loader killed", nodes: 4, keys: 1, owner: 0,
			maxLoads: 2, fault: kill(1900*time.Millisecond, 0), maxWait: hangTimeout + time.Second},
		{name: "owner vanishes", nodes: 4, keys: 1, owner: 0,
			maxLoads: 2, fault: vanish(1500*time.Millisecond, 0), maxWait: hangTimeout + 3*time.Second},
		{name: "owner of 200 keys killed", nodes: 4, keys: 200, many: true, owner: 0,
			maxLoads: 2, fault: kill(1900*time.Millisecond, 0), maxWait: hangTimeout + time.Second},
		{name: "owner of 200 keys killed, LoadMany", nodes: 4, keys: 200, many: true, owner: 0, opts: asLoadMany,
			maxLoads: 2, fault: kill(1500*time.Millisecond, 0), maxWait: hangTimeout + time.Second},
		{name: "only peer killed", nodes: 2, keys: 1, owner: 0,
			maxLoads: 2, fault: kill(1500*time.Millisecond, 0), maxWait: hangTimeout + time.Second},
	} {
		t.Run(tc.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var mu sync.Mutex
				loads := make(map[string]int64)
				c := peercachetest.NewCluster(t, tc.nodes)
				var background sync.WaitGroup
				// Stopping a node blocks until its loader returns, so wait for
				// the fault only after the loader has been released.
				t.Cleanup(background.Wait)
				h := newHangingLoader(t)
				h.duration = tc.duration
				opts := peercache.Options[string]{
					LoadTimeout: hangTimeout,
					Load: func(ctx context.Context, key string) (string, error) {
						mu.Lock()
						loads[key]++
						mu.Unlock()
						return h.load(ctx, key)
					},
				}
				if tc.opts != nil {
					tc.opts(&opts)
				}
				var all []*peercache.Cache[string]
				for i, n := range c.Nodes {
					if tc.cacheNodes == nil || slices.Contains(tc.cacheNodes, i) {
						cache := clustertest.NewCache(t, n, opts)
						// Make no calls on node 0 if the fault is going to kill it.
						if tc.fault == nil || i > 0 {
							all = append(all, cache)
						}
					}
				}
				var keys []string
				if tc.owner >= 0 {
					keys = clustertest.KeysOf(c, tc.keys, tc.owner)
				} else {
					keys = clustertest.KeysOf(c, tc.keys)
				}
				var wg sync.WaitGroup
				if tc.fault != nil {
					background.Go(func() { tc.fault(t, c) })
				}
				for i := range 9 {
					wg.Go(func() {
						time.Sleep(time.Duration(i) * 50 * time.Millisecond)
						start := time.Now()
						var err error
						if tc.many {
							var got map[string]string
							got, err = all[i%len(all)].GetMany(t.Context(), keys)
							if tc.duration != nil && len(got) != len(keys)/2 {
								t.Errorf("caller %d got %d", i, len(got))
							}
						} else {
							_, err = all[i%len(all)].Get(t.Context(), keys[0])
						}
						if waited := time.Since(start); waited > tc.maxWait {
							t.Errorf("caller %d waited %v", i, waited)
						}
						if !errors.Is(err, peercache.ErrLoad) || !errors.Is(err, context.DeadlineExceeded) {
							t.Errorf("caller %d: %v", i, err)
						}
					})
				}
				wg.Wait()
				mu.Lock()
				defer mu.Unlock()
				// During each hung load, each process may send one direct query.
				for key, count := range loads {
					require.LessOrEqual(t, count, tc.maxLoads*int64(1+len(all)), key)
				}
			})
		})
	}
}

// TestGetManyWithSlowLoaderReturnsAllValues checks that GetMany loads 1,000
// keys within LoadTimeout even if each load takes half of that time.
func TestGetManyWithSlowLoaderReturnsAllValues(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		h := newHangingLoader(t)
		h.duration = func(int64, string) time.Duration { return time.Second }
		all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		start := time.Now()
		got, err := all[0].GetMany(t.Context(), clustertest.KeysOf(c, 1000))
		require.NoError(t, err)
		require.Len(t, got, 1000)
		require.LessOrEqual(t, time.Since(start), hangTimeout)
		require.LessOrEqual(t, h.calls.Load(), int64(2*1000), "a load and at most one direct query per key")
	})
}

// TestGetManyLimitsConcurrencyOfFastLoads checks that GetMany runs at most 64
// loads at a time on a node as long as the loads are fast.
func TestGetManyLimitsConcurrencyOfFastLoads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		h := newHangingLoader(t)
		h.duration = func(int64, string) time.Duration { return 50 * time.Millisecond }
		all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		got, err := all[0].GetMany(t.Context(), clustertest.KeysOf(c, 1000))
		require.NoError(t, err)
		require.Len(t, got, 1000)
		require.EqualValues(t, 64, h.maxRunning.Load())
	})
}

// TestShortDeadlineDoesNotAffectOtherCallers starts a load from a caller with a
// short deadline. That caller gets its own context's error. Callers that arrive
// later share the running load and wait no longer than they would have on their
// own.
func TestShortDeadlineDoesNotAffectOtherCallers(t *testing.T) {
	long.Medium(t)
	for _, only := range []bool{false, true} {
		for _, returns := range []bool{false, true} {
			t.Run(fmt.Sprintf("delegated %v, returns %v", only, returns), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					h := newHangingLoader(t)
					h.duration = func(int64, string) time.Duration {
						if returns {
							return 1900 * time.Millisecond
						}
						return 0
					}
					opts := peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load}
					cache := clustertest.NewCache(t, c.Nodes[2], opts)
					if !only {
						clustertest.NewCache(t, c.Nodes[0], opts)
						clustertest.NewCache(t, c.Nodes[1], opts)
					}
					key := clustertest.KeyOf(c, 0, 1)
					ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
					defer cancel()
					var wg sync.WaitGroup
					wg.Go(func() {
						start := time.Now()
						_, err := cache.Get(ctx, key)
						if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, peercache.ErrLoad) {
							t.Errorf("caller with a 1.5 s deadline: %v", err)
						}
						if waited := time.Since(start); waited > 1510*time.Millisecond {
							t.Errorf("caller with a 1.5 s deadline waited %v", waited)
						}
					})
					for range 5 {
						wg.Go(func() {
							time.Sleep(100 * time.Millisecond)
							start := time.Now()
							_, err := cache.Get(t.Context(), key)
							if waited := time.Since(start); waited > hangTimeout+150*time.Millisecond {
								t.Errorf("waited %v", waited)
							}
							if (returns && !only && err != nil) || (!returns && !errors.Is(err, peercache.ErrLoad)) {
								t.Errorf("Get: %v", err)
							}
						})
					}
					wg.Wait()
					if returns && !only {
						ns := clustertest.InternalsOf(c.Nodes[0]).Namespace("things")
						require.EqualValues(t, 1, ns.Count.Loads.Load())
					}
					require.LessOrEqual(t, h.calls.Load(), int64(3), "the load, and a direct query for each timeout")
				})
			})
		}
	}
}

// TestLateLoadResultIsDiscarded checks that a value that the loader returns
// after LoadTimeout is not stored, whether or not the key was written in the
// meantime.
func TestLateLoadResultIsDiscarded(t *testing.T) {
	for _, written := range []bool{false, true} {
		t.Run(fmt.Sprint("written ", written), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHangingLoader(t)
				h.duration = func(call int64, _ string) time.Duration { return 3 * time.Second / time.Duration(call) }
				all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
				key := clustertest.KeyOf(c, 0, 1)
				_, err := all[2].Get(t.Context(), key)
				require.ErrorIs(t, err, peercache.ErrLoad)
				if written {
					require.NoError(t, all[1].Set(t.Context(), key, "set"))
				}
				time.Sleep(2 * time.Second)
				for _, cache := range all {
					v, ok, err := cache.Lookup(t.Context(), key)
					require.NoError(t, err)
					require.Equal(t, written, ok)
					if written {
						require.Equal(t, "set", v)
					}
				}
				require.EqualValues(t, 2, h.calls.Load(), "the load and one direct query")
			})
		})
	}
}

// TestAbandonedLoadIsNotSharedAfterAWrite checks that later callers share a
// load whose first caller has timed out. If the key has been deleted since the
// load started, they start a new load immediately instead.
func TestAbandonedLoadIsNotSharedAfterAWrite(t *testing.T) {
	long.Medium(t)
	for _, deleted := range []bool{false, true} {
		t.Run(fmt.Sprint("deleted ", deleted), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHangingLoader(t)
				h.duration = func(int64, string) time.Duration { return time.Second }
				all := clustertest.NewCaches(
					t,
					c,
					peercache.Options[string]{LoadTimeout: 3 * time.Second, Load: h.load},
				)
				key := clustertest.KeyOf(c, 0, 1)
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				defer cancel()
				start := time.Now()
				_, err := all[1].Get(ctx, key)
				require.ErrorIs(t, err, context.DeadlineExceeded)
				want := int64(1)
				took := time.Second
				if deleted {
					require.NoError(t, all[1].Delete(t.Context(), key))
					want = 2
					took = 1100 * time.Millisecond
				}
				clustertest.GetAll(t, 9, key, "value of "+key, all...)
				require.EqualValues(t, want, all[0].Stats().Loads)
				require.Equal(t, took, time.Since(start).Round(100*time.Millisecond))
			})
		})
	}
}

// TestLoadTimeoutAppliesWithoutReachableOwner checks that LoadTimeout still
// bounds the total wait when all owners die and the caller falls back to a
// local load.
func TestLoadTimeoutAppliesWithoutReachableOwner(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		client := c.StartClient()
		h := newHangingLoader(t)
		cache := clustertest.NewCache(t, client, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		require.NoError(t, client.WaitReady(t.Context()))
		key := clustertest.KeyOf(c, 0, 1)
		start := time.Now()
		var wg sync.WaitGroup
		for range 5 {
			wg.Go(func() {
				_, err := cache.Get(t.Context(), key)
				if !errors.Is(err, peercache.ErrLoad) {
					t.Errorf("Get after %v: %v", time.Since(start), err)
				}
			})
		}
		time.Sleep(1500 * time.Millisecond)
		c.Kill(0)
		c.Kill(1)
		wg.Wait()
		require.Less(
			t,
			time.Since(start),
			hangTimeout+3*time.Second,
			"callers should wait only for failure detection and the rest of LoadTimeout",
		)
		require.LessOrEqual(t, h.calls.Load(), int64(4), "a load, a direct query, and a load per dead owner")
	})
}

// TestUndecodableEntriesAreReloadedConcurrently checks that GetMany reloads
// entries that it cannot decode concurrently, so that it waits for LoadTimeout
// only once.
func TestUndecodableEntriesAreReloadedConcurrently(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		h := newHangingLoader(t)
		numbers, err := peercache.New(c.Nodes[0], "things", peercache.Options[int]{})
		require.NoError(t, err)
		keys := clustertest.KeysOf(c, 200)
		for i, key := range keys {
			require.NoError(t, numbers.Set(t.Context(), key, i))
		}
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		start := time.Now()
		got, err := cache.GetMany(t.Context(), keys)
		require.Empty(t, got)
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.Less(t, time.Since(start), hangTimeout+150*time.Millisecond)
		require.LessOrEqual(t, h.calls.Load(), int64(2*len(keys)), "a reload and a direct query per key")
	})
}

func TestReloadedUndecodableEntryExpiresAfterTTL(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		numbers, err := peercache.New(c.Nodes[0], "things", peercache.Options[int]{})
		require.NoError(t, err)
		require.NoError(t, numbers.Set(t.Context(), "k", 1))
		load := func(context.Context, string) (string, error) { return "v", nil }
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{TTL: 10 * time.Second, Load: load})
		_, err = cache.Get(t.Context(), "k")
		require.NoError(t, err)
		for _, lives := range []bool{true, false} {
			time.Sleep(7 * time.Second)
			_, ok, err := cache.Lookup(t.Context(), "k")
			require.NoError(t, err)
			require.Equal(t, lives, ok)
		}
	})
}
