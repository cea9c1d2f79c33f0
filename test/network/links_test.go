package network

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A slowLink describes a network on which all members are alive, but respond late.
type slowLink struct {
	name      string
	roundTrip time.Duration
	rate      int  // bytes per second, or 0 for no limit
	relayed   bool // whether the link between nodes 0 and 1 is cut
	size      int  // size of a large value to write and read, or 0
}

func (l slowLink) apply(c *peercachetest.Cluster) {
	c.Network.DelayAll(l.roundTrip / 2)
	c.Network.RateAll(l.rate)
	if l.relayed {
		c.Network.Cut(c.Host(0), c.Host(1))
	}
}

// forBothEngines runs a test on a cluster of three nodes for each consistency level.
func forBothEngines(
	t *testing.T, name string, configure func(int, *peercache.Config),
	test func(*testing.T, *peercachetest.Cluster, []*peercache.Cache[string]),
) {
	forEngine(t, name, peercache.Available, configure, test)
	forEngine(t, name, peercache.Linearizable, configure, test)
}

func forEngine(
	t *testing.T, name string, level peercache.Consistency, configure func(int, *peercache.Config),
	test func(*testing.T, *peercachetest.Cluster, []*peercache.Cache[string]),
) {
	t.Run(fmt.Sprint(name, "/", level), func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
				if configure != nil {
					configure(i, cfg)
				}
				if level == peercache.Linearizable {
					clustertest.WithConsensus(i, cfg)
				}
			})
			options := peercache.Options[string]{Consistency: level}
			if level == peercache.Available {
				options.Load = clustertest.EchoKey
				options.DisableNearLeases = true
			}
			all := clustertest.NewCaches(t, c, options)
			c.WaitAgree()
			test(t, c, all)
		})
	})
}

// TestOperationsOnSlowLinks checks that every operation succeeds as long as all
// members are alive: on the primary, the replica and a non-owner of a key, after an
// eviction, and during a join.
func TestOperationsOnSlowLinks(t *testing.T) {
	long.Test(t)
	for _, link := range []slowLink{
		{name: "no delay"},
		{name: "130 ms", roundTrip: 130 * time.Millisecond},
		{name: "200 ms", roundTrip: 200 * time.Millisecond, size: 1 << 20},
		{name: "500 kB per second", rate: 500_000, size: 6 << 20},
		{name: "relay", relayed: true, size: 1 << 20},
		{name: "relay and 130 ms", relayed: true, roundTrip: 130 * time.Millisecond},
		{name: "relay and 500 kB per second", relayed: true, rate: 500_000, size: 3 << 20},
	} {
		forBothEngines(t, link.name, nil, func(t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string]) {
			link.apply(c)
			key := clustertest.KeyOf(c, 0, 1)
			large := clustertest.LargeValue(fitted(all[0], link.size), 1)
			for _, cache := range all {
				requireOperations(t, cache, key)
			}
			require.NoError(t, all[1].Set(t.Context(), key, large))
			clustertest.RequireAll(t, key, large, all...)

			var file bytes.Buffer
			_, err := c.Nodes[1].Snapshot(t.Context(), &file, clustertest.WholeCluster)
			require.NoError(t, err)
			require.Greater(t, file.Len(), len(large)/2)

			c.Start(3)
			requireOperations(t, all[1], key)
			c.WaitAgree()
		})

		smallPrimary := func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.MaxBytes = 1 << 20
			}
		}
		forEngine(t, link.name+", evicted", peercache.Available, smallPrimary, func(
			t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string],
		) {
			keys := clustertest.KeysOf(c, 3, 0, 1)
			_, err := all[0].GetMany(t.Context(), keys)
			require.NoError(t, err)
			time.Sleep(time.Second)
			for _, key := range keys {
				clustertest.InternalsOf(c.Nodes[0]).Evict("things", key)
			}
			// A cut link can move more shards to node 0, which would then evict the updates.
			require.NoError(t, c.Nodes[0].SetMaxBytes(64<<20))
			link.apply(c)
			for i, key := range keys {
				calls := 0
				require.NoError(t, clustertest.Err(all[i].Update(t.Context(), key, func(string, bool) (string, error) {
					calls++
					require.LessOrEqual(t, calls, 2, "calls of the callback on node %d", i)
					return "updated", nil
				})))
				clustertest.RequireAll(t, key, "updated", all...)
			}
		})
	}
}

