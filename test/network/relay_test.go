package network

import (
	"context"
	"fmt"
	"strings"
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

// rerouteTime is the longest that a call without a deadline may take after a
// link is cut. It is the heartbeat timeout plus one second.
const rerouteTime = 3 * time.Second

// A topology is a cluster size and a set of links to cut. All members can still
// reach each other, directly or through relays.
type topology struct {
	nodes int
	cut   func(c *peercachetest.Cluster)
}

// cutAllBut returns a topology of n nodes that keeps only the links for which
// linked(a, b) is true, where a < b.
func cutAllBut(n int, linked func(a, b int) bool) topology {
	return topology{n, func(c *peercachetest.Cluster) {
		for a := range n {
			for b := range a {
				if !linked(b, a) {
					c.Network.Cut(c.Host(a), c.Host(b))
				}
			}
		}
	}}
}

var topologies = map[string]topology{
	"both ways":              {3, func(c *peercachetest.Cluster) { c.Network.Cut(c.Host(0), c.Host(1)) }},
	"one way":                {3, func(c *peercachetest.Cluster) { c.Network.CutOneWay(c.Host(0), c.Host(1)) }},
	"one link of five nodes": {5, func(c *peercachetest.Cluster) { c.Network.Cut(c.Host(0), c.Host(1)) }},
	"star":                   cutAllBut(5, func(a, b int) bool { return a == 0 }),
	"bridge":                 cutAllBut(5, func(a, b int) bool { return a == 0 || (a < 3) == (b < 3) }),
	"ring of 4":              cutAllBut(4, func(a, b int) bool { return b-a == 1 || b-a == 3 }),
	"ring of 5":              cutAllBut(5, func(a, b int) bool { return b-a == 1 || b-a == 4 }),
	"chain":                  cutAllBut(4, func(a, b int) bool { return b-a == 1 }),
}

// TestCallsAreRelayedAroundCutLinks checks that in each topology every call
// succeeds within rerouteTime and every read returns the latest write.
func TestCallsAreRelayedAroundCutLinks(t *testing.T) {
	long.Medium(t)
	for name, top := range topologies {
		t.Run(name, func(t *testing.T) {
			if top.nodes > 3 && name != "ring of 5" {
				long.Test(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, top.nodes)
				caches := make([]*peercache.Cache[string], top.nodes)
				for i, n := range c.Nodes {
					var err error
					caches[i], err = peercache.New(n, "words", peercache.Options[string]{})
					require.NoError(t, err)
				}
				// This deadline is long enough to behave like no deadline.
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				for k := range 64 {
					assert.NoError(t, caches[0].Set(ctx, fmt.Sprint("key", k), "before"))
				}
				top.cut(c)
				start := time.Now()
				each := func(call func(i int, cache *peercache.Cache[string])) {
					var wg sync.WaitGroup
					for i, cache := range caches {
						wg.Go(func() { call(i, cache) })
					}
					wg.Wait()
				}
				for round := range 3 {
					each(func(i int, cache *peercache.Cache[string]) {
						var wg sync.WaitGroup
						for k := range 64 {
							key := fmt.Sprint("node", i, "key", k)
							wg.Go(func() {
								value := fmt.Sprint("round ", round)
								took := clustertest.Elapsed(func() {
									if k%2 == 0 {
										assert.NoError(t, cache.Set(ctx, key, value))
									} else {
										_, err := cache.Update(ctx, key, func(string, bool) (string, error) {
											return value, nil
										})
										assert.NoError(t, err)
									}
								})
								assert.LessOrEqual(t, took, rerouteTime, "write of %s", key)
								for j := range caches {
									took := clustertest.Elapsed(func() {
										got, err := caches[j].Get(ctx, key)
										assert.NoError(t, err)
										assert.Equal(t, value, got)
									})
									assert.LessOrEqual(t, took, rerouteTime, "read of %s", key)
								}
							})
						}
						wg.Wait()
					})
				}
				each(func(i int, cache *peercache.Cache[string]) {
					key := fmt.Sprint("node", i, "key1")
					assert.NoError(t, cache.Delete(ctx, key))
					assert.NoError(t, cache.SetMany(ctx, map[string]string{key: "again", key + "b": "x"}))
					for j := range caches {
						got, err := caches[j].GetMany(ctx, []string{key, key + "b"})
						assert.NoError(t, err)
						assert.Equal(t, map[string]string{key: "again", key + "b": "x"}, got)
					}
				})
				assert.NoError(t, caches[1].Clear(ctx))
				for j := range caches {
					_, err := caches[j].Get(ctx, "key1")
					assert.ErrorIs(t, err, peercache.ErrNotFound)
				}
				assert.LessOrEqual(t, time.Since(start), 10*rerouteTime)
				for _, n := range c.Nodes {
					assert.Len(
						t,
						n.Members(),
						top.nodes,
						"a member was removed although it is reachable through a relay",
					)
				}
				c.Network.HealAll()
				c.WaitAgree()
				time.Sleep(5 * time.Second)
				for _, n := range c.Nodes {
					for _, p := range n.Stats().Peers {
						assert.Empty(t, p.Via, "requests should use the direct link again")
					}
				}
			})
		})
	}
}

