package membership

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// In these tests, a member has missed writes because it was paused or slow.

// Member 2 takes the place of the paused member 0. After member 0 has returned, the other
// owner crashes, so only the temporary owner has the writes that member 0 has yet to copy.
func TestTemporaryOwnerKeepsCopyUntilAllOwnersHaveCaughtUp(t *testing.T) {
	long.Medium(t)
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " members"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, size)
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := clustertest.KeysOf(c, 100, 0, 1)
				for _, key := range keys {
					require.NoError(t, caches[1].Set(t.Context(), key, "old"))
				}
				clustertest.PauseUntilRemoved(c)
				value := clustertest.LargeValue(50_000, 1)
				written := keys[:80]
				deleted := keys[80:]
				for _, key := range written {
					require.NoError(t, caches[1].Set(t.Context(), key, value))
				}
				require.NoError(t, caches[1].Delete(t.Context(), deleted...))
				clustertest.WaitGracePeriod(c)

				c.Network.RateAll(400_000 / (size - 2))
				c.Resume(0)
				time.Sleep(1500 * time.Millisecond)
				require.False(t, clustertest.InternalsOf(c.Nodes[0]).Synced())
				c.Kill(1)
				time.Sleep(clustertest.FailureDetectionTime)
				c.Network.RateAll(0)
				c.WaitAgree()
				for _, cache := range slices.Delete(caches, 1, 2) {
					got, err := cache.LookupMany(t.Context(), keys)
					require.NoError(t, err)
					maps.DeleteFunc(got, func(_, v string) bool { return v == value })
					require.Zero(t, len(got), "old values have returned")
					require.Len(t, clustertest.Keys(t, cache), len(written))
				}
			})
		})
	}
}

// returnWithoutCatchingUp lets member 0 miss a write of every key in the cache, and makes
// sure that it never copies these writes.
func returnWithoutCatchingUp(c *overloadCluster, write func()) {
	clustertest.PauseUntilRemoved(c.Cluster)
	write()
	for _, n := range c.Nodes[1:] {
		clustertest.RefuseRequests(n, protocol.OpSync, c.Nodes[0])
	}
	c.Resume(0)
	c.WaitFor("member 0 has returned", time.Minute, func() bool {
		return c.Nodes[0].Stats().TableDigest == c.Nodes[2].Stats().TableDigest && len(c.Nodes[2].Members()) == 3
	})
}

func TestTemporaryOwnerDropsCopyIfOwnerNeverCatchesUp(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		share := c.caches[2].Stats().Entries
		returnWithoutCatchingUp(c, c.rewriteSessions)
		time.Sleep(clustertest.OrphanRetention - 2*time.Second)
		require.EqualValues(t, len(c.sessions), c.caches[2].Stats().Entries)
		time.Sleep(4 * time.Second)
		require.Equal(t, share, c.caches[2].Stats().Entries)
		require.False(t, clustertest.InternalsOf(c.Nodes[0]).Synced())
	})
}

// The copies that wait for member 0 must not take the room of the shards that their holders
// gain in a deploy.
func TestDeployWithOwnerThatNeverCatchesUpEvictsNoSession(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 4 << 20 })
		cache := c.caches[2]
		value := strings.Repeat("x", 3900)
		write := func(from, to int) {
			for i := from; i < to; i++ {
				c.sessions[fmt.Sprint(i)] = value
				require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), value))
			}
		}
		returnWithoutCatchingUp(c, func() { write(0, 600) })
		time.Sleep(clustertest.OrphanRetention + 2*time.Second)
		write(600, 1000)

		for old := 1; old <= 2; old++ {
			node := c.Start(old + 2)
			clustertest.RefuseRequests(node, protocol.OpSync, c.Nodes[0])
			cache = clustertest.NewCache(t, node, peercache.Options[string]{})
			c.WaitFor("the new member is active", time.Minute, func() bool {
				return node.Self().State == peercache.MemberActive
			})
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			require.Error(t, c.Nodes[old].Shutdown(ctx), "member 0 cannot take over shards")
			cancel()
			c.Kill(old)
		}
		got, err := cache.LookupMany(t.Context(), slices.Collect(maps.Keys(c.sessions)))
		require.NoError(t, err)
		require.Equal(t, len(c.sessions), len(got))
	})
}

// A counterCheck counts up the values of some keys, and checks that reads find the
// acknowledged values.
type counterCheck struct {
	t            *testing.T
	keys         []string
	acknowledged []atomic.Int64
	next         atomic.Int64

	succeeded, failed, stale atomic.Int64 // numbers of reads
}

func newCounterCheck(t *testing.T, keys int) *counterCheck {
	k := &counterCheck{t: t, acknowledged: make([]atomic.Int64, keys)}
	for i := range keys {
		k.keys = append(k.keys, fmt.Sprint(i))
	}
	return k
}

// write counts up the value of key i. It must not be called concurrently for one key.
func (k *counterCheck) write(ctx context.Context, cache *peercache.Cache[int64], i int) {
	value := k.next.Add(1)
	if cache.Set(ctx, k.keys[i], value) == nil {
		k.acknowledged[i].Store(value)
	}
}

