package linearizable

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
)

// startStandalone starts a standalone node that supports Linearizable caches.
func startStandalone(t *testing.T, maxBytes int64) *peercache.Node {
	cfg := peercache.Config{MaxBytes: maxBytes}
	clustertest.WithConsensus(0, &cfg)
	return clustertest.StartNode(t, cfg)
}

// TestLinearizableLocksDoNotFillTheCache acquires and releases distinct locks
// for longer than the outcomes of writes are remembered.
func TestLinearizableLocksDoNotFillTheCache(t *testing.T) {
	long.Scale(t)
	for _, tc := range []struct {
		name                  string
		nodeBytes, cacheBytes int64
		perSecond, seconds    int
	}{
		{"cache limit", 64 << 20, 1 << 20, 200, 70},
		{"node limit", 1 << 20, 0, 2000, 20},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if tc.seconds*tc.perSecond > 20_000 {
				long.Test(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus, func(_ int, cfg *peercache.Config) {
					cfg.MaxBytes = tc.nodeBytes
				})
				all := newLinear(t, "locks", peercache.Options[string]{MaxBytes: tc.cacheBytes}, c.Nodes...)
				for i := range tc.perSecond * tc.seconds {
					var v peercache.Version
					locks := all[i%3]
					key := fmt.Sprint(i)
					err := locks.Set(t.Context(), key, "held", peercache.IfAbsent(), peercache.ReportVersion(&v))
					require.NoError(t, err)
					require.NoError(t, locks.DeleteVersion(t.Context(), key, v))
					if i%1000 == 0 {
						require.LessOrEqual(t, locks.Node().Stats().Bytes, tc.nodeBytes)
					}
					time.Sleep(time.Second / time.Duration(tc.perSecond))
				}
			})
		})
	}
}

// TestLinearizableWritesWithoutEffectStayWithinMaxBytes deletes absent keys and
// makes conditional writes that fail.
func TestLinearizableWritesWithoutEffectStayWithinMaxBytes(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		n := startStandalone(t, 1<<20)
		locks := newLinear(t, "locks", peercache.Options[string]{}, n)[0]
		require.NoError(t, locks.Set(t.Context(), "held", "1"))
		for i := range 10_000 {
			require.NoError(t, locks.Delete(t.Context(), fmt.Sprint(i)))
			require.ErrorIs(t, locks.Set(t.Context(), "held", "2", peercache.IfAbsent()), peercache.ErrConflict)
		}
		time.Sleep(time.Second)
		require.LessOrEqual(t, n.Stats().Bytes, int64(1<<20))
		require.NoError(t, locks.Set(t.Context(), "new", "1"))
	})
}

// fillUp writes values of the given size until the cache is full, and returns their number.
func fillUp(t *testing.T, cache *peercache.Cache[string], size int) (count int) {
	for value := strings.Repeat("v", size); ; count++ {
		if err := cache.Set(t.Context(), fmt.Sprint("fill", count), value); err != nil {
			require.ErrorIs(t, err, peercache.ErrFull)
			return count
		}
	}
}

func TestFullLinearizableCacheHurtsOnlyItself(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
			func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 8 << 20 })
		sessions := clustertest.NewCaches(t, c, peercache.Options[string]{MinBytes: 1 << 20})
		for i := range 300 {
			require.NoError(t, sessions[0].Set(ctx, fmt.Sprint(i), strings.Repeat("s", 2000)))
		}
		counters := newLinear(t, "counters", peercache.Options[int64]{}, c.Nodes...)[0]
		var err error
		for i := 0; err == nil; i++ {
			_, err = peercache.Increment(ctx, counters, fmt.Sprintf("%60000d", i), 1)
		}
		require.ErrorIs(t, err, peercache.ErrFull)
		require.Positive(t, fillUp(t, newLinear(t, "claims", peercache.Options[string]{}, c.Nodes...)[0], 5000))

		locks, err := lock.New(c.Nodes[0], "locks", 3*time.Second)
		require.NoError(t, err)
		defer locks.Close()
		lease, err := locks.TryLock(ctx, "job")
		require.NoError(t, err)
		c.Shutdown(2)
		require.Len(t, clustertest.Keys(t, sessions[0]), 300)

		// Now the caches exceed the capacity.
		require.NoError(t, c.Nodes[1].SetMaxBytes(2<<20))
		time.Sleep(5 * time.Second)
		require.NoError(t, lease.Unlock(ctx))
		require.NoError(t, clustertest.Err(locks.TryLock(ctx, "job")))
		require.Len(t, clustertest.Keys(t, sessions[0]), 300)
	})
}

func TestSmallestLinearizableLimitApplies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		newLinear(t, "other", peercache.Options[string]{}, c.Nodes...)
		small := followerOf(c)
		cache := newLinear(t, "c", peercache.Options[string]{MaxBytes: 1 << 20},
			c.Nodes[(small+1)%3], c.Nodes[(small+2)%3])[0]
		newLinear(t, "c", peercache.Options[string]{MaxBytes: 100_000}, c.Nodes[small])
		require.Equal(t, 9, fillUp(t, cache, 10_000))
		c.Shutdown(small)
		c.WaitAgree()
		require.Equal(t, 102, fillUp(t, cache, 10_000))
	})
}

// A restarted voter copies a full cache while writes continue at a rate that overflows the
// retained log. The copy must not cause an election or delay a write for long.
func TestRestartedVoterCatchesUpWithFullCache(t *testing.T) {
	for name, tc := range map[string]struct {
		maxBytes int64
		rate     int
		tier     func(testing.TB)
	}{
		"slow link":    {16 << 20, 1e6, long.Medium},
		"default size": {0, 20e6, long.Scale},
	} {
		t.Run(name, func(t *testing.T) {
			tc.tier(t)
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
					func(_ int, cfg *peercache.Config) { cfg.MaxBytes = tc.maxBytes })
				caches := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
				const size = 4000
				count := fillUp(t, caches[0], size)
				victim := followerOf(c)
				cache := caches[(victim+1)%3]
				leader := cache.Node().ConsensusStats().Leader
				c.WaitFor("all voters have the entries", time.Second, func() bool {
					return !slices.ContainsFunc(caches, func(c *peercache.Cache[string]) bool {
						return c.Stats().Entries < int64(count)
					})
				})
				c.Network.RateAll(tc.rate)
				stop := keepCalling(t, size*4*time.Second/time.Duration(tc.rate), func(i int) error {
					return cache.Set(t.Context(), fmt.Sprint("fill", i%count), strings.Repeat("w", size))
				})
				restarted, err := peercache.New(c.Restart(victim), "c", cache.Options())
				require.NoError(t, err)
				c.WaitFor("the voter is ready", 20*time.Second, func() bool { return probe(restarted.Node()) == nil })
				require.Less(t, stop(), 250*time.Millisecond)
				require.EqualValues(t, count, restarted.Stats().Entries)
				require.Equal(t, leader, restarted.Node().ConsensusStats().Leader)
			})
		})
	}
}
