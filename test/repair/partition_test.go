package repair

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestPartitionHeals checks that each side of a partition keeps running and
// that the sides merge when it heals. The longest partition outlasts gossip's
// record of dead members, so the sides must find each other through their
// seeds.
func TestPartitionHeals(t *testing.T) {
	long.Test(t)
	for _, duration := range []time.Duration{5 * time.Second, time.Minute, time.Hour} {
		t.Run(duration.String(), func(t *testing.T) {
			if duration == time.Hour {
				long.Scale(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 5)
				few := c.Nodes[:2]
				many := c.Nodes[2:]
				c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
				end := time.Now().Add(clustertest.FailureDetectionTime)
				clustertest.WaitTables(c, time.Until(end), few...)
				clustertest.WaitTables(c, time.Until(end), many...)

				time.Sleep(duration)
				require.Zero(t, c.WaitAgreeAmong(few...), "each side of the partition should stay stable")
				require.Zero(t, c.WaitAgreeAmong(many...), "each side of the partition should stay stable")

				clustertest.ResetLinks(c, []int{0, 1}, []int{2, 3, 4})
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

func TestPartitionIntoSingleNodesHeals(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1), c.Hosts(2))
		end := time.Now().Add(clustertest.FailureDetectionTime)
		for _, n := range c.Nodes {
			clustertest.WaitTables(c, time.Until(end), n)
		}
		time.Sleep(10 * time.Minute)
		c.Network.HealAll()
		require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
	})
}

// TestMembershipChangesDuringPartition kills, adds and restarts members on both
// sides of a partition. Each side must learn of the other side's changes when
// the partition heals.
func TestMembershipChangesDuringPartition(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		c.Network.Partition(c.Hosts(0, 1, 5), c.Hosts(2, 3, 4))
		c.WaitAgreeAmong(c.Nodes[:2]...)
		c.Kill(1)
		c.Start(5)
		c.Shutdown(2)
		c.Restart(3)
		c.WaitAgreeAmong(c.Nodes[0], c.Nodes[5])
		c.WaitAgreeAmong(c.Nodes[3], c.Nodes[4])
		time.Sleep(time.Minute)
		c.Network.HealAll()
		require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
	})
}

// TestSingleCutLinkDoesNotChangeMembership checks that cutting one link, in one
// or both directions, removes no member from a cluster of three or more.
// Indirect probes keep both ends alive.
func TestSingleCutLinkDoesNotChangeMembership(t *testing.T) {
	long.Test(t)
	cuts := map[string]func(nw *peercachetest.Network, a, b string){
		"forward": func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(a, b) },
		"back":    func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(b, a) },
		"both":    (*peercachetest.Network).Cut,
	}
	for _, n := range []int{3, 5} {
		for name, cut := range cuts {
			t.Run(fmt.Sprint(n, " nodes, ", name), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c, eventLogs := clustertest.NewClusterWithEventLogs(t, n)
					cut(c.Network, c.Host(0), c.Host(1))
					time.Sleep(2 * time.Minute)
					require.Zero(t, c.WaitAgree())
					c.Network.HealAll()
					time.Sleep(time.Minute)
					require.Zero(t, c.WaitAgree())
					for i := range eventLogs {
						require.Empty(t, eventLogs[i].Drain(), "node %d", i)
					}
				})
			})
		}
	}
}