func (k *counterCheck) writeAll(cache *peercache.Cache[int64]) {
	for i := range k.keys {
		k.write(k.t.Context(), cache, i)
	}
}

func (k *counterCheck) writeUntil(ctx context.Context, cache *peercache.Cache[int64]) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for i := range k.keys {
		wg.Go(func() {
			for ; ctx.Err() == nil; task.Sleep(ctx, 300*time.Millisecond) {
				k.write(ctx, cache, i)
			}
		})
	}
}

// readUntil keeps reading the keys on a host, singly and in batches, until ctx ends.
func (k *counterCheck) readUntil(ctx context.Context, host *peercachetest.Host, cache *peercache.Cache[int64]) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for ; ctx.Err() == nil; task.Sleep(ctx, 100*time.Millisecond) {
		host.Running(ctx) // A stopped process makes no calls.
		for i := range k.keys {
			wg.Go(func() { k.read(cache, i) })
		}
	}
}

func (k *counterCheck) read(cache *peercache.Cache[int64], i int) {
	ctx, cancel := context.WithTimeout(k.t.Context(), 5*time.Second)
	defer cancel()
	want := k.acknowledged[i].Load()
	var got int64
	var err error
	if i%2 == 0 {
		got, _, err = cache.Lookup(ctx, k.keys[i])
	} else {
		var all map[string]int64
		all, err = cache.LookupMany(ctx, []string{k.keys[i], "absent"})
		got = all[k.keys[i]]
	}
	switch {
	case err != nil:
		k.failed.Add(1)
	case got < want:
		k.stale.Add(1)
	default:
		k.succeeded.Add(1)
	}
}

func (k *counterCheck) requireNoStaleRead() {
	k.t.Helper()
	k.t.Logf("%d reads succeeded, and %d failed", k.succeeded.Load(), k.failed.Load())
	require.Zero(k.t, k.stale.Load(), "stale reads")
	require.Positive(k.t, k.succeeded.Load())
}

func newCounters(t *testing.T, n *peercache.Node) *peercache.Cache[int64] {
	cache, err := peercache.New(n, "counters", peercache.Options[int64]{})
	require.NoError(t, err)
	return cache
}

// The goroutines of member 0 run late, but it detects no pause. It falls behind with the gossip,
// while a new member cannot connect to it in time and removes it.
func TestLateMemberReadsAreRightOrFail(t *testing.T) {
	long.Test(t)
	for _, joinAfter := range []time.Duration{time.Second, 1500 * time.Millisecond, 2 * time.Second} {
		t.Run(fmt.Sprint(joinAfter), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var scheduler clustertest.LateScheduler
				c := newOverloadCluster(t, 3, func(i int, cfg *peercache.Config) {
					if i == 0 {
						scheduler.Attach(cfg)
					}
				})
				late := newCounters(t, c.Nodes[0])
				check := newCounterCheck(t, 12)
				check.writeAll(late)
				scheduler.SetLimit(900 * time.Millisecond)
				ctx, cancel := context.WithTimeout(t.Context(), 25*time.Second)
				defer cancel()
				var wg sync.WaitGroup
				wg.Go(func() { check.readUntil(ctx, c.Network.Host(c.Host(0)), late) })

				time.Sleep(joinAfter)
				newcomer := newCounters(t, c.Start(3))
				wg.Go(func() { check.writeUntil(ctx, newcomer) })
				_ = c.Nodes[1].Shutdown(ctx) // The handoff to member 0 may time out.
				c.Kill(1)
				wg.Wait()
				require.Zero(t, c.Nodes[0].Stats().Pauses)
				check.requireNoStaleRead()
				scheduler.SetLimit(0)
				c.WaitAgree()
			})
		})
	}
}

// A member whose view keeps differing from the views of its peers syncs its shards again and
// again, but only while it is starved.
func TestSyncsOfOutdatedMemberEndWithOverload(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		nextView := make(chan struct{})
		c := newOverloadCluster(t, 3, func(i int, cfg *peercache.Config) {
			startup.SettingsOf(cfg).OnView = func(members int) {
				if i == 0 && members == 4 {
					<-nextView
				}
			}
		})
		release := sync.OnceFunc(func() { close(nextView) })
		defer release()
		outdated := clustertest.InternalsOf(c.Nodes[0])
		c.Start(3)
		c.Start(4)
		time.Sleep(3 * time.Second)
		require.Len(t, c.Nodes[0].Members(), 4)
		require.True(t, outdated.Synced(), "the peers wait for a steady member")

		stop := c.overload(0, 400*time.Millisecond)
		c.WaitFor("member 0 syncs its shards", 5*time.Second, func() bool { return !outdated.Synced() })
		stop()
		release()
		c.WaitAgree()
		for range 100 {
			time.Sleep(50 * time.Millisecond)
			require.True(t, outdated.Synced())
		}
		c.requireSessions(0)
	})
}

