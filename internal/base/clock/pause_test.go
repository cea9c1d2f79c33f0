package clock

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// CoarseNow is never more than CoarseResolution behind the clock, and never
// ahead of it.
func TestCoarseNow(t *testing.T) {
	long.Medium(t)
	sys := NewSystem()
	var p PauseDetector
	p.Init(sys, time.Hour, nil)
	for range 200_000 {
		before := sys.Elapsed()
		seen := p.CoarseNow()
		require.LessOrEqual(t, before-seen, CoarseResolution)
		require.LessOrEqual(t, seen, sys.Elapsed())
	}
}

// The cycle counter is unusable in virtual time, so every call of CoarseNow
// reads the clock.
func TestCoarseNowInVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused time.Duration
		var p PauseDetector
		p.Init(NewSystem(), time.Second, func(d time.Duration, _ bool) { paused = d })
		require.Zero(t, p.CheckCycles)
		time.Sleep(time.Second)
		p.CoarseNow()
		require.Zero(t, paused)
		time.Sleep(time.Second + 1)
		require.Equal(t, 2*time.Second+1, p.CoarseNow())
		require.Equal(t, time.Second+1, paused)
	})
}

// The first CoarseNow after a pause detects the pause, and lastCheck is not
// updated until onPause has returned.
func TestCoarseNowDetectsPause(t *testing.T) {
	elapsed := time.Duration(0)
	noticed := 0
	var p PauseDetector
	p.Init(fakeElapsed{&elapsed}, time.Second, func(time.Duration, bool) {
		noticed++
		require.Zero(t, p.lastCheck.Load(), "lastCheck was updated before onPause returned")
	})
	if cycles() != 0 { // Some architectures have no cycle counter.
		p.CheckCycles = 1 << 10 // pretend that the cycle counter is usable
	}
	p.CoarseNow()
	elapsed = time.Minute
	for start := cycles(); cycles()-start < 1<<10 && start != 0; {
	}
	p.CoarseNow()
	require.Equal(t, 1, noticed)
}

// A starvedClock keeps PauseDetector.Run from running.
type starvedClock struct{ Clock }

func (starvedClock) Running(ctx context.Context) bool {
	<-ctx.Done()
	return false
}

// The application's calls must not hide that the node's own goroutines do not run.
func TestCallsDoNotHideStarvation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p PauseDetector
		p.Init(starvedClock{NewSystem()}, time.Second, func(time.Duration, bool) {})
		go p.Run(t.Context())
		afterRead := p.Guard()
		for range 15 {
			time.Sleep(100 * time.Millisecond)
			require.NoError(t, afterRead())
		}
		require.Zero(t, p.Check())
		for range 15 {
			time.Sleep(100 * time.Millisecond)
			p.Check()
		}
		require.EqualValues(t, 1, p.Check())
	})
}

type fakeElapsed struct{ at *time.Duration }

func (f fakeElapsed) Running(context.Context) bool { return true }

func (f fakeElapsed) Now() time.Time         { return time.Unix(0, 0).Add(*f.at) }
func (f fakeElapsed) Elapsed() time.Duration { return *f.at }

func TestSinceIncludesSuspendedTime(t *testing.T) {
	c := NewSystem()
	var p PauseDetector
	p.Init(c, time.Hour, nil)
	before := c.Elapsed()
	m := p.Instant()
	// Simulate a suspend, during which the cycle counter stops.
	c.suspended.Add(int64(time.Minute))
	m.cycles -= p.CheckCycles
	took := p.Since(m)
	require.GreaterOrEqual(t, took, time.Minute-CoarseResolution)
	require.LessOrEqual(t, took, c.Elapsed()-before+CoarseResolution)
}