// TestCutLinkToDistantLeader covers a member that loses its lease and is removed from
// the group before it has found a relay to the leader. It still reaches a quorum, so
// its calls must wait for the readmission instead of failing.
func TestCutLinkToDistantLeader(t *testing.T) {
	long.Test(t)
	for _, roundTrip := range []time.Duration{130 * time.Millisecond, 200 * time.Millisecond} {
		// The outcome depends on when the member has last renewed its lease.
		for _, phase := range []time.Duration{0, 110 * time.Millisecond, 220 * time.Millisecond} {
			t.Run(fmt.Sprint(roundTrip, " after ", phase), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
					all := clustertest.NewCaches(t, c, peercache.Options[string]{Consistency: peercache.Linearizable})
					c.WaitAgree()
					time.Sleep(time.Second + phase)
					leader := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
						return n.Self().Incarnation == n.ConsensusStats().Leader.Incarnation
					})
					member := (leader + 1) % 3
					key := clustertest.KeyOf(c, leader, member)
					// In one step, the delay would interrupt the heartbeats for an election timeout.
					c.Network.DelayAll(roundTrip / 4)
					time.Sleep(roundTrip)
					c.Network.DelayAll(roundTrip / 2)
					c.Network.Cut(c.Host(leader), c.Host(member))
					for end := time.Now().Add(5 * time.Second); time.Now().Before(end); {
						require.NoError(t, all[member].Set(t.Context(), key, "value"))
					}
				})
			})
		}
	}
}

// fitted limits the size of a value to the maximum of the cache.
func fitted(cache *peercache.Cache[string], size int) int {
	if cache.Options().Consistency == peercache.Linearizable {
		return min(size, 64<<10)
	}
	return size
}

// requireOperations runs each operation on a key, and leaves the cache empty.
func requireOperations(t *testing.T, cache *peercache.Cache[string], key string) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	available := cache.Options().Consistency == peercache.Available
	require.NoError(t, cache.Delete(ctx, key))
	require.NoError(t, cache.Set(ctx, key, "a", peercache.IfAbsent()))
	require.NoError(t, clustertest.Err(cache.Update(ctx, key, func(old string, _ bool) (string, error) {
		return old + "b", nil
	})))
	require.NoError(t, cache.Touch(ctx, key, time.Hour))
	for method := range 4 {
		assertRead(t, cache, method, key, "ab")
	}
	require.NoError(t, cache.SetMany(ctx, map[string]string{key: "c", "other": "d"}))
	var err error
	require.ElementsMatch(t, []string{key, "other"}, clustertest.Keys(t, cache))
	if available {
		_, err = cache.Refresh(ctx, key)
		require.NoError(t, err)
		require.NoError(t, cache.Set(ctx, key, "tagged", peercache.WithTags("tag")))
		require.NoError(t, cache.DeleteTag(ctx, "tag"))
		assertRead(t, cache, 0, key, "value of "+key)
	}
	require.NoError(t, cache.Clear(ctx))
	count, err := cache.Len(ctx)
	require.NoError(t, err)
	require.Zero(t, count)
}

// TestLargeValuesDoNotBlockSmallWrites checks that a value that takes seconds to
// send delays neither lease renewals nor the writes of other keys for long. Only
// nodes with a consensus group promise this.
func TestLargeValuesDoNotBlockSmallWrites(t *testing.T) {
	long.Test(t)
	for _, size := range []int{250 << 10, 512 << 10, 2 << 20} {
		forEngine(t, fmt.Sprint(size), peercache.Available, clustertest.WithConsensus, func(
			t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string],
		) {
			c.Network.RateAll(128 << 10)
			large := strings.Repeat("v", size)
			for primary := range 3 { // Any of the nodes may be the leader of the group.
				require.Len(t, c.Nodes[0].Members(), 3)
				keys := clustertest.KeysOf(c, 2, primary, (primary+1)%3)
				caller := all[(primary+2)%3]
				done := make(chan error, 1)
				go func() {
					err := caller.Set(t.Context(), keys[0], large)
					assertRead(t, caller, 0, keys[0], large)
					done <- err
				}()
				for ; len(done) == 0; time.Sleep(300 * time.Millisecond) {
					took := clustertest.Elapsed(func() {
						require.NoError(t, all[primary].Set(t.Context(), keys[1], "small"))
					})
					require.Less(t, took, 500*time.Millisecond)
				}
				require.NoError(t, <-done)
			}
		})
	}
}