// All members lag while the members change. The syncs that this causes end with the overload.
func TestOverloadOfAllMembersEndsWithItsCause(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var scheduler clustertest.LateScheduler
		c := newOverloadCluster(t, 5, func(_ int, cfg *peercache.Config) { scheduler.Attach(cfg) })
		c.Start(5)
		scheduler.SetLimit(300 * time.Millisecond)
		c.Kill(1)
		c.Start(6)
		time.Sleep(15 * time.Second)
		scheduler.SetLimit(0)
		require.Less(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
		time.Sleep(5 * time.Second)
		for range 50 {
			time.Sleep(100 * time.Millisecond)
			for _, n := range c.Running() {
				require.True(t, clustertest.InternalsOf(n).Synced())
			}
		}
		c.requireSessions(0)
	})
}

// Member 2 is aside when member 0 stops. It then returns and takes over from member 1, which
// leaves. In the old view of member 0, no other member owns a shard.
func TestPausedMemberAsksMemberThatWasAside(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		paused := newCounters(t, c.Nodes[0])
		leaving := newCounters(t, c.Nodes[1])
		check := newCounterCheck(t, 12)
		check.writeAll(leaving)
		stop := c.overload(2, 200*time.Millisecond)
		c.waitAside(2, 0)
		c.Pause(0)
		c.WaitFor("member 0 is removed", time.Minute, func() bool { return len(c.Nodes[1].Members()) == 2 })
		check.writeAll(leaving)
		c.Shutdown(1)
		stop()

		// Both members now hardly run, so member 0 is slow to learn of the changes.
		c.Network.DelayAll(2 * time.Millisecond)
		stops := []func(){c.overload(2, 900*time.Millisecond), c.overload(0, 1200*time.Millisecond)}
		time.AfterFunc(10*time.Second, func() {
			for _, stop := range stops {
				stop()
			}
		})
		ctx, cancel := context.WithTimeout(t.Context(), 13*time.Second)
		defer cancel()
		check.readUntil(ctx, c.Network.Host(c.Host(0)), paused)
		check.requireNoStaleRead()
		c.WaitAgree()
	})
}

// A member that is aside and stays overloaded must not delay a paused member for long.
func TestPausedMemberSyncsWithoutAsideMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		stop := c.overload(2, 200*time.Millisecond)
		c.waitAside(2, 0)
		stop()
		clustertest.RefuseRequests(c.Nodes[2], protocol.OpCompare)
		c.Pause(0)
		time.Sleep(1200 * time.Millisecond)
		c.Resume(0)
		time.Sleep(time.Second)
		require.Equal(t, report.SteppedAside, c.overloadOf(2, 0))
		require.True(t, clustertest.InternalsOf(c.Nodes[0]).Synced())
	})
}

// Both owners of a key stall twice, too briefly to be removed, while member 2 runs a slow query
// itself. A Delete returns between the stalls.
func TestReadJoinsNoLocalLoadFromBeforeDelete(t *testing.T) {
	long.Medium(t)
	errMissing := errors.New("no such row")
	type query = func(context.Context, string) (string, error)
	for name, read := range map[string]func(context.Context, *peercache.Cache[string], string, query) (string, error){
		"Get": func(ctx context.Context, c *peercache.Cache[string], key string, _ query) (string, error) {
			return c.Get(ctx, key)
		},
		"GetMany": func(ctx context.Context, c *peercache.Cache[string], key string, _ query) (string, error) {
			rows, err := c.GetMany(ctx, []string{key})
			return rows[key], err
		},
		"GetOrLoad": func(ctx context.Context, c *peercache.Cache[string], key string, q query) (string, error) {
			return c.GetOrLoad(ctx, key, func(ctx context.Context) (string, error) { return q(ctx, key) })
		},
	} {
		for _, oldErr := range []error{nil, peercache.ErrNotFound, errMissing} {
			t.Run(fmt.Sprint(name, "/", oldErr), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					var isUpdated atomic.Bool
					load := func(ctx context.Context, _ string) (string, error) {
						if isUpdated.Load() {
							return "new", nil
						}
						task.Sleep(ctx, 4*time.Second)
						return "old", oldErr
					}
					c := peercachetest.NewCluster(t, 3)
					options := peercache.Options[string]{Load: load, Errors: []error{errMissing}}
					caches := clustertest.NewCaches(t, c, options)
					key := clustertest.KeyOf(c, 0, 1)
					clustertest.WaitGracePeriod(c)
					var wg sync.WaitGroup
					defer wg.Wait()
					readDuringStall := func(check func(string, error)) {
						c.Pause(0)
						c.Pause(1)
						wg.Go(func() { check(read(t.Context(), caches[2], key, load)) })
						time.Sleep(900 * time.Millisecond)
						c.Resume(0)
						c.Resume(1)
					}
					readDuringStall(func(string, error) {})
					time.Sleep(500 * time.Millisecond)
					for i := range 200 { // Member 2 learns that the owners are fast again.
						clustertest.RequireHeld(t, caches[2:], fmt.Sprint(i), "")
					}
					isUpdated.Store(true)
					require.NoError(t, caches[0].Delete(t.Context(), key))
					time.Sleep(500 * time.Millisecond)
					readDuringStall(func(row string, err error) {
						assert.NoError(t, err)
						assert.Equal(t, "new", row)
					})
				})
			})
		}
	}
}
