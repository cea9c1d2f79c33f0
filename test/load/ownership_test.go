package load

import (
	"context"
	"errors"
	"fmt"
	"strconv"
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

// A loadSetup describes one of the code paths that can start a load.
type loadSetup struct {
	name  string
	batch bool // use LoadMany and GetMany instead of Load and Get
	// If fromClients is set, only clients have a loader, so members must
	// delegate loads to them.
	fromClients bool
}

var loadSetups = []loadSetup{
	{name: "Get"},
	{name: "GetMany", batch: true},
	{name: "delegated", fromClients: true},
}

func eachLoadSetup(t *testing.T, test func(*testing.T, loadSetup)) {
	for _, s := range loadSetups {
		t.Run(s.name, func(t *testing.T) { clustertest.Bubble(t, func(t *testing.T) { test(t, s) }) })
	}
}

// open creates the cache on each node that should have the loader, and returns
// the caches.
func (s loadSetup) open(
	t *testing.T,
	c *peercachetest.Cluster,
	o peercache.Options[string],
	client ...func(*peercache.Config),
) []*peercache.Cache[string] {
	load := o.Load
	if s.batch {
		o.Load = nil
		o.LoadMany = func(ctx context.Context, keys []string) (map[string]string, error) {
			v, err := load(ctx, keys[0])
			if err != nil {
				return nil, err
			}
			return map[string]string{keys[0]: v}, nil
		}
	}
	if s.fromClients {
		var all []*peercache.Cache[string]
		for range c.Nodes {
			all = append(all, clustertest.NewCache(t, c.StartClient(client...), o))
		}
		return all
	}
	return clustertest.NewCaches(t, c, o)
}

func (s loadSetup) get(ctx context.Context, cache *peercache.Cache[string], key string) (string, error) {
	if !s.batch {
		return cache.Get(ctx, key)
	}
	values, err := cache.GetMany(ctx, []string{key})
	return values[key], err
}

// TestGetDoesNotWaitForAnInvalidatedLoad checks that the Gets after a write
// neither wait for a load in flight nor see its result. The load continues for the Get
// that was already waiting.
func TestGetDoesNotWaitForAnInvalidatedLoad(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		ctx := t.Context()
		var slow, cancelled atomic.Bool
		all := s.open(t, peercachetest.NewCluster(t, 3), peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) {
				if !slow.Swap(false) {
					return "new", nil
				}
				context.AfterFunc(ctx, func() { cancelled.Store(true) })
				time.Sleep(2 * time.Second) // Ignore the context on purpose.
				return "old", nil
			},
		})
		for name, invalidate := range map[string]func(key string) error{
			"Delete": func(key string) error { return all[1].Delete(ctx, key) },
			"Clear":  func(string) error { return all[1].Clear(ctx) },
			"Set":    func(key string) error { return all[1].Set(ctx, key, "new") },
		} {
			for i := range 9 {
				key := fmt.Sprint(name, i)
				slow.Store(true)
				cancelled.Store(false)
				var first sync.WaitGroup
				first.Go(func() {
					v, err := s.get(ctx, all[i%3], key)
					assert.NoError(t, err)
					assert.Equal(t, "old", v)
				})
				time.Sleep(100 * time.Millisecond)
				require.NoError(t, invalidate(key))

				quick, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
				v, err := s.get(quick, all[i/3], key)
				cancel()
				require.NoError(t, err, key)
				require.Equal(t, "new", v)
				time.Sleep(time.Second)
				assert.False(t, cancelled.Load(), key)
				first.Wait()
				time.Sleep(10 * time.Second)
				clustertest.RequireAll(t, key, "new", all...)
			}
		}
	})
}

// TestLoadOutlivesItsCallers checks that a load continues after its caller
// times out, so that a retry can use the result.
func TestLoadOutlivesItsCallers(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		var loads atomic.Int64
		all := s.open(t, peercachetest.NewCluster(t, 3), peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) {
				loads.Add(1)
				task.Sleep(ctx, 1500*time.Millisecond)
				return "v", ctx.Err()
			},
		})
		for i := range 9 {
			for attempt := range 2 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				_, err := s.get(ctx, all[i%3], fmt.Sprint(i))
				cancel()
				require.Equal(t, attempt == 0, err != nil, "attempt %d: %v", attempt, err)
			}
		}
		require.LessOrEqual(t, loads.Load(), int64(4*9), "at most a load and a direct query per attempt")
	})
}