// TestResettingLinkLosesNoWrites checks that connection resets on one link do
// not make a member appear dead while other members can reach it. Acknowledged
// writes must reach all owners, and no read may be stale.
func TestResettingLinkLosesNoWrites(t *testing.T) {
	long.Medium(t)
	for _, delay := range []time.Duration{30 * time.Millisecond, 0, 70 * time.Millisecond} {
		if !long.FullScale() && delay != 30*time.Millisecond {
			continue
		}
		t.Run(fmt.Sprint("delay ", delay), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { resetOneLink(t, delay) })
		})
	}
}

func resetOneLink(t *testing.T, delay time.Duration) {
	c := peercachetest.NewCluster(t, 3)
	c.Network.DelayAll(delay)
	time.Sleep(5 * time.Second)
	caches := make([]*peercache.Cache[string], 3)
	for i, n := range c.Nodes {
		var err error
		caches[i], err = peercache.New(n, "words", peercache.Options[string]{})
		require.NoError(t, err)
	}
	c.Network.Resets(c.Host(0), c.Host(1), true)
	for round := range 20 {
		for k := range 48 {
			key := fmt.Sprint("key", k)
			value := fmt.Sprint("round ", round)
			writer := caches[k%3]
			if k%5 == 0 && round%2 == 1 {
				took := clustertest.Elapsed(func() { assert.NoError(t, writer.Delete(t.Context(), key)) })
				require.LessOrEqual(t, took, rerouteTime)
				for i, reader := range caches {
					_, err := reader.Get(t.Context(), key)
					require.ErrorIs(t, err, peercache.ErrNotFound, "deleted by %d, read by %d", k%3, i)
				}
				continue
			}
			took := clustertest.Elapsed(func() { assert.NoError(t, writer.Set(t.Context(), key, value)) })
			require.LessOrEqual(t, took, rerouteTime)
			for i, reader := range caches {
				got, err := reader.Get(t.Context(), key)
				assert.NoError(t, err)
				assert.Equal(t, value, got, "written by %d, read by %d", k%3, i)
			}
			for _, n := range c.Nodes {
				require.Len(t, n.Members(), 3)
			}
		}
		time.Sleep(time.Second)
	}
	c.Network.Resets(c.Host(0), c.Host(1), false)
	time.Sleep(5 * time.Second)
	for _, n := range c.Nodes {
		for _, p := range n.Stats().Peers {
			require.Empty(t, p.Via)
		}
	}
}

// TestStaleRefusalsDoNotProveDeath covers this race:
//
//  1. One of a member's links resets all connections, and then heals.
//  2. The member's other link immediately starts to reset connections.
//  3. Both peers have now seen a refused connection, but never at the same
//     time.
//
// The member must not be treated as dead, and must receive all acknowledged
// writes.
func TestStaleRefusalsDoNotProveDeath(t *testing.T) {
	long.Medium(t)
	for delay := time.Duration(0); delay <= 200*time.Millisecond; delay += 20 * time.Millisecond {
		t.Run(delay.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(time.Millisecond)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				c.Network.Resets(c.Host(1), c.Host(2), true)
				time.Sleep(4500 * time.Millisecond)
				c.Network.Resets(c.Host(1), c.Host(2), false)
				time.Sleep(delay)
				c.Network.Resets(c.Host(0), c.Host(1), true)
				for _, key := range clustertest.KeysOf(c, 5, 2, 1) {
					require.NoError(t, all[2].Set(t.Context(), key, "new"))
					got, err := all[1].Get(t.Context(), key)
					require.NoError(t, err)
					require.Equal(t, "new", got)
				}
			})
		})
	}
}

