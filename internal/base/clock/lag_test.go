package clock

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// When two looks lie too far apart, part of the time between them counts: the
// farther apart they are, the smaller the part, but never none.
func TestLagClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		a := LagClock{Interval: 10 * ms, lastTick: time.Now()}
		for _, c := range []struct{ passed, counts time.Duration }{
			{10 * ms, 10 * ms}, {15 * ms, 15 * ms}, {20 * ms, 5 * ms}, {100 * ms, 100 * ms / maxSlowdown}, {time.Second, time.Second / maxSlowdown},
		} {
			time.Sleep(c.passed)
			require.Equal(t, c.counts, a.Tick(), "after %v", c.passed)
		}
	})
}

// What was lost counts for those that ask about a time that it is a part of.
func TestLagHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		var l lagHistory
		require.Zero(t, l.within(time.Second, PauseInterval)) // it has not begun
		tick := func(lost time.Duration) { l.record(time.Now(), lost) }
		tick(0)
		time.Sleep(400 * ms)
		require.Equal(t, 300*ms, l.within(time.Second, PauseInterval), "it is late now")
		tick(350 * ms)
		require.Equal(t, 350*ms, l.within(time.Second, PauseInterval))
		require.Equal(t, 200*ms, l.within(200*ms, PauseInterval), "no more than was asked for")
		for range 10 {
			time.Sleep(PauseInterval)
			tick(0)
		}
		require.Zero(t, l.within(500*ms, PauseInterval), "it was late before that")
		require.Equal(t, 350*ms, l.within(time.Second, PauseInterval))
		time.Sleep(lagRetention)
		tick(0)
		require.Zero(t, l.within(lagRetention, PauseInterval))
	})
}
