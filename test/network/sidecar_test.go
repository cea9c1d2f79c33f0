package network

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/sidecar"
	"github.com/peercache/peercache/peercachetest"
)

// A podCluster is a cluster behind proxies whose cache holds 300 keys.
type podCluster struct {
	*peercachetest.Cluster
	t       *testing.T
	proxies sidecar.Mesh
	caches  []*peercache.Cache[string]
	values  map[string]string
}

func newPodCluster(
	t *testing.T, size int, model peercache.Consistency, mutate func(int, *peercache.Config),
) *podCluster {
	c := &podCluster{t: t, values: clustertest.PrefixedValues("k", 300)}
	c.Cluster = peercachetest.NewCluster(t, size, func(_ int, cfg *peercache.Config) {
		cfg.DialContext = c.proxies.Dialer(cfg.DialContext)
		if model == peercache.Linearizable {
			cfg.Consensus = consensus.New(consensus.Options{DeadAfter: 10 * time.Second})
		}
	}, mutate)
	c.caches = clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{Consistency: model})
	for _, n := range c.Nodes {
		require.NoError(t, n.WaitReady(t.Context()))
	}
	require.NoError(t, c.caches[0].SetMany(t.Context(), c.values))
	return c
}

func (c *podCluster) keys() []string { return slices.Sorted(maps.Keys(c.values)) }

// read returns the values that member i finds.
func (c *podCluster) read(i int) map[string]string {
	c.t.Helper()
	found, err := c.caches[i].LookupMany(c.t.Context(), c.keys())
	require.NoError(c.t, err)
	return found
}

func forBothModels(t *testing.T, name string, test func(*testing.T, peercache.Consistency)) {
	long.Medium(t)
	for _, model := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		t.Run(fmt.Sprint(name, "/", model), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { test(t, model) })
		})
	}
}

func TestShutdownBehindDrainingProxy(t *testing.T) {
	forBothModels(t, "two of four", func(t *testing.T, model peercache.Consistency) {
		c := newPodCluster(t, 4, model, nil)
		time.Sleep(12 * time.Second) // The bulk connections close when idle.
		c.proxies.Set(c.Addr(2), sidecar.Draining)
		c.proxies.Set(c.Addr(3), sidecar.Draining)
		var wg sync.WaitGroup
		for _, n := range c.Nodes[2:] {
			wg.Go(func() { assert.NoError(t, n.Shutdown(t.Context())) })
		}
		wg.Wait()
		require.Equal(t, c.values, c.read(0))
	})
}

func TestShutdownAfterHTTPServer(t *testing.T) {
	forBothModels(t, "one copy", func(t *testing.T, model peercache.Consistency) {
		servers := make(map[int]*http.Server)
		nodes := make([]*peercache.Node, 3)
		caches := make([]*peercache.Cache[string], 3)
		nw := peercachetest.NewNetwork()
		for i := range nodes {
			addr := fmt.Sprintf("10.0.0.%d:80", i+1)
			nodes[i] = clustertest.StartNode(t, clustertest.AdvertiseAt(nw, addr, peercache.Config{
				Join: []string{"10.0.0.1:80"}, ReplicationFactor: 1, Consensus: consensus.New(consensus.Options{}),
			}))
			servers[i] = clustertest.ServeHTTP(t, nw, addr, &http.Server{Handler: nodes[i]})
			caches[i] = clustertest.NewCache(t, nodes[i], peercache.Options[string]{Consistency: model})
		}
		require.NoError(t, nodes[0].WaitMembers(t.Context(), 3))
		require.NoError(t, caches[0].SetMany(t.Context(), clustertest.PrefixedValues("k", 100)))
		time.Sleep(12 * time.Second)
		require.NoError(t, servers[2].Shutdown(t.Context()))
		require.NoError(t, nodes[2].Shutdown(t.Context()))
		require.Len(t, clustertest.Keys(t, caches[0]), 100)
	})
}

func TestMemberCannotBeDialed(t *testing.T) {
	for name, state := range map[string]sidecar.State{"refused": sidecar.Dead, "hanging": sidecar.Hanging} {
		forBothModels(t, name, func(t *testing.T, model peercache.Consistency) {
			ca := clustertest.NewAuthority(t)
			c := newPodCluster(t, 3, model, func(_ int, cfg *peercache.Config) {
				cfg.Secret = "a sufficiently long secret"
				if state == sidecar.Dead {
					cfg.TLS = ca.Mutual(t, clustertest.HostOf(t, cfg))
				}
			})
			c.proxies.Set(c.Addr(0), state)
			check := func(round int) {
				time.Sleep(10 * time.Second)
				for i, key := range c.keys()[:30] {
					value := clustertest.LargeValue(fitted(c.caches[0], 10+i/24*(300<<10)), uint64(round))
					require.NoError(t, c.caches[i%3].Set(t.Context(), key, value))
					clustertest.RequireAll(t, key, value, c.caches...)
				}
			}
			check(1)
			c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
			time.Sleep(5 * time.Second)
			c.Network.HealAll()
			check(2)
		})
	}
}

