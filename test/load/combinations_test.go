package load

import (
	"context"
	"fmt"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file tests fallbacks, refreshes, SourceLag and tags in combination with
// other features and with failures.

// tagAllValues gives every value the tag "all".
func tagAllValues(string, string) []string { return []string{"all"} }

// withReplicas returns a function that sets the replication factor.
func withReplicas(n int) func(int, *peercache.Config) {
	return func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = n }
}

// delegateToClient closes the cache on all members, and returns the cache of a
// new client. Every load is then delegated to the client.
func (c *databaseCluster) delegateToClient() *peercache.Cache[string] {
	for _, cache := range c.caches {
		require.NoError(c.t, cache.Close())
	}
	return clustertest.NewCache(c.t, c.StartClient(), c.opts)
}

// TestDelegatedLoadOutlivesStaleTimeout checks that a delegated load continues
// after its callers have received the fallback, and is not started again.
func TestDelegatedLoadOutlivesStaleTimeout(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const timeout = 100 * time.Millisecond
		c := newDatabaseCluster(t, peercache.Options[string]{
			TTL: 3 * time.Second, StaleIfError: time.Hour, StaleTimeout: timeout,
		})
		client := c.delegateToClient()
		clustertest.RequireAll(t, "k", "v1", client)
		c.db.set("k", "v2")
		c.db.setDelay(2 * time.Second)
		time.Sleep(4 * time.Second)
		for range 5 {
			require.LessOrEqual(t, clustertest.Elapsed(func() {
				clustertest.RequireAll(t, "k", "v1", client)
			}), timeout)
			time.Sleep(300 * time.Millisecond)
		}
		time.Sleep(time.Second)
		clustertest.RequireAll(t, "k", "v2", client)
		require.Equal(t, 2, c.db.count("k"))
	})
}

// TestSlowDelegatedRefresh checks that a delegated background refresh completes
// even if it takes longer than the request that started it.
func TestSlowDelegatedRefresh(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{RefreshAfter: 10 * time.Second})
		client := c.delegateToClient()
		clustertest.RequireAll(t, "k", "v1", client)
		c.db.set("k", "v2")
		c.db.setDelay(3 * time.Second)
		time.Sleep(11 * time.Second)
		for range 10 {
			require.Zero(t, clustertest.Elapsed(func() { clustertest.RequireAll(t, "k", "v1", client) }))
			time.Sleep(250 * time.Millisecond)
		}
		time.Sleep(time.Second)
		clustertest.RequireAll(t, "k", "v2", client)
		require.Equal(t, 2, c.db.count("k"))
	})
}

// TestFallbackWithBrokenLoader checks that a loader that panics, exits or ignores
// its context counts as failing: later callers get the fallback at once, and the
// loader is called at most once per second.
func TestFallbackWithBrokenLoader(t *testing.T) {
	long.Medium(t)
	for name, fail := range map[string]func(release <-chan struct{}){
		"panic":  func(<-chan struct{}) { panic("broken loader") },
		"Goexit": func(<-chan struct{}) { runtime.Goexit() },
		"hang":   func(release <-chan struct{}) { <-release },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, peercache.Options[string]{
					TTL: time.Second, StaleIfError: time.Hour, LoadTimeout: 2 * time.Second,
				})
				c.requireAll("k", "v1")
				var calls atomic.Int64
				release := make(chan struct{})
				defer close(release)
				c.opts.Load = func(context.Context, string) (string, error) {
					calls.Add(1)
					fail(release)
					return "", errDatabaseDown
				}
				for i := range c.caches {
					c.reopen(i, c.opts)
				}
				time.Sleep(2 * time.Second)
				c.requireFrom(0, "k", "v1", peercache.SourceStale)
				for i := range 40 {
					require.Zero(t, clustertest.Elapsed(func() {
						c.requireFrom(i%5, "k", "v1", peercache.SourceStale)
					}))
					time.Sleep(250 * time.Millisecond)
				}
				require.LessOrEqual(t, calls.Load(), int64(11))
			})
		})
	}
}

// TestReadsRenewFallback checks that reads keep a fallback with an IdleTTL alive
// on all of its owners, while an unread value disappears.
func TestReadsRenewFallback(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{
			TTL: 6 * time.Second, IdleTTL: 3 * time.Second, StaleIfError: time.Hour,
		})
		keys := clustertest.KeysOf(c.Cluster, 2, 0, 1)
		read := keys[0]
		unread := keys[1]
		c.requireAll(read, "v1")
		c.requireAll(unread, "v1")
		c.db.setDown(true)
		for range 30 {
			time.Sleep(500 * time.Millisecond)
			clustertest.RequireAll(t, read, "v1", c.caches[4])
		}
		c.requireAllFail(unread, peercache.ErrLoad)
		c.stop(0, c.Kill)
		c.requireFrom(4, read, "v1", peercache.SourceStale)
	})
}

