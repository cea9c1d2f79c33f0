package load

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

var staleOptions = peercache.Options[string]{TTL: 10 * time.Second, StaleIfError: time.Hour, TagsFor: tagByPrefix}

// expire loads key and waits until its value is stale.
func (c *databaseCluster) expire(key string) {
	c.warm(key, "v1")
	time.Sleep(c.opts.TTL)
}

// TestOutage reads ten keys 100 times a second while the database is down for a
// minute, with and without failures of members.
func TestOutage(t *testing.T) {
	long.Medium(t)
	failures := map[string]struct {
		failovers int
		run       func(c *databaseCluster)
	}{
		"no failure": {0, func(*databaseCluster) {}},
		"kill and rolling restart": {12, func(c *databaseCluster) {
			c.stop(2, c.Kill)
			time.Sleep(4 * time.Second)
			c.start(2)
			for i := range 5 {
				c.stop(i, c.Shutdown)
				c.start(i)
			}
		}},
		"power loss": {1, func(c *databaseCluster) { c.stop(2, c.Vanish) }},
	}
	for name, failure := range failures {
		for _, refreshAfter := range []time.Duration{0, 5 * time.Second} {
			t.Run(fmt.Sprintf("%s/RefreshAfter=%v", name, refreshAfter), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					opts := staleOptions
					opts.RefreshAfter = refreshAfter
					checkOutage(t, newDatabaseCluster(t, opts), failure.run, failure.failovers)
				})
			})
		}
	}
}

func checkOutage(t *testing.T, c *databaseCluster, fail func(*databaseCluster), failovers int) {
	keys := clustertest.NumberedKeys("key-", 10)
	stop := c.readInBackground(10*time.Millisecond, keys...)
	time.Sleep(3 * time.Second)
	c.db.setDown(true)
	down := time.Now()
	time.Sleep(15 * time.Second)
	fail(c)
	time.Sleep(time.Minute - time.Since(down))
	outage := time.Since(down)
	for _, key := range keys {
		require.LessOrEqual(t, c.db.count(key), int(outage.Seconds())+failovers, key)
		c.db.set(key, "v2")
	}
	c.db.setDown(false)
	recovered := time.Now()
	time.Sleep(4 * time.Second)

	sources := make(map[peercache.Source]int)
	for _, r := range stop() {
		require.NoError(t, r.err, "%v into the outage", r.start.Sub(down))
		sources[r.from]++
		if r.start.Sub(recovered) >= 2*time.Second {
			require.Equal(t, "v2", r.value)
		}
	}
	require.NotZero(t, sources[peercache.SourceNear])
	require.Greater(t, sources[peercache.SourceStale], 4000)
}

// TestStaleValuesAreVisible checks the source, the statistics and the warning,
// and that a fallback never enters a near cache.
func TestStaleValuesAreVisible(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, staleOptions)
		c.expire("k")
		c.db.setDown(true)
		for i := range 5 * 50 {
			c.requireFrom(i%5, "k", "v1", peercache.SourceStale)
		}
		values, err := c.caches[0].GetMany(t.Context(), []string{"k"})
		require.NoError(t, err)
		require.Equal(t, map[string]string{"k": "v1"}, values)
		require.EqualValues(t, 251, c.total(func(s peercache.CacheStats) int64 { return s.StaleHits }))
		require.Len(t, c.logs.Matching("serving stale values", errDatabaseDown.Error()), 5, "once per node")
	})
}

// TestStaleWindow checks that a healthy source is used past the TTL, and that the
// fallback ends with StaleIfError.
func TestStaleWindow(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{TTL: time.Second, StaleIfError: 5 * time.Second})
		c.expire("k")
		c.db.set("k", "v2")
		c.requireAll("k", "v2")
		c.db.setDown(true)
		time.Sleep(5900 * time.Millisecond)
		c.requireAll("k", "v2")
		time.Sleep(200 * time.Millisecond)
		c.requireAllFail("k", peercache.ErrLoad)
	})
}

