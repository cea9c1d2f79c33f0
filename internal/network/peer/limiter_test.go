package peer

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestCallLimiter checks that the limit is never exceeded, that waiters get
// slots as they become free, and that waiters are admitted in FIFO order.
func TestCallLimiter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := callLimiter{limit: 3}
		var inFlight, entered atomic.Int64
		var wg sync.WaitGroup
		for i := range 100 {
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(1+i%7)*5*time.Second)
				defer cancel()
				if err := g.acquire(ctx); err != nil {
					require.ErrorIs(t, err, context.DeadlineExceeded)
					return
				}
				entered.Add(1)
				if inFlight.Add(1) > 3 {
					t.Error("in-flight limit exceeded")
				}
				time.Sleep(time.Second)
				inFlight.Add(-1)
				g.release()
			})
			synctest.Wait()
		}
		wg.Wait()
		require.Zero(t, g.inFlight())
		require.Zero(t, g.waiters.Load())
		require.GreaterOrEqual(t, entered.Load(), int64(3*20))

		for range 3 {
			require.NoError(t, g.acquire(t.Context()))
		}
		var order []int
		for i := range 3 {
			wg.Go(func() {
				if g.acquire(t.Context()) == nil {
					order = append(order, i)
				}
			})
			synctest.Wait()
		}
		for range 2 {
			g.release()
			synctest.Wait()
		}
		g.rejectWaiters()
		wg.Wait()
		require.Equal(t, []int{0, 1}, order)
		require.EqualValues(t, 3, g.inFlight())
		g.forceAcquire()
		require.EqualValues(t, 4, g.inFlight())
		g.release()
		require.False(t, g.tryAcquire())
		g.release()
		require.True(t, g.tryAcquire())
	})
}

// TestHedgeDelay checks that the hedge delay tracks the 98th percentile latency
// and stays within its bounds.
func TestHedgeDelay(t *testing.T) {
	var h callStats
	for i := range 50_000 {
		d := 20 * time.Millisecond
		if i%25 == 0 { // 4% of requests are slow
			d = 200 * time.Millisecond
		}
		h.observe(d, false)
	}
	require.Greater(t, h.hedgeDelay(), 150*time.Millisecond)
	for i := range 50_000 {
		d := 20 * time.Millisecond
		if i%100 == 0 { // 1% of requests are slow
			d = 200 * time.Millisecond
		}
		h.observe(d, false)
	}
	require.Less(t, h.hedgeDelay(), 30*time.Millisecond)
	for range 50_000 {
		h.observe(time.Microsecond, false)
	}
	require.Equal(t, minHedgeDelay, h.hedgeDelay())
	for range 1000 {
		h.observe(time.Hour, false)
	}
	require.Equal(t, maxHedgeDelay, h.hedgeDelay())
}

// TestHedgeBudget checks that hedges are limited to their share of all reads,
// and that at most hedgeBurst unused hedges accumulate.
func TestHedgeBudget(t *testing.T) {
	var h callStats
	drain := func() (n int) {
		for h.spendHedge() {
			n++
		}
		return n
	}
	require.LessOrEqual(t, drain(), 1)
	h.reads.Add(10 * requestsPerHedge)
	require.LessOrEqual(t, drain(), 11)
	h.reads.Add(1_000_000)
	require.LessOrEqual(t, drain(), hedgeBurst+1)
	hedges := 0
	for range 100_000 {
		h.reads.Add(1)
		hedges += drain()
	}
	require.LessOrEqual(t, hedges, 100_000/requestsPerHedge)
}
