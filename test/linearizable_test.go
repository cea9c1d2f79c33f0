package test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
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
		require.Positive(t, n.Group().LeaseLeft)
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
				first, last := caches[0], caches[members-1]

				require.NoError(t, first.Set(ctx, "a", "1"))
				v, from, err := last.GetFrom(ctx, "a")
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

// TestLinearizableLoads checks that a key is loaded once across the cluster,
// that GetMany batches its loads, and that loader errors still match with
// errors.Is on other members.
func TestLinearizableLoads(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
		var loads, calls atomic.Int64
		errGone := errors.New("gone")
		caches := newLinear(t, "c", peercache.Options[string]{
			NegativeTTL: time.Minute, Errors: []error{errGone},
			Load: func(ctx context.Context, key string) (string, error) {
				loads.Add(1)
				time.Sleep(100 * time.Millisecond)
				switch key {
				case "none":
					return "", peercache.ErrNotFound
				case "gone":
					return "", fmt.Errorf("the row is %w", errGone)
				}
				return "v" + key, nil
			},
			LoadMany: func(ctx context.Context, keys []string) (map[string]string, error) {
				calls.Add(1)
				time.Sleep(100 * time.Millisecond)
				values := make(map[string]string)
				for _, key := range keys {
					if !strings.HasPrefix(key, "none") {
						values[key] = "v" + key
					}
				}
				return values, nil
			},
		}, c.Nodes...)
		for _, key := range []string{"a", "none", "gone"} {
			before := loads.Load()
			var callers sync.WaitGroup
			for i := range 40 {
				callers.Go(func() {
					v, err := caches[i%4].Get(ctx, key)
					switch key {
					case "none":
						require.ErrorIs(t, err, peercache.ErrNotFound)
					case "gone":
						require.ErrorIs(t, err, errGone)
						require.ErrorIs(t, err, peercache.ErrLoad)
					default:
						require.NoError(t, err)
						require.Equal(t, "va", v)
					}
				})
			}
			callers.Wait()
			require.EqualValues(t, 1, loads.Load()-before, key)
		}
		_, err := caches[2].Get(ctx, "none")
		require.ErrorIs(t, err, peercache.ErrNotFound)
		require.EqualValues(t, 3, loads.Load())

		var keys []string
		for i := range 200 {
			keys = append(keys, fmt.Sprint(i))
		}
		values, err := caches[1].GetMany(ctx, append(keys, "none2"))
		require.NoError(t, err)
		require.Len(t, values, 200)
		require.Equal(t, "v7", values["7"])
		require.LessOrEqual(t, calls.Load(), int64(3))
	})
}

// TestLinearizableQuorumLoss checks that a member in a minority partition
// responds immediately, either with ErrUnavailable or by calling the loader,
// depending on OnQuorumLoss.
func TestLinearizableQuorumLoss(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		load := func(context.Context, string) (string, error) { return "loaded", nil }
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		direct := newLinear(t, "direct", peercache.Options[string]{Load: load}, c.Nodes...)
		fails := newLinear(
			t,
			"fails",
			peercache.Options[string]{Load: load, OnQuorumLoss: peercache.QuorumLossFail},
			c.Nodes...)
		time.Sleep(10 * time.Second) // Wait until all three members are voters.
		require.Len(t, c.Nodes[0].Group().Voters, 3)
		require.NoError(t, locks[0].Set(ctx, "a", "1"))
		_, err := direct[0].Get(ctx, "a")
		require.NoError(t, err)

		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		require.NoError(t, locks[1].Set(ctx, "a", "2"))
		require.Zero(t, c.Nodes[2].Group().LeaseLeft)
		start := time.Now()
		require.ErrorIs(t, locks[2].Set(ctx, "a", "3"), peercache.ErrUnavailable)
		_, err = locks[2].Get(ctx, "a")
		require.ErrorIs(t, err, peercache.ErrUnavailable)
		_, err = fails[2].Get(ctx, "a")
		require.ErrorIs(t, err, peercache.ErrUnavailable)
		v, err := direct[2].Get(ctx, "a")
		require.NoError(t, err)
		require.Equal(t, "loaded", v)
		require.Zero(t, time.Since(start))

		c.Network.HealAll()
		c.WaitAgree()
		require.NoError(t, c.Nodes[2].WaitReady(ctx))
		v, err = locks[2].Get(ctx, "a")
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
			require.Zero(t, n.Group().ShardsLost)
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
		_, err = peercache.New(alone, "c", peercache.Options[string]{OnQuorumLoss: peercache.QuorumLossFail})
		require.ErrorContains(t, err, "OnQuorumLoss")
	})
}

// TestLinearizableGetManyRespectsDeadline checks that GetMany returns at its
// deadline even if the loader ignores its context.
func TestLinearizableGetManyRespectsDeadline(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		release := make(chan struct{})
		defer close(release)
		cache := newLinear(t, "c", peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
			if key == "hangs" {
				<-release
			}
			return key, nil
		}}, c.Nodes...)[0]
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		_, err := cache.GetMany(ctx, []string{"hangs", "a", "a"})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, time.Second, time.Since(start))
	})
}

