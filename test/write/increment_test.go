package write

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// withSharedCounter runs test with the caches of n members, starting with the key's primary
// and its replica. delay is the one-way latency.
func withSharedCounter(
	t *testing.T, n int, delay time.Duration, test func(*testing.T, *peercachetest.Cluster, counters, string),
) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, n)
		caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
		clustertest.WaitGracePeriod(c)
		const key = "counter"
		owners := clustertest.OwnersOf(c, key)
		all := counters{caches[owners[0]], caches[owners[1]]}
		for i, cache := range caches {
			if !slices.Contains(owners, i) {
				all = append(all, cache)
			}
		}
		for _, cache := range all { // Connect to the primary.
			require.NoError(t, cache.Delete(t.Context(), key))
		}
		c.Network.DelayAll(delay)
		test(t, c, all, key)
	})
}

// Twelve members increment faster than separate writes would allow, and an Update
// still gets its turn.
func TestSharedCounter(t *testing.T) {
	long.Medium(t)
	withSharedCounter(t, 12, time.Millisecond, func(t *testing.T, _ *peercachetest.Cluster, all counters, key string) {
		took := make([]time.Duration, 400)
		counts := make([]int, 400)
		var wg sync.WaitGroup
		for i := range took {
			wg.Go(func() {
				start := time.Now()
				cache := all[i%len(all)]
				var e peercache.Entry[int64]
				var err error
				if i == 100 {
					e.Value, err = cache.Update(t.Context(), key, addOne)
				} else {
					e, err = peercache.Increment(t.Context(), cache, key, 1)
				}
				assert.NoError(t, err)
				took[i] = time.Since(start)
				counts[i] = int(e.Value - 1)
			})
			time.Sleep(500 * time.Microsecond)
		}
		wg.Wait()
		slices.Sort(took)
		slices.Sort(counts)
		require.Equal(t, clustertest.UpTo(len(counts)), counts)
		require.Less(t, took[len(took)/2], 20*time.Millisecond)
		require.Less(t, slices.Max(took), 60*time.Millisecond)
	})
}

func TestSummedIncrements(t *testing.T) {
	long.Medium(t)
	withSharedCounter(t, 6, time.Millisecond, func(t *testing.T, _ *peercachetest.Cluster, all counters, key string) {
		ctx := t.Context()
		start := time.Now()
		var wg sync.WaitGroup
		wg.Go(func() { assert.NoError(t, all[0].DeleteVersion(ctx, key, peercache.Version{})) }) // Holds the turn.
		var got [5]peercache.Entry[int64]
		var errs [5]error
		for i, delta := range []int64{math.MaxInt64, 1, math.MinInt64, 3, math.MaxInt64} {
			time.Sleep(100 * time.Microsecond)
			ttl := time.Duration(i+1) * time.Minute
			wg.Go(func() { got[i], errs[i] = peercache.Increment(ctx, all[i+1], key, delta, peercache.WithTTL(ttl)) })
		}
		wg.Wait()
		require.Less(t, time.Since(start), 12*time.Millisecond)
		require.ErrorContains(t, errs[1], "overflow")
		require.ErrorContains(t, errs[4], "overflow")
		for i, want := range map[int]int64{0: math.MaxInt64, 2: -1, 3: 2} {
			require.NoError(t, errs[i])
			require.Equal(t, want, got[i].Value)
			require.WithinDuration(t, start.Add(time.Minute), got[i].Expires, time.Second)
		}
		require.Negative(t, got[0].Version.Compare(got[2].Version))
		require.ErrorIs(t, all[0].Set(ctx, key, 0, peercache.IfVersion(got[2].Version)), peercache.ErrConflict)
		require.NoError(t, all[0].Set(ctx, key, 0, peercache.IfVersion(got[3].Version)))
	})
}

// The increment that opens a batch times out in the queue, in the prepare round or
// during replication. Another increment of the batch is unaffected.
func TestSummedIncrementDeadline(t *testing.T) {
	const ms = time.Millisecond
	withSharedCounter(t, 3, ms, func(t *testing.T, _ *peercachetest.Cluster, all counters, key string) {
		for timeout, want := range map[time.Duration]int64{3 * ms: 0, 5 * ms: 0, 7 * ms: 1} {
			for other := range int64(2) {
				require.NoError(t, all[0].Set(t.Context(), key, 0))
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				var wg sync.WaitGroup
				wg.Go(func() { assert.NoError(t, all[0].Touch(t.Context(), key, 0)) }) // Holds the turn.
				if other != 0 {
					wg.Go(func() {
						assert.NoError(t, clustertest.Err(peercache.Increment(t.Context(), all[2], key, other)))
					})
				}
				time.Sleep(ms / 2)
				e, err := peercache.Increment(ctx, all[0], key, 1)
				cancel()
				require.Equal(t, timeout, time.Since(start))
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.Equal(t, want == 1, errors.Is(err, peercache.ErrPartialWrite))
				require.Equal(t, want, e.Value)
				wg.Wait()
				requireCount(t, all[0], key, want+other)
			}
		}
	})
}