// TestMaxLoadsUnderOverload checks that an overloaded loader still delivers at
// least 85% of its capacity, and that nearly all timeout errors mention
// MaxLoads.
func TestMaxLoadsUnderOverload(t *testing.T) {
	long.Medium(t)
	for _, c := range []struct {
		name             string
		interval, within time.Duration
		perNode          bool
	}{
		{name: "tight deadline", interval: 17 * time.Millisecond, within: 130 * time.Millisecond},
		{name: "slight", interval: 20 * time.Millisecond, within: time.Second},
		{name: "tenfold", interval: 2500 * time.Microsecond, within: 300 * time.Millisecond},
		{name: "no deadline", interval: 20 * time.Millisecond, within: time.Hour},
		{name: "Config.MaxLoads", interval: 20 * time.Millisecond, within: time.Second, perNode: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			eachLoadSetup(t, func(t *testing.T, s loadSetup) {
				o := peercache.Options[string]{
					LoadTimeout: 2 * time.Second,
					Load: func(ctx context.Context, _ string) (string, error) {
						task.Sleep(ctx, 100*time.Millisecond)
						return "v", ctx.Err()
					},
				}
				if !c.perNode {
					o.MaxLoads = 4
				}
				limit := func(_ int, cfg *peercache.Config) {
					if c.perNode {
						cfg.MaxLoads = 4
					}
				}
				cluster := peercachetest.NewCluster(t, 1, limit)
				cache := s.open(t, cluster, o, func(cfg *peercache.Config) { limit(0, cfg) })[0]
				const gets = 1000
				var served, unexplained atomic.Int64
				var callers sync.WaitGroup
				for i := range gets {
					callers.Go(func() {
						ctx, cancel := context.WithTimeout(t.Context(), c.within)
						defer cancel()
						_, err := s.get(ctx, cache, fmt.Sprint(i))
						switch {
						case err == nil:
							served.Add(1)
						case !errors.Is(err, context.DeadlineExceeded):
							t.Error(err)
						case !strings.Contains(err.Error(), "MaxLoads"):
							unexplained.Add(1)
						}
					})
					time.Sleep(c.interval)
				}
				callers.Wait()
				capacity := 4 * float64(gets*c.interval) / float64(100*time.Millisecond)
				require.GreaterOrEqual(t, float64(served.Load()), 0.85*capacity)
				require.Less(t, unexplained.Load(), int64(gets/50), "errors that do not name the limit")
			})
		})
	}
}

// TestQueuedLoadNamesTheLimit checks that a caller who times out behind
// MaxLoads gets an error that mentions MaxLoads, even if the load is queued on
// another member.
func TestQueuedLoadNamesTheLimit(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		var loads atomic.Int64
		c := peercachetest.NewCluster(t, 2)
		all := s.open(t, c, peercache.Options[string]{MaxLoads: 1, Load: func(context.Context, string) (string, error) {
			loads.Add(1)
			time.Sleep(5 * time.Second)
			return "v", nil
		}})
		c.Network.DelayAll(time.Millisecond)
		keys := clustertest.KeysOf(c, 2, 1, 0)
		go s.get(t.Context(), all[0], keys[0])
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := s.get(ctx, all[0], keys[1])
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "MaxLoads")
		time.Sleep(time.Minute)
		want := 2 // The caller's own member has a free slot for a direct query.
		if s.fromClients {
			want = 1
		}
		require.EqualValues(t, want, loads.Load(), "the queued load should be dropped")
	})
}

func TestGetManyListsADuplicateKeyOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var clones atomic.Int64
		cache := clustertest.NewCaches(t, peercachetest.NewCluster(t, 1), peercache.Options[string]{
			Load: clustertest.EchoKey,
			Clone: func(v string) string {
				if clones.Add(1) == 1 {
					panic("once")
				}
				return v
			},
		})[0]
		values, err := cache.GetMany(t.Context(), []string{"k", "k"})
		require.Error(t, err)
		require.Empty(t, values)
		synctest.Wait()
	})
}