// TestOneWayCutPartitionsTwoNodeCluster checks that a one-way cut makes each
// member of a two-node cluster remove the other exactly once. There is no third
// member for indirect probes.
func TestOneWayCutPartitionsTwoNodeCluster(t *testing.T) {
	long.Medium(t)
	for _, from := range []int{0, 1} {
		t.Run(fmt.Sprint("from node ", from), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, eventLogs := clustertest.NewClusterWithEventLogs(t, 2)
				c.Network.CutOneWay(c.Host(from), c.Host(1-from))
				end := time.Now().Add(clustertest.FailureDetectionTime)
				clustertest.WaitTables(c, time.Until(end), c.Nodes[0])
				clustertest.WaitTables(c, time.Until(end), c.Nodes[1])
				time.Sleep(2 * time.Minute)
				for i := range eventLogs {
					require.Equal(
						t,
						[]string{fmt.Sprintf("node-%d left, active", 1-i), "table changed"},
						eventLogs[i].Drain(),
					)
				}
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

// TestMemberThatCannotSendOrReceiveIsRemoved drops all of a member's outbound
// or all of its inbound traffic. The member must end up alone, and its peers
// must remove it.
func TestMemberThatCannotSendOrReceiveIsRemoved(t *testing.T) {
	long.Test(t)
	for _, dropOutbound := range []bool{true, false} {
		t.Run(fmt.Sprint("drop outbound ", dropOutbound), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, eventLogs := clustertest.NewClusterWithEventLogs(t, 4)
				for i := 1; i < 4; i++ {
					if dropOutbound {
						c.Network.CutOneWay(c.Host(0), c.Host(i))
					} else {
						c.Network.CutOneWay(c.Host(i), c.Host(0))
					}
				}
				end := time.Now().Add(clustertest.FailureDetectionTime)
				clustertest.WaitTables(c, time.Until(end), c.Nodes[0])
				clustertest.WaitTables(c, time.Until(end), c.Nodes[1:]...)
				time.Sleep(2 * time.Minute)
				for i := 1; i < 4; i++ {
					require.Equal(t, []string{"node-0 left, active", "table changed"}, eventLogs[i].Drain())
				}
				require.Zero(t, c.WaitAgreeAmong(c.Nodes[0]))
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

// TestNoStaleReadsWhilePartitionHeals checks that no member reads a value older
// than a write acknowledged on its own side of a partition. The risk is that
// one side sees the other first, and reads from an owner that does not yet know
// that its data is stale.
func TestNoStaleReadsWhilePartitionHeals(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 5)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		owned := clustertest.KeysOf(c, 20, 0)
		keys := owned[:10:10]
		deleted := owned[10:]
		for _, key := range owned {
			require.NoError(t, all[1].Set(ctx, key, "before"))
		}
		for range 5 {
			for i := 1; i < 5; i++ {
				c.Network.Cut(c.Host(0), c.Host(i))
			}
			clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
			for _, key := range keys {
				require.NoError(t, all[1].Set(ctx, key, "after"))
			}
			require.NoError(t, all[1].Delete(ctx, deleted...))
			c.Network.HealAll()
			for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(time.Millisecond) {
				for i, cache := range all[1:] {
					v, ok, err := cache.Lookup(ctx, keys[i])
					require.NoError(t, err)
					require.Equal(
						t,
						"after",
						v,
						"%s at node %d, %v after the heal: %t",
						keys[i],
						i+1,
						time.Since(start),
						ok,
					)
					v, ok, err = cache.Lookup(ctx, deleted[i])
					require.NoError(t, err)
					require.False(
						t,
						ok,
						"%s is %q at node %d, %v after the heal",
						deleted[i],
						v,
						i+1,
						time.Since(start),
					)
				}
				keys = append(keys[1:], keys[0])
				deleted = append(deleted[1:], deleted[0])
			}
			c.WaitAgree()
			for _, key := range owned {
				require.NoError(t, all[1].Set(ctx, key, "before"))
			}
		}
	})
}

// TestNoStaleReadFromOwnerThatHealsLate forces the order of events that
// TestNoStaleReadsWhilePartitionHeals leaves to chance.
func TestNoStaleReadFromOwnerThatHealsLate(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		// Member 0 installs no further view once the partition has left it alone.
		var partitioned atomic.Bool
		blockWhenAlone := func(members int) {
			if members == 1 && partitioned.Load() {
				<-t.Context().Done()
			}
		}
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 0 {
				startup.SettingsOf(cfg).OnView = blockWhenAlone
			}
		})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeysOf(c, 1, 0, 1)[0]
		require.NoError(t, all[1].Set(t.Context(), key, "before"))

		partitioned.Store(true)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[0])
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
		clustertest.WaitGracePeriod(c)
		require.NoError(t, all[1].Set(t.Context(), key, "after"))

		c.Network.HealAll()
		c.WaitFor("member 2 sees member 0", clustertest.RejoinDetectionTime, func() bool {
			return len(c.Nodes[2].Members()) == 3
		})
		clustertest.RequireAll(t, key, "after", all[2])
		require.Len(t, c.Nodes[0].Members(), 1)
	})
}

