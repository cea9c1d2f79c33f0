package cache

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestFailoverOnOneWayLinkFailure cuts the link between a caller and the
// primary in one direction. Reads must fail over to the replica, writes must
// still succeed, and all owners must agree after the link heals.
func TestFailoverOnOneWayLinkFailure(t *testing.T) {
	long.Medium(t)
	for _, outbound := range []bool{true, false} {
		t.Run(fmt.Sprint("outbound ", outbound), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 4)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := clustertest.KeysOf(c, 30, 0, 1)
				for i, key := range keys {
					require.NoError(t, all[i%4].Set(ctx, key, "before"))
				}
				if outbound {
					c.Network.CutOneWay(c.Host(2), c.Host(0))
				} else {
					c.Network.CutOneWay(c.Host(0), c.Host(2))
				}
				var longest time.Duration
				timed := func(f func()) {
					start := time.Now()
					f()
					longest = max(longest, time.Since(start))
				}
				for _, key := range keys {
					timed(func() { clustertest.RequireAll(t, key, "before", all[2]) })
				}
				t.Log("longest read", longest)
				require.LessOrEqual(t, longest, 500*time.Millisecond)
				longest = 0
				for i, key := range keys {
					if i == 1 {
						require.LessOrEqual(t, longest, 3100*time.Millisecond)
						// The first write has detected the failed link, so later writes
						// are fast.
						longest = 0
					}
					timed(func() { require.NoError(t, all[2].Set(ctx, key, "after")) })
					clustertest.RequireAll(t, key, "after", all...)
				}
				t.Log("longest of the later writes", longest)
				require.LessOrEqual(t, longest, 500*time.Millisecond)
				c.Network.HealAll()
				time.Sleep(10 * time.Second)
				for _, key := range keys {
					clustertest.RequireAll(t, key, "after", all...)
				}
				clustertest.RequireOwnersAgree(t, c)
			})
		})
	}
}

// TestReadsWhilePrimaryIsUnresponsive checks that reads stay fast, and cause no
// reloads, while the primary is unresponsive but has not yet been declared
// dead.
func TestReadsWhilePrimaryIsUnresponsive(t *testing.T) {
	long.Medium(t)
	for name, end := range map[string]func(c *peercachetest.Cluster, i int){
		"vanished": (*peercachetest.Cluster).Vanish, "paused": (*peercachetest.Cluster).Pause,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := new(clustertest.Source)
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				keys := clustertest.KeysOf(c, 50, 0, 1)
				for _, key := range keys {
					clustertest.RequireAll(t, key, "value of "+key, all...)
				}
				time.Sleep(100 * time.Millisecond)
				end(c, 0)
				for _, key := range keys {
					start := time.Now()
					clustertest.RequireAll(t, key, "value of "+key, all[2])
					require.LessOrEqual(t, time.Since(start), 300*time.Millisecond)
				}
				require.EqualValues(t, len(keys), src.Calls.Load())
			})
		})
	}
}

