package lock_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/lock"
	"github.com/peercache/peercache/peercachetest"
)

func mustOnce(t *testing.T, l *lock.Locker, key string, keep time.Duration) bool {
	t.Helper()
	first, err := l.Once(t.Context(), key, keep)
	require.NoError(t, err)
	return first
}

// An onceResult is the result of a call of Once.
type onceResult struct {
	first bool
	err   error
}

// startOnce calls Once in the background.
func startOnce(ctx context.Context, l *lock.Locker, key string, keep time.Duration) <-chan onceResult {
	result := make(chan onceResult, 1)
	go func() {
		first, err := l.Once(ctx, key, keep)
		result <- onceResult{first, err}
	}()
	return result
}

func requireFailure(t *testing.T, result onceResult, want error) {
	t.Helper()
	require.False(t, result.first)
	require.ErrorIs(t, result.err, want)
}

// roles returns the indexes of the leader and the followers in a cluster of three.
func roles(c *peercachetest.Cluster) (leader, follower, other int) {
	leader = slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
		return n.ConsensusStats().Leader.Name == n.Self().Name
	})
	return leader, (leader + 1) % 3, (leader + 2) % 3
}

func isolate(c *peercachetest.Cluster, i int) {
	c.Network.Partition(c.Hosts(i), c.Hosts((i+1)%3, (i+2)%3))
}

// dropReplies lets member i send messages, but not receive them.
func dropReplies(c *peercachetest.Cluster, i int) {
	c.Network.CutOneWay(c.Host((i+1)%3), c.Host(i))
	c.Network.CutOneWay(c.Host((i+2)%3), c.Host(i))
}

func TestOnceHasOneWinnerUntilKeepHasPassed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := newLockers(t, 3)
		const keep = 10 * time.Second
		for range 2 {
			start := time.Now()
			var results []<-chan onceResult
			for i := range 12 {
				results = append(results, startOnce(t.Context(), all[i%3], "k", keep))
			}
			winners := 0
			for _, result := range results {
				r := <-result
				require.NoError(t, r.err)
				if r.first {
					winners++
				}
			}
			require.Equal(t, 1, winners)
			time.Sleep(keep - time.Since(start))
			for _, l := range all {
				require.False(t, mustOnce(t, l, "k", keep))
			}
			time.Sleep(keep / 10)
		}
	})
}

func TestOnceArguments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		l := newLocker(t, clustertest.StartNode(t, peercache.Config{Consensus: consensus.New(consensus.Options{})}))
		require.ErrorContains(t, clustertest.Err(l.Once(ctx, "k", 0)), "must be positive")
		require.ErrorContains(t, clustertest.Err(l.Once(ctx, "k", -time.Second)), "must be positive")
		requireFailure(t, <-startOnce(ctx, l, strings.Repeat("k", 64<<10), time.Hour), peercache.ErrTooLarge)
		canceled, cancel := context.WithCancel(ctx)
		cancel()
		requireFailure(t, <-startOnce(canceled, l, "k", time.Hour), context.Canceled)
		require.True(t, mustOnce(t, l, "k", math.MaxInt64))
		require.False(t, mustOnce(t, l, "k", time.Hour))

		buffer := []byte("a")
		require.True(t, mustOnce(t, l, unsafe.String(&buffer[0], 1), time.Hour))
		buffer[0] = 'b'
		require.False(t, mustOnce(t, l, "a", time.Hour))
		require.True(t, mustOnce(t, l, "b", time.Hour))
	})
}

func TestClaimsAreIndependentOfLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, all := newLockers(t, 3)
		lease := mustLock(t, all[0], "k")
		waited := make(chan error)
		go func() { waited <- clustertest.Err(all[1].Lock(t.Context(), "k")) }()
		time.Sleep(time.Second)
		keys := []string{"k", "holder/k", "queue/k"}
		for _, key := range keys {
			require.True(t, mustOnce(t, all[2], key, time.Hour), key)
		}
		require.NoError(t, lease.Unlock(t.Context()))
		require.NoError(t, <-waited)
		for _, key := range keys {
			require.False(t, mustOnce(t, all[2], key, time.Hour), key)
		}
	})
}

func TestOnceInFullCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := peercache.Config{Consensus: consensus.New(consensus.Options{}), MaxBytes: 8 << 20}
		l := newLocker(t, clustertest.StartNode(t, config))
		key := func(i int) string { return fmt.Sprintf("%60000d", i) }
		var result onceResult
		for i := 0; result.err == nil; i++ {
			result = <-startOnce(t.Context(), l, key(i), time.Minute)
		}
		requireFailure(t, result, peercache.ErrFull)
		require.False(t, mustOnce(t, l, key(0), time.Minute))
		time.Sleep(2 * time.Minute)
		require.True(t, mustOnce(t, l, key(-1), time.Minute))
	})
}

