package lock_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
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
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
)

const minTTL = 3 * time.Second

func newLockers(t *testing.T, size int) (c *peercachetest.Cluster, all []*lock.Locker) {
	c = peercachetest.NewCluster(t, size, func(_ int, cfg *peercache.Config) {
		cfg.Consensus = consensus.New(consensus.Options{MinMembers: size/2 + 1})
	})
	for _, n := range c.Nodes {
		all = append(all, newLocker(t, n))
	}
	c.Network.DelayAll(time.Millisecond)
	time.Sleep(6 * time.Second)
	return c, all
}

func newLocker(t *testing.T, n *peercache.Node) *lock.Locker {
	l, err := lock.New(n, "locks", minTTL)
	require.NoError(t, err)
	t.Cleanup(func() { l.Close() })
	return l
}

func mustLock(t *testing.T, l *lock.Locker, key string) *lock.Lease {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	lease, err := l.Lock(ctx, key)
	require.NoError(t, err)
	return lease
}

func TestNewSaysWhatToSet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, err := lock.New(clustertest.StartNode(t, peercache.Config{}), "locks", time.Minute)
		require.ErrorContains(t, err, "Config.Consensus")
		n := clustertest.StartNode(t, peercache.Config{Consensus: consensus.New(consensus.Options{})})
		_, err = lock.New(n, "locks", time.Second)
		require.ErrorContains(t, err, "at least 3s")
		require.NoError(t, mustLock(t, newLocker(t, n), "k").Unlock(t.Context()))
	})
}

// The status page shows the TTL of the cache, which must not be the TTL of the queues.
func TestCacheHasTheTTLOfTheLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{Consensus: consensus.New(consensus.Options{})})
		l := newLocker(t, n)
		cache, err := peercache.LookupCache[string](n, "locks")
		require.NoError(t, err)
		require.Equal(t, minTTL, cache.Options().TTL)

		mustLock(t, l, "k")
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		require.ErrorIs(t, clustertest.Err(l.Lock(ctx, "k")), context.DeadlineExceeded)
		for key, ttl := range map[string]time.Duration{"holder/k": minTTL, "queue/k": 2 * time.Second} {
			e, _, err := cache.LookupEntry(t.Context(), key)
			require.NoError(t, err)
			require.WithinDuration(t, time.Now().Add(ttl), e.Expires, 300*time.Millisecond, key)
		}
	})
}

// TestLifeCycle lets each member hold the lock first, because the Raft leader's calls are
// faster than the calls of the other members.
func TestLifeCycle(t *testing.T) {
	for holder := range 3 {
		testLifeCycle(t, holder)
	}
}

func testLifeCycle(t *testing.T, holder int) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		_, all := newLockers(t, 3)
		all[0], all[holder] = all[holder], all[0]
		first := mustLock(t, all[0], "k")
		short, cancel := context.WithTimeout(ctx, 3*minTTL)
		defer cancel()
		require.ErrorIs(t, clustertest.Err(all[1].Lock(short, "k")), context.DeadlineExceeded)
		require.ErrorIs(t, clustertest.Err(all[0].TryLock(ctx, "k")), lock.ErrHeld)
		require.NoError(t, first.Context().Err())
		require.NoError(t, first.Unlock(first.Context()))
		require.ErrorIs(t, context.Cause(first.Context()), context.Canceled)

		second, err := all[1].TryLock(ctx, "k")
		require.NoError(t, err)
		require.Positive(t, second.Token().Compare(first.Token()))
		require.NoError(t, first.Unlock(ctx))
		require.ErrorIs(t, clustertest.Err(all[0].TryLock(ctx, "k")), lock.ErrHeld)

		require.NoError(t, all[1].Close())
		require.ErrorIs(t, context.Cause(second.Context()), lock.ErrLost)
		require.ErrorIs(t, clustertest.Err(all[1].Lock(ctx, "k")), peercache.ErrClosed)
		require.NoError(t, clustertest.Err(all[2].TryLock(ctx, "k")))
	})
}

func TestPartitionedHolderLosesItsLeaseFirst(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		first := mustLock(t, all[0], "k")
		go func() { _, _ = all[0].Lock(first.Context(), "k") }() // This ticket stays behind.
		time.Sleep(time.Second)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		second := mustLock(t, all[1], "k")
		require.ErrorIs(t, context.Cause(first.Context()), lock.ErrLost)
		c.Network.HealAll()
		require.ErrorIs(t, first.Unlock(t.Context()), lock.ErrLost)
		time.Sleep(10 * time.Second)
		require.NoError(t, second.Unlock(t.Context()))
	})
}