// TestCallsSurviveDeathOfAllOwners checks that calls do not fail when all
// owners of a key die. They wait until the key has new owners.
func TestCallsSurviveDeathOfAllOwners(t *testing.T) {
	long.Medium(t)
	type call struct {
		stores bool
		run    func(ctx context.Context, cache *peercache.Cache[string], key string) error
	}
	calls := map[string]call{
		"Set": {true, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			return cache.Set(ctx, key, "after")
		}},
		"SetMany": {true, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			return cache.SetMany(ctx, map[string]string{key: "after"})
		}},
		"Delete": {false, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			return cache.Delete(ctx, key)
		}},
		"Lookup": {false, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			_, _, err := cache.Lookup(ctx, key)
			return err
		}},
		"GetMany": {false, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			_, err := cache.GetMany(ctx, []string{key})
			return err
		}},
	}
	clearing := map[string]call{
		"Clear": {false, func(ctx context.Context, cache *peercache.Cache[string], _ string) error {
			return cache.Clear(ctx)
		}},
	}
	// Conditional writes are tested only with killed owners. An owner that
	// vanishes may have applied the write, which leaves the outcome unknown.
	conditional := map[string]call{
		"IfAbsent": {true, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			return cache.Set(ctx, key, "after", peercache.IfAbsent())
		}},
		"Update": {true, func(ctx context.Context, cache *peercache.Cache[string], key string) error {
			return clustertest.Err(cache.Update(ctx, key, func(string, bool) (string, error) { return "after", nil }))
		}},
	}
	dies := func(die func(c *peercachetest.Cluster, i int), calls map[string]call) func(*testing.T) {
		return func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 4)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := append(clustertest.KeysOf(c, 2*len(calls), 0, 1), clustertest.KeysOf(c, 2*len(calls), 1, 0)...)
				var wg sync.WaitGroup
				defer wg.Wait()
				for name, call := range calls {
					for i := range 4 {
						cache := all[2+i%2]
						key := keys[0]
						keys = keys[1:]
						wg.Go(func() {
							time.Sleep(time.Millisecond)
							if err := call.run(ctx, cache, key); err != nil {
								t.Errorf("%s of %s: %v", name, key, err)
							}
							if _, ok, err := cache.Lookup(ctx, key); err != nil || ok != call.stores {
								t.Errorf("%s of %s, then Lookup: %v, %v", name, key, ok, err)
							}
						})
					}
				}
				die(c, 0)
				die(c, 1)
			})
		}
	}
	t.Run("killed", dies((*peercachetest.Cluster).Kill, calls))
	t.Run("killed, clear", dies((*peercachetest.Cluster).Kill, clearing))
	t.Run("vanished", dies((*peercachetest.Cluster).Vanish, calls))
	t.Run("vanished, clear", dies((*peercachetest.Cluster).Vanish, clearing))
	t.Run("killed, conditional", dies((*peercachetest.Cluster).Kill, conditional))
}

func TestCallsFailAfterNodeIsClosed(t *testing.T) {
	long.Medium(t)
	for _, shutdown := range []bool{false, true} {
		t.Run(fmt.Sprint("shutdown ", shutdown), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				src := &clustertest.Source{Delay: time.Second}
				c := peercachetest.NewCluster(t, 3)
				cache := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})[0]
				mine := clustertest.KeyOf(c, 0)
				others := clustertest.KeyOf(c, 1, 2)
				for _, key := range []string{mine, others} {
					require.NoError(t, cache.Set(ctx, key, "here"))
					clustertest.RequireAll(t, key, "here", cache)
				}
				ended := make(chan error, 2)
				for _, key := range []string{clustertest.KeysOf(c, 2, 0)[1], clustertest.KeysOf(c, 2, 1, 2)[1]} {
					go func() {
						_, err := cache.Get(context.Background(), key)
						ended <- err
					}()
				}
				time.Sleep(10 * time.Millisecond)
				if shutdown {
					c.Shutdown(0)
				} else {
					require.NoError(t, c.Nodes[0].Close())
				}
				for range 2 {
					err := <-ended
					if !shutdown {
						require.ErrorIs(t, err, peercache.ErrClosed)
					}
				}
				for _, key := range []string{mine, others} {
					_, err := cache.Get(ctx, key)
					require.ErrorIs(t, err, peercache.ErrClosed)
					_, _, err = cache.Lookup(ctx, key)
					require.ErrorIs(t, err, peercache.ErrClosed)
					_, _, err = cache.LookupEntry(ctx, key)
					require.ErrorIs(t, err, peercache.ErrClosed)
					_, err = cache.GetMany(ctx, []string{key})
					require.ErrorIs(t, err, peercache.ErrClosed)
					require.ErrorIs(t, cache.Set(ctx, key, "v"), peercache.ErrClosed)
					require.ErrorIs(t, cache.SetMany(ctx, map[string]string{key: "v"}), peercache.ErrClosed)
					require.ErrorIs(t, cache.Delete(ctx, key), peercache.ErrClosed)
					require.ErrorIs(t, cache.Clear(ctx), peercache.ErrClosed)
					_, err = cache.Update(ctx, key, func(string, bool) (string, error) { return "", nil })
					require.ErrorIs(t, err, peercache.ErrClosed)
				}
				_, err := peercache.New(c.Nodes[0], "more", peercache.Options[string]{})
				require.ErrorIs(t, err, peercache.ErrClosed)
				cache.Stats()
			})
		})
	}
}