// TestRefreshDuringFailover checks that Refresh returns the new value and leaves
// no old copy if the primary or the replica fails during the load.
func TestRefreshDuringFailover(t *testing.T) {
	long.Medium(t)
	for name, fail := range map[string]func(*databaseCluster){
		"primary is killed":    func(c *databaseCluster) { c.stop(0, c.Kill) },
		"primary vanishes":     func(c *databaseCluster) { c.stop(0, c.Vanish) },
		"primary shuts down":   func(c *databaseCluster) { c.stop(0, c.Shutdown) },
		"primary loses loader": func(c *databaseCluster) { c.reopen(0, peercache.Options[string]{}) },
		"replica vanishes":     func(c *databaseCluster) { c.stop(1, c.Vanish) },
		"link to replica":      func(c *databaseCluster) { c.Network.Cut(c.Host(0), c.Host(1)) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, peercache.Options[string]{})
				key := clustertest.KeyOf(c.Cluster, 0, 1)
				caller := c.caches[4]
				c.warm(key, "v1")
				c.db.set(key, "v2")
				c.db.setDelay(3 * time.Second)
				var wg sync.WaitGroup
				wg.Go(func() {
					v, err := caller.Refresh(t.Context(), key)
					assert.NoError(t, err)
					assert.Equal(t, "v2", v)
				})
				time.Sleep(500 * time.Millisecond)
				fail(c)
				wg.Wait()
				c.requireAll(key, "v2")
			})
		})
	}
}

// TestSourceLagAfterOwnerChange checks that a key's new primary applies SourceLag
// to a deletion that the previous primary handled.
func TestSourceLagAfterOwnerChange(t *testing.T) {
	long.Medium(t)
	const lag = 10 * time.Second
	keys := clustertest.NumberedKeys("k", 30)
	for name, remove := range map[string]func(context.Context, *peercache.Cache[string]) error{
		"Delete":    func(ctx context.Context, c *peercache.Cache[string]) error { return c.Delete(ctx, keys...) },
		"DeleteTag": func(ctx context.Context, c *peercache.Cache[string]) error { return c.DeleteTag(ctx, "all") },
		"Clear":     func(ctx context.Context, c *peercache.Cache[string]) error { return c.Clear(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				opts := peercache.Options[string]{SourceLag: lag, TagsFor: tagAllValues}
				c := newDatabaseCluster(t, opts, withReplicas(1))
				for _, key := range keys {
					c.db.setAfter(lag, key, "v2")
				}
				require.NoError(t, remove(t.Context(), c.caches[4]))
				deleted := time.Now()
				c.stop(0, c.Shutdown)
				c.start(5)
				for _, key := range keys {
					c.requireAll(key, "v1")
				}
				time.Sleep(lag + time.Second - time.Since(deleted))
				for _, key := range keys {
					c.requireAll(key, "v2")
				}
			})
		})
	}
}

// TestReturningMemberDropsFallback checks that a member does not bring back the
// fallback of a row that the loader reported missing in the member's absence.
func TestReturningMemberDropsFallback(t *testing.T) {
	long.Medium(t)
	for name, leave := range map[string]func(*databaseCluster) (rejoin func()){
		"partition": func(c *databaseCluster) func() {
			c.Network.Partition(c.Hosts(0), c.Hosts(1, 2, 3, 4))
			return c.Network.HealAll
		},
		"pause": func(c *databaseCluster) func() {
			c.Pause(0)
			return func() { c.Resume(0) }
		},
		"restart from snapshot": func(c *databaseCluster) func() {
			c.stop(0, c.Shutdown)
			return func() { c.start(0) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour},
					func(i int, cfg *peercache.Config) { cfg.SnapshotDir = filepath.Join(dir, fmt.Sprint(i)) })
				key := clustertest.KeyOf(c.Cluster, 0, 1)
				c.requireAll(key, "v1")
				time.Sleep(2 * time.Second)
				rejoin := leave(c)
				c.WaitAgreeAmong(c.Nodes[1:]...)
				c.db.set(key, noRow)
				_, err := c.caches[4].Get(t.Context(), key)
				require.ErrorIs(t, err, peercache.ErrNotFound)
				c.db.setDown(true)
				rejoin()
				c.WaitAgree()
				for range 3 {
					c.requireAllFail(key, peercache.ErrLoad)
					time.Sleep(3 * time.Second)
				}
			})
		})
	}
}

