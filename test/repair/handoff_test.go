package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// fillKeys loads count keys and sets count more, using the caches in turn. It
// then waits for the values to be replicated.
func fillKeys(t *testing.T, count int, all ...*peercache.Cache[string]) {
	t.Helper()
	for i := range count {
		_, err := all[i%len(all)].Get(t.Context(), fmt.Sprint("loaded-", i))
		require.NoError(t, err)
		require.NoError(t, all[i%len(all)].Set(t.Context(), fmt.Sprint("set-", i), fmt.Sprint("set ", i)))
	}
	time.Sleep(100 * time.Millisecond)
}

// requireKeys checks that the keys written by fillKeys have their expected
// values.
func requireKeys(t *testing.T, count int, all ...*peercache.Cache[string]) {
	t.Helper()
	for i := range count {
		key := fmt.Sprint("loaded-", i)
		clustertest.RequireAll(t, key, "value of "+key, all[i%len(all)])
		clustertest.RequireAll(t, fmt.Sprint("set-", i), fmt.Sprint("set ", i), all[i%len(all)])
	}
}

func TestNoReloadsWhenNodesJoinAndDie(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 400
		src := new(clustertest.Source)
		c := peercachetest.NewCluster(t, 3)
		opts := peercache.Options[string]{Load: src.Load}
		all := clustertest.NewCaches(t, c, opts)
		fillKeys(t, count, all...)
		for i := 3; i < 5; i++ {
			c.Start(i)
			all = append(all, clustertest.NewCache(t, c.Nodes[i], opts))
			// Read immediately, before the shards have been transferred.
			requireKeys(t, count, all...)
			c.WaitAgree()
			requireKeys(t, count, all...)
			clustertest.RequireOwnersAgree(t, c)
		}
		for range 2 {
			c.Kill(0)
			requireKeys(t, count, all[1:]...)
			c.WaitAgree()
			requireKeys(t, count, all[1:]...)
			clustertest.RequireOwnersAgree(t, c)
			c.Start(0)
			all[0] = clustertest.NewCache(t, c.Nodes[0], opts)
			requireKeys(t, count, all...)
			c.WaitAgree()
			requireKeys(t, count, all...)
			clustertest.RequireOwnersAgree(t, c)
		}
		require.EqualValues(t, count, src.Calls.Load())
	})
}

func TestDeletedKeysStayDeletedAcrossHandoff(t *testing.T) {
	long.Medium(t)
	for _, how := range []string{"Delete", "Clear"} {
		t.Run(how, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				const count = 200
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				fill := func() {
					for i := range count {
						require.NoError(t, all[i%3].Set(ctx, fmt.Sprint(i), "old"))
					}
				}
				gone := func(all ...*peercache.Cache[string]) {
					t.Helper()
					for i := range count {
						for _, cache := range all {
							_, ok, err := cache.Lookup(ctx, fmt.Sprint(i))
							require.NoError(t, err)
							require.False(t, ok)
						}
					}
				}
				fill()
				if how == "Clear" {
					require.NoError(t, all[1].Clear(ctx))
				} else {
					for i := range count {
						require.NoError(t, all[(i+1)%3].Delete(ctx, fmt.Sprint(i)))
					}
				}
				gone(all...)
				c.Start(3)
				all = append(all, clustertest.NewCache(t, c.Nodes[3], peercache.Options[string]{}))
				gone(all...)
				c.WaitAgree()
				gone(all...)
				clustertest.RequireOwnersAgree(t, c)
				c.Kill(0)
				gone(all[1:]...)
				c.WaitAgree()
				gone(all[1:]...)
				for i := range count {
					require.NoError(t, all[1+i%3].Set(ctx, fmt.Sprint(i), "new"))
				}
				for i := range count {
					clustertest.RequireAll(t, fmt.Sprint(i), "new", all[1:]...)
				}
				clustertest.RequireOwnersAgree(t, c)
			})
		})
	}
}

