package test

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// The last of these is far beyond the time for which gossip remembers the
// dead: the two halves find each other through their seeds alone.
func TestSplitHeals(t *testing.T) {
	long.Test(t)
	for _, lasts := range []time.Duration{5 * time.Second, time.Minute, time.Hour} {
		t.Run(lasts.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 5)
				few, many := c.Nodes[:2], c.Nodes[2:]
				c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
				end := time.Now().Add(clustertest.FailureDetectionTime)
				waitTables(c, time.Until(end), few...)
				waitTables(c, time.Until(end), many...)

				time.Sleep(lasts)
				require.Zero(t, c.WaitAgreeAmong(few...), "each side goes on")
				require.Zero(t, c.WaitAgreeAmong(many...), "each side goes on")

				resetLinks(c, []int{0, 1}, []int{2, 3, 4})
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

// resetLinks breaks the connections between two sides of a split, as their
// kernels do sooner or later. The network in memory keeps them for ever.
func resetLinks(c *peercachetest.Cluster, side, other []int) {
	for _, a := range side {
		for _, b := range other {
			c.Network.Reset(c.Host(a), c.Host(b))
		}
	}
}

func TestSplitIntoSingleNodesHeals(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1), c.Hosts(2))
		end := time.Now().Add(clustertest.FailureDetectionTime)
		for _, n := range c.Nodes {
			waitTables(c, time.Until(end), n)
		}
		time.Sleep(10 * time.Minute)
		c.Network.HealAll()
		require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
	})
}

// A side of a split is a cluster like any other: members die there, and new
// ones join. What the other side does not know of it, it learns when the split
// is over.
func TestMembersComeAndGoDuringASplit(t *testing.T) {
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

// In a cluster of three or more, the members around a link that is cut, be it
// in one direction or in both, vouch for its two ends: no member loses another.
func TestOneLinkThatIsCutChangesNothing(t *testing.T) {
	long.Test(t)
	cuts := map[string]func(nw *peercachetest.Network, a, b string){
		"forth": func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(a, b) },
		"back":  func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(b, a) },
		"both":  (*peercachetest.Network).Cut,
	}
	for _, n := range []int{3, 5} {
		for name, cut := range cuts {
			t.Run(fmt.Sprint(n, " nodes, ", name), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c, diaries := keepDiaries(t, n)
					cut(c.Network, c.Host(0), c.Host(1))
					time.Sleep(2 * time.Minute)
					require.Zero(t, c.WaitAgree())
					c.Network.HealAll()
					time.Sleep(time.Minute)
					require.Zero(t, c.WaitAgree())
					for i := range diaries {
						require.Empty(t, diaries[i].read(), "node %d", i)
					}
				})
			})
		}
	}
}

// Of two members no other can vouch: each takes the other out, once.
func TestOnlyLinkCutInOneDirectionParts(t *testing.T) {
	for _, from := range []int{0, 1} {
		t.Run(fmt.Sprint("from node ", from), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, diaries := keepDiaries(t, 2)
				c.Network.CutOneWay(c.Host(from), c.Host(1-from))
				end := time.Now().Add(clustertest.FailureDetectionTime)
				waitTables(c, time.Until(end), c.Nodes[0])
				waitTables(c, time.Until(end), c.Nodes[1])
				time.Sleep(2 * time.Minute)
				for i := range diaries {
					require.Equal(t, []string{fmt.Sprintf("node-%d left, active", 1-i), "table changed"}, diaries[i].read())
				}
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

// A member that hears all others and is heard by no member, or the other way
// round, is alone, and the others are without it.
func TestMemberThatIsDeafOrMute(t *testing.T) {
	long.Test(t)
	for _, mute := range []bool{true, false} {
		t.Run(fmt.Sprint("mute ", mute), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, diaries := keepDiaries(t, 4)
				for i := 1; i < 4; i++ {
					if mute {
						c.Network.CutOneWay(c.Host(0), c.Host(i))
					} else {
						c.Network.CutOneWay(c.Host(i), c.Host(0))
					}
				}
				end := time.Now().Add(clustertest.FailureDetectionTime)
				waitTables(c, time.Until(end), c.Nodes[0])
				waitTables(c, time.Until(end), c.Nodes[1:]...)
				time.Sleep(2 * time.Minute)
				for i := 1; i < 4; i++ {
					require.Equal(t, []string{"node-0 left, active", "table changed"}, diaries[i].read())
				}
				require.Zero(t, c.WaitAgreeAmong(c.Nodes[0]))
				c.Network.HealAll()
				require.LessOrEqual(t, c.WaitAgree(), clustertest.RejoinDetectionTime)
			})
		})
	}
}

