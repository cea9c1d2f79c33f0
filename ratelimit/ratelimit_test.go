package ratelimit_test

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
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
	"github.com/peercache/peercache/tracing"
)

const name = "limits"

func newLimiter(t *testing.T, n *peercache.Node, limit int, window time.Duration) *ratelimit.Limiter {
	l, err := ratelimit.New(n, name, limit, window)
	require.NoError(t, err)
	return l
}

func newLimiters(t *testing.T, size, limit int, window time.Duration) (*peercachetest.Cluster, []*ratelimit.Limiter) {
	c := peercachetest.NewCluster(t, size)
	var all []*ratelimit.Limiter
	for _, n := range c.Nodes {
		all = append(all, newLimiter(t, n, limit, window))
	}
	c.Network.DelayAll(time.Millisecond)
	time.Sleep(6 * time.Second)
	return c, all
}

func allow(t *testing.T, l *ratelimit.Limiter, key string) ratelimit.Result {
	result, err := l.Allow(t.Context(), key)
	assert.NoError(t, err)
	return result
}

// keyWithOwners returns a key whose primary and replica are the given nodes.
func keyWithOwners(c *peercachetest.Cluster, window time.Duration, primary, replica int) string {
	want := []peercache.Member{c.Nodes[primary].Self(), c.Nodes[replica].Self()}
	for i := 0; ; i++ {
		key := fmt.Sprint("key", i)
		if slices.Equal(want, c.Nodes[primary].Owners(name, window.String()+":"+key)) {
			return key
		}
	}
}

// admitted makes the given number of concurrent calls, and counts the allowed calls.
func admitted(t *testing.T, l *ratelimit.Limiter, key string, calls int, local bool) int {
	var wg sync.WaitGroup
	var count atomic.Int64
	for range calls {
		wg.Go(func() {
			result := allow(t, l, key)
			assert.Equal(t, local, result.Local)
			assert.Equal(t, result.Allowed, result.RetryAfter == 0)
			if result.Allowed {
				count.Add(1)
			}
		})
	}
	wg.Wait()
	return int(count.Load())
}

func TestBadArguments(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		_, err := ratelimit.New(nil, name, 1, time.Second)
		require.EqualError(t, err, "ratelimit: node is nil")
		_, err = ratelimit.New(n, name, 0, time.Second)
		require.EqualError(t, err, "ratelimit: limit 0 is less than 1")
		_, err = ratelimit.New(n, name, 1, 60)
		require.EqualError(t, err, "ratelimit: window 60ns is less than 1ms")
		_, err = ratelimit.New(n, "", 1, time.Second)
		require.ErrorContains(t, err, "cache name")

		l := newLimiter(t, n, math.MaxInt, math.MaxInt64)
		_, err = ratelimit.New(n, name, 1, time.Second)
		require.ErrorIs(t, err, peercache.ErrExists)
		_, err = l.Allow(t.Context(), strings.Repeat("k", 64<<10+1))
		require.ErrorIs(t, err, peercache.ErrTooLarge)
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		_, err = l.Allow(canceled, "")
		require.ErrorIs(t, err, context.Canceled)
		require.Equal(t, ratelimit.Result{Allowed: true, Remaining: math.MaxInt - 1}, allow(t, l, ""))
	})
}

func TestClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{})
		l := newLimiter(t, n, 1, time.Minute)
		require.True(t, allow(t, l, "k").Allowed)
		require.NoError(t, l.Close())
		require.NoError(t, l.Close())
		_, err := l.Allow(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrClosed)

		l = newLimiter(t, n, 1, time.Minute)
		require.False(t, allow(t, l, "k").Allowed, "the counter outlives the Limiter")
		require.NoError(t, n.Close())
		_, err = l.Allow(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrClosed)
	})
}

func TestWindowStartsWithFirstCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimiter(t, clustertest.StartNode(t, peercache.Config{}), 2, time.Minute)
		time.Sleep(17 * time.Second)
		for range 2 {
			require.Equal(t, ratelimit.Result{Allowed: true, Remaining: 1}, allow(t, l, "k"))
			require.Equal(t, ratelimit.Result{Allowed: true}, allow(t, l, "k"))
			require.Equal(t, ratelimit.Result{RetryAfter: time.Minute}, allow(t, l, "k"))
			require.True(t, allow(t, l, "other").Allowed)
			time.Sleep(59 * time.Second)
			require.Equal(t, ratelimit.Result{RetryAfter: time.Second}, allow(t, l, "k"))
			time.Sleep(time.Second)
		}
	})
}

func TestProcessesShareTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 50, 10*time.Second)
		all = append(all, newLimiter(t, c.StartClient(), 50, 10*time.Second))
		for range 3 {
			var wg sync.WaitGroup
			var total atomic.Int64
			for _, l := range all {
				wg.Go(func() { total.Add(int64(admitted(t, l, "k", 40, false))) })
			}
			wg.Wait()
			require.EqualValues(t, 50, total.Load())
			time.Sleep(allow(t, all[0], "k").RetryAfter)
		}
	})
}

func TestFailedOwner(t *testing.T) {
	faults := map[string]func(*peercachetest.Cluster, int){
		"kill":   (*peercachetest.Cluster).Kill,
		"pause":  (*peercachetest.Cluster).Pause,
		"vanish": (*peercachetest.Cluster).Vanish,
	}
	for fault, fail := range faults {
		t.Run(fault, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, all := newLimiters(t, 4, 21, time.Minute)
				ofPrimary := keyWithOwners(c, time.Minute, 3, 1)
				healthy := keyWithOwners(c, time.Minute, 1, 2)
				require.Equal(t, 2, admitted(t, all[0], ofPrimary, 2, false))
				time.Sleep(25 * time.Millisecond) // The counts reach the replica.
				fail(c, 3)

				start := time.Now()
				var wg sync.WaitGroup
				wg.Go(func() { assert.Equal(t, 21, admitted(t, all[0], ofPrimary, 30, true)) })
				time.Sleep(10 * time.Millisecond)
				assert.Equal(t, 21, admitted(t, all[0], healthy, 30, false))
				assert.Less(t, time.Since(start), 50*time.Millisecond, "another key has waited")
				wg.Wait()
				require.LessOrEqual(t, time.Since(start), 250*time.Millisecond)

				time.Sleep(10 * time.Second)
				result := allow(t, all[0], ofPrimary)
				require.False(t, result.Local)
				require.LessOrEqual(t, result.Remaining, 21-3, "the replica has the count")
			})
		})
	}
}

func TestLocalDecisionsHaveTheirOwnWindows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 1, 600*time.Millisecond)
		key := keyWithOwners(c, 600*time.Millisecond, 2, 1)
		c.Pause(2)
		require.Equal(t, ratelimit.Result{Allowed: true, Local: true}, allow(t, all[0], key))
		require.Equal(t, ratelimit.Result{RetryAfter: 350 * time.Millisecond, Local: true}, allow(t, all[0], key))
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, ratelimit.Result{Allowed: true, Local: true}, allow(t, all[0], key))
	})
}

func TestExhaustedKeyGetsNoLocalDecision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 6, time.Second)
		key := keyWithOwners(c, time.Second, 2, 1)
		require.Equal(t, 6, admitted(t, all[0], key, 6, false))
		c.Pause(2)
		result := allow(t, all[0], key)
		require.False(t, result.Local)
		require.False(t, result.Allowed)
		time.Sleep(result.RetryAfter)
		require.Equal(t, 6, admitted(t, all[0], key, 7, true))
	})
}

func TestLongKeysAreCountedOnASmallNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimiter(t, clustertest.StartNode(t, peercache.Config{MaxBytes: 64 << 10}), 2, time.Minute)
		for _, size := range []int{63, 64, 65, 32_000, 64 << 10} {
			require.Equal(t, 2, admitted(t, l, strings.Repeat("k", size), 5, false), size)
		}
	})
}

func TestShortDeadlineLeavesTimeForTheCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 9, time.Minute)
		key := keyWithOwners(c, time.Minute, 2, 1)
		c.Pause(2)
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		result, err := all[0].Allow(ctx, key)
		require.NoError(t, err)
		require.Equal(t, ratelimit.Result{Allowed: true, Remaining: 8, Local: true}, result)
		require.Equal(t, 50*time.Millisecond, time.Since(start))
	})
}

func TestTooSmallClusterDecidesLocally(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.MinClusterSize = 2 })
		l := newLimiter(t, c.Nodes[0], 4, time.Minute)
		c.Kill(1)
		time.Sleep(10 * time.Second)
		require.Equal(t, 4, admitted(t, l, "k", 10, true))
	})
}

func TestDeployKeepsTheCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 10, time.Hour)
		require.Equal(t, 6, admitted(t, all[0], "k", 6, false))
		for i := range all {
			c.Shutdown(i)
			all[i] = newLimiter(t, c.Start(i), 10, time.Hour)
			c.WaitAgree()
		}
		require.Equal(t, 4, admitted(t, all[1], "k", 6, false))
	})
}

func TestNewWindowLengthStartsNewCounters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, old := newLimiters(t, 3, 10_000, 24*time.Hour)
		require.Equal(t, 50, admitted(t, old[0], "k", 50, false))
		c.Shutdown(0)
		updated := newLimiter(t, c.Start(0), 10, time.Second)
		c.WaitAgree()
		for i := range 3 {
			require.Equal(t, 10, admitted(t, updated, "k", 15, false))
			require.Equal(t, 10_000-51-i, allow(t, old[1], "k").Remaining, "the old release keeps its count")
			time.Sleep(time.Second + time.Millisecond) // The end of a window is rounded up to a millisecond.
		}
	})
}

func TestNewLimitKeepsTheCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, old := newLimiters(t, 3, 10, time.Hour)
		for i := range 100 {
			require.Equal(t, i < 10, allow(t, old[0], "k").Allowed)
		}
		raised := newLimiter(t, c.StartClient(), 25, time.Hour)
		require.Equal(t, 15, admitted(t, raised, "k", 30, false), "the denied calls must not count")

		require.Equal(t, 4, admitted(t, old[0], "other", 4, false))
		lowered := newLimiter(t, c.StartClient(), 5, time.Hour)
		require.True(t, allow(t, lowered, "other").Allowed)
		require.Zero(t, admitted(t, lowered, "other", 30, false))
		require.Equal(t, 5, admitted(t, old[0], "other", 30, false))
	})
}

// countRequests counts the requests to primaries from now on. Each of them causes a few more
// requests for replication.
func countRequests(c *peercachetest.Cluster) *atomic.Int64 {
	var requests atomic.Int64
	start := func(ctx context.Context, _ tracing.Span) (context.Context, func(error)) {
		requests.Add(1)
		return ctx, func(error) {}
	}
	for _, n := range c.Nodes {
		n.SetTracer(&tracing.Tracer{Start: start})
	}
	return &requests
}

func TestFloodOfOneKeyNeedsFewRequests(t *testing.T) {
	for _, callers := range []int{1, 20, 1000} {
		t.Run(fmt.Sprint(callers, " callers"), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, all := newLimiters(t, 3, 10, time.Minute)
				requests := countRequests(c)
				var wg sync.WaitGroup
				var total atomic.Int64
				for caller := range callers {
					wg.Go(func() {
						for i := range 1000 / callers {
							total.Add(int64(admitted(t, all[(caller+i)%3], "k", 1, false)))
						}
					})
				}
				wg.Wait()
				require.EqualValues(t, 10, total.Load())
				require.Positive(t, requests.Load())
				require.Less(t, requests.Load(), int64(20))
			})
		})
	}
}

func TestDenialsDoNotOutlastTheWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 1, time.Minute)
		c.Network.DelayAll(10 * time.Millisecond)
		key := keyWithOwners(c, time.Minute, 2, 1)
		require.True(t, allow(t, all[2], key).Allowed)
		require.False(t, allow(t, all[0], key).Allowed)
		time.Sleep(allow(t, all[2], key).RetryAfter)
		require.True(t, allow(t, all[0], key).Allowed)
	})
}

func TestExhaustedKeyReportsACanceledContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimiter(t, clustertest.StartNode(t, peercache.Config{}), 1, time.Minute)
		require.Equal(t, 1, admitted(t, l, "k", 2, false))
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		_, err := l.Allow(ctx, "k")
		require.ErrorIs(t, err, context.Canceled)
	})
}

func TestWindowIsExhaustedWhileACallWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 1, time.Minute)
		key := keyWithOwners(c, time.Minute, 2, 1)
		var wg sync.WaitGroup
		wg.Go(func() {
			assert.True(t, allow(t, all[0], key).Allowed)
			c.Pause(2)
		})
		time.Sleep(time.Millisecond)
		start := time.Now()
		assert.Zero(t, admitted(t, all[0], key, 1, false))
		assert.Equal(t, 250*time.Millisecond, time.Since(start))
		wg.Wait()
	})
}

func TestVanishedMemberDeniesNoUserBelowTheLimit(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 10, 100, time.Minute)
		c.Vanish(9)
		var wg sync.WaitGroup
		var denied, local atomic.Int64
		for user := range 100 {
			for call := range 30 {
				wg.Go(func() {
					time.Sleep(time.Duration(call) * 20 * time.Millisecond)
					result := allow(t, all[0], fmt.Sprint("user", user))
					if !result.Allowed {
						denied.Add(1)
					}
					if result.Local {
						local.Add(1)
					}
				})
			}
		}
		wg.Wait()
		require.Positive(t, local.Load())
		require.Zero(t, denied.Load())
	})
}

// floodWithKeys makes one call each for more keys than fit in 256 KiB.
func floodWithKeys(t *testing.T, l *ratelimit.Limiter) {
	for i := range 4000 {
		assert.True(t, allow(t, l, fmt.Sprintf("%0200d", i)).Allowed)
	}
}

func requireAtMostASixteenth(t *testing.T, n *peercache.Node, cache string) {
	stats, _ := n.CacheStats(cache)
	require.Positive(t, stats.Bytes)
	require.LessOrEqual(t, stats.Bytes, n.Stats().MaxBytes/16)
}

func TestFloodOfKeysSparesOtherCaches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{MaxBytes: 1 << 20})
		sessions, err := peercache.New(n, "sessions", peercache.Options[string]{})
		require.NoError(t, err)
		for i := range 1000 {
			require.NoError(t, sessions.Set(t.Context(), fmt.Sprint(i), strings.Repeat("s", 200)))
		}
		names := []string{"logins", "orders", "searches", "uploads"}
		var wg sync.WaitGroup
		for _, cache := range names {
			l, err := ratelimit.New(n, cache, 1, time.Hour)
			require.NoError(t, err)
			wg.Go(func() { floodWithKeys(t, l) })
		}
		wg.Wait()
		count, err := sessions.Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, 1000, count)
		for _, cache := range names {
			requireAtMostASixteenth(t, n, cache)
		}
	})
}

func TestNewLimiterFollowsAResizedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{MaxBytes: 16 << 20})
		l := newLimiter(t, n, 2, time.Hour)
		require.True(t, allow(t, l, "k").Allowed)
		require.NoError(t, n.SetMaxBytes(1<<20))
		require.NoError(t, l.Close())
		l = newLimiter(t, n, 2, time.Hour)
		require.Equal(t, 1, admitted(t, l, "k", 2, false))
		floodWithKeys(t, l)
		requireAtMostASixteenth(t, n, name)
	})
}