func TestRejectedNodeIsNotReady(t *testing.T) {
	long.Medium(t)
	for reason, misconfigure := range map[string]func(*podCluster, *peercache.Config){
		"secret mismatch":  func(_ *podCluster, cfg *peercache.Config) { cfg.Secret = "a sufficiently long secret" },
		"Config.Advertise": func(c *podCluster, _ *peercache.Config) { c.proxies.Set(c.Addr(1), sidecar.Dead) },
		"Config.TLS": func(c *podCluster, cfg *peercache.Config) {
			cfg.TLS = clustertest.NewAuthority(c.t).Mutual(c.t, c.Host(1))
		},
	} {
		t.Run(reason, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var c *podCluster
				c = newPodCluster(t, 1, peercache.Available, func(i int, cfg *peercache.Config) {
					if i == 1 {
						misconfigure(c, cfg)
					}
				})
				n := c.Start(1)
				ready := func() error {
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					return n.WaitReady(ctx)
				}
				require.ErrorContains(t, ready(), reason)
				c.Kill(0)
				require.NoError(t, ready(), "the seed no longer rejects the node")
				c.Start(0)
				time.Sleep(20 * time.Second)
				require.NoError(t, ready(), "a ready node stays ready")
			})
		})
	}
}

func TestShutdownReportsUndeliveredWrites(t *testing.T) {
	long.Medium(t)
	for _, heal := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newPodCluster(t, 5, peercache.Available, nil)
			c.Network.Partition(c.Hosts(0), c.Hosts(1, 2, 3, 4))
			time.Sleep(10 * time.Second)
			require.NoError(t, c.caches[0].Delete(t.Context(), c.keys()...))
			require.NoError(t, c.caches[4].Set(t.Context(), "majority", "v"))
			c.Shutdown(4)
			if !heal {
				require.ErrorContains(t, c.Nodes[0].Shutdown(t.Context()), "300 writes were not delivered")
				return
			}
			c.Network.HealAll()
			c.WaitFor("the partition has healed", time.Minute, func() bool { return len(c.Nodes[0].Members()) == 4 })
			c.Shutdown(0)
			require.Empty(t, c.read(1))
		})
	}
}

func TestMinClusterSize(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := newPodCluster(t, 5, peercache.Available, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
		own := clustertest.KeyOf(c.Cluster, 0, 1)
		cache := c.caches[0]
		require.NoError(t, cache.Set(ctx, own, "v"))
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2, 3, 4))
		var wg sync.WaitGroup
		for _, key := range slices.DeleteFunc(c.keys(), func(key string) bool { return key == own }) {
			wg.Go(func() { assert.Error(t, cache.Delete(ctx, key), "the write began before the failure was detected") })
		}
		wg.Wait()
		time.Sleep(10 * time.Second)
		require.ErrorContains(t, cache.Set(ctx, own, "refused"), "MinClusterSize")
		clustertest.RequireAll(t, own, "v", cache)
		require.ErrorIs(t, cache.Delete(ctx, own), peercache.ErrUnavailable)
		require.ErrorIs(t, clustertest.Err(cache.Get(ctx, own)), peercache.ErrUnavailable)
		require.ErrorIs(t, clustertest.Err(cache.Len(ctx)), peercache.ErrUnavailable)
		row, err := cache.GetOrLoad(ctx, "loaded", func(context.Context) (string, error) { return "row", nil })
		require.NoError(t, err)
		require.Equal(t, "row", row)
		_, err = cache.GetOrLoad(ctx, "-", func(context.Context) (string, error) { return "", peercache.ErrNotFound })
		require.Same(t, peercache.ErrNotFound, err)
		require.ErrorIs(t, clustertest.Err(c.caches[1].Get(ctx, "-")), peercache.ErrNotFound)
		require.ErrorIs(t, cache.DeleteTag(ctx, "tag"), peercache.ErrUnavailable)
		require.ErrorIs(t, cache.Clear(ctx), peercache.ErrUnavailable)
		require.NoError(t, c.caches[1].Set(ctx, own, "majority"))
		require.NoError(t, c.Nodes[0].WaitReady(ctx))
		c.Shutdown(0)
		brief, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		require.ErrorContains(t, c.Start(0).WaitReady(brief), "sees 1 of 3 members")
	})
}