// TestWritesDuringGradualPartition cuts links one after another. The primary
// sends a progress reply while it waits for an unreachable replica, and is then
// cut off from the coordinator as well. The writes must still complete in time.
func TestWritesDuringGradualPartition(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 20, 2, 0)
		var wg sync.WaitGroup
		for _, i := range []int{2, 3, 4} {
			c.Network.Cut(c.Host(0), c.Host(i))
		}
		for _, key := range keys {
			wg.Go(func() {
				start := time.Now()
				if err := all[1].Set(t.Context(), key, "value"); err != nil || time.Since(start) > 3*time.Second {
					t.Errorf("Set took %v: %v", time.Since(start), err)
				}
			})
		}
		others := map[string]func(key string) error{
			"Clear": func(string) error { return all[1].Clear(t.Context()) },
			"SetMany": func(key string) error {
				return all[1].SetMany(t.Context(), map[string]string{key: "value", "a": "b", "c": "d"})
			},
			"Delete":    func(key string) error { return all[1].Delete(t.Context(), key) },
			"SetLarger": func(key string) error { return all[1].Set(t.Context(), key, strings.Repeat("x", 1<<20)) },
		}
		for name, do := range others {
			key := clustertest.KeysOf(c, 40, 2, 0)[39]
			wg.Go(func() {
				start := time.Now()
				if err := do(key); err != nil || time.Since(start) > 3*time.Second {
					t.Errorf("%s took %v: %v", name, time.Since(start), err)
				}
			})
		}
		time.Sleep(150 * time.Millisecond)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
		wg.Wait()
	})
}

// TestWritesAreRepairedAfterAsymmetricPartition covers a partition that only
// one side notices:
//
//  1. Messages from nodes 0 and 1 are dropped. The other nodes remove them,
//     take over their shards and accept writes.
//  2. The links heal before nodes 0 and 1 have removed any member.
//
// Nodes 0 and 1 must still receive the writes that they missed. That includes a
// Clear, which leaves nothing in a shard except a watermark.
func TestWritesAreRepairedAfterAsymmetricPartition(t *testing.T) {
	long.Medium(t)
	for _, clears := range []bool{false, true} {
		t.Run(fmt.Sprint("clears: ", clears), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 5, func(i int, cfg *peercache.Config) {
					if i <= 1 {
						// Keep nodes 0 and 1 from noticing the partition.
						cfg.Heartbeat.Timeout = 9 * time.Second
					}
				})
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := append(clustertest.KeysOf(c, 40, 1, 0), clustertest.KeysOf(c, 40, 0, 1)...)
				for _, key := range keys {
					require.NoError(t, all[0].Set(t.Context(), key, "old"))
				}
				time.Sleep(time.Second)
				for _, i := range []int{2, 3, 4} {
					clustertest.FailLinks(c, func(nw *peercachetest.Network, a, b string) {
						nw.CutOneWay(b, a)
					}, i, 0, 1)
				}
				clustertest.WaitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
				if clears {
					require.NoError(t, all[4].Clear(t.Context()))
				} else {
					for _, key := range keys {
						require.NoError(t, all[4].Set(t.Context(), key, "new"))
					}
				}
				require.Len(t, c.Nodes[0].Members(), 5)
				require.Len(t, c.Nodes[1].Members(), 5)
				c.Network.HealAll()
				time.Sleep(3 * time.Second)
				if clears {
					left, err := all[0].LookupMany(t.Context(), keys)
					require.NoError(t, err)
					require.Empty(t, left)
					return
				}
				for _, key := range keys {
					clustertest.RequireAll(t, key, "new", all...)
				}
			})
		})
	}
}