// TestMaxLoadsWithSeveralCallersPerKey checks throughput under overload when
// each key has several callers. After a queued load is shed, the key's other
// callers must not restart it if they have too little time left.
func TestMaxLoadsWithSeveralCallersPerKey(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		c := peercachetest.NewCluster(t, 3)
		all := s.open(
			t,
			c,
			peercache.Options[string]{MaxLoads: 2, Load: func(ctx context.Context, _ string) (string, error) {
				task.Sleep(ctx, 100*time.Millisecond)
				return "v", ctx.Err()
			}},
		)
		c.Network.DelayAll(time.Millisecond)
		const keys, interval = 600, 8 * time.Millisecond
		var served [keys]atomic.Bool
		var callers sync.WaitGroup
		for i := range keys {
			for _, cache := range all {
				callers.Go(func() {
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					if _, err := s.get(ctx, cache, fmt.Sprint(i)); err == nil {
						served[i].Store(true)
					}
				})
			}
			time.Sleep(interval)
		}
		callers.Wait()
		count := 0.0
		for i := range served {
			if served[i].Load() {
				count++
			}
		}
		capacity := 3 * 2 * float64(keys*interval) / float64(100*time.Millisecond)
		require.GreaterOrEqual(t, count, 0.85*capacity)
	})
}

func TestShedLoadDoesNotFailACallerWithMoreTime(t *testing.T) {
	long.Medium(t)
	for other, name := range []string{"same node", "other node"} {
		t.Run(name, func(t *testing.T) {
			eachLoadSetup(t, func(t *testing.T, s loadSetup) {
				c := peercachetest.NewCluster(t, 2)
				all := s.open(t, c, peercache.Options[string]{
					MaxLoads: 1,
					Load: func(context.Context, string) (string, error) {
						time.Sleep(5 * time.Second)
						return "v", nil
					},
				})
				keys := clustertest.KeysOf(c, 2, 1, 0)
				shortCtx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				go s.get(t.Context(), all[0], keys[0])
				time.Sleep(100 * time.Millisecond)
				go s.get(shortCtx, all[0], keys[1])
				time.Sleep(100 * time.Millisecond)
				_, err := s.get(t.Context(), all[other], keys[1])
				require.NoError(t, err)
			})
		})
	}
}

// A delegated load is limited by the LoadTimeout of the node that runs it.
func TestLoadTimeoutOfAMemberWithoutLoaderDoesNotApply(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		members := clustertest.NewCaches(t, c, peercache.Options[string]{LoadTimeout: time.Second})
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{
			LoadTimeout: time.Minute,
			Load: func(ctx context.Context, _ string) (string, error) {
				task.Sleep(ctx, 10*time.Second)
				return "v", ctx.Err()
			},
		})
		time.AfterFunc(5*time.Second, func() { assert.NoError(t, members[0].Delete(t.Context(), "k")) })
		_, err := client.Get(t.Context(), "k")
		require.NoError(t, err)
	})
}

func TestLongLoadWithoutCallersSurvivesAnUnrelatedFailure(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		c := peercachetest.NewCluster(t, 3)
		cache := s.open(t, c, peercache.Options[string]{LoadTimeout: time.Hour,
			Load: func(ctx context.Context, _ string) (string, error) {
				task.Sleep(ctx, 90*time.Second)
				return "v", ctx.Err()
			},
		})[0]
		key := clustertest.KeysOf(c, 1, 1, 0)[0]
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := s.get(ctx, cache, key)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		c.Kill(2)
		time.Sleep(90 * time.Second)
		_, found, err := cache.Lookup(t.Context(), key)
		require.NoError(t, err)
		require.True(t, found)
	})
}

func TestSetCancelsALoadWithoutCallers(t *testing.T) {
	long.Medium(t)
	eachLoadSetup(t, func(t *testing.T, s loadSetup) {
		var cancelled atomic.Bool
		cache := s.open(t, peercachetest.NewCluster(t, 3), peercache.Options[string]{
			Load: func(ctx context.Context, _ string) (string, error) {
				<-ctx.Done()
				cancelled.Store(true)
				return "", ctx.Err()
			},
		})[0]
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		_, err := s.get(ctx, cache, "k")
		require.Error(t, err)
		require.NoError(t, cache.Set(t.Context(), "k", "v"))
		time.Sleep(time.Second)
		require.True(t, cancelled.Load())
	})
}

