package repair

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// A fullCluster has one cache whose loader returns values that do not compress.
type fullCluster struct {
	*peercachetest.Cluster
	t       *testing.T
	options peercache.Options[string]
	caches  []*peercache.Cache[string] // by node index
	loads   atomic.Int64
}

func newFullCluster(t *testing.T, members int, maxBytes int64, size int, o peercache.Options[string]) *fullCluster {
	c := &fullCluster{t: t, options: o}
	value := clustertest.LargeValue(size, 1)
	c.options.Load = func(context.Context, string) (string, error) {
		c.loads.Add(1)
		return value, nil
	}
	c.Cluster = peercachetest.NewCluster(t, members, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = maxBytes })
	c.caches = clustertest.NewCaches(t, c.Cluster, c.options)
	clustertest.WaitGracePeriod(c.Cluster)
	return c
}

// add starts another member.
func (c *fullCluster) add() {
	c.caches = append(c.caches, clustertest.NewCache(c.t, c.Start(len(c.Nodes)), c.options))
	c.WaitAgree()
}

// read reads n keys on the running members in turn, at 10,000 reads a second. It returns
// the number of loads.
func (c *fullCluster) read(n int, keyOf func(i int) int) (loads int) {
	before := c.loads.Load()
	member := 0
	for i := range n {
		member = (member + 1) % len(c.caches)
		for !c.IsRunning(member) {
			member = (member + 1) % len(c.caches)
		}
		_, err := c.caches[member].Get(c.t.Context(), strconv.Itoa(keyOf(i)))
		require.NoError(c.t, err)
		if i%100 == 0 {
			time.Sleep(10 * time.Millisecond)
		}
	}
	time.Sleep(100 * time.Millisecond) // The last loads reach their replicas.
	return int(c.loads.Load() - before)
}

// readAll reads the first n keys, and returns the number of loads.
func (c *fullCluster) readAll(n int) (loads int) { return c.read(n, func(i int) int { return i }) }

// insertions counts the entries that are stored or have been evicted, and the latter alone.
func (c *fullCluster) insertions() (all, evicted uint64) {
	for _, node := range c.Running() {
		stats := clustertest.InternalsOf(node).Store.Entries.Stats()
		all += uint64(stats.Entries) + stats.Evictions
		evicted += stats.Evictions
	}
	return all, evicted
}

func (c *fullCluster) requireEvictions() {
	_, evicted := c.insertions()
	require.NotZero(c.t, evicted, "the cluster is not short of memory")
}

func (c *fullCluster) requireAtRest() {
	time.Sleep(time.Minute) // The previous owners drop their copies.
	before, _ := c.insertions()
	time.Sleep(time.Minute)
	after, _ := c.insertions()
	require.Equal(c.t, before, after, "repair copied evicted values back")
}

// Five members serve loaded values that exceed their memory. The replicas must give up
// their copies of the rarely read values, and keep their copies of the hot keys.
func TestFullCacheEvictsSpareCopiesFirst(t *testing.T) {
	long.Bulk(t)
	synctest.Test(t, func(t *testing.T) {
		const keys, hotKeys = 12_000, 100
		c := newFullCluster(t, 5, 32<<20, 15_000, peercache.Options[string]{})
		zipf := rand.NewZipf(rand.New(rand.NewPCG(3, 4)), 1.01, 1, keys-1)
		draw := func(int) int { return int(zipf.Uint64()) }

		c.read(80_000, draw)
		ratio := float64(c.read(20_000, draw)) / 20_000
		t.Logf("reads that load: %.3f", ratio)
		require.Less(t, ratio, 0.075, "the ratio is about 0.065")
		c.requireEvictions()
		c.requireAtRest()

		c.Kill(0)
		// Without spare copies, the crash would lose about 20 hot keys. The least read hot keys
		// get only ten reads a second, so a replica occasionally evicts one between two reads.
		require.LessOrEqual(t, c.readAll(hotKeys), 2, "hot keys were lost in the crash")
	})
}

// The data take 55% of the memory, so they fit once but not twice.
func TestDataThatFitsOnceIsNotReloaded(t *testing.T) {
	long.Bulk(t)
	const members, room = 3, 8 << 20
	for _, size := range []int{4000, 40_000} {
		for _, limits := range []struct{ node, cache int64 }{{room, 0}, {256 << 20, room}} {
			t.Run(fmt.Sprint(size, "/", limits.cache), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					options := peercache.Options[string]{MaxBytes: limits.cache}
					c := newFullCluster(t, members, limits.node, size, options)
					keys := members * room * 55 / 100 / size
					c.readAll(keys)
					c.requireEvictions()
					require.Zero(t, c.readAll(keys))
				})
			})
		}
	}
}