// A member that is cut off knows of one failed peer so far, and still lists a majority.
func TestMinorityCountsOnlyResponsiveMembers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		remoteKey := clustertest.KeyOf(c, 1, 0)
		clustertest.WaitGracePeriod(c)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
		c.Kill(1)
		_, _, _ = cache.Lookup(t.Context(), remoteKey) // The dial to member 1 fails.
		_, _, err := cache.Lookup(t.Context(), key)
		require.ErrorIs(t, err, peercache.ErrUnavailable)
	})
}

// TestMinorityGivesNoWrongAnswer makes calls from the moment at which members are cut off.
func TestMinorityGivesNoWrongAnswer(t *testing.T) {
	long.Medium(t)
	for name, cut := range map[string]func(c *podCluster){
		"partition": func(c *podCluster) { c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4)) },
		"resets": func(c *podCluster) {
			for _, other := range c.Hosts(1, 2, 3, 4) {
				c.Network.Resets(c.Host(0), other, true)
			}
		},
		"dead proxy": func(c *podCluster) {
			for i := range 5 {
				c.proxies.Set(c.Addr(i), sidecar.Dead)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newPodCluster(t, 5, peercache.Available, func(_ int, cfg *peercache.Config) {
					cfg.MinClusterSize = 3
					cfg.ReplicationFactor = 3
				})
				cut(c)
				var wg sync.WaitGroup
				for i, key := range c.keys()[:100] {
					wg.Go(func() { assert.Error(t, c.caches[0].Delete(t.Context(), key)) })
					wg.Go(func() {
						for range 5 { // Repeated misses reach the near cache.
							if _, found, err := c.caches[0].Lookup(t.Context(), c.keys()[100+i]); !found {
								assert.ErrorIs(t, err, peercache.ErrUnavailable)
							}
						}
					})
					time.Sleep(time.Duration(i) * 2 * time.Millisecond)
				}
				wg.Wait()
			})
		})
	}
}

func TestNoFalseMissWhilePartitionHeals(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newPodCluster(t, 5, peercache.Available, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
		c.Network.DelayAll(time.Millisecond)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2, 3, 4))
		time.Sleep(20 * time.Second)
		c.Network.HealAll()
		var wg sync.WaitGroup
		for _, key := range c.keys()[:100] {
			wg.Go(func() {
				for ; ; time.Sleep(10 * time.Millisecond) {
					if _, found, err := c.caches[0].Lookup(t.Context(), key); err == nil {
						assert.True(t, found)
						return
					}
				}
			})
			time.Sleep(100 * time.Microsecond)
		}
		wg.Wait()
		require.ErrorIs(t, clustertest.Err(c.caches[0].Get(t.Context(), "absent")), peercache.ErrNotFound)
	})
}

func TestMajorityIsNotAffectedByMinClusterSize(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newPodCluster(t, 5, peercache.Available, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 3 })
		c.Kill(3)
		c.Vanish(4)
		for _, key := range c.keys()[:50] {
			require.NoError(t, c.caches[0].Delete(t.Context(), key))
			require.ErrorIs(t, clustertest.Err(c.caches[1].Get(t.Context(), key)), peercache.ErrNotFound)
		}
	})
}

func TestPodsVanishOneAtATime(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newPodCluster(t, 5, peercache.Linearizable, nil)
		c.Vanish(0)
		time.Sleep(15 * time.Second)
		c.Shutdown(1)
		c.Vanish(2)
		time.Sleep(15 * time.Second)
		require.Equal(t, c.values, c.read(3))
		require.Len(t, c.Nodes[3].ConsensusStats().Voters, 3)
	})
}

func TestDeadAfterRemovesOnlyVotes(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newPodCluster(t, 5, peercache.Linearizable, nil)
		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3, 4))
		time.Sleep(15 * time.Second)
		require.Equal(t, c.values, c.read(0))
		require.Len(t, c.Nodes[0].ConsensusStats().Voters, 3)
		require.Len(t, c.Nodes[4].ConsensusStats().Voters, 5, "nothing is automatic without a quorum")
		c.Network.HealAll()
		c.WaitFor("all members vote", time.Minute, func() bool { return len(c.Nodes[0].ConsensusStats().Voters) == 5 })
		require.Equal(t, c.values, c.read(4))
	})
}
