package test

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

// hangTimeout is the LoadTimeout of the caches whose loaders hang.
const hangTimeout = 2 * time.Second

// A hang is a loader that ignores its context and counts its calls.
type hang struct {
	calls   atomic.Int64
	running atomic.Int64
	most    atomic.Int64                               // of running
	takes   func(call int64, key string) time.Duration // 0: until mended is closed; nil: always so
	mended  chan struct{}
}

func newHang(t *testing.T) *hang {
	h := &hang{mended: make(chan struct{})}
	t.Cleanup(func() { close(h.mended) })
	return h
}

func (h *hang) load(_ context.Context, key string) (string, error) {
	call := h.calls.Add(1)
	running := h.running.Add(1)
	defer h.running.Add(-1)
	for most := h.most.Load(); running > most && !h.most.CompareAndSwap(most, running); most = h.most.Load() {
	}
	if h.takes == nil {
		<-h.mended
	} else if d := h.takes(call, key); d > 0 {
		select {
		case <-time.After(d):
		case <-h.mended: // the test is over, and no call waits for it
		}
	} else {
		<-h.mended
	}
	return "value of " + key, nil
}

// Callers that ask again and again for a key whose loads hang begin no more than a
// few, later and later, and each waits for LoadTimeout at most.
func TestLoadsThatHangAreNotRepeatedWithoutBound(t *testing.T) {
	for name, caller := range map[string]time.Duration{"patient": time.Hour, "impatient": 100 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHang(t)
				opts := peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load}
				all := clustertest.NewCaches(t, c, opts)
				key := clustertest.KeyOf(c, 0, 1)
				began := time.Now()
				for i := 0; time.Since(began) < time.Minute; i++ {
					ctx, cancel := context.WithTimeout(t.Context(), caller)
					from := time.Now()
					_, err := all[i%len(all)].Get(ctx, key)
					cancel()
					require.ErrorIs(t, err, context.DeadlineExceeded)
					require.Less(t, time.Since(from), hangTimeout+50*time.Millisecond)
					time.Sleep(10 * time.Millisecond)
				}
				require.LessOrEqual(t, h.calls.Load(), int64(5), "at 0, 2, 6, 14 and 30 s")
				require.GreaterOrEqual(t, h.calls.Load(), int64(4))
			})
		})
	}
}

// A hangCase is a way to wait for loads that hang.
type hangCase struct {
	name  string
	nodes int
	opts  func(o *peercache.Options[string])
	on    []int // the nodes that have the cache; none: all
	keys  int
	many  bool
	owner int   // of all keys; -1: any
	loads int64 // of each key, at most
	// while runs beside the calls.
	while func(t *testing.T, c *peercachetest.Cluster)
	takes func(call int64, key string) time.Duration
	most  time.Duration // that a caller waits
}