// TestLastOwnerDiesWhileOthersJoin kills the only owner while two nodes are
// joining. Values written after the joiners became members must be readable
// from the joiners, whether or not their shard transfers have finished.
func TestLastOwnerDiesWhileOthersJoin(t *testing.T) {
	long.Test(t)
	const count = 20
	written := func(i int) string { return fmt.Sprint("written ", i) }
	for after := time.Duration(0); after < 2*time.Second; after += 190 * time.Millisecond {
		t.Run(after.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				src := new(clustertest.Source)
				opts := peercache.Options[string]{Load: src.Load}
				c := peercachetest.NewCluster(t, 1)
				all := clustertest.NewCaches(t, c, opts)
				c.Network.DelayAll(20 * time.Millisecond)
				c.StartTogether(1, 2)
				all = append(all, clustertest.NewCache(t, c.Nodes[1], opts), clustertest.NewCache(t, c.Nodes[2], opts))
				c.WaitFor("all nodes list three members", 10*time.Second, func() bool {
					return !slices.ContainsFunc(c.Nodes, func(n *peercache.Node) bool { return len(n.Members()) < 3 })
				})
				time.Sleep(after)
				var wg sync.WaitGroup
				for i := range count {
					wg.Go(func() {
						if err := all[i%3].Set(ctx, fmt.Sprint(i), written(i)); err != nil {
							t.Errorf("Set: %v", err)
						}
					})
				}
				wg.Wait()
				c.Vanish(0)
				for i := range count {
					for _, cache := range all[1:] {
						wg.Go(func() {
							if v, err := cache.Get(ctx, fmt.Sprint(i)); err != nil || v != written(i) {
								t.Errorf("%v after the join: Get(%d) = %q, %v", after, i, v, err)
							}
							if v, ok, err := cache.Lookup(ctx, fmt.Sprint(i)); err != nil || v != written(i) {
								t.Errorf("%v after the join: Lookup(%d) = %q, %v, %v", after, i, v, ok, err)
							}
						})
					}
				}
				for i, cache := range all[1:] {
					wg.Go(func() {
						if err := cache.Set(ctx, fmt.Sprint("another ", i), "x"); err != nil {
							t.Errorf("%v after the join: Set: %v", after, err)
						}
					})
				}
				wg.Wait()
				require.Zero(t, src.Calls.Load())
			})
		})
	}
}

// TestJoinerReadsMissedWriteFromPeer acknowledges a write before it reaches a
// slow joiner and then kills the only owner. The slow joiner must read the new
// value from the other joiner, which did receive the write.
func TestJoinerReadsMissedWriteFromPeer(t *testing.T) {
	long.Medium(t)
	for delay := 20 * time.Millisecond; delay < time.Second; delay += 140 * time.Millisecond {
		t.Run(delay.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, 1)
				first := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
				c.Network.DelayAll(30 * time.Millisecond)
				c.StartTogether(1, 2)
				slow := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{})
				c.WaitFor("all nodes list three members", 10*time.Second, func() bool {
					return !slices.ContainsFunc(c.Nodes, func(n *peercache.Node) bool { return len(n.Members()) < 3 })
				})
				time.Sleep(delay)
				set := func(value string) {
					values := make(map[string]string)
					for i := range 30 {
						values[fmt.Sprint(i)] = value
					}
					require.NoError(t, first.SetMany(ctx, values))
				}
				set("old")
				time.Sleep(50 * time.Millisecond)
				c.Network.Delay(c.Host(0), c.Host(1), 400*time.Millisecond)
				set("new")
				c.Vanish(0)
				c.Network.DelayAll(30 * time.Millisecond)
				for i := range 30 {
					if key := fmt.Sprint(
						i,
					); strings.HasSuffix(
						clustertest.InternalsOf(c.Nodes[2]).Describe("things", key),
						`"new"`,
					) {
						v, _, err := slow.Lookup(ctx, key)
						require.NoError(t, err)
						require.Equal(t, "new", v, "%v after the join", delay)
					}
				}
			})
		})
	}
}

// TestAcknowledgedWriteReachesPendingOwners covers a node that joins during a
// write:
//
//  1. The primary sends a write to the replica over a slow link.
//  2. A node joins and starts to transfer shards.
//  3. The write is acknowledged. By then it must have reached every member that
//     will own the key, including the joiner.
func TestAcknowledgedWriteReachesPendingOwners(t *testing.T) {
	long.Medium(t)
	joined := 0
	for delay := 300 * time.Millisecond; delay < 600*time.Millisecond; delay += 25 * time.Millisecond {
		synctest.Test(t, func(t *testing.T) {
			ctx := t.Context()
			c := peercachetest.NewCluster(t, 2)
			node := c.Nodes[0]
			first := clustertest.NewCache(t, node, peercache.Options[string]{})
			keys := clustertest.KeysOf(c, 60, 0, 1)
			values := make(map[string]string)
			for _, key := range keys {
				values[key] = "value"
			}
			c.Network.DelayAll(20 * time.Millisecond)
			started := make(chan struct{})
			go func() {
				defer close(started)
				c.Start(2)
			}()
			time.Sleep(delay)
			// Delay the joiner's links, or it would get the write through the
			// shard transfer.
			c.Network.Delay(c.Host(0), c.Host(2), 120*time.Millisecond)
			c.Network.Delay(c.Host(1), c.Host(2), 200*time.Millisecond)
			c.Network.Delay(c.Host(0), c.Host(1), 400*time.Millisecond)
			before := len(node.Members())
			require.NoError(t, first.SetMany(ctx, values))
			after := len(node.Members())
			<-started
			held := make(map[string]bool)
			for _, key := range keys {
				held[key] = clustertest.InternalsOf(c.Nodes[2]).Describe("things", key) != ""
			}
			c.Network.DelayAll(20 * time.Millisecond)
			c.WaitAgree()
			if before == 3 || after < 3 {
				return
			}
			joined++
			for _, key := range keys {
				if slices.Contains(clustertest.OwnersOf(c, key), 2) {
					require.True(t, held[key], "%s, %v after the start", key, delay)
				}
			}
		})
	}
	require.NotZero(t, joined)
}