// TestShardTransferDoesNotStarveCalls checks that the transfers after a crash leave room
// for calls on a slow link, and that they still use at least half of the link.
func TestShardTransferDoesNotStarveCalls(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const values, valueBytes, rate = 1000, 12_000, 1_000_000
		c := peercachetest.NewCluster(t, 3)
		var caches []*peercache.Cache[string]
		for _, node := range c.Nodes {
			cache, err := peercache.New(node, "values", peercache.Options[string]{})
			require.NoError(t, err)
			caches = append(caches, cache)
		}
		value := clustertest.LargeValue(valueBytes, 1)
		for i := range values {
			require.NoError(t, caches[0].Set(t.Context(), fmt.Sprint(i), value))
		}
		c.Network.DelayAll(10 * time.Millisecond)
		c.Network.RateAll(rate)
		c.Kill(0)
		survivor := c.Nodes[1]
		c.WaitFor("the transfer has started", time.Minute, func() bool { return survivor.Stats().ShardsSyncing > 0 })
		var slowest time.Duration
		transfer := clustertest.Elapsed(func() {
			for i := 0; survivor.Stats().ShardsSyncing > 0; i++ {
				key := fmt.Sprint("small-", i)
				took := clustertest.Elapsed(func() { require.NoError(t, caches[1].Set(t.Context(), key, "small")) })
				slowest = max(slowest, took)
				time.Sleep(100 * time.Millisecond)
			}
		})
		t.Logf("the transfer took %v, and the slowest write %v", transfer, slowest)
		require.Less(t, slowest, 400*time.Millisecond)
		linkTime := values / 3 * valueBytes * time.Second / rate // Each survivor lacks a third of the values.
		require.Greater(t, transfer, linkTime/2, "the writes must overlap a long transfer")
		require.Less(t, transfer, 2*linkTime)
	})
}

// TestConcurrentWritesShareASlowLink checks that writes succeed although they take much
// longer together than any of them would alone.
func TestConcurrentWritesShareASlowLink(t *testing.T) {
	long.Test(t)
	for size, count := range map[int]int{40 << 10: 12, 200 << 10: 4} {
		forBothEngines(t, fmt.Sprint(size), clustertest.WithConsensus, func(
			t *testing.T, c *peercachetest.Cluster, all []*peercache.Cache[string],
		) {
			c.Network.RateAll(128 << 10)
			value := strings.Repeat("v", fitted(all[0], size))
			var writes errgroup.Group
			for _, key := range clustertest.KeysOf(c, count, 0, 1) {
				writes.Go(func() error { return all[2].Set(t.Context(), key, value) })
			}
			require.NoError(t, writes.Wait())
		})
	}
}

// TestFailoverTimes checks how long each operation takes, in virtual time, if the
// primary of its key falls silent.
func TestFailoverTimes(t *testing.T) {
	long.Test(t)
	type cache = *peercache.Cache[string]
	ctx := context.Background()
	for _, op := range []struct {
		name      string
		stored    bool
		available time.Duration // limit for an Available cache, in milliseconds
		run       func(c cache, key string) error
	}{
		{"Get", true, 10, func(c cache, key string) error { return clustertest.Err(c.Get(ctx, key)) }},
		{"Get with load", false, 630, func(c cache, key string) error { return clustertest.Err(c.Get(ctx, key)) }},
		{"GetMany", true, 260, func(c cache, key string) error {
			return clustertest.Err(c.GetMany(ctx, []string{key}))
		}},
		{"Len", true, 260, func(c cache, _ string) error { return clustertest.Err(c.Len(ctx)) }},
		{"Set", true, 2500, func(c cache, key string) error { return c.Set(ctx, key, "new") }},
	} {
		forBothEngines(t, op.name, nil, func(t *testing.T, c *peercachetest.Cluster, all []cache) {
			key := clustertest.KeyOf(c, 0, 1)
			limit := op.available
			stored := op.stored
			if all[0].Options().Consistency == peercache.Linearizable {
				limit = 2000 // Every call waits for the election.
				stored = true
			}
			if stored {
				require.NoError(t, all[0].Set(ctx, key, "stored"))
			}
			time.Sleep(time.Second)
			c.Vanish(0)
			took := clustertest.Elapsed(func() { require.NoError(t, op.run(all[2], key)) })
			t.Log(t.Name(), "took", took.Milliseconds())
			require.LessOrEqual(t, took, limit*time.Millisecond)
		})
	}
}
