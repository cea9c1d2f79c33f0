package linearizable

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// newLinear creates a linearizable cache on each node and waits until all the
// nodes hold a lease.
func newLinear[V any](
	t *testing.T,
	name string,
	o peercache.Options[V],
	nodes ...*peercache.Node,
) []*peercache.Cache[V] {
	o.Consistency = peercache.Linearizable
	caches := make([]*peercache.Cache[V], len(nodes))
	for i, n := range nodes {
		var err error
		caches[i], err = peercache.New(n, name, o)
		require.NoError(t, err)
	}
	for _, n := range nodes {
		require.NoError(t, n.WaitReady(t.Context()))
		require.Positive(t, n.ConsensusStats().LeaseLeft)
	}
	return caches
}

// TestLinearizableCalls exercises the Cache API on a linearizable cache.
func TestLinearizableCalls(t *testing.T) {
	long.Test(t)
	for _, members := range []int{1, 4} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, members, clustertest.WithConsensus)
				caches := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
				first := caches[0]
				last := caches[members-1]

				require.NoError(t, first.Set(ctx, "a", "1"))
				v, from, err := last.GetWithSource(ctx, "a")
				require.NoError(t, err)
				require.Equal(t, "1", v)
				require.NotEqual(t, peercache.SourceNear, from)
				require.ErrorIs(t, last.Set(ctx, "a", "2", peercache.IfAbsent()), peercache.ErrConflict)
				e, ok, err := last.LookupEntry(ctx, "a")
				require.NoError(t, err)
				require.True(t, ok)
				var made peercache.Version
				require.NoError(
					t,
					first.Set(ctx, "a", "2", peercache.IfVersion(e.Version), peercache.ReportVersion(&made)),
				)
				require.Equal(t, 1, made.Compare(e.Version))
				require.NoError(
					t,
					clustertest.Err(last.Update(ctx, "a", func(old string, ok bool) (string, error) {
						return old + "3", nil
					})),
				)
				require.NoError(t, last.Touch(ctx, "a", time.Minute))
				v, err = first.Get(ctx, "a")
				require.NoError(t, err)
				require.Equal(t, "23", v)
				time.Sleep(61 * time.Second)
				_, err = first.Get(ctx, "a")
				require.ErrorIs(t, err, peercache.ErrNotFound)

				values := make(map[string]string)
				for i := range 300 {
					values[fmt.Sprint(i)] = fmt.Sprint(i)
				}
				require.NoError(t, first.SetMany(ctx, values))
				found, err := last.LookupMany(ctx, append(slices.Sorted(maps.Keys(values)), "none"))
				require.NoError(t, err)
				require.Equal(t, values, found)
				count, err := last.Len(ctx)
				require.NoError(t, err)
				require.Equal(t, 300, count)
				seen := make(map[string]string)
				for key, e := range clustertest.Entries(t, first) {
					seen[key] = e.Value
				}
				require.Equal(t, values, seen)
				require.NoError(t, first.Delete(ctx, "1", "2"))
				var keys []string
				for cursor, more := uint64(0), true; more; more = cursor != 0 {
					var some []string
					some, cursor, err = last.Scan(ctx, cursor, 50)
					require.NoError(t, err)
					keys = append(keys, some...)
				}
				require.Len(t, keys, 298)
				require.NoError(t, last.Clear(ctx))
				count, err = first.Len(ctx)
				require.NoError(t, err)
				require.Zero(t, count)

				s := first.Stats()
				require.Positive(t, s.Gets)
				require.Positive(t, s.Sets)
			})
		})
	}
}

// TestLinearizableQuorumLoss checks that a member in a minority partition
// responds immediately with ErrUnavailable.
func TestLinearizableQuorumLoss(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		require.Len(t, c.Nodes[0].ConsensusStats().Voters, 3)
		require.NoError(t, locks[0].Set(ctx, "a", "1"))

		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		require.NoError(t, locks[1].Set(ctx, "a", "2"))
		require.Zero(t, c.Nodes[2].ConsensusStats().LeaseLeft)
		start := time.Now()
		require.ErrorIs(t, locks[2].Set(ctx, "a", "3"), peercache.ErrUnavailable)
		_, err := locks[2].Get(ctx, "a")
		require.ErrorIs(t, err, peercache.ErrUnavailable)
		require.Zero(t, time.Since(start))

		c.Network.HealAll()
		c.WaitAgree()
		c.WaitFor("a lease", time.Second, func() bool { return c.Nodes[2].ConsensusStats().LeaseLeft > 0 })
		v, err := locks[2].Get(ctx, "a")
		require.NoError(t, err)
		require.Equal(t, "2", v)
	})
}

