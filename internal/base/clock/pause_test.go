package clock

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// A glance is never older than it says, and never from the future.
func TestGlance(t *testing.T) {
	real := NewSystem()
	var p Pauses
	p.Init(real, time.Hour, nil)
	for range 200_000 {
		before := real.Elapsed()
		seen := p.Glance()
		require.LessOrEqual(t, before-seen, GlanceTime)
		require.LessOrEqual(t, seen, real.Elapsed())
	}
}

// Where time is not real the counter is of no use: every glance looks.
func TestGlanceInVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused time.Duration
		var p Pauses
		p.Init(NewSystem(), time.Second, func(d time.Duration) { paused = d })
		require.Zero(t, p.Span)
		time.Sleep(time.Second)
		p.Glance()
		require.Zero(t, paused)
		time.Sleep(time.Second + 1)
		require.Equal(t, 2*time.Second+1, p.Glance())
		require.Equal(t, time.Second+1, paused)
	})
}

// A pause shows in the first glance after it, however short a time a look
// holds, and only after what notice does is done does another one miss it.
func TestGlanceNoticesAPause(t *testing.T) {
	elapsed := time.Duration(0)
	noticed := 0
	var p Pauses
	p.Init(fakeElapsed{&elapsed}, time.Second, func(time.Duration) {
		noticed++
		require.Zero(t, p.beat.Load(), "a glance meanwhile would find all well")
	})
	p.Span = 1 << 10 // as if the counter were of use
	p.Glance()
	elapsed = time.Minute
	for start := cycles(); cycles()-start < 1<<10 && start != 0; {
	}
	p.Glance()
	require.Equal(t, 1, noticed)
}

type fakeElapsed struct{ at *time.Duration }

func (f fakeElapsed) Running(context.Context) bool { return true }

func (f fakeElapsed) Now() time.Time         { return time.Unix(0, 0).Add(*f.at) }
func (f fakeElapsed) Elapsed() time.Duration { return *f.at }

func TestSinceAMoment(t *testing.T) {
	c := NewSystem()
	var p Pauses
	p.Init(c, time.Hour, nil)
	before := c.Elapsed()
	m := p.Moment()
	c.suspended.Add(int64(time.Minute)) // which no cycles count
	m.cycles -= p.Span
	took := p.Since(m)
	require.GreaterOrEqual(t, took, time.Minute-GlanceTime)
	require.LessOrEqual(t, took, c.Elapsed()-before+GlanceTime)
}