// A replica must fetch the spare copies that it has evicted before it becomes the primary.
func TestDeployKeepsValuesWithoutSpareCopies(t *testing.T) {
	long.Bulk(t)
	const maxBytes, size = 8 << 20, 4000
	for _, members := range []int{2, 5} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFullCluster(t, members, maxBytes, size, peercache.Options[string]{})
				keys := members * maxBytes / 2 / size
				c.readAll(keys)
				c.requireEvictions()

				for old := range members {
					c.add()
					c.Shutdown(old)
					c.WaitAgree()
				}
				c.requireAtRest()
				require.Less(t, c.readAll(keys), keys/100)
			})
		})
	}
}

// The fetch outlasts the shard transfers if the link to the replica is slow.
func TestLeavingPrimaryWaitsForItsSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxBytes, size = 2 << 20, 4000
		c := newFullCluster(t, 2, maxBytes, size, peercache.Options[string]{})
		keys := 2 * maxBytes / 2 / size
		c.readAll(keys)
		c.requireEvictions()
		require.NoError(t, c.Nodes[1].SetMaxBytes(4*maxBytes))
		c.Network.DelayAll(50 * time.Millisecond)

		c.Shutdown(0)
		require.Zero(t, c.readAll(keys))
	})
}

// A member that steps aside keeps its data for the fetch, but a member that leaves does not.
func TestOverloadedPrimaryThatLeavesWaitsForItsSuccessor(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const maxBytes, size = 2 << 20, 4000
		c := newFullCluster(t, 2, maxBytes, size, peercache.Options[string]{})
		keys := 2 * maxBytes / 2 / size
		c.readAll(keys)
		c.requireEvictions()
		require.NoError(t, c.Nodes[1].SetMaxBytes(4*maxBytes))
		c.Network.DelayAll(20 * time.Millisecond)

		clustertest.Overload(t, c.Cluster, 0, 250*time.Millisecond)
		c.WaitFor("the handoff starts", time.Minute, func() bool {
			return c.Nodes[0].Stats().Overload == report.HandingOff
		})
		c.Shutdown(0)
		require.Zero(t, c.readAll(keys))
	})
}

// The other owners of an evicted written value evict it too, so it must not come back.
func TestPromotionFetchesOnlyLoadedValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxBytes, size = 2 << 20, 4000
		c := newFullCluster(t, 2, maxBytes, size, peercache.Options[string]{})
		c.readAll(2 * maxBytes / 2 / size)
		c.requireEvictions()
		require.NoError(t, c.Nodes[1].SetMaxBytes(4*maxBytes))
		key := clustertest.KeyOf(c.Cluster, 0, 1)
		require.NoError(t, c.caches[0].Set(t.Context(), key, "written"))
		replica := clustertest.InternalsOf(c.Nodes[1])
		replica.Evict("things", key)

		c.Shutdown(0)
		_, stored := replica.Peek("things", key)
		require.False(t, stored)
	})
}

// With bounded loads, a join also changes some primaries among the old members.
func TestGrowthKeepsValuesWithoutSpareCopies(t *testing.T) {
	long.Bulk(t)
	synctest.Test(t, func(t *testing.T) {
		const members, maxBytes, size = 4, 8 << 20, 4000
		c := newFullCluster(t, members, maxBytes, size, peercache.Options[string]{})
		keys := members * maxBytes * 55 / 100 / size
		c.readAll(keys)
		c.requireEvictions()
		c.add()
		c.add()
		c.requireAtRest()
		require.Zero(t, c.readAll(keys))
	})
}