// TestLinearizableSurvivesRollingRestart checks that no value is lost when
// nodes are killed or shut down and restarted one at a time.
func TestLinearizableSurvivesRollingRestart(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
		caches := newLinear(t, "c", peercache.Options[int]{}, c.Nodes...)
		for i := range 100 {
			require.NoError(t, caches[i%4].Set(ctx, fmt.Sprint(i), i))
		}
		for i := range 4 {
			if i%2 == 0 {
				c.Kill(i)
			} else {
				require.NoError(t, c.Nodes[i].Shutdown(ctx))
			}
			time.Sleep(5 * time.Second)
			c.Start(i)
			caches[i] = newLinear(t, "c", peercache.Options[int]{}, c.Nodes[i])[0]
			for _, n := range c.Nodes {
				require.NoError(t, n.WaitReady(ctx))
			}
			time.Sleep(6 * time.Second)
		}
		for i := range 100 {
			v, err := caches[i%4].Get(ctx, fmt.Sprint(i))
			require.NoError(t, err, i)
			require.Equal(t, i, v)
		}
		for _, n := range c.Nodes {
			require.Zero(t, n.ConsensusStats().GroupsLost)
		}
	})
}

// TestConsistencyMustMatchOnAllMembers checks that New fails if another member
// has opened the same cache with a different Consistency, or if the options do
// not fit the Consistency.
func TestConsistencyMustMatchOnAllMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		_, err := peercache.New(c.Nodes[0], "a", peercache.Options[string]{})
		require.NoError(t, err)
		_, err = peercache.New(c.Nodes[1], "a", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.ErrorContains(t, err, "consistency mismatch: cache is not Linearizable on "+c.Nodes[0].String())
		made := newLinear(t, "b", peercache.Options[string]{}, c.Nodes[1])
		_, err = peercache.New(c.Nodes[0], "b", peercache.Options[string]{})
		require.ErrorContains(t, err, "consistency mismatch: cache is Linearizable on "+c.Nodes[1].String())
		require.NoError(t, made[0].Close())
		time.Sleep(time.Second)
		_, err = peercache.New(c.Nodes[0], "b", peercache.Options[string]{})
		require.NoError(t, err)

		alone, err := peercache.Start(t.Context(), peercache.Config{})
		require.NoError(t, err)
		defer alone.Close()
		_, err = peercache.New(
			alone,
			"c",
			peercache.Options[string]{
				Consistency:  peercache.Linearizable,
				NearTTL:      time.Second,
				IdleTTL:      time.Minute,
				ReadReplicas: true,
			},
		)
		for _, part := range []string{"consensus.New(consensus.Options{})", "NearTTL", "IdleTTL", "ReadReplicas"} {
			require.ErrorContains(t, err, part)
		}
	})
}

// TestLinearizablePartitionLosesNoData temporarily partitions two
// members from the majority. The keys must not appear absent during
// or after the partition.
func TestLinearizablePartitionLosesNoData(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5, clustertest.WithConsensus)
		caches := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
		time.Sleep(10 * time.Second)
		for i := range 100 {
			require.NoError(t, caches[0].Set(t.Context(), fmt.Sprint(i), "1", peercache.IfAbsent()))
		}
		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3, 4))
		time.Sleep(6 * time.Second)
		for i := range 100 {
			require.Error(t, caches[0].Set(t.Context(), fmt.Sprint(i), "2", peercache.IfAbsent()))
		}
		c.Network.HealAll()
		c.WaitAgree()
		time.Sleep(5 * time.Second)
		for i := range 100 {
			require.ErrorIs(
				t,
				caches[i%5].Set(t.Context(), fmt.Sprint(i), "2", peercache.IfAbsent()),
				peercache.ErrConflict,
			)
		}
	})
}