// TestTouchCannotOutrunDeleteTag checks that concurrent calls of Touch, each of
// which gives the value a new version, do not carry it past a DeleteTag.
func TestTouchCannotOutrunDeleteTag(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := clustertest.NewSkewedCluster(t, 200*time.Millisecond, 0, -200*time.Millisecond)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		ctx := t.Context()
		c.Network.DelayAll(time.Millisecond)
		c.Network.JitterAll(3*time.Millisecond, 1)
		for i, key := range clustertest.NumberedKeys("k", 30) {
			require.NoError(t, caches[0].Set(ctx, key, "v", peercache.WithTags("all")))
			var wg sync.WaitGroup
			for _, cache := range caches {
				wg.Go(func() {
					for range 4 {
						_ = cache.Touch(ctx, key, 0) // It fails once the value is gone.
					}
				})
			}
			time.Sleep(time.Duration(i) * time.Millisecond)
			require.NoError(t, caches[i%3].DeleteTag(ctx, "all"))
			clustertest.RequireHeld(t, caches, key, "")
			wg.Wait()
			clustertest.RequireHeld(t, caches, key, "")
		}
	})
}

// TestMetadataDoesNotCountAsValue checks that a value of exactly MaxValueBytes
// can have the largest metadata, and keeps its tags when it is handed off.
func TestMetadataDoesNotCountAsValue(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		value := clustertest.LargeValue(64<<10, 1)
		tags := clustertest.NumberedKeys("tag", 16)
		c := newDatabaseCluster(t, peercache.Options[string]{
			TTL: time.Hour, StaleIfError: time.Hour, RefreshAfter: time.Minute,
			TagsFor: func(string, string) []string { return tags },
		}, withReplicas(1), func(_ int, cfg *peercache.Config) { cfg.MaxValueBytes = len(value) })
		keys := clustertest.KeysOf(c.Cluster, 2, 0)
		ctx := t.Context()
		require.NoError(t, c.caches[4].Set(ctx, keys[0], value))
		c.db.set(keys[1], value)
		c.requireAll(keys[1], value)
		c.stop(0, c.Shutdown)
		for _, key := range keys {
			clustertest.RequireHeld(t, c.serving(), key, value)
		}
		require.NoError(t, c.caches[4].DeleteTag(ctx, tags[15]))
		for _, key := range keys {
			clustertest.RequireHeld(t, c.serving(), key, "")
		}
	})
}

// TestClientDeleteTagWithNearTTL checks that a client's DeleteTag removes its own
// unleased near copy, whichever member has stopped responding.
func TestClientDeleteTagWithNearTTL(t *testing.T) {
	long.Medium(t)
	for victim := range 5 {
		t.Run(fmt.Sprint(victim), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, peercache.Options[string]{TagsFor: tagAllValues})
				opts := c.opts
				opts.NearTTL = time.Hour
				client := clustertest.NewCache(t, c.StartClient(), opts)
				c.caches = append(c.caches, client)
				c.warm("k", "v1")
				c.db.set("k", "v2")
				c.stop(victim, c.Vanish)
				require.NoError(t, client.DeleteTag(t.Context(), "all"))
				c.requireAll("k", "v2")
			})
		})
	}
}

// TestDelegatedLoadReplacesLargeValue checks that a primary without a loader can
// delegate the load of a key whose stored entry needs the bulk connection.
func TestDelegatedLoadReplacesLargeValue(t *testing.T) {
	long.Medium(t)
	for _, cause := range []string{"DeleteTag", "Refresh", "TTL"} {
		t.Run(cause, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 3)
				db := new(fakeDatabase)
				cache := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{
					Load: db.Load, TTL: time.Second, StaleIfError: time.Hour, TagsFor: tagAllValues,
				})
				key := clustertest.KeyOf(c, 0, 1)
				get := cache.Get
				db.set(key, clustertest.LargeValue(300<<10, 1))
				_, err := get(ctx, key)
				require.NoError(t, err)
				db.set(key, "v2")
				switch cause {
				case "DeleteTag":
					require.NoError(t, cache.DeleteTag(ctx, "all"))
				case "Refresh":
					get = cache.Refresh
				default:
					time.Sleep(2 * time.Second)
				}
				ctx, cancel := context.WithTimeout(ctx, time.Second)
				defer cancel()
				v, err := get(ctx, key)
				require.NoError(t, err)
				require.Len(t, v, len("v2"))
			})
		})
	}
}

// TestFailedRefreshLeavesDelegatedLoad checks that a failed Refresh does not affect
// a Get on the same node whose delegated load is still running.
func TestFailedRefreshLeavesDelegatedLoad(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		db := &fakeDatabase{delay: time.Second}
		cache := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: db.Load})
		key := clustertest.KeyOf(c, 0, 1)
		refreshed := make(chan error, 1)
		time.AfterFunc(100*time.Millisecond, func() {
			db.setDelay(0)
			db.setDown(true)
			_, err := cache.Refresh(t.Context(), key)
			refreshed <- err
		})
		clustertest.RequireAll(t, key, "v1", cache)
		require.ErrorIs(t, <-refreshed, peercache.ErrLoad)
	})
}