// TestMemberRefusingInboundIsNotSkipped covers a member that refuses inbound
// connections but still makes outbound ones. It is alive, so writes must not be
// acknowledged without it.
func TestMemberRefusingInboundIsNotSkipped(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := make([]*peercache.Cache[string], 3)
		for i, n := range c.Nodes {
			var err error
			caches[i], err = peercache.New(n, "words", peercache.Options[string]{})
			require.NoError(t, err)
		}
		c.Network.Refuse(c.Host(1), true)
		c.Network.Reset(c.Host(0), c.Host(1))
		c.Network.Reset(c.Host(2), c.Host(1))
		// Give node 1 time to reopen its outbound connections.
		time.Sleep(100 * time.Millisecond)
		var wg sync.WaitGroup
		for k := range 64 {
			wg.Go(func() {
				key := fmt.Sprint("key", k)
				took := clustertest.Elapsed(func() { assert.NoError(t, caches[0].Set(t.Context(), key, "v")) })
				assert.LessOrEqual(t, took, rerouteTime)
				got, err := caches[1].Get(t.Context(), key)
				assert.NoError(t, err)
				assert.Equal(t, "v", got)
			})
		}
		wg.Wait()
		time.Sleep(10 * time.Second)
		require.True(t, clustertest.Agreed(c.Nodes...))
	})
}

// TestWritesContinueWhenOnlyLinkIsCut cuts the link of a two-node cluster.
// There is no third member to relay or to probe, so each node must continue to
// accept writes alone after the failure timeout.
func TestWritesContinueWhenOnlyLinkIsCut(t *testing.T) {
	for name, cut := range map[string]func(nw *peercachetest.Network, a, b string){
		"one way":   func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(a, b) },
		"both ways": (*peercachetest.Network).Cut,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				cut(c.Network, c.Host(0), c.Host(1))
				var wg sync.WaitGroup
				for i, n := range c.Nodes {
					cache, err := peercache.New(n, "words", peercache.Options[string]{})
					assert.NoError(t, err)
					for k := range 16 {
						wg.Go(func() {
							key := fmt.Sprint(i, "key", k)
							took := clustertest.Elapsed(func() {
								assert.NoError(t, cache.Set(context.Background(), key, "v"))
							})
							assert.LessOrEqual(t, took, rerouteTime)
							took = clustertest.Elapsed(func() {
								_, err := cache.Update(context.Background(), key, func(string, bool) (string, error) {
									return "w", nil
								})
								assert.NoError(t, err)
							})
							assert.LessOrEqual(t, took, rerouteTime)
							took = clustertest.Elapsed(func() {
								assert.NoError(t, cache.Set(context.Background(), key, "x"))
							})
							assert.LessOrEqual(t, took, rerouteTime)
						})
					}
				}
				wg.Wait()
			})
		})
	}
}

// TestCutLinksRemoveNoMember checks that no member is declared dead as long as
// gossip can reach it over some path.
func TestCutLinksRemoveNoMember(t *testing.T) {
	long.Scale(t)
	const duration = 5 * time.Minute
	for name, top := range map[string]topology{
		"bridge of 13": cutAllBut(13, func(a, b int) bool { return a == 0 || (a < 6) == (b < 6) }),
		"ring of 5":    topologies["ring of 5"],
		"chain":        topologies["chain"],
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, eventLogs := clustertest.NewClusterWithEventLogs(t, top.nodes)
				top.cut(c)
				time.Sleep(duration)
				for i := range eventLogs {
					assert.Empty(t, eventLogs[i].Drain(), "node %d", i)
				}
				c.Network.HealAll()
				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgree())
			})
		})
	}
}

// TestCutRelayLinkRemovesNoMember cuts a link on the relay path between two
// members shortly after their direct link has healed. They must switch back to
// the direct link before either declares the other dead.
func TestCutRelayLinkRemovesNoMember(t *testing.T) {
	long.Test(t)
	for _, one := range []bool{true, false} {
		for healedFor := time.Duration(0); healedFor < 1500*time.Millisecond; healedFor += 150 * time.Millisecond {
			t.Run(fmt.Sprint("one way ", one, ", healed for ", healedFor), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c, eventLogs := clustertest.NewClusterWithEventLogs(t, 3)
					cut := (*peercachetest.Network).Cut
					if one {
						cut = (*peercachetest.Network).CutOneWay
					}
					cut(c.Network, c.Host(0), c.Host(1))
					time.Sleep(10 * time.Second)
					c.Network.HealAll()
					time.Sleep(healedFor)
					cut(c.Network, c.Host(2), c.Host(1))
					time.Sleep(10 * time.Second)
					for i := range eventLogs {
						assert.Empty(t, eventLogs[i].Drain(), "node %d", i)
					}
				})
			})
		}
	}
}