// The write of the first call takes effect, but its replies are lost for so long that
// Set fails. The second call has an unknown outcome too, and is in the same process.
func TestOnceLearnsAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		leader, follower, _ := roles(c)
		dropReplies(c, follower)
		winner := startOnce(t.Context(), all[follower], "k", time.Hour)
		time.Sleep(100 * time.Millisecond)
		loser := startOnce(t.Context(), all[follower], "k", time.Hour)
		require.False(t, mustOnce(t, all[leader], "k", time.Hour))
		time.Sleep(6 * time.Second)
		c.Network.HealAll()
		require.Equal(t, onceResult{first: true}, <-winner)
		require.Equal(t, onceResult{first: false}, <-loser)
	})
}

// A partition holds up the writes until Set has failed. Another member claims one of the
// two keys in the meantime.
func TestOnceThroughPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		leader, follower, _ := roles(c)
		isolate(c, follower)
		free := startOnce(t.Context(), all[follower], "free", time.Hour)
		taken := startOnce(t.Context(), all[follower], "taken", time.Hour)
		time.Sleep(3 * time.Second)
		require.True(t, mustOnce(t, all[leader], "taken", time.Hour))
		c.Network.HealAll()
		require.Equal(t, onceResult{first: true}, <-free)
		require.Equal(t, onceResult{first: false}, <-taken)
		require.False(t, mustOnce(t, all[leader], "free", time.Hour))
	})
}

// The leader dies at each stage of the writes of two other members.
func TestOnceThroughLeaderCrash(t *testing.T) {
	for delay := time.Duration(0); delay < 5*time.Millisecond; delay += 900 * time.Microsecond {
		synctest.Test(t, func(t *testing.T) {
			c, all := newLockers(t, 3)
			leader, follower, other := roles(c)
			a := startOnce(t.Context(), all[follower], "k", time.Hour)
			b := startOnce(t.Context(), all[other], "k", time.Hour)
			time.Sleep(delay)
			c.Vanish(leader)
			require.ElementsMatch(t, []onceResult{{first: true}, {first: false}}, []onceResult{<-a, <-b}, delay)
		})
	}
}

// A call that starts shortly after the winner's call must not wait for the claim to expire.
func TestOnceDoesNotRetryPastTheClaim(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep = 6 * time.Second
		c, all := newLockers(t, 3)
		leader, follower, _ := roles(c)
		require.True(t, mustOnce(t, all[leader], "k", keep))
		time.Sleep(keep/2 - time.Second)
		isolate(c, follower)
		late := startOnce(t.Context(), all[follower], "k", keep)
		time.Sleep(keep/2 + 1500*time.Millisecond)
		require.Len(t, late, 1, "the call has not returned")
		c.Network.HealAll()
		requireFailure(t, <-late, peercache.ErrUnavailable)
	})
}

// A pausedContext stands for a process that is paused during a call, and whose write
// succeeds before its timers fire.
type pausedContext struct {
	context.Context
	pause func()
}

// Deadline pauses, and returns a deadline that has passed although the context has not
// ended. context.WithTimeout starts no timer under such a parent.
func (c pausedContext) Deadline() (time.Time, bool) {
	now := time.Now()
	c.pause()
	return now, true
}

func TestPausedCallDoesNotWinAfterTheClaimHasExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep = 6 * time.Second
		c, all := newLockers(t, 3)
		leader, follower, _ := roles(c)
		require.True(t, mustOnce(t, all[follower], "k", keep))
		ctx := pausedContext{t.Context(), sync.OnceFunc(func() { time.Sleep(2 * keep) })}
		requireFailure(t, <-startOnce(ctx, all[leader], "k", keep), peercache.ErrUnavailable)
	})
}

func TestClaimOutlastsKeepDespiteDriftAndFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keep = 30 * time.Second
		c, all := newLockers(t, 3)
		for i := range 3 {
			c.Network.Host(c.Host(i)).SetRate(1.02)
		}
		leader, follower, other := roles(c)
		start := time.Now()
		require.True(t, mustOnce(t, all[follower], "k", keep))
		time.Sleep(keep / 2)
		c.Kill(leader)
		time.Sleep(keep*102/100 - time.Since(start)) // keep on a clock that is 2% slow
		require.False(t, mustOnce(t, all[other], "k", keep))
		time.Sleep(keep / 20)
		require.True(t, mustOnce(t, all[other], "k", keep))
	})
}

func TestOnceWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		isolate(c, 0)
		start := time.Now()
		requireFailure(t, <-startOnce(context.Background(), all[0], "k", time.Minute), peercache.ErrUnavailable)
		require.Equal(t, 10*time.Second, time.Since(start))

		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		requireFailure(t, <-startOnce(short, all[0], "k", time.Hour), context.DeadlineExceeded)

		waiting := startOnce(t.Context(), all[0], "k", time.Hour)
		time.Sleep(time.Second)
		start = time.Now()
		require.NoError(t, all[0].Close())
		requireFailure(t, <-waiting, peercache.ErrClosed)
		require.Zero(t, time.Since(start))
		requireFailure(t, <-startOnce(t.Context(), all[0], "k", time.Hour), peercache.ErrClosed)
	})
}

// The limit of the call ends a Set that has not failed yet.
func TestOnceReportsItsOwnTimeoutAsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		isolate(c, 0)
		result := <-startOnce(t.Context(), all[0], "k", 200*time.Millisecond)
		requireFailure(t, result, peercache.ErrUnavailable)
		require.NotErrorIs(t, result.err, context.DeadlineExceeded)
	})
}

func TestClaimsSurviveCloseButNotTheLossOfTheGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLockers(t, 3)
		require.True(t, mustOnce(t, all[0], "k", time.Hour))
		for _, l := range all {
			require.NoError(t, l.Close())
		}
		require.False(t, mustOnce(t, newLocker(t, c.Nodes[0]), "k", time.Hour))

		crash(c, 0, 1, 2)
		for i := range all {
			all[i] = newLocker(t, c.Start(i))
		}
		require.True(t, mustOnce(t, all[0], "k", time.Hour))
	})
}

func TestClaimsSurviveARollingRestartButNotAFullRestart(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			cfg.Consensus = consensus.New(consensus.Options{MinMembers: 2})
			cfg.SnapshotDir = dirs[i]
		})
		require.True(t, mustOnce(t, newLocker(t, c.Nodes[0]), "k", time.Hour))
		for i := range dirs {
			c.Shutdown(i)
			l := newLocker(t, c.Start(i))
			require.NoError(t, c.Nodes[i].WaitReady(t.Context()))
			require.False(t, mustOnce(t, l, "k", time.Hour))
		}

		for i := range dirs {
			c.Shutdown(i)
		}
		c.StartTogether(0, 1, 2)
		require.True(t, mustOnce(t, newLocker(t, c.Nodes[0]), "k", time.Hour))
	})
}

// TestOnceWithRandomFaults runs a job in every member through crashes, deploys and
// broken links that each last less than a call. Use -count for a longer run.
func TestOnceWithRandomFaults(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		const interval = 100 * time.Millisecond
		c, all := newLockers(t, 3)
		var mu sync.Mutex
		winners := make(map[int]int)
		failed := make(map[int]bool)
		var wg sync.WaitGroup
		tick := 0
		run := func(d time.Duration) {
			for range d / interval {
				tick++
				for i, l := range all {
					if !c.IsRunning(i) {
						continue
					}
					n := tick
					wg.Go(func() {
						time.Sleep(rand.N(interval))
						first, err := l.Once(t.Context(), fmt.Sprint(n), time.Minute)
						mu.Lock()
						defer mu.Unlock()
						if err != nil {
							failed[n] = true
						} else if first {
							winners[n]++
						}
					})
				}
				time.Sleep(interval)
			}
		}
		for _, fault := range rand.Perm(5) {
			i := rand.N(3)
			run(time.Second)
			switch fault {
			case 0, 1, 2:
				[]func(int){c.Kill, c.Vanish, c.Shutdown}[fault](i)
				run(rand.N(4 * time.Second))
				all[i] = newLocker(t, c.Start(i))
			default:
				[]func(*peercachetest.Cluster, int){isolate, dropReplies}[fault-3](c, i)
				run(rand.N(4 * time.Second))
				c.Network.HealAll()
			}
			run(5 * time.Second)
			c.WaitAgree()
		}
		wg.Wait()
		for n := 1; n <= tick; n++ {
			assert.LessOrEqual(t, winners[n], 1, "tick %d", n)
			assert.True(t, winners[n] > 0 || failed[n], "tick %d has neither a winner nor a failed call", n)
		}
	})
}