// TestWaitForOwnersRespectsContext checks that a call that is waiting for its
// key to get new owners returns the context's error when the context is done.
func TestWaitForOwnersRespectsContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		c.Network.DelayAll(20 * time.Millisecond)
		c.Start(1)
		joiner := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{})
		c.WaitFor(
			"both nodes list two members",
			10*time.Second,
			func() bool { return len(c.Nodes[0].Members()) == 2 && len(c.Nodes[1].Members()) == 2 },
		)
		c.Vanish(0)
		var wg sync.WaitGroup
		for after := 10 * time.Millisecond; after < 1500*time.Millisecond; after += 10 * time.Millisecond {
			for _, want := range []error{context.Canceled, context.DeadlineExceeded} {
				wg.Go(func() {
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					if want == context.Canceled {
						time.AfterFunc(after, cancel)
					} else {
						ctx, cancel = context.WithTimeout(t.Context(), after)
						defer cancel()
					}
					if _, _, err := joiner.Lookup(ctx, "k"); err != nil && !errors.Is(err, want) {
						t.Errorf("after %v: Lookup: %v", after, err)
					}
					if err := joiner.Set(ctx, "k", "v"); err != nil && !errors.Is(err, want) {
						t.Errorf("after %v: Set: %v", after, err)
					}
				})
			}
		}
		wg.Wait()
	})
}

// TestClearDuringJoin checks that Clear also applies to shards that are being
// transferred to a joining node.
func TestClearDuringJoin(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		for after := time.Duration(0); after < 60*time.Millisecond; after += 7 * time.Millisecond {
			c := peercachetest.NewCluster(t, 3)
			all := clustertest.NewCaches(t, c, peercache.Options[string]{})
			for i := range 100 {
				require.NoError(t, all[i%3].Set(ctx, fmt.Sprint(i), "old"))
			}
			c.Network.DelayAll(2 * time.Millisecond)
			var wg sync.WaitGroup
			wg.Go(func() {
				time.Sleep(after)
				if err := all[0].Clear(ctx); err != nil {
					t.Errorf("Clear: %v", err)
				}
			})
			c.Start(3)
			wg.Wait()
			all = append(all, clustertest.NewCache(t, c.Nodes[3], peercache.Options[string]{}))
			c.WaitAgree()
			for i := range 100 {
				for _, cache := range all {
					_, ok, err := cache.Lookup(ctx, fmt.Sprint(i))
					require.NoError(t, err)
					require.False(t, ok)
				}
			}
			clustertest.RequireOwnersAgree(t, c)
		}
	})
}

// TestClearReachesPreviousOwners checks that Clear is also sent to the previous
// owners of a shard, because members with an older routing table still read
// from them.
func TestClearReachesPreviousOwners(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 100
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.WaitGracePeriod(c)
		for i := range count {
			require.NoError(t, all[i%3].Set(t.Context(), fmt.Sprint(i), "old"))
		}
		held := func() (copies int) {
			for i := range count {
				for _, n := range c.Nodes {
					if clustertest.InternalsOf(n).Describe("things", fmt.Sprint(i)) != "" {
						copies++
					}
				}
			}
			return copies
		}
		c.Start(3)
		c.WaitAgree()
		require.Greater(t, held(), 2*count)
		require.NoError(t, all[0].Clear(t.Context()))
		require.Zero(t, held())
	})
}