// Whatever loads for a call, and however often it begins anew: the call waits for
// loads for LoadTimeout, all in all.
func TestCallsWaitLoadTimeoutForLoads(t *testing.T) {
	long.Test(t)
	const slack = 150 * time.Millisecond
	asLoadMany := func(o *peercache.Options[string]) {
		load := o.Load
		o.Load = nil
		o.LoadMany = func(ctx context.Context, keys []string) (map[string]string, error) {
			values := make(map[string]string)
			var mu sync.Mutex
			var wait sync.WaitGroup
			for _, key := range keys {
				wait.Go(func() {
					v, _ := load(ctx, key)
					mu.Lock()
					defer mu.Unlock()
					values[key] = v
				})
			}
			wait.Wait()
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
		{name: "one key", nodes: 3, keys: 1, owner: 0, loads: 1, most: hangTimeout + slack},
		{name: "1,000 keys", nodes: 3, keys: 1000, many: true, owner: -1, loads: 1, most: hangTimeout + slack},
		{name: "1,000 keys, half of them hang", nodes: 3, keys: 1000, many: true, owner: -1, loads: 1, takes: half, most: hangTimeout + slack},
		{name: "1,000 keys on one node", nodes: 1, keys: 1000, many: true, owner: 0, loads: 1, most: hangTimeout + slack},
		{name: "1,000 keys, LoadMany", nodes: 3, keys: 1000, many: true, owner: -1, opts: asLoadMany, loads: 1, most: hangTimeout + slack},
		{name: "1,000 keys, lent", nodes: 3, on: []int{2}, keys: 1000, many: true, owner: -1, loads: 1, most: hangTimeout + slack},
		{name: "lent", nodes: 3, on: []int{2}, keys: 1, owner: 0, loads: 1, most: hangTimeout + slack},
		{name: "replicas read", nodes: 3, keys: 200, many: true, owner: 0, loads: 1, most: hangTimeout + slack,
			opts: func(o *peercache.Options[string]) { o.ReadReplicas = true }},
		{name: "near", nodes: 3, keys: 1, owner: 0, loads: 1, most: hangTimeout + slack,
			opts: func(o *peercache.Options[string]) { o.NearTTL = time.Second }},
		{name: "owner killed", nodes: 3, on: []int{1, 2}, keys: 1, owner: 0, loads: 2, while: kill(1900*time.Millisecond, 0), most: hangTimeout + time.Second},
		{name: "owner with the loader killed", nodes: 4, keys: 1, owner: 0, loads: 2, while: kill(1900*time.Millisecond, 0), most: hangTimeout + time.Second},
		{name: "owner vanishes", nodes: 4, keys: 1, owner: 0, loads: 2, while: vanish(1500*time.Millisecond, 0), most: hangTimeout + 3*time.Second},
		{name: "owner of 200 keys killed", nodes: 4, keys: 200, many: true, owner: 0, loads: 2, while: kill(1900*time.Millisecond, 0), most: hangTimeout + time.Second},
		{name: "owner of 200 keys killed, LoadMany", nodes: 4, keys: 200, many: true, owner: 0, opts: asLoadMany, loads: 2, while: kill(1500*time.Millisecond, 0), most: hangTimeout + time.Second},
		{name: "the other one of two killed", nodes: 2, keys: 1, owner: 0, loads: 2, while: kill(1500*time.Millisecond, 0), most: hangTimeout + time.Second},
	} {
		t.Run(tc.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var mu sync.Mutex
				loads := make(map[string]int64)
				c := peercachetest.NewCluster(t, tc.nodes)
				var beside sync.WaitGroup
				t.Cleanup(beside.Wait) // a node that ends waits for its loader
				h := newHang(t)
				h.takes = tc.takes
				opts := peercache.Options[string]{LoadTimeout: hangTimeout, Load: func(ctx context.Context, key string) (string, error) {
					mu.Lock()
					loads[key]++
					mu.Unlock()
					return h.load(ctx, key)
				}}
				if tc.opts != nil {
					tc.opts(&opts)
				}
				var all []*peercache.Cache[string]
				for i, n := range c.Nodes {
					if tc.on == nil || slices.Contains(tc.on, i) {
						cache := clustertest.NewCache(t, n, opts)
						if tc.while == nil || i > 0 { // the one that dies does not ask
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
				var wait sync.WaitGroup
				if tc.while != nil {
					beside.Go(func() { tc.while(t, c) })
				}
				for i := range 9 {
					wait.Go(func() {
						time.Sleep(time.Duration(i) * 50 * time.Millisecond)
						began := time.Now()
						var err error
						if tc.many {
							var got map[string]string
							got, err = all[i%len(all)].GetMany(t.Context(), keys)
							if tc.takes != nil && len(got) != len(keys)/2 {
								t.Errorf("caller %d got %d", i, len(got))
							}
						} else {
							_, err = all[i%len(all)].Get(t.Context(), keys[0])
						}
						if waited := time.Since(began); waited > tc.most {
							t.Errorf("caller %d waited %v", i, waited)
						}
						if !errors.Is(err, peercache.ErrLoad) || !errors.Is(err, context.DeadlineExceeded) {
							t.Errorf("caller %d: %v", i, err)
						}
					})
				}
				wait.Wait()
				mu.Lock()
				defer mu.Unlock()
				for key, count := range loads {
					require.LessOrEqual(t, count, tc.loads, key)
				}
			})
		})
	}
}

// A slow loader that works gives all values of one call.
func TestSlowLoaderGivesAllValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		h := newHang(t)
		h.takes = func(int64, string) time.Duration { return time.Second }
		all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		began := time.Now()
		got, err := all[0].GetMany(t.Context(), clustertest.KeysOf(c, 1000))
		require.NoError(t, err)
		require.Len(t, got, 1000)
		require.LessOrEqual(t, time.Since(began), hangTimeout)
		require.EqualValues(t, 1000, h.calls.Load())
	})
}

// As long as loads are quick there are no more than 64 at a time on a node.
func TestQuickLoadsOfOneCallAreFewAtATime(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		h := newHang(t)
		h.takes = func(int64, string) time.Duration { return 50 * time.Millisecond }
		all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		got, err := all[0].GetMany(t.Context(), clustertest.KeysOf(c, 1000))
		require.NoError(t, err)
		require.Len(t, got, 1000)
		require.EqualValues(t, 64, h.most.Load())
	})
}

