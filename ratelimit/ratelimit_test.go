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
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/ratelimit"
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
func keyWithOwners(c *peercachetest.Cluster, primary, replica int) string {
	want := []peercache.Member{c.Nodes[primary].Self(), c.Nodes[replica].Self()}
	for i := 0; ; i++ {
		key := fmt.Sprint("key", i)
		if slices.Equal(want, c.Nodes[primary].Owners(name, key)) {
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
				ofPrimary, healthy := keyWithOwners(c, 3, 1), keyWithOwners(c, 1, 2)
				require.Equal(t, 2, admitted(t, all[0], ofPrimary, 2, false))
				fail(c, 3)

				start := time.Now()
				var wg sync.WaitGroup
				wg.Go(func() { assert.Equal(t, 21/4, admitted(t, all[0], ofPrimary, 10, true)) })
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

func TestLocalShareIsAtLeastOnePerWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 2, 600*time.Millisecond)
		key := keyWithOwners(c, 2, 1)
		c.Pause(2)
		require.Equal(t, ratelimit.Result{Allowed: true, Local: true}, allow(t, all[0], key))
		require.Equal(t, ratelimit.Result{RetryAfter: 350 * time.Millisecond, Local: true}, allow(t, all[0], key))
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, ratelimit.Result{Allowed: true, Local: true}, allow(t, all[0], key))
	})
}

func TestExhaustedKeyGetsNoLocalShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 6, time.Second)
		key := keyWithOwners(c, 2, 1)
		require.Equal(t, 6, admitted(t, all[0], key, 7, false))
		c.Pause(2)
		result := allow(t, all[0], key)
		require.True(t, result.Local)
		require.False(t, result.Allowed)
		time.Sleep(result.RetryAfter)
		require.Equal(t, 2, admitted(t, all[0], key, 7, true))
	})
}

func TestLongKeysAreCountedOnASmallNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLimiter(t, clustertest.StartNode(t, peercache.Config{MaxBytes: 256 << 10}), 2, time.Minute)
		for _, size := range []int{63, 64, 65, 32_000, 64 << 10} {
			require.Equal(t, 2, admitted(t, l, strings.Repeat("k", size), 5, false), size)
		}
	})
}

func TestShortDeadlineLeavesTimeForTheCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, all := newLimiters(t, 3, 9, time.Minute)
		key := keyWithOwners(c, 2, 1)
		c.Pause(2)
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		result, err := all[0].Allow(ctx, key)
		require.NoError(t, err)
		require.Equal(t, ratelimit.Result{Allowed: true, Remaining: 2, Local: true}, result)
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

func TestFloodOfKeysSparesOtherCaches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := clustertest.StartNode(t, peercache.Config{MaxBytes: 1 << 20})
		sessions, err := peercache.New(n, "sessions", peercache.Options[string]{})
		require.NoError(t, err)
		for i := range 100 {
			require.NoError(t, sessions.Set(t.Context(), fmt.Sprint(i), "anna"))
		}
		l := newLimiter(t, n, 1, time.Hour)
		for i := range 20_000 {
			require.True(t, allow(t, l, fmt.Sprintf("%0200d", i)).Allowed)
		}
		count, err := sessions.Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, 100, count)
	})
}