// TestDataIsMergedAfterPartitionHeals writes on both sides of a partition.
// After the partition heals, every node must see the writes of both sides, and
// the later write must win for keys written on both.
func TestDataIsMergedAfterPartitionHeals(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		const count = 100
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range count {
			require.NoError(t, all[i%4].Set(ctx, fmt.Sprint("both-", i), "before"))
			require.NoError(t, all[i%4].Set(ctx, fmt.Sprint("deleted-", i), "before"))
		}
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3))
		c.WaitAgreeAmong(c.Nodes[:2]...)
		c.WaitAgreeAmong(c.Nodes[2:]...)
		for i := range count {
			require.NoError(t, all[i%2].Set(ctx, fmt.Sprint("left-", i), "left"))
			require.NoError(t, all[2+i%2].Set(ctx, fmt.Sprint("right-", i), "right"))
			require.NoError(t, all[i%2].Set(ctx, fmt.Sprint("both-", i), "left"))
			require.NoError(t, all[i%2].Delete(ctx, fmt.Sprint("deleted-", i)))
			time.Sleep(time.Millisecond)
			require.NoError(t, all[2+i%2].Set(ctx, fmt.Sprint("both-", i), "right"))
		}
		c.Network.HealAll()
		c.WaitAgree()
		for i := range count {
			clustertest.RequireAll(t, fmt.Sprint("left-", i), "left", all...)
			clustertest.RequireAll(t, fmt.Sprint("right-", i), "right", all...)
			clustertest.RequireAll(t, fmt.Sprint("both-", i), "right", all...)
			for _, cache := range all {
				_, ok, err := cache.Lookup(ctx, fmt.Sprint("deleted-", i))
				require.NoError(t, err)
				require.False(t, ok)
			}
		}
		clustertest.RequireOwnersAgree(t, c)
	})
}

// commonDigest returns the routing table digest that all nodes share, or 0 if
// their digests differ.
func commonDigest(nodes []*peercache.Node) uint64 {
	digest := nodes[0].Stats().TableDigest
	for _, n := range nodes[1:] {
		if n.Stats().TableDigest != digest {
			return 0
		}
	}
	return digest
}

// TestRollingRestartUnderLoad restarts nodes one at a time while the other
// nodes read and write. No call may fail, no write may be lost, and no key may
// be reloaded.
func TestRollingRestartUnderLoad(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 200
		src := new(clustertest.Source)
		c := peercachetest.NewCluster(t, 5)
		c.Network.DelayAll(300 * time.Microsecond)
		opts := peercache.Options[string]{Load: src.Load}
		all := clustertest.NewCaches(t, c, opts)
		fillKeys(t, count, all...)
		restarts := 5
		if !long.FullScale() {
			restarts = 2
		}
		for i := range restarts {
			var stop atomic.Bool
			var wg sync.WaitGroup
			var reads, writes, older atomic.Int64
			written := make([]string, 5*count)
			steady := slices.Concat(c.Nodes[:i], c.Nodes[i+1:])
			for j, cache := range all {
				if j == i {
					continue
				}
				wg.Go(func() { // Read the loaded keys in a loop.
					for k := 0; !stop.Load(); k++ {
						key := fmt.Sprint("loaded-", k%count)
						if v, err := cache.Get(context.Background(), key); err != nil || v != "value of "+key {
							t.Errorf("Get: %q, %v", v, err)
						}
						reads.Add(1)
						time.Sleep(500 * time.Microsecond)
					}
				})
				// Write keys that only this goroutine uses, and read each one
				// back.
				wg.Go(func() {
					for k := 0; !stop.Load(); k++ {
						n := j*count + k%count
						key := fmt.Sprint("written-", n)
						v := fmt.Sprint(i, " ", k)
						digest := commonDigest(steady)
						if err := cache.Set(context.Background(), key, v); err != nil {
							t.Errorf("Set: %v", err)
							continue
						}
						written[n] = v
						got, ok, err := cache.Lookup(context.Background(), key)
						if err != nil || !ok || got != v {
							// A stale read is allowed only while the nodes' routing tables
							// differ, because the read may go to a previous owner.
							older.Add(1)
							if digest != 0 && digest == commonDigest(steady) {
								t.Errorf("written %q, read %q, %v, %v", v, got, ok, err)
							}
						}
						writes.Add(1)
						time.Sleep(time.Millisecond)
					}
				})
			}
			time.Sleep(50 * time.Millisecond)
			c.Shutdown(i)
			time.Sleep(100 * time.Millisecond)
			c.Start(i)
			all[i] = clustertest.NewCache(t, c.Nodes[i], opts)
			c.WaitAgree()
			time.Sleep(50 * time.Millisecond)
			stop.Store(true)
			wg.Wait()
			for n, v := range written {
				if v != "" {
					clustertest.RequireAll(t, fmt.Sprint("written-", n), v, all[n%5])
				}
			}
			t.Log(
				"node",
				i,
				reads.Load(),
				"reads",
				writes.Load(),
				"writes",
				older.Load(),
				"stale reads while views differed",
				src.Calls.Load()-count,
				"reloads so far",
			)
		}
		clustertest.RequireOwnersAgree(t, c)
		require.LessOrEqual(t, src.Calls.Load(), int64(count), "reloads")
	})
}
