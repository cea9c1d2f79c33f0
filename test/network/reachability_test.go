package network

import (
	"context"
	"errors"
	"fmt"
	"slices"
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

// ownerCutTopologies lists link failures that separate node 1 from nodes 0 and 2.
// Node 1 can still reach both nodes through one or more relays.
var ownerCutTopologies = map[string]topology{
	"both ways": {4, func(c *peercachetest.Cluster) {
		clustertest.FailLinks(c, (*peercachetest.Network).Cut, 1, 0, 2)
	}},
	"toward owners": {4, func(c *peercachetest.Cluster) {
		clustertest.FailLinks(c, (*peercachetest.Network).CutOneWay, 1, 0, 2)
	}},
	"one link cut toward caller": {4, func(c *peercachetest.Cluster) {
		c.Network.Cut(c.Host(1), c.Host(2))
		c.Network.CutOneWay(c.Host(0), c.Host(1))
	}},
	"connection resets": {4, func(c *peercachetest.Cluster) { clustertest.FailLinks(c, resetConns, 1, 0, 2) }},
	"mixed": {4, func(c *peercachetest.Cluster) {
		clustertest.FailLinks(c, resetConns, 1, 0)
		clustertest.FailLinks(c, (*peercachetest.Network).Cut, 1, 2)
	}},
	"two relays": cutAllBut(5, func(a, b int) bool {
		return !(a == 0 && b == 1) && !(a == 0 && b == 4) && !(a == 1 && b < 4) && !(a == 2 && b == 4)
	}),
	"chain": cutAllBut(5, func(a, b int) bool {
		return (a == 0 && b == 2) || (a == 2 && b == 3) || (a == 3 && b == 4) || (a == 1 && b == 4)
	}),
}

func resetConns(nw *peercachetest.Network, a, b string) { nw.Resets(a, b, true) }

// TestReadsWaitForRelayToOwners checks that a node with no direct link to any
// owner of a key reads the stored value through a relay instead of loading the
// key itself.
func TestReadsWaitForRelayToOwners(t *testing.T) {
	long.Test(t)
	for name, top := range ownerCutTopologies {
		for _, delay := range []time.Duration{0, 5 * time.Millisecond, 20 * time.Millisecond} {
			t.Run(fmt.Sprint(name, ", delay ", delay), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					ctx := t.Context()
					src := new(clustertest.Source)
					c := peercachetest.NewCluster(t, top.nodes)
					c.Network.DelayAll(delay)
					time.Sleep(5 * time.Second)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
					keys := append(clustertest.KeysOf(c, 4, 0, 2), clustertest.KeysOf(c, 4, 2, 0)...)
					for _, key := range keys {
						require.NoError(t, all[3].Set(ctx, key, "written"))
					}
					top.cut(c)
					var wg sync.WaitGroup
					for i, key := range keys {
						wg.Go(func() {
							took := clustertest.Elapsed(func() { assertRead(t, all[1], i, key, "written") })
							assert.LessOrEqual(t, took, rerouteTime)
						})
					}
					wg.Wait()
					assert.Zero(
						t,
						src.Calls.Load(),
						"keys were loaded although the owners are reachable through a relay",
					)
				})
			})
		}
	}
}

// assertRead checks that key has the value want. The method argument selects
// Get, GetMany, Lookup or LookupEntry.
func assertRead(t *testing.T, cache *peercache.Cache[string], method int, key, want string) {
	var got string
	var err error
	ctx := context.Background()
	switch method % 4 {
	case 0:
		got, err = cache.Get(ctx, key)
	case 1:
		var all map[string]string
		all, err = cache.GetMany(ctx, []string{key})
		got = all[key]
	case 2:
		got, _, err = cache.Lookup(ctx, key)
	case 3:
		var e peercache.Entry[string]
		e, _, err = cache.LookupEntry(ctx, key)
		got = e.Value
	}
	assert.NoError(t, err)
	assert.Equal(t, want, got, "read method %d", method%4)
}

// TestReplicaCutOffFromPrimaryDoesNotLoad checks that a replica that has lost
// its link to the primary does not load keys itself while the primary is
// reachable through a relay. Each key must be loaded exactly once.
func TestReplicaCutOffFromPrimaryDoesNotLoad(t *testing.T) {
	long.Medium(t)
	for name, caller := range map[string]int{"read on replica": 2, "read on non-owner": 1} {
		for _, loads := range []bool{true, false} {
			t.Run(fmt.Sprint(name, ", preloaded ", loads), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					src := new(clustertest.Source)
					c := peercachetest.NewCluster(t, 4)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
					keys := clustertest.KeysOf(c, 4, 0, 2)
					clustertest.FailLinks(c, (*peercachetest.Network).Cut, 0, 1, 2)
					var wg sync.WaitGroup
					for _, key := range keys {
						wg.Go(func() {
							if loads {
								clustertest.GetAll(t, 1, key, "value of "+key, all[3])
							}
							took := clustertest.Elapsed(func() {
								clustertest.GetAll(t, 5, key, "value of "+key, all[caller])
							})
							assert.LessOrEqual(t, took, rerouteTime)
							clustertest.GetAll(t, 1, key, "value of "+key, all[3])
						})
					}
					wg.Wait()
					assert.EqualValues(t, len(keys), src.Calls.Load())
				})
			})
		}
	}
}

