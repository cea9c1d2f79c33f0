package test

import (
	"context"
	"errors"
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

// parted are ways to keep node 1 from nodes 0 and 2, with other members that reach
// them: node 3 directly, or further ones through node 3.
var parted = map[string]topology{
	"both ways": {4, func(c *peercachetest.Cluster) { cutOff(c, (*peercachetest.Network).Cut, 1, 0, 2) }},
	"to owners": {4, func(c *peercachetest.Cluster) { cutOff(c, (*peercachetest.Network).CutOneWay, 1, 0, 2) }},
	"one to us": {4, func(c *peercachetest.Cluster) {
		c.Network.Cut(c.Host(1), c.Host(2))
		c.Network.CutOneWay(c.Host(0), c.Host(1))
	}},
	"by resets": {4, func(c *peercachetest.Cluster) { cutOff(c, resets, 1, 0, 2) }},
	"mixed":     {4, func(c *peercachetest.Cluster) { cutOff(c, resets, 1, 0); cutOff(c, (*peercachetest.Network).Cut, 1, 2) }},
	"two relays": cutAllBut(5, func(a, b int) bool {
		return !(a == 0 && b == 1) && !(a == 0 && b == 4) && !(a == 1 && b < 4) && !(a == 2 && b == 4)
	}),
	"chain": cutAllBut(5, func(a, b int) bool {
		return a == 0 && b == 2 || a == 2 && b == 3 || a == 3 && b == 4 || a == 1 && b == 4
	}),
}

func resets(nw *peercachetest.Network, a, b string) { nw.Resets(a, b, true) }

// cutOff does something to the links between one node and others.
func cutOff(c *peercachetest.Cluster, fault func(nw *peercachetest.Network, a, b string), one int, others ...int) {
	for _, other := range others {
		fault(c.Network, c.Host(one), c.Host(other))
	}
}

// A node that is cut off from all owners of a key, which others reach, reads what is
// written, and loads nothing in their place.
func TestReadsWaitForAWayToTheOwners(t *testing.T) {
	long.Test(t)
	for name, top := range parted {
		for _, delay := range []time.Duration{0, 5 * time.Millisecond, 20 * time.Millisecond} {
			t.Run(fmt.Sprint(name, ", delay ", delay), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					ctx, src := t.Context(), new(clustertest.Source)
					c := peercachetest.NewCluster(t, top.nodes)
					c.Network.DelayAll(delay)
					time.Sleep(5 * time.Second)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
					keys := append(clustertest.KeysOf(c, 4, 0, 2), clustertest.KeysOf(c, 4, 2, 0)...)
					for _, key := range keys {
						require.NoError(t, all[3].Set(ctx, key, "written"))
					}
					top.cut(c)
					var wait sync.WaitGroup
					for i, key := range keys {
						wait.Go(func() {
							took := timed(func() { readsAs(t, all[1], i, key, "written") })
							assert.LessOrEqual(t, took, settled)
						})
					}
					wait.Wait()
					assert.Zero(t, src.Calls.Load(), "loaded though others reach the owners")
				})
			})
		}
	}
}

// readsAs reads a key in one of the ways that there are.
func readsAs(t *testing.T, cache *peercache.Cache[string], way int, key, want string) {
	var got string
	var err error
	switch ctx := context.Background(); way % 4 {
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
	assert.Equal(t, want, got, "way %d", way%4)
}

// An owner whose link to the first one is cut loads nothing in its place that others
// reach: what that has loaded is read there as well, and no member loads it again.
func TestOwnerThatIsCutOffFromTheFirstLoadsNothing(t *testing.T) {
	for name, asker := range map[string]int{"the owner asks": 2, "another one asks": 1} {
		for _, loads := range []bool{true, false} {
			t.Run(fmt.Sprint(name, ", first ", loads), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					src := new(clustertest.Source)
					c := peercachetest.NewCluster(t, 4)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
					keys := clustertest.KeysOf(c, 4, 0, 2)
					cutOff(c, (*peercachetest.Network).Cut, 0, 1, 2)
					var wait sync.WaitGroup
					for _, key := range keys {
						wait.Go(func() {
							if loads {
								clustertest.GetAll(t, 1, key, "value of "+key, all[3])
							}
							took := timed(func() { clustertest.GetAll(t, 5, key, "value of "+key, all[asker]) })
							assert.LessOrEqual(t, took, settled)
							clustertest.GetAll(t, 1, key, "value of "+key, all[3])
						})
					}
					wait.Wait()
					assert.EqualValues(t, len(keys), src.Calls.Load())
				})
			})
		}
	}
}

// Where no member reaches the owners of a key, it is loaded without them, and soon.
func TestReadsGoOnWhenNobodyReachesTheOwners(t *testing.T) {
	kill := func(c *peercachetest.Cluster) { c.Kill(0); c.Kill(2) }
	vanish := func(c *peercachetest.Cluster) { c.Vanish(0); c.Vanish(2) }
	alone := func(c *peercachetest.Cluster) { c.Network.Partition([]string{c.Host(1)}) }
	tests := map[string]struct {
		nodes         int
		strike        func(c *peercachetest.Cluster)
		first, second time.Duration // how long reads may take, at first and later
	}{
		"killed":           {5, kill, 50 * time.Millisecond, 50 * time.Millisecond},
		"vanished":         {5, vanish, 850 * time.Millisecond, 850 * time.Millisecond},
		"cut off from all": {5, alone, 850 * time.Millisecond, 850 * time.Millisecond},
		"three, killed":    {3, kill, 50 * time.Millisecond, 50 * time.Millisecond},
		"three, vanished":  {3, vanish, 850 * time.Millisecond, 850 * time.Millisecond},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				src := new(clustertest.Source)
				c := peercachetest.NewCluster(t, test.nodes)
				time.Sleep(5 * time.Second)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
				keys := clustertest.KeysOf(c, 8, 0, 2)
				test.strike(c)
				began := time.Now()
				for _, key := range keys {
					most := test.second
					if key == keys[0] {
						most = test.first
					}
					took := timed(func() { clustertest.RequireAll(t, key, "value of "+key, all[1]) })
					t.Log("after", time.Since(began), "a read took", took)
					assert.LessOrEqual(t, took, most)
				}
				assert.EqualValues(t, len(keys), src.Calls.Load())
			})
		})
	}
}