// incrementSteadily starts 300 increments 10 ms apart, round-robin across caches, and returns
// the number that failed.
func incrementSteadily(t *testing.T, caches counters, key string, timeout time.Duration) int64 {
	var failed atomic.Int64
	var wg sync.WaitGroup
	for i := range 300 {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			if _, err := peercache.Increment(ctx, caches[i%len(caches)], key, 1); err != nil {
				failed.Add(1)
			}
		})
		time.Sleep(10 * time.Millisecond)
	}
	wg.Wait()
	return failed.Load()
}

// measureRoundTrips looks up keys on every member, so that each member has a round-trip time for
// each of its peers. Writes do not update these times.
func measureRoundTrips(t *testing.T, all counters) {
	var wg sync.WaitGroup
	for _, cache := range all {
		wg.Go(func() {
			for i := range 60 {
				_, _, err := cache.Lookup(t.Context(), fmt.Sprint(i))
				assert.NoError(t, err)
			}
		})
	}
	wg.Wait()
}

// With round trips of 100 ms, the timeout is long enough for one write of a busy key, but not
// for two writes in a row.
func TestQueuedIncrementsMeetDeadlinesOnSlowLinks(t *testing.T) {
	const delay = 50 * time.Millisecond
	withSharedCounter(t, 4, delay, func(t *testing.T, _ *peercachetest.Cluster, all counters, key string) {
		measureRoundTrips(t, all)
		require.Zero(t, incrementSteadily(t, all, key, 750*time.Millisecond))
		requireCount(t, all[0], key, 300)
	})
}

// Increments with time for two writes stay queued behind a request to a frozen primary, and
// succeed on the next primary. A call with a short timeout does not take them along.
func TestQueuedIncrementsSucceedAfterPrimaryFreezes(t *testing.T) {
	withSharedCounter(t, 3, time.Millisecond, func(t *testing.T, c *peercachetest.Cluster, all counters, key string) {
		measureRoundTrips(t, all)
		primary := clustertest.OwnersOf(c, key)[0]
		c.Pause(primary)
		defer c.Resume(primary)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() {
			time.Sleep(time.Second / 5)
			ctx, cancel := context.WithTimeout(t.Context(), 18*time.Millisecond) // Nine round trips.
			defer cancel()
			assert.Error(t, clustertest.Err(peercache.Increment(ctx, all[2], key, 1)))
		})
		require.LessOrEqual(t, incrementSteadily(t, all[2:], key, 4*time.Second), int64(1))
	})
}

func TestSumsSurviveFaults(t *testing.T) {
	long.Test(t)
	for name, fault := range map[string]func(c *peercachetest.Cluster, owner int){
		"kill":   (*peercachetest.Cluster).Kill,
		"deploy": func(c *peercachetest.Cluster, i int) { c.Start(12); c.Shutdown(i) },
		"pause":  func(c *peercachetest.Cluster, i int) { c.Pause(i); time.Sleep(5 * time.Second); c.Resume(i) },
		"partition": func(c *peercachetest.Cluster, i int) {
			c.Network.Partition(c.Hosts(i), c.Hosts(slices.Delete(clustertest.UpTo(12), i, i+1)...))
			time.Sleep(5 * time.Second)
			c.Network.HealAll()
		},
	} {
		for owner := range 2 {
			test := func(t *testing.T, c *peercachetest.Cluster, all counters, key string) {
				var acked, unknown atomic.Int64
				var seen sync.Map
				var wg sync.WaitGroup
				end := time.Now().Add(7 * time.Second)
				for _, cache := range all[2:] {
					wg.Go(func() {
						for ; time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
							if e, err := peercache.Increment(t.Context(), cache, key, 1); err != nil {
								unknown.Add(1)
							} else {
								acked.Add(1)
								_, repeated := seen.LoadOrStore(e.Value, true)
								assert.False(t, repeated)
							}
						}
					})
				}
				time.Sleep(time.Second / 2)
				fault(c, clustertest.OwnersOf(c, key)[owner])
				wg.Wait()
				total, err := all[2].Get(t.Context(), key)
				require.NoError(t, err)
				require.GreaterOrEqual(t, total, acked.Load())
				require.LessOrEqual(t, total, acked.Load()+unknown.Load())
				require.Less(t, unknown.Load(), acked.Load())
			}
			t.Run(fmt.Sprint(name, owner), func(t *testing.T) { withSharedCounter(t, 12, 20*time.Millisecond, test) })
		}
	}
}