// TestFallbackLoadWhenOwnersAreUnreachable checks that a node promptly loads a
// key itself if no member can reach the key's owners. Only the first read waits
// for the search for a relay.
func TestFallbackLoadWhenOwnersAreUnreachable(t *testing.T) {
	long.Medium(t)
	kill := func(c *peercachetest.Cluster) { c.Kill(0); c.Kill(2) }
	vanish := func(c *peercachetest.Cluster) { c.Vanish(0); c.Vanish(2) }
	alone := func(c *peercachetest.Cluster) {
		c.Network.Partition(c.Hosts(1), slices.Delete(c.Hosts(clustertest.UpTo(len(c.Nodes))...), 1, 2))
	}
	tests := map[string]struct {
		nodes         int
		fault         func(c *peercachetest.Cluster)
		first, second time.Duration // maximum latency of the first read and of later reads
	}{
		"killed":           {5, kill, 50 * time.Millisecond, 50 * time.Millisecond},
		"vanished":         {5, vanish, 850 * time.Millisecond, 600 * time.Millisecond},
		"cut off from all": {5, alone, 850 * time.Millisecond, 600 * time.Millisecond},
		"three, killed":    {3, kill, 50 * time.Millisecond, 50 * time.Millisecond},
		"three, vanished":  {3, vanish, 850 * time.Millisecond, 600 * time.Millisecond},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := new(clustertest.Source)
				c := peercachetest.NewCluster(t, test.nodes)
				time.Sleep(5 * time.Second)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				keys := clustertest.KeysOf(c, 8, 0, 2)
				test.fault(c)
				start := time.Now()
				for _, key := range keys {
					limit := test.second
					if key == keys[0] {
						limit = test.first
					}
					views := c.Nodes[1].Stats().Views
					took := clustertest.Elapsed(func() { clustertest.RequireAll(t, key, "value of "+key, all[1]) })
					if c.Nodes[1].Stats().Views != views {
						// The key has got a new owner during the read, so the read has
						// started over instead of loading the key here.
						limit *= 2
					}
					t.Log("after", time.Since(start), "a read took", took)
					assert.LessOrEqual(t, took, limit)
				}
				assert.EqualValues(t, len(keys), src.Calls.Load())
			})
		})
	}
}

// TestReadsContinueInPartitionedTwoNodeCluster checks that a member of a
// two-node cluster falls back to local loads quickly when its only link is cut,
// since there is no relay to try.
func TestReadsContinueInPartitionedTwoNodeCluster(t *testing.T) {
	for name, cut := range map[string]func(nw *peercachetest.Network, a, b string){
		"one way":   func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(a, b) },
		"both ways": (*peercachetest.Network).Cut,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := new(clustertest.Source)
				c := peercachetest.NewCluster(t, 2)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				cut(c.Network, c.Host(0), c.Host(1))
				for i, cache := range all {
					for _, key := range clustertest.KeysOf(c, 3, 1-i, i) {
						took := clustertest.Elapsed(func() { clustertest.RequireAll(t, key, "value of "+key, cache) })
						t.Log("a read took", took)
						assert.LessOrEqual(t, took, 350*time.Millisecond)
					}
				}
			})
		})
	}
}

// TestRemovedMemberIsUnreachable checks that a node does not search for a relay
// to a member that is no longer in its view.
func TestRemovedMemberIsUnreachable(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		lost := c.Nodes[2].Self()
		c.Vanish(2)
		time.Sleep(4 * time.Second)
		start := time.Now()
		require.False(t, clustertest.InternalsOf(c.Nodes[0]).Reachable(t.Context(), lost))
		require.Zero(t, time.Since(start))
	})
}