// TestDeletedIsNotStale checks that no kind of deletion leaves a fallback, even
// for a caller that shares a failing load with an earlier caller.
func TestDeletedIsNotStale(t *testing.T) {
	long.Medium(t)
	for name, remove := range map[string]func(context.Context, *peercache.Cache[string]) error{
		"Delete":    func(ctx context.Context, c *peercache.Cache[string]) error { return c.Delete(ctx, "ada/1") },
		"DeleteTag": func(ctx context.Context, c *peercache.Cache[string]) error { return c.DeleteTag(ctx, "ada") },
		"Clear":     func(ctx context.Context, c *peercache.Cache[string]) error { return c.Clear(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, staleOptions)
				c.expire("ada/1")
				c.db.setDown(true)
				c.db.setDelay(time.Second)
				var wg sync.WaitGroup
				for _, cache := range c.caches {
					wg.Go(func() { _, _ = cache.Get(t.Context(), "ada/1") })
				}
				time.Sleep(100 * time.Millisecond)
				require.NoError(t, remove(t.Context(), c.caches[0]))
				for _, cache := range c.caches {
					wg.Go(func() {
						if v, err := cache.Get(t.Context(), "ada/1"); !errors.Is(err, peercache.ErrLoad) {
							t.Errorf("Get after %s: %q, %v", name, v, err)
						}
					})
				}
				wg.Wait()
				c.requireAllFail("ada/1", peercache.ErrLoad)
			})
		})
	}
}

// TestNotFoundReplacesFallback checks that a result that is not cached still
// removes the old value, and that neither failover nor repair brings it back.
func TestNotFoundReplacesFallback(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		row         string
		negativeTTL time.Duration
	}{"not found": {noRow, 0}, "negative entry": {noRow, time.Second}, "uncacheable": {"v2", 0}} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				opts := staleOptions
				opts.NegativeTTL = tc.negativeTTL
				opts.LoadTTL = func(_, v string) time.Duration { return map[string]time.Duration{"v2": -1}[v] }
				c := newDatabaseCluster(t, opts)
				c.expire("k")
				// The replica misses the result, and returns long afterwards.
				owners := clustertest.OwnersOf(c.Cluster, "k")
				replica := c.caches[owners[1]]
				c.stop(owners[1], c.Pause)
				c.db.set("k", tc.row)
				_, _ = c.caches[owners[0]].Get(t.Context(), "k")
				c.db.setDown(true)
				time.Sleep(6 * time.Minute)
				c.Resume(owners[1])
				c.caches[owners[1]] = replica
				c.WaitAgree()
				c.requireAllFail("k", peercache.ErrLoad)
				c.stop(owners[0], c.Kill)
				c.requireAllFail("k", peercache.ErrLoad)
			})
		})
	}
}

// TestNotFoundReachesReplicaFirst checks that the primary may die as soon as it
// has returned ErrNotFound.
func TestNotFoundReachesReplicaFirst(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, staleOptions)
		c.expire("k")
		primary := clustertest.OwnersOf(c.Cluster, "k")[0]
		c.db.set("k", noRow)
		_, err := c.caches[primary].Get(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrNotFound)
		c.Kill(primary)
		c.caches[primary] = nil
		c.db.setDown(true)
		c.requireAllFail("k", peercache.ErrLoad)
	})
}

// TestStaleDataDoesNotSpread checks the calls that must not see a fallback.
func TestStaleDataDoesNotSpread(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, staleOptions)
		c.warm("k", "v1")
		entry, _, err := c.caches[0].LookupEntry(ctx, "k")
		require.NoError(t, err)
		require.WithinDuration(t, time.Now().Add(c.opts.TTL), entry.Expires, time.Second)
		time.Sleep(c.opts.TTL)
		c.db.setDown(true)
		for i, cache := range c.caches {
			outer, err := peercache.New(c.Nodes[i], "outer", peercache.Options[string]{Load: cache.Get})
			require.NoError(t, err)
			defer func() {
				_, err := outer.Get(ctx, "k")
				require.ErrorContains(t, err, errDatabaseDown.Error())
			}()
			_, found, err := cache.Lookup(ctx, "k")
			require.NoError(t, err)
			require.False(t, found)
			values, err := cache.LookupMany(ctx, []string{"k"})
			require.NoError(t, err)
			require.Empty(t, values)
			count, err := cache.Len(ctx)
			require.NoError(t, err)
			require.Zero(t, count)
			require.Empty(t, clustertest.Keys(t, cache))
			require.Empty(t, maps.Collect(clustertest.Entries(t, cache)))
			require.ErrorIs(t, cache.Touch(ctx, "k", time.Hour), peercache.ErrNotFound)
			require.ErrorIs(t, cache.Set(ctx, "k", "x", peercache.IfVersion(entry.Version)), peercache.ErrConflict)
		}
		c.requireAll("k", "v1")

		require.NoError(t, c.caches[0].Set(ctx, "lock", "first"))
		time.Sleep(c.opts.TTL)
		c.requireAll("lock", "first")
		require.NoError(t, c.caches[1].Set(ctx, "lock", "second", peercache.IfAbsent()))
	})
}