func TestShortestLeaseSurvivesFailover(t *testing.T) {
	long.Medium(t)
	for victim := range 3 {
		synctest.Test(t, func(t *testing.T) {
			c, all := newLockers(t, 3)
			var leases []*lock.Lease
			for i := range 20 {
				leases = append(leases, mustLock(t, all[(victim+1+i%2)%3], fmt.Sprint(i)))
			}
			time.Sleep(rand.N(time.Second))
			c.Vanish(victim)
			time.Sleep(2 * minTTL)
			for _, lease := range leases {
				require.NoError(t, lease.Unlock(t.Context()))
			}
		})
	}
}

// As many new members as there are old members join, crash and never return.
func TestLeaseSurvivesBadRelease(t *testing.T) {
	// Each release starts the new members, and leaves all of them crashed.
	releases := map[string]func(t *testing.T, c *peercachetest.Cluster, newcomers []int){
		"together": func(t *testing.T, c *peercachetest.Cluster, newcomers []int) {
			join(t, c, newcomers...)
			crash(c, newcomers...)
		},
		"one at a time": func(t *testing.T, c *peercachetest.Cluster, newcomers []int) {
			for _, i := range newcomers {
				join(t, c, i)
			}
			crash(c, newcomers...)
		},
		"crash loop": func(t *testing.T, c *peercachetest.Cluster, newcomers []int) {
			for range 3 {
				join(t, c, newcomers...)
				crash(c, newcomers...)
			}
		},
		"new addresses": func(t *testing.T, c *peercachetest.Cluster, newcomers []int) {
			for range 3 {
				join(t, c, newcomers...)
				crash(c, newcomers...)
				for i := range newcomers {
					newcomers[i] += len(newcomers)
				}
			}
		},
	}
	for _, size := range []int{1, 2, 3} {
		for name, release := range releases {
			t.Run(fmt.Sprintf("%d+%d %s", size, size, name), func(t *testing.T) {
				if name != "together" {
					long.Medium(t)
				}
				synctest.Test(t, func(t *testing.T) {
					c, all := newLockers(t, size)
					lease := mustLock(t, all[0], "held")
					release(t, c, clustertest.UpTo(2 * size)[size:])
					time.Sleep(3 * minTTL)
					require.NoError(t, context.Cause(lease.Context()))
					for i, l := range all {
						require.ErrorIs(t, clustertest.Err(l.TryLock(t.Context(), "held")), lock.ErrHeld)
						require.NoError(t, clustertest.Err(l.TryLock(t.Context(), fmt.Sprint("free", i))))
					}
					require.NoError(t, lease.Unlock(t.Context()))
				})
			})
		}
	}
}

// join starts the given members together, and waits until they are ready and the group
// has had time to change its voters.
func join(t *testing.T, c *peercachetest.Cluster, members ...int) {
	c.StartTogether(members...)
	for _, i := range members {
		newLocker(t, c.Nodes[i])
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	for _, i := range members {
		require.NoError(t, c.Nodes[i].WaitReady(ctx))
	}
	time.Sleep(2 * time.Second)
}

func crash(c *peercachetest.Cluster, members ...int) {
	for _, i := range members {
		c.Kill(i)
	}
}

func TestNoWaiterStarves(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		far := c.StartClient(func(cfg *peercache.Config) { clustertest.WithConsensus(0, cfg) })
		all = append(all, newLocker(t, far))
		counts := make([]int, 12)
		end := time.Now().Add(5 * time.Second)
		var wg sync.WaitGroup
		for i := range counts {
			wg.Go(func() {
				for ; time.Now().Before(end); counts[i]++ {
					lease := mustLock(t, all[i%4], "k")
					time.Sleep(10 * time.Millisecond)
					assert.NoError(t, lease.Unlock(t.Context()))
				}
			})
		}
		wg.Wait()
		t.Log(counts)
		require.Greater(t, slices.Min(counts), slices.Max(counts)/2)
	})
}

