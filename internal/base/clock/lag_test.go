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
		within := func(window time.Duration) time.Duration {
			lag, _ := l.within(window, PauseInterval)
			return lag
		}
		// no tick has been recorded yet
		require.Zero(t, within(time.Second))
		tick := func(lost time.Duration) { l.record(time.Now(), lost, false) }
		tick(0)
		time.Sleep(400 * ms)
		require.Equal(t, 300*ms, within(time.Second), "ongoing lag should count")
		tick(350 * ms)
		require.Equal(t, 350*ms, within(time.Second))
		require.Equal(t, 200*ms, within(200*ms), "lag should be capped at the window")
		for range 10 {
			time.Sleep(PauseInterval)
			tick(0)
		}
		require.Zero(t, within(500*ms), "lag before the window should not count")
		require.Equal(t, 350*ms, within(time.Second))
		time.Sleep(lagRetention)
		tick(0)
		require.Zero(t, within(lagRetention))
	})
}