// TestExpiryWithoutFallback checks that negative entries and idle values leave no
// fallback, and that Update keeps the end of the TTL.
func TestExpiryWithoutFallback(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		opts := staleOptions
		opts.NegativeTTL = time.Second
		opts.IdleTTL = 8 * time.Second
		c := newDatabaseCluster(t, opts)
		c.db.set("missing", noRow)
		c.requireAllFail("missing", peercache.ErrNotFound)
		c.requireAll("idle", "v1")
		c.requireAll("updated", "v1")
		c.db.setDown(true)
		time.Sleep(6 * time.Second)
		_, updateErr := c.caches[0].Update(t.Context(), "updated", func(string, bool) (string, error) {
			return "v2", nil
		})
		require.NoError(t, updateErr)
		time.Sleep(5 * time.Second)
		c.requireAllFail("missing", peercache.ErrLoad)
		c.requireAllFail("idle", peercache.ErrLoad)
		c.requireFrom(1, "updated", "v2", peercache.SourceStale)
	})
}

// TestStaleTimeout checks that callers wait only until StaleTimeout after the
// start of the load, and that the load completes without them.
func TestStaleTimeout(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		opts := staleOptions
		opts.StaleTimeout = 300 * time.Millisecond
		c := newDatabaseCluster(t, opts)
		c.expire("k")
		c.db.set("k", "v2")
		c.db.setDelay(5 * time.Second)
		for i := range c.caches {
			want := map[int]time.Duration{0: opts.StaleTimeout}[i]
			took := clustertest.Elapsed(func() { c.requireFrom(i, "k", "v1", peercache.SourceStale) })
			require.InDelta(t, want, took, float64(10*time.Millisecond), "node %d", i)
		}
		time.Sleep(5 * time.Second)
		c.requireAll("k", "v2")
		require.Equal(t, 2, c.db.count("k"))
	})
}

// TestFallbackAtDeadline checks that a caller with a fallback does not fail at its
// deadline, even if the primary does not respond, but does fail if it is canceled.
func TestFallbackAtDeadline(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, staleOptions)
		c.expire("k")
		c.db.setDelay(20 * time.Second)
		readAll := func() {
			for _, cache := range c.serving() {
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				v, from, err := cache.GetWithSource(ctx, "k")
				cancel()
				require.NoError(t, err)
				require.Equal(t, "v1", v)
				require.Equal(t, peercache.SourceStale, from)
			}
		}
		readAll()
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(100*time.Millisecond, cancel)
		_, err := c.caches[0].Get(ctx, "k")
		require.ErrorIs(t, err, context.Canceled)
		c.stop(clustertest.OwnersOf(c.Cluster, "k")[0], c.Vanish)
		readAll()
	})
}

// TestRetriesRunInBackground checks that only the first caller waits for a slow
// failure.
func TestRetriesRunInBackground(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, staleOptions)
		c.expire("k")
		c.db.setDown(true)
		c.db.setDelay(2 * time.Second)
		require.GreaterOrEqual(t, clustertest.Elapsed(func() { c.requireAll("k", "v1") }), 2*time.Second)
		stop := c.readInBackground(100*time.Millisecond, "k")
		time.Sleep(10 * time.Second)
		for _, r := range stop() {
			require.Equal(t, peercache.SourceStale, r.from)
			require.Less(t, r.took, 10*time.Millisecond)
		}
		require.Equal(t, 2+3, c.db.count("k"), "a retry takes two seconds and follows a backoff of one second")
		require.NotZero(t, c.total(func(s peercache.CacheStats) int64 { return s.RefreshErrors }))
	})
}

// TestErrorBackoff checks the backoff for a key without a value, and each event
// that ends it.
func TestErrorBackoff(t *testing.T) {
	// The primary has further rules for ending the backoff of a listed error.
	t.Run("listed error", func(t *testing.T) { testErrorBackoff(t, []error{errDatabaseDown}, errDatabaseDown) })
	t.Run("other error", func(t *testing.T) { testErrorBackoff(t, nil, peercache.ErrLoad) })
}