// TestRandomFaults simulates lock holders through kills, partitions, deploys and, at the
// end, the loss of all data. Use -count for a longer run.
func TestRandomFaults(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const size = 5
		c, all := newLockers(t, size)
		var mu sync.Mutex
		var last [3]*lock.Lease // latest lease of each key
		var grants int
		var dataLost bool
		record := func(key int, lease *lock.Lease) {
			mu.Lock()
			defer mu.Unlock()
			if before := last[key]; before != nil {
				assert.True(t, before.Context().Err() != nil || dataLost, "leases overlap")
				assert.Positive(t, lease.Token().Compare(before.Token()))
			}
			last[key] = lease
			grants++
		}
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		work := func(l *lock.Locker) {
			for key := range last {
				wg.Go(func() {
					for err := error(nil); ctx.Err() == nil && !errors.Is(err, peercache.ErrClosed); {
						waitCtx, cancel := context.WithTimeout(ctx, rand.N(5*time.Millisecond<<rand.N(12)))
						var lease *lock.Lease
						if lease, err = l.Lock(waitCtx, fmt.Sprint(key)); err == nil {
							record(key, lease)
							time.Sleep(rand.N(50 * time.Millisecond << (4 * key)))
							_ = lease.Unlock(ctx)
						}
						cancel()
					}
				})
			}
		}
		requireProgress := func() {
			count := func() int { mu.Lock(); defer mu.Unlock(); return grants }
			before := count()
			c.WaitFor("locks are granted", time.Minute, func() bool { return count() > before+5 })
		}
		for _, l := range all {
			work(l)
		}
		for _, fault := range rand.Perm(5) {
			order := rand.Perm(size)
			i := order[0]
			switch fault {
			case 0, 1, 2:
				[]func(int){c.Kill, c.Vanish, c.Shutdown}[fault](i)
				time.Sleep(rand.N(4 * time.Second))
				work(newLocker(t, c.Start(i)))
			default:
				c.Network.Partition(c.Hosts(order[:fault-2]...), c.Hosts(order[fault-2:]...))
				time.Sleep(rand.N(8 * time.Second))
				c.Network.HealAll()
			}
			c.WaitAgree()
			time.Sleep(3 * time.Second)
			requireProgress()
		}
		mu.Lock()
		dataLost = true
		mu.Unlock()
		for i := range size {
			c.Kill(i)
		}
		for i := range size {
			work(newLocker(t, c.Start(i)))
		}
		requireProgress()
	})
}

// The network heals just when the lease is lost, so the release would succeed at once.
func TestHolderOfLostLeaseHasTimeToStop(t *testing.T) {
	for _, unlocks := range []bool{false, true} {
		t.Run(fmt.Sprint("unlocks=", unlocks), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, all := newLockers(t, 3)
				lease := mustLock(t, all[0], "k")
				c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
				<-lease.Context().Done()
				c.Network.HealAll()
				lostAt := time.Now()
				if unlocks {
					require.ErrorIs(t, lease.Unlock(t.Context()), lock.ErrLost)
				}

				mustLock(t, all[1], "k")
				require.Equal(t, unlocks, time.Since(lostAt) < 500*time.Millisecond, time.Since(lostAt))
			})
		})
	}
}

func TestCloseGivesHoldersTimeToStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := newLockers(t, 3)
		closeTime := func(l *lock.Locker) time.Duration {
			start := time.Now()
			require.NoError(t, l.Close())
			return time.Since(start)
		}
		mustLock(t, all[0], "k")
		require.InDelta(t, 550*time.Millisecond, closeTime(all[0]), float64(50*time.Millisecond))

		lease, err := all[1].TryLock(t.Context(), "k")
		require.NoError(t, err)
		context.AfterFunc(lease.Context(), func() { lease.Unlock(context.Background()) })
		require.Less(t, closeTime(all[1]), 100*time.Millisecond)
	})
}

func TestStandbysCauseLittleTraffic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const locks, seconds = 12, 10
		c, all := newLockers(t, 3)
		bytesPerSecond := func() (rate int64) {
			total := func() (sum int64) {
				for i := range c.Nodes {
					for k := range c.Nodes {
						sum += c.Network.Bytes(c.Host(i), c.Host(k))
					}
				}
				return sum
			}
			time.Sleep(3 * time.Second)
			before := total()
			time.Sleep(seconds * time.Second)
			return (total() - before) / seconds
		}
		for i := range locks {
			mustLock(t, all[i%3], fmt.Sprint(i))
		}
		idle := bytesPerSecond()
		for i := range locks {
			go all[(i+1)%3].Lock(t.Context(), fmt.Sprint(i))
			go all[(i+2)%3].Lock(t.Context(), fmt.Sprint(i))
		}
		perWaiter := (bytesPerSecond() - idle) / (2 * locks)
		t.Logf("%d bytes a second for each waiter", perWaiter)
		require.Less(t, perWaiter, int64(4000))
	})
}

// Each hand-over takes so long that a series of them outlasts the TTL of the queue.
func TestWaitersKeepTheirOrderOnSlowLinks(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 5)
		c.Network.DelayAll(40 * time.Millisecond)
		first := mustLock(t, all[0], "k")
		granted := make(chan int, len(all))
		for i := 1; i < len(all); i++ {
			go func() {
				if lease, err := all[i].Lock(t.Context(), "k"); err == nil {
					granted <- i
					lease.Unlock(t.Context())
				}
			}()
			time.Sleep(1500 * time.Millisecond)
		}
		require.NoError(t, first.Unlock(t.Context()))
		for i := 1; i < len(all); i++ {
			require.Equal(t, i, <-granted)
		}
	})
}