// TestRelayDeathRemovesNoOtherMember kills the relay between two members whose
// direct link is cut or has only just healed. Neither member may declare the
// other dead.
func TestRelayDeathRemovesNoOtherMember(t *testing.T) {
	long.Test(t)
	for _, timeout := range []time.Duration{500 * time.Millisecond, 2 * time.Second} {
		for _, healedFor := range []time.Duration{-1, 0, timeout / 4} {
			t.Run(fmt.Sprint("timeout ", timeout, ", healed for ", healedFor), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c, eventLogs := clustertest.NewClusterWithEventLogs(t, 4, func(_ int, cfg *peercache.Config) {
						cfg.Heartbeat = peercache.Heartbeat{Interval: timeout / 10, Timeout: timeout}
					})
					c.Network.Cut(c.Host(0), c.Host(1))
					time.Sleep(5 * timeout)
					between := 2
					for _, p := range c.Nodes[0].Stats().Peers {
						if p.Via == c.Nodes[3].Self().Name {
							between = 3
						}
					}
					if healedFor >= 0 {
						c.Network.HealAll()
						time.Sleep(healedFor)
					}
					c.Vanish(between)
					time.Sleep(10 * timeout)
					for i := range eventLogs {
						if i != between {
							assert.Equal(
								t,
								[]string{c.Nodes[between].Self().Name + " left, active", "table changed"},
								eventLogs[i].Drain(),
								"node %d",
								i,
							)
						}
					}
				})
			})
		}
	}
}

// TestRelayDeathAfterPauseRemovesNoOtherMember is like
// TestRelayDeathRemovesNoOtherMember, but the members use the relay to reach a
// node that was briefly paused.
func TestRelayDeathAfterPauseRemovesNoOtherMember(t *testing.T) {
	long.Test(t)
	for _, timeout := range []time.Duration{500 * time.Millisecond, 2 * time.Second} {
		for _, part := range []time.Duration{2, 4, 6, 8} {
			t.Run(fmt.Sprint("timeout ", timeout, ", after ", part*timeout/10), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c, eventLogs := clustertest.NewClusterWithEventLogs(t, 4, func(_ int, cfg *peercache.Config) {
						cfg.Heartbeat = peercache.Heartbeat{Interval: timeout / 10, Timeout: timeout}
					})
					c.Network.DelayAll(5 * time.Millisecond)
					c.Pause(3)
					time.Sleep(timeout * 7 / 10)
					c.Resume(3)
					time.Sleep(part * timeout / 10)
					for i := range eventLogs {
						eventLogs[i].Drain()
					}
					c.Vanish(1)
					time.Sleep(10 * timeout)
					for _, i := range []int{0, 2, 3} {
						for _, line := range eventLogs[i].Drain() {
							if strings.Contains(line, "left") {
								assert.Contains(t, line, "node-1", "%d", i)
							}
						}
					}
				})
			})
		}
	}
}

// TestHealedLinkIsUsedWhenRelayFails cuts a node's link to a key's replica,
// which was also its relay to the primary. The direct link to the primary has
// just healed, so the node must read the key over that link instead of loading
// it.
func TestHealedLinkIsUsedWhenRelayFails(t *testing.T) {
	long.Medium(t)
	for healedFor := 100 * time.Millisecond; healedFor < time.Second; healedFor += 100 * time.Millisecond {
		t.Run(fmt.Sprint("healed for ", healedFor), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(5 * time.Millisecond)
				all := clustertest.NewCaches(
					t,
					c,
					peercache.Options[string]{
						Load: func(context.Context, string) (string, error) { return "loaded", nil },
					},
				)
				key := clustertest.KeyOf(c, 0, 1)
				c.Network.Cut(c.Host(0), c.Host(2))
				time.Sleep(3 * time.Second)
				require.NoError(t, all[0].Set(t.Context(), key, "written"))
				c.Network.Heal(c.Host(0), c.Host(2))
				time.Sleep(healedFor)
				c.Network.CutOneWay(c.Host(2), c.Host(1))
				v, err := all[2].Get(t.Context(), key)
				require.NoError(t, err)
				require.Equal(t, "written", v)
			})
		})
	}
}
