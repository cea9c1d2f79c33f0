package load

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// Reads that keep arriving on non-owners while a key is being loaded all share
// that load.
func TestHotKeyOnNonOwnersIsLoadedOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: 100 * time.Millisecond}
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
		key := clustertest.KeyOf(c, 0, 1)
		var wg sync.WaitGroup
		for range 50 {
			for _, i := range []int{2, 3} {
				for range 10 {
					wg.Go(func() {
						if v, err := all[i].Get(t.Context(), key); err != nil || v != "value of "+key {
							t.Errorf("Get: %q, %v", v, err)
						}
					})
				}
			}
			time.Sleep(3 * time.Millisecond)
		}
		wg.Wait()
		require.EqualValues(t, 1, src.Calls.Load())
	})
}

func TestCancelledCallerDoesNotAffectOtherCallers(t *testing.T) {
	for _, at := range []string{"primary", "replica", "other"} {
		t.Run(at, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := &clustertest.Source{Delay: time.Second}
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				key := clustertest.KeyOf(c, 0, 1)
				first := all[map[string]int{"primary": 0, "replica": 1, "other": 2}[at]]

				ctx, cancel := context.WithCancel(t.Context())
				cancelled := make(chan error, 1)
				go func() {
					_, err := first.Get(ctx, key)
					cancelled <- err
				}()
				time.Sleep(100 * time.Millisecond)
				var wg sync.WaitGroup
				wg.Go(func() { clustertest.GetAll(t, 30, key, "value of "+key, all...) })
				time.Sleep(100 * time.Millisecond)
				start := time.Now()
				cancel()
				require.ErrorIs(t, <-cancelled, context.Canceled)
				require.Zero(t, time.Since(start), "a cancelled Get should return immediately")
				wg.Wait()
				require.EqualValues(t, 1, src.Calls.Load())
				require.Zero(t, src.Canceled.Load())
			})
		})
	}
}

// A load that has started continues after its callers are cancelled, and its
// value is stored.
func TestLoadContinuesAfterItsCallersLeave(t *testing.T) {
	for _, delegated := range []bool{false, true} {
		t.Run(fmt.Sprint("delegated ", delegated), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := &clustertest.Source{Delay: time.Minute}
				c := peercachetest.NewCluster(t, 3)
				opts := peercache.Options[string]{Load: src.Load, LoadTimeout: time.Hour}
				var all []*peercache.Cache[string]
				if delegated {
					all = append(all, clustertest.NewCache(t, c.Nodes[2], opts))
				} else {
					all = clustertest.NewCaches(t, c, opts)
				}
				key := clustertest.KeyOf(c, 0, 1)
				ctx, cancel := context.WithCancel(t.Context())
				var wg sync.WaitGroup
				for _, cache := range all {
					for range 3 {
						wg.Go(func() {
							if _, err := cache.Get(ctx, key); !errors.Is(err, context.Canceled) {
								t.Errorf("Get: %v", err)
							}
						})
					}
				}
				time.Sleep(time.Second)
				require.EqualValues(t, 1, src.Running.Load())
				cancel()
				wg.Wait()
				time.Sleep(time.Minute)
				require.Zero(t, src.Canceled.Load())
				for _, n := range c.Nodes {
					require.Zero(t, clustertest.InternalsOf(n).LoadsInFlight())
				}

				clustertest.GetAll(t, 3, key, "value of "+key, all...)
				require.EqualValues(t, 1, src.Calls.Load())
			})
		})
	}
}

func TestLoadTimeout(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: time.Minute}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load, LoadTimeout: 2 * time.Second})
		key := clustertest.KeyOf(c, 0, 1)
		for _, cache := range all {
			start := time.Now()
			_, err := cache.Get(t.Context(), key)
			require.ErrorIs(t, err, peercache.ErrLoad)
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.Equal(t, 2*time.Second, time.Since(start).Round(10*time.Millisecond))
		}
	})
}

func TestLoaderIgnoresItsContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		wedged := make(chan struct{})
		t.Cleanup(func() { close(wedged) })
		var calls atomic.Int64
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			LoadTimeout: time.Second,
			Load: func(ctx context.Context, key string) (string, error) {
				if calls.Add(1) <= 2 { // the load and the direct query
					<-wedged
				}
				return "fine", nil
			},
		})
		key := clustertest.KeyOf(c, 0, 1)
		start := time.Now()
		_, err := all[2].Get(t.Context(), key)
		require.ErrorIs(t, err, peercache.ErrLoad)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Less(t, time.Since(start), 1200*time.Millisecond)
		clustertest.GetAll(t, 30, key, "fine", all...)
	})
}

