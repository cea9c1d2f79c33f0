package ratelimit_test

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/ratelimit"
)

// This file tests that the primary of a counter answers without waiting for its replicas.

// roundTrip is the round-trip time between the members of newLimiters.
const roundTrip = 2 * time.Millisecond

// answers returns the number of requests between the members that have been answered.
func answers(c *peercachetest.Cluster) (count int64) {
	for _, n := range c.Running() {
		for _, p := range n.Stats().Peers {
			count += p.Answers
		}
	}
	return count
}

// Only the caller has opened the limiter's cache.
func TestCallTakesOneRoundTrip(t *testing.T) {
	for _, copies := range []int{2, 3} {
		t.Run(fmt.Sprint(copies, " copies"), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const calls = 1000
				c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) {
					cfg.ReplicationFactor = copies
				})
				l := newLimiter(t, c.Nodes[0], 100, time.Minute)
				c.Network.DelayAll(roundTrip / 2)
				clustertest.WaitGracePeriod(c)
				before := answers(c)
				var wg sync.WaitGroup
				for i := range calls {
					time.Sleep(roundTrip / 10)
					wg.Go(func() {
						start := time.Now()
						assert.True(t, allow(t, l, fmt.Sprint("user", i)).Allowed)
						assert.LessOrEqual(t, time.Since(start), roundTrip)
					})
				}
				wg.Wait()
				time.Sleep(100 * time.Millisecond)
				require.Less(t, answers(c)-before, int64(calls*12/10))
			})
		})
	}
}

func TestFrozenReplicaDelaysNoCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 4, 10, time.Minute)
		key := keyWithOwners(c, time.Minute, 2, 3)
		c.Pause(3)
		start := time.Now()
		total := 0
		for _, l := range all[:3] {
			total += admitted(t, l, key, 20, false)
		}
		require.Equal(t, 10, total)
		require.Less(t, time.Since(start), 10*roundTrip)
	})
}

// Other caches keep the promises of Increment, also for a key that a Limiter counts.
func TestOrdinaryIncrementWaitsForTheReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 100, time.Minute)
		plain, err := peercache.New(c.StartClient(), name, peercache.Options[int64]{})
		require.NoError(t, err)
		key := keyWithOwners(c, time.Minute, 1, 2)
		require.Equal(t, 3, admitted(t, all[0], key, 3, false))
		require.NoError(t, clustertest.Err(peercache.Increment(t.Context(), plain, "1m0s:"+key, 1)))
		c.Vanish(1)
		c.WaitAgree()
		require.Equal(t, 100-5, allow(t, all[0], key).Remaining)
	})
}

func TestReplicaCatchesUp(t *testing.T) {
	faults := map[string]func(c *peercachetest.Cluster) (end func()){
		"pause": func(c *peercachetest.Cluster) func() {
			c.Pause(2)
			return func() { c.Resume(2) }
		},
		"lost requests": func(c *peercachetest.Cluster) func() {
			c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
			return func() {
				c.Network.Reset(c.Host(1), c.Host(2))
				c.Network.HealAll()
			}
		},
	}
	for fault, begin := range faults {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, all := newLimiters(t, 3, 100, time.Hour)
				key := keyWithOwners(c, time.Hour, 1, 2)
				end := begin(c)
				require.Equal(t, 7, admitted(t, all[0], key, 7, false))
				time.Sleep(300 * time.Millisecond)
				end()
				time.Sleep(5 * time.Second)
				c.Kill(1)
				c.WaitAgree()
				require.Equal(t, 100-8, allow(t, all[0], key).Remaining)
			})
		})
	}
}

// In virtual time, the calls arrive at once, so their counts do not all fit in the primary's queue.
func TestBurstReachesTheReplica(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const calls, limit = 5000, 10_000
		c, all := newLimiters(t, 3, limit, time.Hour)
		c.Network.DelayAll(0)
		key := keyWithOwners(c, time.Hour, 1, 2)
		for range calls {
			allow(t, all[1], key)
		}
		time.Sleep(25 * time.Millisecond)
		c.Kill(1)
		c.WaitAgree()
		require.Equal(t, limit-calls-1, allow(t, all[0], key).Remaining)
	})
}

// A counter that is rarely used has its last count in the primary's queue when its shard moves.
func TestDeployUnderTrafficLosesNoCount(t *testing.T) {
	long.Medium(t)
	for _, delay := range []time.Duration{0, 100 * time.Microsecond, time.Millisecond} {
		for _, size := range []int{2, 3} {
			t.Run(fmt.Sprint(size, " members,", delay), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) { testDeployUnderTraffic(t, size, delay) })
			})
		}
	}
}

func testDeployUnderTraffic(t *testing.T, size int, delay time.Duration) {
	const keys, limit = 20, 1_000_000
	c := peercachetest.NewCluster(t, size)
	c.Network.DelayAll(delay)
	l := newLimiter(t, c.StartClient(), limit, time.Hour)
	var stop atomic.Bool
	var wg sync.WaitGroup
	for key := range keys {
		wg.Go(func() {
			time.Sleep(time.Duration(key) * time.Millisecond)
			for want := limit - 1; !stop.Load(); want-- {
				result := allow(t, l, fmt.Sprint("user", key))
				if !assert.Equal(t, ratelimit.Result{Allowed: true, Remaining: want}, result) {
					return
				}
				time.Sleep(keys * time.Millisecond)
			}
		})
	}
	for i := range size {
		clustertest.WaitGracePeriod(c)
		c.Shutdown(i)
		clustertest.WaitGracePeriod(c)
		c.Start(i)
		c.WaitAgree()
	}
	stop.Store(true)
	wg.Wait()
}

// The eviction of a counter on its replica would remove it from the primary too.
func TestFloodOfKeysEvictsNoBusyCounter(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const busy, limit = 20, 1000
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 2 << 20 })
		l := newLimiter(t, c.Nodes[0], limit, time.Hour)
		clustertest.WaitGracePeriod(c)
		for round := range 100 {
			for key := range busy {
				require.Equal(t, limit-1-round, allow(t, l, fmt.Sprint("busy", key)).Remaining)
			}
			for i := range 200 {
				allow(t, l, fmt.Sprint("flood-", round, "-", i))
			}
			time.Sleep(100 * time.Millisecond)
		}
		stats, _ := c.Nodes[1].CacheStats(name)
		require.Positive(t, stats.Evictions)
		c.Kill(1)
		c.WaitAgree()
		for key := range busy {
			require.Equal(t, limit-1-100, allow(t, l, fmt.Sprint("busy", key)).Remaining)
		}
	})
}