// TestLinearizableCloseWhileLoading checks that a Get that is waiting for a
// load returns ErrClosed when the cache is closed.
func TestLinearizableCloseWhileLoading(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		caches := newLinear(
			t,
			"c",
			peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
				<-ctx.Done()
				return "", ctx.Err()
			}},
			c.Nodes...)
		var callers sync.WaitGroup
		for i := range 10 {
			callers.Go(func() {
				_, err := caches[0].Get(t.Context(), fmt.Sprint(i))
				require.ErrorIs(t, err, peercache.ErrClosed)
			})
		}
		time.Sleep(100 * time.Millisecond)
		c.Pause(1) // Pause the peers so that some Gets are still in flight after Close.
		c.Pause(2)
		require.NoError(t, caches[0].Close())
		time.Sleep(100 * time.Millisecond)
		c.Resume(1)
		c.Resume(2)
		callers.Wait()
	})
}

// TestLinearizableLoadFailsOverOnClose checks that another member takes over a
// shared load if the cache that was running it is closed.
func TestLinearizableLoadFailsOverOnClose(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		var loads atomic.Int64
		caches := newLinear(
			t,
			"c",
			peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
				if loads.Add(1) == 1 {
					<-ctx.Done()
					return "", ctx.Err()
				}
				return "v", nil
			}},
			c.Nodes...)
		var first, others sync.WaitGroup
		first.Go(func() {
			_, err := caches[0].Get(t.Context(), "a")
			require.ErrorIs(t, err, peercache.ErrClosed)
		})
		time.Sleep(100 * time.Millisecond)
		for _, cache := range caches[1:] {
			others.Go(func() {
				v, err := cache.Get(t.Context(), "a")
				require.NoError(t, err)
				require.Equal(t, "v", v)
			})
		}
		time.Sleep(100 * time.Millisecond)
		require.NoError(t, caches[0].Close())
		first.Wait()
		others.Wait()
		require.EqualValues(t, 2, loads.Load())
	})
}

// TestLinearizableHungLoadTimesOut checks that callers waiting for a hung load
// on another member fail after one LoadTimeout, without starting a second load.
func TestLinearizableHungLoadTimesOut(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		release := make(chan struct{})
		defer close(release)
		var loads atomic.Int64
		caches := newLinear(
			t,
			"c",
			peercache.Options[string]{
				LoadTimeout: 3 * time.Second,
				Load: func(context.Context, string) (string, error) {
					loads.Add(1)
					<-release
					return "", nil
				},
			},
			c.Nodes...)
		start := time.Now()
		var callers sync.WaitGroup
		for _, cache := range caches {
			callers.Go(func() {
				_, err := cache.Get(t.Context(), "a")
				require.ErrorIs(t, err, peercache.ErrLoad)
				require.ErrorIs(t, err, context.DeadlineExceeded)
			})
		}
		callers.Wait()
		require.Less(t, time.Since(start), 3500*time.Millisecond)
		require.EqualValues(t, 1, loads.Load())
	})
}

// TestLinearizableLoadsOversizedValues checks that all callers get a loaded
// value even if it is too large to store or to send.
func TestLinearizableLoadsOversizedValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(
			t,
			3,
			clustertest.WithConsensus,
			func(_ int, c *peercache.Config) { c.MaxValueBytes = 1 << 20 },
		)
		for _, size := range []int{2 << 20, 30 << 20} {
			large := make([]byte, size)
			caches := newLinear(
				t,
				fmt.Sprint(size),
				peercache.Options[[]byte]{Load: func(context.Context, string) ([]byte, error) {
					time.Sleep(100 * time.Millisecond)
					return large, nil
				}},
				c.Nodes...)
			start := time.Now()
			var callers sync.WaitGroup
			for _, cache := range caches {
				callers.Go(func() {
					v, err := cache.Get(t.Context(), "a")
					require.NoError(t, err)
					require.Len(t, v, size)
				})
			}
			callers.Wait()
			require.Less(t, time.Since(start), time.Second)
		}
	})
}

// TestLinearizablePartitionedOwnersLoseNoData temporarily partitions both
// owners of some keys from the majority. The keys must not appear absent during
// or after the partition.
func TestLinearizablePartitionedOwnersLoseNoData(t *testing.T) {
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
		require.Zero(t, client.Group().LeaseLeft)
		require.NotZero(t, client.Group().Leader)
	})
}

// TestLinearizableClientOutlivesAllMembers checks that a client switches to the
// new members after all members have been killed and restarted.
func TestLinearizableClientOutlivesAllMembers(t *testing.T) {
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
		// The other members store shards of the cache without opening it.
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
