package repair

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRateLimiterOnBusyNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p rateLimiter
		require.False(t, p.busy(0, 1_000_000), "the first sample must not count as a burst")
		require.True(t, p.busy(busyInFlight+1, 1_000_000))
		time.Sleep(time.Second)
		require.True(t, p.busy(0, 1_000_000+busyRate+1))
		time.Sleep(rateWindow / 2)
		require.True(t, p.busy(0, 1_000_000+busyRate+1), "the rate must be kept until the window ends")
		time.Sleep(time.Second)
		require.False(t, p.busy(0, 1_000_000+busyRate+1))

		// Each send uses a quarter of a second of bandwidth, so the fifth send
		// starts after one second.
		start := time.Now()
		for range 5 {
			p.wait(t.Context(), busyBytesPerSecond/4, true, func() {})
		}
		require.Equal(t, time.Second, time.Since(start))
	})
}