// The fetch from an overloaded primary goes on after that member has stepped aside.
func TestOverloadedMemberHandsOverValuesWithoutSpareCopies(t *testing.T) {
	long.Bulk(t)
	synctest.Test(t, func(t *testing.T) {
		const members, maxBytes, size = 5, 8 << 20, 4000
		c := newFullCluster(t, members, maxBytes, size, peercache.Options[string]{})
		keys := members * maxBytes / 2 / size
		c.readAll(keys)
		c.requireEvictions()

		clustertest.Overload(t, c.Cluster, 0, 250*time.Millisecond)
		c.WaitFor("the member steps aside", time.Minute, func() bool {
			return clustertest.InternalsOf(c.Nodes[1]).Local.View.Load().IsAside(c.Nodes[0].Self().Incarnation)
		})
		time.Sleep(20 * time.Second)
		c.caches[0] = c.caches[1] // Read only on healthy members.
		require.Less(t, c.readAll(keys), keys/100)
	})
}

// Member 2 evicts nothing, but it copies the overloaded member's shards from member 1, which has
// evicted its spare copies. Member 2 must fetch the missing values before it becomes the primary.
func TestPromotionCompletesShardCopiedFromReplica(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const keys, size = 1700, 4000
		c := newFullCluster(t, 2, 64<<20, size, peercache.Options[string]{MaxBytes: 4 << 20})
		c.options.MaxBytes = 0
		c.add()
		clustertest.WaitGracePeriod(c.Cluster)
		c.readAll(keys)

		// The delay lets member 2 copy from member 1 before member 1 has fetched its values.
		c.Network.Delay(c.Host(1), c.Host(0), 50*time.Millisecond)
		clustertest.Overload(t, c.Cluster, 0, 250*time.Millisecond)
		c.WaitFor("the member steps aside", time.Minute, func() bool {
			return clustertest.InternalsOf(c.Nodes[1]).Local.View.Load().IsAside(c.Nodes[0].Self().Incarnation)
		})
		time.Sleep(20 * time.Second)
		c.Kill(0)
		c.WaitAgree()
		require.Zero(t, c.caches[2].Stats().Evictions)
		require.NoError(t, c.Nodes[1].Shutdown(t.Context()))
		c.Kill(1)
		require.Less(t, c.readAll(keys), keys/100)
	})
}

// A cache that fits fills its store with expired entries sooner or later. They must not
// displace the spare copies.
func TestExpiredValuesDoNotDisplaceSpareCopies(t *testing.T) {
	long.Bulk(t)
	const members, room, size, perRound = 2, 4 << 20, 1500, 300
	for _, limits := range []struct{ node, cache int64 }{{room, 0}, {256 << 20, room}} {
		t.Run(fmt.Sprint(limits.cache), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFullCluster(t, members, limits.node, size, peercache.Options[string]{
					MaxBytes: limits.cache,
					LoadTTL: func(key, _ string) time.Duration {
						if len(key) < 3 {
							return time.Hour // The oldest entries stay live.
						}
						return 3 * time.Second
					},
				})
				for round := range 25 {
					c.read(perRound, func(i int) int { return round*perRound + i })
					time.Sleep(2 * time.Second)
				}
				_, evicted := c.insertions()
				require.Zero(t, evicted)
			})
		})
	}
}

// A burst of loads can fill the store before the expired entries have been purged.
func TestBurstAfterExpiryKeepsSpareCopies(t *testing.T) {
	const members, room, size = 2, 4 << 20, 2000
	for _, limits := range []struct{ node, cache int64 }{{room, 0}, {16 << 20, room}} {
		t.Run(fmt.Sprint(limits.cache), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				options := peercache.Options[string]{MaxBytes: limits.cache, TTL: 5 * time.Second}
				c := newFullCluster(t, members, limits.node, size, options)
				keys := room * 66 / 100 / size
				c.readAll(keys)
				time.Sleep(10 * time.Second)
				c.read(keys, func(i int) int { return keys + i })
				_, evicted := c.insertions()
				require.Zero(t, evicted)
			})
		})
	}
}

// The remaining member has no room for all loaded values.
func TestPromotionDisplacesNoWrittenValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxBytes, size, written = 4 << 20, 4000, 100
		c := newFullCluster(t, 2, maxBytes, size, peercache.Options[string]{})
		values := map[string]string{}
		for i := range written {
			values[fmt.Sprint("written", i)] = clustertest.LargeValue(size, 2)
		}
		require.NoError(t, c.caches[0].SetMany(t.Context(), values))
		c.readAll(maxBytes / size)
		c.requireEvictions()

		c.Shutdown(0)
		held, err := c.caches[1].LookupMany(t.Context(), slices.Collect(maps.Keys(values)))
		require.NoError(t, err)
		require.Equal(t, written, len(held))
	})
}