// If a loader panics or calls runtime.Goexit, local and remote callers get the
// same error message, local callers also get the stack trace, and the key can
// be loaded again.
func TestLoaderPanicsOrCallsGoexit(t *testing.T) {
	for name, end := range map[string]func(){"panic": func() { panic("oops") }, "Goexit": runtime.Goexit} {
		for _, many := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", many ", many), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					var broken atomic.Bool
					opts := peercache.Options[string]{
						Load: func(ctx context.Context, key string) (string, error) {
							time.Sleep(10 * time.Millisecond)
							if broken.Load() {
								end()
							}
							return "fine", nil
						},
					}
					if many {
						load := opts.Load
						opts.Load = nil
						opts.LoadMany = func(ctx context.Context, keys []string) (map[string]string, error) {
							values := make(map[string]string)
							for _, key := range keys {
								values[key], _ = load(ctx, key)
							}
							return values, nil
						}
					}
					logs := make([]clustertest.LogRecorder, 3)
					c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
						cfg.Logger = logs[i].Logger()
					})
					all := clustertest.NewCaches(t, c, opts)
					key := clustertest.KeyOf(c, 0, 1)
					broken.Store(true)
					_, local := all[0].Get(t.Context(), key)
					_, remote := all[2].Get(t.Context(), key)
					var p *peercache.PanicError
					require.ErrorAs(t, local, &p)
					require.Contains(t, string(p.Stack), "singleflight_test.go")
					require.EqualError(t, remote, local.Error())
					records := logs[0].Matching("panic in a loader", "singleflight_test.go")
					require.Len(t, records, 2, "want one log record per load")

					for _, cache := range all {
						_, err := cache.Get(t.Context(), key)
						require.ErrorIs(t, err, peercache.ErrLoad)
						_, err = cache.GetMany(t.Context(), []string{key, "other"})
						require.ErrorIs(t, err, peercache.ErrLoad)
						var keys *peercache.KeysError
						require.ErrorAs(t, err, &keys)
						require.Len(t, keys.Errs, 2)
					}
					broken.Store(false)
					clustertest.GetAll(t, 30, key, "fine", all...)
				})
			})
		}
	}
}

func TestLoadContextHasDeadlineButNoValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		type contextKey struct{}
		var seen atomic.Value
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(ctx context.Context, key string) (string, error) {
				if v := ctx.Value(contextKey{}); v != nil {
					seen.Store(v)
				}
				_, bounded := ctx.Deadline()
				require.True(t, bounded)
				return key, nil
			},
		})
		ctx := context.WithValue(t.Context(), contextKey{}, "first")
		_, err := all[0].Get(ctx, clustertest.KeyOf(c, 0))
		require.NoError(t, err)
		require.Nil(t, seen.Load())
	})
}

// If only one process has created a cache, that process runs the loads and the
// owners store the values. This holds even if the process is a client.
func TestCacheRegisteredInOneProcess(t *testing.T) {
	for _, client := range []bool{false, true} {
		t.Run(fmt.Sprint("client ", client), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				src := &clustertest.Source{Delay: 50 * time.Millisecond}
				c := peercachetest.NewCluster(t, 3)
				n := c.Nodes[0]
				if client {
					n = c.StartClient()
					require.NoError(t, n.WaitReady(ctx))
				}
				only := clustertest.NewCache(t, n, peercache.Options[string]{Load: src.Load})
				for i := range 20 {
					key := fmt.Sprint(i)
					clustertest.GetAll(t, 10, key, "value of "+key, only)
					require.EqualValues(t, i+1, src.Calls.Load())
				}
				time.Sleep(100 * time.Millisecond)
				for i := range 20 {
					key := fmt.Sprint(i)
					for _, owner := range clustertest.OwnersOf(c, key) {
						require.Contains(
							t,
							clustertest.InternalsOf(c.Nodes[owner]).Describe("things", key),
							"value of "+key,
						)
					}
					require.NoError(t, only.Set(ctx, key, "set"))
					clustertest.GetAll(t, 10, key, "set", only)
				}
				require.EqualValues(t, 20, src.Calls.Load())
			})
		})
	}
}

// A primary that has not created the cache yet delegates the load to exactly
// one of the requesting peers.
func TestOwnerDelegatesLoadToOnePeer(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: 200 * time.Millisecond}
		c := peercachetest.NewCluster(t, 5)
		key := clustertest.KeyOf(c, 0, 1)
		var all []*peercache.Cache[string]
		for _, i := range []int{1, 2, 3, 4} {
			all = append(all, clustertest.NewCache(t, c.Nodes[i], peercache.Options[string]{Load: src.Load}))
		}
		var wg sync.WaitGroup
		wg.Go(func() { clustertest.GetAll(t, 100, key, "value of "+key, all...) })
		time.Sleep(100 * time.Millisecond)
		late := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{Load: src.Load})
		clustertest.GetAll(t, 10, key, "value of "+key, late)
		wg.Wait()
		require.EqualValues(t, 1, src.Calls.Load())
	})
}