// TestRegainedShardStartsEmpty covers this sequence:
//
//  1. A member takes over a shard while one of its owners is partitioned.
//  2. The owner returns, and the member stops receiving writes for the shard.
//  3. All owners vanish, and the member takes over the shard again.
//
// The member must not serve its old data, which is older than acknowledged
// writes.
func TestRegainedShardStartsEmpty(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.FailLinks(c, (*peercachetest.Network).Cut, 1, 0, 2, 3)
		clustertest.WaitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2], c.Nodes[3])
		keys := clustertest.KeysOf(c, 40, 0, 2)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "old"))
		}
		c.Network.HealAll()
		time.Sleep(2 * time.Second)
		clustertest.WaitTables(c, 10*time.Second, c.Nodes...)
		// Wait until node 2 no longer receives writes as a previous owner.
		time.Sleep(2 * time.Second)
		keys = slices.DeleteFunc(
			keys,
			func(key string) bool { return slices.Contains(clustertest.OwnersOf(c, key), 2) },
		)
		require.NotEmpty(t, keys)
		for _, key := range keys {
			require.NoError(t, all[3].Set(t.Context(), key, "new"))
		}
		c.Vanish(0)
		c.Vanish(1)
		clustertest.WaitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
		for _, key := range keys {
			v, ok, err := all[2].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, ok, "stale value %q is older than an acknowledged write", v)
		}
	})
}

// TestMisroutedWriteIsNotServedLater covers this sequence:
//
//  1. A primary with a different routing table replicates a write to a member
//     that does not own the key.
//  2. The next write to the key goes only to the real owners.
//  3. The owners vanish, and the member becomes an owner.
//
// The member must not serve the first write, which is older than an
// acknowledged write.
func TestMisroutedWriteIsNotServedLater(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		clustertest.WaitGracePeriod(c)
		keys := clustertest.KeysOf(c, 20, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "old"))
			for _, i := range []int{2, 3} {
				clustertest.InternalsOf(c.Nodes[0]).ReplicateTo(t.Context(), c.Nodes[i].Self(), "things", key)
				require.Contains(t, clustertest.InternalsOf(c.Nodes[i]).Describe("things", key), "old")
			}
		}
		time.Sleep(2 * time.Second)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "new"))
		}
		c.Vanish(0)
		c.Vanish(1)
		clustertest.WaitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
		for _, key := range keys {
			for _, i := range []int{2, 3} {
				v, ok, err := all[i].Lookup(t.Context(), key)
				require.NoError(t, err)
				require.False(t, ok, "stale value %q is older than an acknowledged write", v)
			}
		}
	})
}

// TestWritesSurviveLongPartition checks that keys written on both sides of a
// partition survive if the partition outlasts tombstones, even though deletes
// of other keys have raised the GC watermarks on both sides.
func TestWritesSurviveLongPartition(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		write := func(cache *peercache.Cache[string], value string) {
			values := make(map[string]string)
			for i := range 8000 {
				values[fmt.Sprint("key-", i)] = value
			}
			require.NoError(t, cache.SetMany(t.Context(), values))
		}
		write(all[0], "before")
		clustertest.FailLinks(c, (*peercachetest.Network).Cut, 3, 0, 1, 2)
		clustertest.WaitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[:3]...)
		for _, cache := range []*peercache.Cache[string]{all[3], all[0]} {
			write(cache, "on one side")
			for i := range 8000 {
				require.NoError(t, cache.Set(t.Context(), fmt.Sprint("gone-", i), "x"))
				require.NoError(t, cache.Delete(t.Context(), fmt.Sprint("gone-", i)))
			}
		}
		time.Sleep(6 * time.Minute)
		c.Network.HealAll()
		time.Sleep(10 * time.Second)
		for i, cache := range all {
			missing := 0
			for i := range 8000 {
				if _, ok, err := cache.Lookup(t.Context(), fmt.Sprint("key-", i)); err != nil || !ok {
					missing++
				}
			}
			require.Zero(t, missing, "node %d", i)
		}
	})
}