// TestGetManyKeepsFallbackAtDeadline checks that GetMany returns a fallback at its
// deadline, even if the load of another key of the same primary hangs.
func TestGetManyKeepsFallbackAtDeadline(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{TTL: time.Second, StaleIfError: time.Hour})
		c.Network.DelayAll(time.Millisecond)
		keys := clustertest.KeysOf(c.Cluster, 2, 0, 1)
		c.requireAll(keys[0], "v1")
		c.db.setDelay(time.Hour)
		time.Sleep(2 * time.Second)
		for i, cache := range c.caches {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			values, err := cache.GetMany(ctx, keys)
			cancel()
			require.Equal(t, map[string]string{keys[0]: "v1"}, values, "node %d: %v", i, err)
		}
	})
}

// TestUndecodableEntryRespectsBackoff checks that ErrorBackoff also limits the
// reloads of an entry that a process cannot decode.
func TestUndecodableEntryRespectsBackoff(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		db := &fakeDatabase{down: true}
		key := clustertest.KeyOf(c, 1, 0)
		require.NoError(t, clustertest.NewCache(t, c.Nodes[0], peercache.Options[int]{}).Set(t.Context(), key, 7))
		for i, node := range c.Nodes[1:] {
			cache := clustertest.NewCache(t, node, peercache.Options[string]{Load: db.Load, ErrorBackoff: time.Minute})
			for range 100 {
				_, err := cache.Get(t.Context(), key)
				require.ErrorIs(t, err, peercache.ErrLoad)
			}
			require.Equal(t, i+1, db.count(key))
		}
	})
}

// TestResumedOwnerDropsReplacedValue checks that a key's only owner does not serve a
// value that was overwritten while the owner was paused, even if the newer value is
// gone as well.
func TestResumedOwnerDropsReplacedValue(t *testing.T) {
	long.Medium(t)
	for name, option := range map[string]peercache.SetOption{
		"DeleteTag": peercache.WithTags("all"), "expiry": peercache.WithTTL(time.Second),
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newDatabaseCluster(t, peercache.Options[string]{}, withReplicas(1))
				ctx := t.Context()
				key := clustertest.KeyOf(c.Cluster, 4)
				require.NoError(t, c.caches[0].Set(ctx, key, "old"))
				c.Pause(4)
				c.WaitAgreeAmong(c.Nodes[:4]...)
				require.NoError(t, c.caches[0].Set(ctx, key, "new", option))
				c.deleteTag(0, "all")
				time.Sleep(2 * time.Second)
				c.Resume(4)
				for range 50 {
					v, _, _ := c.caches[4].Lookup(ctx, key)
					require.Empty(t, v)
					time.Sleep(100 * time.Millisecond)
				}
			})
		})
	}
}

// TestRefreshReportsDeletedRow checks that a refresh that finds no row reports one
// deletion, whether or not the absence is cached.
func TestRefreshReportsDeletedRow(t *testing.T) {
	long.Medium(t)
	for _, negativeTTL := range []time.Duration{0, time.Minute} {
		t.Run(negativeTTL.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var deleted atomic.Int64
				var events peercache.Events
				events.Key.Deleted = func(peercache.KeyEvent) { deleted.Add(1) }
				c := newDatabaseCluster(t, peercache.Options[string]{NegativeTTL: negativeTTL},
					func(_ int, cfg *peercache.Config) { cfg.Events = &events })
				c.requireAll("k", "v1")
				c.db.set("k", noRow)
				_, err := c.caches[0].Refresh(t.Context(), "k")
				require.ErrorIs(t, err, peercache.ErrNotFound)
				time.Sleep(5 * time.Second)
				require.EqualValues(t, 1, deleted.Load())
			})
		})
	}
}

// TestSourceLagWithFastClock checks that a Delete whose timestamp comes from a fast
// clock does not extend the lifetime of a value that was loaded from a lagging source.
func TestSourceLagWithFastClock(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newDatabaseCluster(t, peercache.Options[string]{SourceLag: time.Second})
		host := c.Network.Host(c.Host(0))
		key := clustertest.KeyOf(c.Cluster, 0, 1)
		c.db.setAfter(500*time.Millisecond, key, "v2")
		host.SetSkew(2 * time.Second)
		require.NoError(t, c.caches[0].Delete(t.Context(), key))
		host.SetSkew(0)
		c.requireAll(key, "v1")
		time.Sleep(1500 * time.Millisecond)
		c.requireAll(key, "v2")
	})
}