// When two sides meet one sees the other first, and asks owners that take what
// they hold for good. No member reads anything older than what was acknowledged on
// its own side.
func TestReadsWhenSidesMeetAreNotOlder(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 5)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		owned := clustertest.KeysOf(c, 20, 0)
		keys, deleted := owned[:10:10], owned[10:]
		for _, key := range owned {
			require.NoError(t, all[1].Set(ctx, key, "before"))
		}
		for range 5 {
			for i := 1; i < 5; i++ {
				c.Network.Cut(c.Host(0), c.Host(i))
			}
			waitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
			for _, key := range keys {
				require.NoError(t, all[1].Set(ctx, key, "after"))
			}
			require.NoError(t, all[1].Delete(ctx, deleted...))
			c.Network.HealAll()
			for began := time.Now(); time.Since(began) < 2*time.Second; time.Sleep(time.Millisecond) {
				for i, cache := range all[1:] {
					v, ok, err := cache.Lookup(ctx, keys[i])
					require.NoError(t, err)
					require.Equal(t, "after", v, "%s at node %d, %v after the heal: %t", keys[i], i+1, time.Since(began), ok)
					v, ok, err = cache.Lookup(ctx, deleted[i])
					require.NoError(t, err)
					require.False(t, ok, "%s is %q at node %d, %v after the heal", deleted[i], v, i+1, time.Since(began))
				}
				keys, deleted = append(keys[1:], keys[0]), append(deleted[1:], deleted[0])
			}
			c.WaitAgree()
			for _, key := range owned {
				require.NoError(t, all[1].Set(ctx, key, "before"))
			}
		}
	})
}

// A split comes about link by link: an owner that has said that it is at a write,
// and waits for another one, is itself cut off from the writer then.
func TestWritesWhileASplitComesAbout(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 20, 2, 0)
		var wait sync.WaitGroup
		for _, i := range []int{2, 3, 4} {
			c.Network.Cut(c.Host(0), c.Host(i))
		}
		for _, key := range keys {
			wait.Go(func() {
				began := time.Now()
				if err := all[1].Set(t.Context(), key, "value"); err != nil || time.Since(began) > 3*time.Second {
					t.Errorf("Set took %v: %v", time.Since(began), err)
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
			wait.Go(func() {
				began := time.Now()
				if err := do(key); err != nil || time.Since(began) > 3*time.Second {
					t.Errorf("%s took %v: %v", name, time.Since(began), err)
				}
			})
		}
		time.Sleep(150 * time.Millisecond)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
		wait.Wait()
	})
}

// 1. What some members send does not arrive: the others lose them, write without
// them, and own what they own. 2. The links are whole again before the first have
// lost another: for them nothing was amiss. They get all the same what was written,
// and what was cleared: of some shards a Clear is all that the others have.
func TestWritesOfASideThatTheOthersDidNotMiss(t *testing.T) {
	for _, clears := range []bool{false, true} {
		t.Run(fmt.Sprint("clears: ", clears), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 5, func(i int, cfg *peercache.Config) {
					if i <= 1 {
						cfg.Heartbeat.Timeout = 9 * time.Second // they lose no member
					}
				})
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := append(clustertest.KeysOf(c, 40, 1, 0), clustertest.KeysOf(c, 40, 0, 1)...)
				for _, key := range keys {
					require.NoError(t, all[0].Set(t.Context(), key, "old"))
				}
				time.Sleep(time.Second)
				for _, i := range []int{2, 3, 4} {
					cutOff(c, func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(b, a) }, i, 0, 1)
				}
				waitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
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

// 1. A member owns a shard while another one is away. 2. That one is back and owns
// it again: later writes do not come to the first. 3. All owners vanish, and the
// first owns the shard once more. What it held then is older than what was
// acknowledged since, and is not served.
func TestWhoOwnsAShardAgainStartsEmpty(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		cutOff(c, (*peercachetest.Network).Cut, 1, 0, 2, 3)
		waitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2], c.Nodes[3])
		keys := clustertest.KeysOf(c, 40, 0, 2)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "old"))
		}
		c.Network.HealAll()
		time.Sleep(2 * time.Second)
		waitTables(c, 10*time.Second, c.Nodes...)
		time.Sleep(2 * time.Second) // node 2 is no former owner any more
		keys = slices.DeleteFunc(keys, func(key string) bool { return slices.Contains(clustertest.OwnersOf(c, key), 2) })
		require.NotEmpty(t, keys)
		for _, key := range keys {
			require.NoError(t, all[3].Set(t.Context(), key, "new"))
		}
		c.Vanish(0)
		c.Vanish(1)
		waitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
		for _, key := range keys {
			v, ok, err := all[2].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, ok, "%q is older than what was acknowledged", v)
		}
	})
}

// 1. Somebody sees a table in which a member owns a key, and brings it a write. 2. All
// see that others own it, who get the next write. 3. These vanish, and the member owns
// the key. What it has is older than what was acknowledged, and is not served.
func TestWhatCameByAnotherTableIsNotServedForLong(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		time.Sleep(2 * time.Second) // all are former owners until then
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
		waitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[2:]...)
		for _, key := range keys {
			for _, i := range []int{2, 3} {
				v, ok, err := all[i].Lookup(t.Context(), key)
				require.NoError(t, err)
				require.False(t, ok, "%q is older than what was acknowledged", v)
			}
		}
	})
}

// What was written on both sides of a split that lasts longer than deletions are
// remembered is there afterwards, whatever else was deleted on either side.
func TestWritesOfBothSidesOfALongSplit(t *testing.T) {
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
		cutOff(c, (*peercachetest.Network).Cut, 3, 0, 1, 2)
		waitTables(c, 2*clustertest.FailureDetectionTime, c.Nodes[:3]...)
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