// One of two members that do not reach each other goes on alone at once.
func TestReadsOfTwoMembersThatAreParted(t *testing.T) {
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
						took := timed(func() { clustertest.RequireAll(t, key, "value of "+key, cache) })
						t.Log("a read took", took)
						assert.LessOrEqual(t, took, 350*time.Millisecond)
					}
				}
			})
		})
	}
}

// No way is looked for to one that is in the view no more.
func TestLostMemberIsReachedByNobody(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		lost := c.Nodes[2].Self()
		c.Vanish(2)
		time.Sleep(4 * time.Second)
		began := time.Now()
		require.False(t, clustertest.InternalsOf(c.Nodes[0]).Reachable(t.Context(), lost))
		require.Zero(t, time.Since(began))
	})
}

// A load is lent to who asks for it, whichever way its request takes to the first
// owner, by owners that have no loader, or not even the cache.
func TestLoadIsLentAroundLinksThatAreCut(t *testing.T) {
	long.Test(t)
	for name, cut := range map[string]func(nw *peercachetest.Network, a, b string){
		"both ways":  (*peercachetest.Network).Cut,
		"to owners":  (*peercachetest.Network).CutOneWay,
		"from there": func(nw *peercachetest.Network, a, b string) { nw.CutOneWay(b, a) },
		"by resets":  resets,
	} {
		for _, owners := range []int{0, 2} {
			for _, delay := range []time.Duration{0, 30 * time.Millisecond, 120 * time.Millisecond} {
				bare := delay > 0
				t.Run(fmt.Sprint(name, ", first owner ", owners, ", delay ", delay), func(t *testing.T) {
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
						cutOff(c, cut, 1, 0)
						for round := range 2 {
							var wait sync.WaitGroup
							for _, key := range keys {
								wait.Go(func() {
									took := timed(func() { clustertest.GetAll(t, 5, key, "value of "+key, only) })
									assert.LessOrEqual(t, took, settled+4*delay, "the load is lent, and brought back, through another member")
								})
							}
							wait.Wait()
							assert.EqualValues(t, len(keys), src.Calls.Load(), "round %d", round)
						}
					})
				})
			}
		}
	}
}

// TestLoadIsLentAgain: an owner without a loader lends a load to a member that waits, when the link from the owner has
// just been cut. The member asks again through another one, and is lent it then.
func TestLoadIsLentAgain(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		hangs := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{Load: func(ctx context.Context, _ string) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		}})
		src := new(clustertest.Source)
		waits := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: src.Load})
		key := clustertest.KeyOf(c, 0, 3)
		time.Sleep(time.Second)
		first, leave := context.WithCancel(t.Context())
		var wait sync.WaitGroup
		wait.Go(func() {
			_, err := hangs.Get(first, key)
			assert.ErrorIs(t, err, context.Canceled)
		})
		time.Sleep(100 * time.Millisecond)
		var lent time.Time
		wait.Go(func() {
			v, err := waits.Get(t.Context(), key)
			assert.NoError(t, err)
			assert.Equal(t, "value of "+key, v)
			assert.LessOrEqual(t, time.Since(lent), settled)
		})
		time.Sleep(100 * time.Millisecond)
		c.Network.CutOneWay(c.Host(0), c.Host(2))
		lent = time.Now()
		leave()
		wait.Wait()
		assert.EqualValues(t, 1, src.Calls.Load())
	})
}

// TestLoadIsNotLentTwice: members that are cut off from the first owner of a key, which has no loader, ask the second one.
// That one has a load lent for the first of them, and none for the others.
func TestLoadIsNotLentTwice(t *testing.T) {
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
		var wait sync.WaitGroup
		for _, cache := range loaders {
			wait.Go(func() { clustertest.GetAll(t, 1, key, "value of "+key, cache) })
		}
		wait.Wait()
		time.Sleep(5 * time.Second)
		require.EqualValues(t, 1, src.Calls.Load())
	})
}

// TestLentLoadIsBroughtAgain: the connections break one after the other while a large value is on its way to the owner
// that lent the load.
func TestLentLoadIsBroughtAgain(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		large := string(make([]byte, 4<<20))
		loader := clustertest.NewCache(t, c.Nodes[2], peercache.Options[string]{Load: func(context.Context, string) (string, error) { return large, nil }})
		key := clustertest.KeyOf(c, 0, 1)
		time.Sleep(time.Second)
		c.Network.RateAll(4 << 20)
		to := clustertest.InternalsOf(c.Nodes[2]).Peers.Find(clustertest.InternalsOf(c.Nodes[0]).Local.Incarnation)
		time.AfterFunc(300*time.Millisecond, func() { to.Calls.Live.Load().Abort(errors.New("reset")) })
		time.AfterFunc(600*time.Millisecond, func() { to.Bulk.Live.Load().Abort(errors.New("reset")) })
		began := time.Now()
		v, err := loader.Get(t.Context(), key)
		require.NoError(t, err)
		require.Len(t, v, len(large))
		require.Less(t, time.Since(began), 5*time.Second)
	})
}
