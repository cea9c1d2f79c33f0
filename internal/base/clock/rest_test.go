package clock

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A suspendableClock is a Clock whose elapsed time can jump ahead of the timers.
type suspendableClock struct {
	*System
	skipped atomic.Int64
}

func (c *suspendableClock) Elapsed() time.Duration {
	return c.System.Elapsed() + time.Duration(c.skipped.Load())
}

// restingDetector returns a detector that has been resting for an hour.
func restingDetector(t *testing.T) (*PauseDetector, *suspendableClock) {
	c := &suspendableClock{System: NewSystem()}
	p := new(PauseDetector)
	p.Init(c, time.Second, func(time.Duration, bool) {})
	p.RestWhenIdle()
	go p.Run(t.Context())
	time.Sleep(time.Hour)
	require.EqualValues(t, 1, p.Ticks())
	return p, c
}

func TestRestIsNeitherPauseNorLag(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, c := restingDetector(t)
		for range 5 {
			require.Zero(t, p.LagWithin(lagRetention))
			require.Equal(t, c.Elapsed(), p.CoarseNow())
			require.Zero(t, p.Check())
			time.Sleep(PauseInterval / 2)
		}
	})
}

func TestPauseAfterRestIsDetected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, c := restingDetector(t)
		p.Check()
		synctest.Wait()
		c.skipped.Add(int64(time.Minute))
		require.EqualValues(t, 1, p.Check())
	})
}

// In real time, the coarse clock relies on the cycle counter and not on the ticks.
func TestCoarseNowAfterRestInRealTime(t *testing.T) {
	c := NewSystem()
	var p PauseDetector
	p.Init(c, time.Hour, nil)
	p.RestWhenIdle()
	first := p.BeginRound()
	go p.Run(t.Context())
	first.Rest(t.Context())
	time.Sleep(2 * CoarseResolution)

	second := p.BeginRound()
	before := c.Elapsed()
	require.GreaterOrEqual(t, p.CoarseNow(), before-CoarseResolution)
	second.Rest(t.Context())
}

func TestRoundRestsUntilWake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, _ := restingDetector(t)
		ctx, cancel := context.WithTimeout(t.Context(), 24*time.Hour)
		defer cancel()
		round := p.BeginRound()
		p.Wake()
		time.Sleep(time.Hour)
		round.Rest(ctx)
		require.NoError(t, ctx.Err(), "a Wake during the round was lost")

		round = p.BeginRound()
		p.CheckWithoutWaking()
		round.Rest(ctx)
		require.Error(t, ctx.Err(), "the rest ended without a Wake")
	})
}

func TestRestUntilCountsSuspendedTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, c := restingDetector(t)
		time.AfterFunc(time.Second, func() { c.skipped.Add(int64(time.Hour)) })
		deadline := c.Elapsed() + 2*time.Hour
		p.BeginRound().RestUntil(t.Context(), deadline)
		require.Equal(t, deadline, c.Elapsed())
	})
}