// TestCloseFailsCallsInFlight checks that closing a node makes all of its in-
// flight calls return ErrClosed promptly.
func TestCloseFailsCallsInFlight(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{})[0]
		keys := clustertest.KeysOf(c, 5, 1, 2)
		owned := clustertest.KeyOf(c, 0, 1)
		values := make(map[string]string)
		for _, key := range keys {
			values[key] = "value"
		}
		calls := map[string]func() error{
			"Get":     func() error { _, err := cache.Get(ctx, keys[0]); return err },
			"GetMany": func() error { _, err := cache.GetMany(ctx, keys); return err },
			"Set":     func() error { return cache.Set(ctx, keys[1], "value") },
			"SetMany": func() error { return cache.SetMany(ctx, values) },
			"SetIf":   func() error { return cache.Set(ctx, keys[2], "value", peercache.IfAbsent()) },
			"Delete":  func() error { return cache.Delete(ctx, keys[3]) },
			"Clear":   func() error { return cache.Clear(ctx) },

			"SetIf on the primary": func() error { return cache.Set(ctx, owned, "value", peercache.IfAbsent()) },
		}
		c.Network.Cut(c.Host(0), c.Host(1))
		c.Network.Cut(c.Host(0), c.Host(2))
		outcomes := make(map[string]error)
		var mu sync.Mutex
		var wg sync.WaitGroup
		for name, call := range calls {
			wg.Go(func() {
				err := call()
				mu.Lock()
				defer mu.Unlock()
				outcomes[name] = err
			})
		}
		time.Sleep(50 * time.Millisecond)
		require.Empty(t, outcomes)
		require.NoError(t, c.Nodes[0].Close())
		closed := time.Now()
		wg.Wait()
		require.Less(t, time.Since(closed), 100*time.Millisecond)
		for name, err := range outcomes {
			require.ErrorIs(t, err, peercache.ErrClosed, name)
		}
	})
}

// TestDelaysAfterCrash checks the table in "Behavior during failures" of CONSISTENCY.md.
func TestDelaysAfterCrash(t *testing.T) {
	long.Medium(t)
	for name, exits := range map[string]bool{"process exits": true, "host stops responding": false} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { checkDelaysAfterCrash(t, exits) })
		})
	}
}

func checkDelaysAfterCrash(t *testing.T, exits bool) {
	const none, load, failover = 100 * time.Millisecond, 1300 * time.Millisecond, 2800 * time.Millisecond
	ctx := t.Context()
	cluster := peercachetest.NewCluster(t, 4)
	cluster.Network.DelayAll(time.Millisecond)
	c := clustertest.NewCaches(t, cluster, peercache.Options[int64]{})[0]
	one := func(context.Context) (int64, error) { return 1, nil }
	calls := map[string]struct {
		afterExit, afterSilence time.Duration
		call                    func(key string) error
	}{
		"Get": {none, none, func(k string) error { return clustertest.Err(c.Get(ctx, k)) }},
		"GetOrLoad": {none, load, func(k string) error {
			return clustertest.Err(c.GetOrLoad(ctx, "new "+k, one))
		}},
		"Set":    {none, failover, func(k string) error { return c.Set(ctx, k, 2) }},
		"Delete": {none, failover, func(k string) error { return c.Delete(ctx, k) }},
		"Increment": {failover, failover, func(k string) error {
			return clustertest.Err(peercache.Increment(ctx, c, k, 1))
		}},
		"LookupAndTouch": {failover, failover, func(k string) error {
			_, _, err := c.LookupAndTouch(ctx, k, time.Hour)
			return err
		}},
	}
	const keys = 40
	for name := range calls {
		for i := range keys {
			require.NoError(t, c.Set(ctx, fmt.Sprint(name, i), 1))
		}
	}
	time.Sleep(20 * time.Second)
	if exits {
		cluster.Kill(2)
	} else {
		cluster.Vanish(2)
	}
	var wg sync.WaitGroup
	for i := range keys {
		time.Sleep(5 * time.Millisecond)
		for name, tc := range calls {
			wg.Go(func() {
				start := time.Now()
				limit := tc.afterSilence
				if exits {
					limit = tc.afterExit
				}
				err := tc.call(fmt.Sprint(name, i))
				assert.LessOrEqual(t, time.Since(start), limit, name)
				if needsPrimary := tc.afterExit == failover; needsPrimary && err != nil {
					assert.ErrorIs(t, err, peercache.ErrUnavailable, name)
				} else {
					assert.NoError(t, err, name)
				}
			})
		}
	}
	wg.Wait()
}