func testErrorBackoff(t *testing.T, listed []error, want error) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newDatabaseCluster(t, peercache.Options[string]{ErrorBackoff: 5 * time.Second, Errors: listed})
		c.db.setDown(true)
		for i, end := range []func(){
			func() {},
			func() { time.Sleep(5 * time.Second) },
			func() { require.NoError(t, c.caches[0].Delete(ctx, "k")) },
			func() { require.NoError(t, c.caches[0].Clear(ctx)) },
			func() {
				require.NoError(t, c.caches[0].Set(ctx, "k", "x", peercache.WithTTL(time.Millisecond)))
				time.Sleep(10 * time.Millisecond)
			},
		} {
			end()
			c.requireAllFail("k", want)
			time.Sleep(2 * time.Second)
			c.requireAllFail("k", want)
			require.Equal(t, i+1, c.db.count("k"))
		}
	})
}

// TestNoBackoffWithoutValueOrFailure checks that the default backoff needs a value
// to serve, and that a canceled load starts no backoff.
func TestNoBackoffWithoutValueOrFailure(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, staleOptions)
		c.db.setDown(true)
		c.requireAllFail("k", peercache.ErrLoad)
		require.Equal(t, 5+4, c.db.count("k"), "the other members also try their own connections")
		c.requireAllFail("k", peercache.ErrLoad)
		require.Equal(t, 5+4+5, c.db.count("k"), "but only once")

		calls := 0
		cache, err := peercache.New(peercachetest.NewCluster(t, 1).Nodes[0], "canceled", peercache.Options[string]{
			ErrorBackoff: time.Hour,
			Load:         func(context.Context, string) (string, error) { calls++; return "", context.Canceled },
		})
		require.NoError(t, err)
		for range 2 {
			_, err = cache.Get(t.Context(), "k")
			require.ErrorIs(t, err, context.Canceled)
		}
		synctest.Wait()
		require.Equal(t, 2, calls)
	})
}

// TestOutageWithDelegatedLoads checks that the options of the loading process apply
// when the primary has no loader.
func TestOutageWithDelegatedLoads(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		opts := staleOptions
		opts.RefreshAfter = 5 * time.Second
		opts.ErrorBackoff = 3 * time.Second
		c := newDatabaseCluster(t, opts)
		for _, i := range clustertest.OwnersOf(c.Cluster, "ada/1") {
			require.NoError(t, c.caches[i].Close())
			c.caches[i] = nil
		}
		c.requireAll("ada/1", "v1")
		c.db.setDown(true)
		stop := c.readInBackground(50*time.Millisecond, "ada/1")
		time.Sleep(35 * time.Second)
		for _, r := range stop() {
			require.NoError(t, r.err)
		}
		require.InDelta(t, 1+30/3, c.db.count("ada/1"), 1)
		require.NoError(t, c.serving()[0].DeleteTag(t.Context(), "ada"))
		c.requireAllFail("ada/1", peercache.ErrLoad)
	})
}

// TestFallbacksInSnapshots checks that a restored value is stale, and expires, at
// the same times as the original.
func TestFallbacksInSnapshots(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		opts := peercache.Options[string]{TTL: 10 * time.Second, StaleIfError: time.Minute}
		c := newDatabaseCluster(t, opts)
		restored := newDatabaseCluster(t, opts)
		c.expire("stale")
		c.requireAll("fresh", "v1")
		file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: snapshot.Cluster})
		restored.db.setDown(true)
		clustertest.Restore(t, restored.Nodes[0], file, snapshot.RestoreOptions{})
		restored.requireFrom(0, "stale", "v1", peercache.SourceStale)
		clustertest.RequireHeld(t, restored.caches, "fresh", "v1")
		time.Sleep(61 * time.Second)
		restored.requireAllFail("stale", peercache.ErrLoad)
		restored.requireFrom(0, "fresh", "v1", peercache.SourceStale)
	})
}

// The primary has no loader, and its delegation arrives after the caller has returned its
// fallback. The caller's background retry must start the load.
func TestLostDelegationIsRepeated(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		source := new(clustertest.Source)
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{
			Load: source.Load, TTL: time.Second, StaleIfError: time.Hour, StaleTimeout: 20 * time.Millisecond,
		})
		key := clustertest.KeyOf(c, 0)
		require.NoError(t, cache.Set(t.Context(), key, "old"))
		time.Sleep(time.Minute)
		c.Network.Delay(c.Host(0), c.Host(1), 170*time.Millisecond)
		clustertest.GetAll(t, 1, key, "old", cache)
		time.Sleep(400 * time.Millisecond)
		require.EqualValues(t, 1, source.Calls.Load())
	})
}