// TestLinearizableClient checks that a client can use a linearizable cache,
// including after a member dies.
func TestLinearizableClient(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
		members := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
		client := c.StartClient(func(cfg *peercache.Config) { clustertest.WithConsensus(0, cfg) })
		cache, err := peercache.New(client, "c", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
		require.NoError(t, client.WaitReady(ctx))
		for i := range 3 {
			key := fmt.Sprint(i)
			require.NoError(t, cache.Set(ctx, key, "1", peercache.IfAbsent()))
			v, err := members[3].Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "1", v)
			require.NoError(t, members[3].Set(ctx, key, "2"))
			v, err = cache.Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "2", v)
			if i == 0 {
				c.Kill(0)
				time.Sleep(8 * time.Second)
			}
		}
		require.Zero(t, client.ConsensusStats().LeaseLeft)
		require.NotZero(t, client.ConsensusStats().Leader)
	})
}

// TestLinearizableClientOutlivesAllMembers checks that a client switches to the
// new members after all members have been killed and restarted.
func TestLinearizableClientOutlivesAllMembers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
		client := c.StartClient(func(cfg *peercache.Config) { clustertest.WithConsensus(0, cfg) })
		cache, err := peercache.New(client, "c", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
		require.NoError(t, client.WaitReady(ctx))
		require.NoError(t, cache.Set(ctx, "k", "1"))
		for i := range 3 {
			c.Kill(i)
		}
		for i := range 3 {
			c.Restart(i)
		}
		members := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
		time.Sleep(8 * time.Second)
		require.NoError(t, cache.Set(ctx, "k", "2"))
		v, err := members[0].Get(ctx, "k")
		require.NoError(t, err)
		require.Equal(t, "2", v)
	})
}

// TestClientConsistencyMismatch opens a linearizable cache as Available on a
// client. Every call must fail quickly with a consistency error instead of
// using a separate set of entries.
func TestClientConsistencyMismatch(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		// The other members store the cache without opening it.
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes[1])[0]
		require.NoError(t, locks.Set(ctx, "k", "held", peercache.IfAbsent()))
		client := c.StartClient()
		wrong, err := peercache.New(client, "locks", peercache.Options[string]{})
		require.NoError(t, err)
		for what, call := range map[string]func() error{
			"Get":     func() error { _, err := wrong.Get(ctx, "k"); return err },
			"Lookup":  func() error { _, _, err := wrong.Lookup(ctx, "k"); return err },
			"GetMany": func() error { _, err := wrong.GetMany(ctx, []string{"k", "l"}); return err },
			"Set":     func() error { return wrong.Set(ctx, "k", "mine", peercache.IfAbsent()) },
			"Delete":  func() error { return wrong.Delete(ctx, "k") },
			"Clear":   func() error { return wrong.Clear(ctx) },
			"Scan":    func() error { _, _, err := wrong.Scan(ctx, 0, 10); return err },
		} {
			start := time.Now()
			err := call()
			require.ErrorContains(t, err, "cache is Linearizable on the owner and Available on the caller", what)
			require.NotErrorIs(t, err, peercache.ErrUnavailable, "%s: the error should not be retryable", what)
			require.Less(t, time.Since(start), time.Second, what)
		}
		for i := range 50 {
			require.Error(t, wrong.Set(ctx, fmt.Sprint(i), "mine", peercache.IfAbsent()))
		}
	})
}

func TestLinearizableErrorsPointToAvailableCaches(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := startStandalone(t, 0)
		for _, o := range []peercache.Options[string]{
			{Load: clustertest.EchoKey},
			{LoadMany: func(context.Context, []string) (map[string]string, error) { return nil, nil }},
		} {
			o.Consistency = peercache.Linearizable
			require.ErrorContains(t, clustertest.Err(peercache.New(n, "c", o)), "Available cache")
		}
		cache := newLinear(t, "c", peercache.Options[string]{}, n)[0]
		largest := strings.Repeat("v", 64<<10)
		require.NoError(t, cache.Set(t.Context(), "k", largest))
		for _, err := range []error{
			cache.Set(t.Context(), "k", largest+"v"),
			clustertest.Err(cache.Update(t.Context(), "k", func(old string, _ bool) (string, error) {
				return old + "v", nil
			})),
		} {
			require.ErrorIs(t, err, peercache.ErrTooLarge)
			require.ErrorContains(t, err, "Available cache")
		}
		clustertest.RequireAll(t, "k", largest, cache)
	})
}