func TestDelegateDiesDuringLoad(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: time.Second}
		c := peercachetest.NewCluster(t, 4)
		key := clustertest.KeyOf(c, 0, 1)
		delegate := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: src.Load})
		other := clustertest.NewCache(t, c.Nodes[3], peercache.Options[string]{Load: src.Load})
		var wg sync.WaitGroup
		wg.Go(func() {
			_, err := delegate.Get(t.Context(), key)
			if !errors.Is(err, peercache.ErrClosed) {
				t.Errorf("Get on a node that was closed during the load: %v", err)
			}
		})
		time.Sleep(100 * time.Millisecond)
		wg.Go(func() { clustertest.GetAll(t, 10, key, "value of "+key, other) })
		time.Sleep(100 * time.Millisecond)
		require.EqualValues(t, 1, src.Calls.Load())
		c.Kill(2)
		wg.Wait()
		require.EqualValues(t, 2, src.Calls.Load())
		require.EqualValues(t, 1, src.Canceled.Load())
	})
}

func TestSlowLoadDoesNotCauseFailover(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: 5 * time.Second}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
		clustertest.GetAll(t, 30, clustertest.KeyOf(c, 0, 1), "value of "+clustertest.KeyOf(c, 0, 1), all...)
		require.EqualValues(t, 1, src.Calls.Load())
		got, err := all[2].GetMany(t.Context(), append(clustertest.KeysOf(c, 3, 1, 0), clustertest.KeyOf(c, 0, 2)))
		require.NoError(t, err)
		require.Len(t, got, 4)
		require.EqualValues(t, 5, src.Calls.Load())
	})
}

func TestOwnerDiesDuringLoad(t *testing.T) {
	for name, end := range map[string]func(c *peercachetest.Cluster, i int){
		"killed": (*peercachetest.Cluster).Kill, "vanished": (*peercachetest.Cluster).Vanish,
		"paused": (*peercachetest.Cluster).Pause,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := &clustertest.Source{Delay: 2 * time.Second}
				c := peercachetest.NewCluster(t, 4)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				key := clustertest.KeyOf(c, 0, 1)
				var wg sync.WaitGroup
				wg.Go(func() { clustertest.GetAll(t, 60, key, "value of "+key, all[1:]...) })
				time.Sleep(500 * time.Millisecond)
				end(c, 0)
				wg.Wait()
				require.EqualValues(t, 2, src.Calls.Load())
				time.Sleep(100 * time.Millisecond)
				clustertest.GetAll(t, 60, key, "value of "+key, all[1:]...)
				require.EqualValues(t, 2, src.Calls.Load())
			})
		})
	}
}

// A broken connection does not mean that the owner is dead. The request is
// retried and joins the load that it started earlier.
func TestConnectionBreaksDuringLoad(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: time.Second}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
		key := clustertest.KeyOf(c, 0, 1)
		for _, caller := range []int{1, 2} { // a replica and a non-owner
			before := src.Calls.Load()
			var wg sync.WaitGroup
			start := time.Now()
			wg.Go(func() { clustertest.GetAll(t, 30, key, "value of "+key, all[caller]) })
			for range 3 {
				time.Sleep(200 * time.Millisecond)
				clustertest.InternalsOf(c.Nodes[caller]).Disconnect()
			}
			wg.Wait()
			require.Equal(t, time.Second, time.Since(start).Round(100*time.Millisecond))
			require.EqualValues(t, before+1, src.Calls.Load())
			require.Zero(t, src.Canceled.Load())
			require.NoError(t, all[0].Delete(t.Context(), key))
		}
	})
}

// A load whose only caller has died runs until LoadTimeout.
func TestLoadOutlivesItsCaller(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		src := &clustertest.Source{Delay: time.Minute}
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
		key := clustertest.KeyOf(c, 0, 1)
		go all[2].Get(context.Background(), key)
		time.Sleep(time.Second)
		c.Kill(2)
		time.Sleep(28 * time.Second)
		require.Zero(t, src.Canceled.Load())
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 1, src.Calls.Load())
		require.EqualValues(t, 1, src.Canceled.Load())
	})
}

// Stats.Coalesced counts the callers that joined a load, but not the caller
// that started it.
func TestCoalescedCallersAreCounted(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{
			Load: func(_ context.Context, key string) (string, error) {
				time.Sleep(50 * time.Millisecond)
				return "value of " + key, nil
			},
		})
		var callers sync.WaitGroup
		for range 10 {
			callers.Go(func() { clustertest.RequireAll(t, "key", "value of key", cache) })
		}
		callers.Wait()
		s := cache.Stats()
		require.EqualValues(t, 1, s.Loads)
		require.EqualValues(t, 9, s.Coalesced)
		clustertest.RequireAll(t, "alone", "value of alone", cache)
		require.EqualValues(t, 9, cache.Stats().Coalesced)
	})
}