// A caller with a deadline of its own leaves with its error. Those that came
// meanwhile wait no longer for it than they would alone, and share the load that
// still runs.
func TestCallersWithShortDeadlinesBesideOthers(t *testing.T) {
	for _, only := range []bool{false, true} {
		for _, returns := range []bool{false, true} {
			t.Run(fmt.Sprintf("lent %v, returns %v", only, returns), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					h := newHang(t)
					h.takes = func(int64, string) time.Duration {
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
					var wait sync.WaitGroup
					wait.Go(func() {
						began := time.Now()
						_, err := cache.Get(ctx, key)
						if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, peercache.ErrLoad) {
							t.Errorf("who had 1.5 s: %v", err)
						}
						if waited := time.Since(began); waited > 1510*time.Millisecond {
							t.Errorf("who had 1.5 s waited %v", waited)
						}
					})
					for range 5 {
						wait.Go(func() {
							time.Sleep(100 * time.Millisecond)
							began := time.Now()
							_, err := cache.Get(t.Context(), key)
							if waited := time.Since(began); waited > hangTimeout+150*time.Millisecond {
								t.Errorf("waited %v", waited)
							}
							if returns && !only && err != nil || !returns && !errors.Is(err, peercache.ErrLoad) {
								t.Errorf("Get: %v", err)
							}
						})
					}
					wait.Wait()
					if returns && !only {
						require.EqualValues(t, 1, h.calls.Load())
					}
					require.LessOrEqual(t, h.calls.Load(), int64(2))
				})
			})
		}
	}
}

// What a loader returns after LoadTimeout is dropped, written or not.
func TestValueOfALateLoadIsDropped(t *testing.T) {
	for _, written := range []bool{false, true} {
		t.Run(fmt.Sprint("written ", written), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHang(t)
				h.takes = func(call int64, _ string) time.Duration { return 3 * time.Second / time.Duration(call) }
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
				require.EqualValues(t, 1, h.calls.Load())
			})
		})
	}
}

// Later callers share a load whose first caller has left. If the key has been
// deleted since, they start a new load at once.
func TestAbandonedLoadIsNotSharedAfterAWrite(t *testing.T) {
	for _, deleted := range []bool{false, true} {
		t.Run(fmt.Sprint("deleted ", deleted), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				h := newHang(t)
				h.takes = func(int64, string) time.Duration { return time.Second }
				all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: 3 * time.Second, Load: h.load})
				key := clustertest.KeyOf(c, 0, 1)
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				defer cancel()
				began := time.Now()
				_, err := all[1].Get(ctx, key)
				require.ErrorIs(t, err, context.DeadlineExceeded)
				want, took := int64(1), time.Second
				if deleted {
					require.NoError(t, all[1].Delete(t.Context(), key))
					want, took = 2, 1100*time.Millisecond
				}
				clustertest.GetAll(t, 9, key, "value of "+key, all...)
				require.EqualValues(t, want, h.calls.Load())
				require.Equal(t, took, time.Since(began).Round(100*time.Millisecond))
			})
		})
	}
}

// Where no owner can be reached and loads hang, callers wait as long as elsewhere.
func TestLoadsThatHangWithoutAnOwner(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		client := c.StartClient()
		h := newHang(t)
		cache := clustertest.NewCache(t, client, peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		require.NoError(t, client.WaitReady(t.Context()))
		key := clustertest.KeyOf(c, 0, 1)
		began := time.Now()
		var wait sync.WaitGroup
		for range 5 {
			wait.Go(func() {
				_, err := cache.Get(t.Context(), key)
				if !errors.Is(err, peercache.ErrLoad) {
					t.Errorf("Get after %v: %v", time.Since(began), err)
				}
			})
		}
		time.Sleep(1500 * time.Millisecond)
		c.Kill(0)
		c.Kill(1)
		wait.Wait()
		require.Less(t, time.Since(began), hangTimeout+3*time.Second, "until the dead are known to be so, and what is left of LoadTimeout")
		require.LessOrEqual(t, h.calls.Load(), int64(3), "one load, and one more for each owner that dies")
	})
}

// Entries that cannot be decoded any more are loaded together.
func TestUndecodableEntriesAreLoadedTogether(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		h := newHang(t)
		numbers, err := peercache.New(c.Nodes[0], "things", peercache.Options[int]{})
		require.NoError(t, err)
		keys := clustertest.KeysOf(c, 200)
		for i, key := range keys {
			require.NoError(t, numbers.Set(t.Context(), key, i))
		}
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{LoadTimeout: hangTimeout, Load: h.load})
		began := time.Now()
		got, err := cache.GetMany(t.Context(), keys)
		require.Empty(t, got)
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.Less(t, time.Since(began), hangTimeout+150*time.Millisecond)
		require.LessOrEqual(t, h.calls.Load(), int64(len(keys)))
	})
}

func TestWhatReplacesAnUndecodableEntryLivesForItsTTL(t *testing.T) {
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