// TestLoadIsDelegatedThroughRelay checks that a primary without a loader
// delegates the load to the requester, even if the request arrived through a
// relay or the primary has not opened the cache.
func TestLoadIsDelegatedThroughRelay(t *testing.T) {
	long.Test(t)
	for name, cut := range map[string]func(nw *peercachetest.Network, a, b string){
		"both ways":         (*peercachetest.Network).Cut,
		"toward owners":     (*peercachetest.Network).CutOneWay,
		"from owners":       func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(b, a) },
		"connection resets": resetConns,
	} {
		for _, owners := range []int{0, 2} {
			for _, delay := range []time.Duration{0, 30 * time.Millisecond, 120 * time.Millisecond} {
				bare := delay > 0
				t.Run(fmt.Sprint(name, ", primary ", owners, ", delay ", delay), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						src := new(clustertest.Source)
						c := peercachetest.NewCluster(t, 4)
						c.Network.DelayAll(delay)
						if !bare {
							clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
							clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{})
						}
						only := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{Load: src.Load})
						keys := clustertest.KeysOf(c, 6, owners, 2-owners)
						time.Sleep(5 * time.Second)
						clustertest.FailLinks(c, cut, 1, 0)
						for round := range 2 {
							var wg sync.WaitGroup
							for _, key := range keys {
								wg.Go(func() {
									took := clustertest.Elapsed(func() {
										clustertest.GetAll(t, 5, key, "value of "+key, only)
									})
									assert.LessOrEqual(
										t,
										took,
										rerouteTime+4*delay,
										"the delegation and its result should go through a relay",
									)
								})
							}
							wg.Wait()
							assert.EqualValues(t, len(keys), src.Calls.Load(), "round %d", round)
						}
					})
				})
			}
		}
	}
}

// TestDelegationIsRetriedThroughRelay cuts the link from a primary to a waiting
// member just before the primary delegates a load to that member. The member
// must repeat its request through a relay and then run the load.
func TestDelegationIsRetriedThroughRelay(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		hangs := clustertest.NewCache(
			t,
			c.Nodes[1],
			peercache.Options[string]{Load: func(ctx context.Context, _ string) (string, error) {
				<-ctx.Done()
				return "", ctx.Err()
			}},
		)
		src := new(clustertest.Source)
		waits := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: src.Load})
		key := clustertest.KeyOf(c, 0, 3)
		time.Sleep(time.Second)
		first, leave := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			_, err := hangs.Get(first, key)
			assert.ErrorIs(t, err, context.Canceled)
		})
		time.Sleep(100 * time.Millisecond)
		var cutAt time.Time
		wg.Go(func() {
			v, err := waits.Get(t.Context(), key)
			assert.NoError(t, err)
			assert.Equal(t, "value of "+key, v)
			assert.LessOrEqual(t, time.Since(cutAt), rerouteTime)
		})
		time.Sleep(100 * time.Millisecond)
		c.Network.CutOneWay(c.Host(0), c.Host(2))
		cutAt = time.Now()
		leave()
		wg.Wait()
		assert.EqualValues(t, 1, src.Calls.Load())
	})
}

// TestLoadIsNotDelegatedTwice has several members that are cut off from a
// primary without a loader send their requests to the replica. The load must be
// delegated only once.
func TestLoadIsNotDelegatedTwice(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		c.Network.DelayAll(100 * time.Millisecond)
		src := &clustertest.Source{Delay: 2 * time.Second}
		var loaders []*peercache.Cache[string]
		for _, n := range c.Nodes[1:] {
			loaders = append(loaders, clustertest.NewCache(t, n, peercache.Options[string]{Load: src.Load}))
		}
		key := clustertest.KeyOf(c, 0, 1)
		time.Sleep(5 * time.Second)
		c.Network.Cut(c.Host(0), c.Host(2))
		c.Network.Cut(c.Host(0), c.Host(3))
		var wg sync.WaitGroup
		for _, cache := range loaders {
			wg.Go(func() { clustertest.GetAll(t, 1, key, "value of "+key, cache) })
		}
		wg.Wait()
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, src.Calls.Load())
	})
}

// TestDelegatedResultIsResentAfterReset resets both connections to the primary,
// one after the other, while the large result of a delegated load is being
// sent. The Get must still succeed.
func TestDelegatedResultIsResentAfterReset(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		large := string(make([]byte, 4<<20))
		loader := clustertest.NewCache(
			t,
			c.Nodes[2],
			peercache.Options[string]{Load: func(context.Context, string) (string, error) { return large, nil }},
		)
		key := clustertest.KeyOf(c, 0, 1)
		time.Sleep(time.Second)
		c.Network.RateAll(4 << 20)
		to := clustertest.InternalsOf(c.Nodes[2]).Peers.Find(clustertest.InternalsOf(c.Nodes[0]).Local.Incarnation)
		time.AfterFunc(300*time.Millisecond, func() { to.Calls.Live.Load().Abort(errors.New("reset")) })
		time.AfterFunc(600*time.Millisecond, func() { to.Bulk.Live.Load().Abort(errors.New("reset")) })
		start := time.Now()
		v, err := loader.Get(t.Context(), key)
		require.NoError(t, err)
		require.Len(t, v, len(large))
		require.Less(t, time.Since(start), 5*time.Second)
	})
}
