package clock

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The later a tick is, the smaller the share of the elapsed time that counts,
// down to a fixed minimum.
func TestLagClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		a := LagClock{Interval: 10 * ms, lastTick: time.Now()}
		for _, c := range []struct{ passed, counts time.Duration }{
			{10 * ms, 10 * ms}, {15 * ms, 15 * ms}, {20 * ms, 5 * ms},
			{100 * ms, 100 * ms / maxSlowdown}, {time.Second, time.Second / maxSlowdown},
		} {
			time.Sleep(c.passed)
			require.Equal(t, c.counts, a.Tick(), "after %v", c.passed)
		}
	})
}

// Recorded lag is reported only for windows that overlap it.
func TestLagHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ms = time.Millisecond
		var l lagHistory
		// no tick has been recorded yet
		require.Zero(t, l.within(time.Second, PauseInterval))
		tick := func(lost time.Duration) { l.record(time.Now(), lost) }
		tick(0)
		time.Sleep(400 * ms)
		require.Equal(t, 300*ms, l.within(time.Second, PauseInterval), "ongoing lag should count")
		tick(350 * ms)
		require.Equal(t, 350*ms, l.within(time.Second, PauseInterval))
		require.Equal(t, 200*ms, l.within(200*ms, PauseInterval), "lag should be capped at the window")
		for range 10 {
			time.Sleep(PauseInterval)
			tick(0)
		}
		require.Zero(t, l.within(500*ms, PauseInterval), "lag before the window should not count")
		require.Equal(t, 350*ms, l.within(time.Second, PauseInterval))
		time.Sleep(lagRetention)
		tick(0)
		require.Zero(t, l.within(lagRetention, PauseInterval))
	})
}