// A load must not be stored if its key was deleted or cleared through another
// primary, even if the original primary owns the key again when the load ends.
func TestLoadIsDiscardedAfterItsPrimaryMovesAwayAndBack(t *testing.T) {
	long.Medium(t)
	for _, op := range []string{"Delete", "Clear"} {
		t.Run(op, func(t *testing.T) {
			eachLoadSetup(t, func(t *testing.T, s loadSetup) {
				c := peercachetest.NewCluster(t, 3)
				cache := s.open(t, c, peercache.Options[string]{
					LoadTimeout: time.Hour,
					Load: func(context.Context, string) (string, error) {
						time.Sleep(time.Minute) // ignores its context
						return "old", nil
					},
				})[0]
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				keys := make([]string, 40)
				for i := range keys {
					keys[i] = fmt.Sprint(i)
					go s.get(ctx, cache, keys[i])
				}
				<-ctx.Done()

				c.Start(3)
				c.WaitAgree()
				time.Sleep(time.Second)
				if op == "Clear" {
					require.NoError(t, cache.Clear(t.Context()))
				} else {
					for _, key := range keys {
						require.NoError(t, cache.Delete(t.Context(), key))
					}
				}
				c.Kill(3)
				time.Sleep(2 * time.Minute)

				values, err := cache.LookupMany(t.Context(), keys)
				require.NoError(t, err)
				require.Empty(t, values)
			})
		})
	}
}

// Successive primaries of a key all wait for the load on its first primary. When that
// load fails, only one of them may try again.
func TestSuccessivePrimariesRetryLoadOnce(t *testing.T) {
	long.Medium(t)
	for _, background := range []bool{false, true} {
		t.Run(fmt.Sprint("background=", background), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const keys = 60
				var retries [keys]atomic.Int32
				firstLoad, failFirstLoad := context.WithCancel(t.Context())
				defer failFirstLoad()
				options := peercache.Options[string]{
					TTL: time.Minute, StaleIfError: time.Hour, StaleTimeout: 10 * time.Millisecond,
					Errors: []error{assert.AnError}, // Otherwise the callers would add direct queries.
					Load: func(_ context.Context, key string) (string, error) {
						isRetry := firstLoad.Err() != nil
						<-firstLoad.Done()
						if isRetry {
							k, _ := strconv.Atoi(key)
							retries[k].Add(1)
							time.Sleep(100 * time.Millisecond)
						}
						if isRetry && !background {
							return "new", nil
						}
						return "", assert.AnError
					},
				}
				c := peercachetest.NewCluster(t, 0)
				var gets sync.WaitGroup
				for i := range 5 {
					cache, err := peercache.New(c.Start(i), "rows", options)
					require.NoError(t, err)
					c.WaitAgree()
					if i == 0 && background { // Callers with a fallback leave the load to a refresh.
						for k := range keys {
							require.NoError(t, cache.Set(t.Context(), strconv.Itoa(k), "old"))
						}
						time.Sleep(options.TTL + time.Second)
					}
					for k := range keys {
						gets.Go(func() { cache.Get(t.Context(), strconv.Itoa(k)) })
					}
					time.Sleep(100 * time.Millisecond)
				}
				failFirstLoad()
				gets.Wait()
				time.Sleep(time.Second)
				for k := range keys {
					require.LessOrEqual(t, retries[k].Load(), int32(1), "key %d", k)
				}
			})
		})
	}
}

// Member 1 waits for the first primary's load for so long that the next primaries no longer
// ask member 1 before they load. When the first load fails, member 1 must ask them.
func TestLongWaitingPrimaryAsksItsSuccessor(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const keys = 100
		var loads [keys]atomic.Int32
		firstLoad, failFirstLoad := context.WithCancel(t.Context())
		defer failFirstLoad()
		c := peercachetest.NewCluster(t, 0)
		var gets sync.WaitGroup
		for i := range 5 {
			cache := clustertest.NewCache(t, c.Start(i), peercache.Options[string]{
				Errors: []error{assert.AnError}, // Otherwise the callers would add direct queries.
				Load: func(_ context.Context, key string) (string, error) {
					if i == 0 && firstLoad.Err() == nil {
						<-firstLoad.Done()
						return "", assert.AnError
					}
					k, _ := strconv.Atoi(key)
					loads[k].Add(1)
					time.Sleep(time.Second)
					return "v", nil
				},
			})
			c.WaitAgree()
			if i == 2 || i == 3 {
				clustertest.WaitGracePeriod(c)
				continue
			}
			for k := range keys {
				gets.Go(func() { cache.Get(t.Context(), strconv.Itoa(k)) })
			}
			time.Sleep(100 * time.Millisecond)
		}
		failFirstLoad()
		gets.Wait()
		for k := range keys {
			require.LessOrEqual(t, loads[k].Load(), int32(1), "key %d", k)
		}
	})
}
