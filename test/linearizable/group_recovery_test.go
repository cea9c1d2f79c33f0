package linearizable

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestConsensusLeasesSurviveSaturatedLinks checks that no member loses its lease while
// writes saturate the links. Raft and lease messages must not queue behind values.
func TestConsensusLeasesSurviveSaturatedLinks(t *testing.T) {
	long.Medium(t)
	t.Run("paced values", func(t *testing.T) { testLeasesOnSaturatedLinks(t, 100_000) })
	t.Run("small values", func(t *testing.T) {
		long.Test(t)
		testLeasesOnSaturatedLinks(t, 15_000)
	})
}

func testLeasesOnSaturatedLinks(t *testing.T, valueSize int) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		time.Sleep(2 * time.Second)
		c.Network.RateAll(8_000_000)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		var writers sync.WaitGroup
		defer writers.Wait()
		defer cancel()
		value := strings.Repeat("v", valueSize)
		for i, cache := range slices.Repeat(clustertest.NewStores(t, c, "plain"), 6_000_000/valueSize) {
			writers.Go(func() {
				for ctx.Err() == nil {
					_ = cache.Set(ctx, fmt.Sprint(i), value)
				}
			})
		}
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			for _, n := range c.Nodes {
				require.Positive(t, n.ConsensusStats().LeaseLeft)
			}
		}
	})
}

// withSingleMemberGroups configures a node to found and run a group on its own.
func withSingleMemberGroups(_ int, cfg *peercache.Config) {
	cfg.Consensus = consensus.New(consensus.Options{MinMembers: 1})
}

// TestResetConsensusAfterALostMajority checks that ResetConsensus lets the last member
// accept writes again, with its data intact, after the other voters have died.
func TestResetConsensusAfterALostMajority(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, withSingleMemberGroups)
		left := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)[2]
		require.NoError(t, left.Set(t.Context(), "k", "before"))
		require.Error(t, c.Nodes[2].ResetConsensus(t.Context()), "a reset should fail while the group has a quorum")
		time.Sleep(time.Second) // The survivor may not be in the majority that acknowledged the write.
		c.Vanish(0)
		c.Vanish(1)
		time.Sleep(10 * time.Second)
		start := time.Now()
		require.ErrorIs(t, left.Set(t.Context(), "k", "refused"), peercache.ErrUnavailable)
		require.Zero(t, time.Since(start))

		require.NoError(t, c.Nodes[2].ResetConsensus(t.Context()))
		clustertest.RequireAll(t, "k", "before", left)
		require.NoError(t, left.Set(t.Context(), "k", "after"))
	})
}

// TestSmallerGroupGetsGroupLostEvent forms a consensus group on each side of a
// partition. When the partition heals, the larger group must win and the smaller
// group's member must get a GroupLost event.
func TestSmallerGroupGetsGroupLostEvent(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var lost [4]atomic.Uint64
		c := peercachetest.NewCluster(t, 4, withSingleMemberGroups, func(i int, cfg *peercache.Config) {
			cfg.Events = &peercache.Events{GroupLost: lost[i].Store}
		})
		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3))
		time.Sleep(5 * time.Second)
		larger := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes[:3]...)[0]
		smaller := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes[3])[0]
		generation := c.Nodes[3].ConsensusStats().Generation
		require.NoError(t, larger.Set(t.Context(), "k", "larger"))
		require.NoError(t, smaller.Set(t.Context(), "k", "smaller"))
		c.Network.HealAll()
		time.Sleep(15 * time.Second)
		require.Equal(t, generation, lost[3].Load())
		require.Zero(t, lost[0].Load())
		clustertest.RequireAll(t, "k", "larger", larger, smaller)
	})
}

func TestFullLinearizableCacheLosesNoData(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		all := newLinear(t, "locks", peercache.Options[string]{MaxBytes: 256 << 10}, c.Nodes...)
		value := strings.Repeat("v", 10_000)
		taken := 0
		for ; ; taken++ {
			require.Less(t, taken, 100)
			if err := all[0].Set(t.Context(), fmt.Sprint(taken), value); err != nil {
				require.ErrorIs(t, err, peercache.ErrFull)
				break
			}
		}
		c.Kill(2)
		time.Sleep(5 * time.Second)
		for i := range taken {
			clustertest.RequireAll(t, fmt.Sprint(i), value, all[:2]...)
		}
	})
}

func TestLargeGroupSurvivesLeaderDeath(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 20, clustertest.WithConsensus)
		all := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		for i, cache := range all {
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "before"))
		}
		group := c.Nodes[0].ConsensusStats()
		require.Len(t, group.Voters, 7)
		leader := slices.IndexFunc(
			c.Nodes,
			func(n *peercache.Node) bool { return n.Self().Incarnation == group.Leader.Incarnation },
		)
		c.Kill(leader)
		cache := all[(leader+1)%len(all)]
		for i := range all {
			clustertest.RequireAll(t, fmt.Sprint(i), "before", cache)
			require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "after"))
		}
	})
}
