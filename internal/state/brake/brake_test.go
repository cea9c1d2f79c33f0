package brake

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const wait = 500 * time.Millisecond

func TestTwoOfEightSlowQueriesEngageTheBrake(t *testing.T) {
	var h History
	h.Add(0, wait+1, Succeeded)
	h.Add(0, time.Second, Failed)
	require.True(t, h.Allow(time.Second, wait))
	h.Add(0, wait+1, Succeeded)
	require.True(t, h.Allow(time.Second, wait+1), "a call with a longer wait")
	for range 7 {
		require.False(t, h.Allow(time.Second, wait))
		h.Add(0, wait, Succeeded)
	}
	require.True(t, h.Allow(time.Second, wait))
}

func TestTimeoutAllowsOneQueryPerInterval(t *testing.T) {
	for wait, interval := range map[time.Duration]time.Duration{wait: wait, time.Minute: time.Second} {
		var h History
		h.Add(2, 3, TimedOut)
		h.Add(1, 4, Succeeded) // This query is older, although it has ended later.
		now := time.Second
		require.True(t, h.Allow(now, wait))
		require.False(t, h.Allow(now+interval-1, wait))
		now += interval
		require.True(t, h.Allow(now, wait))
		h.Add(now, now, Succeeded)
		require.True(t, h.Allow(now, wait))
	}
}

func TestQueriesExpire(t *testing.T) {
	for took, lifetime := range map[time.Duration]time.Duration{time.Second: minLifetime, time.Minute: 2 * time.Minute} {
		var h History
		for _, outcome := range []Outcome{Succeeded, Succeeded, TimedOut} {
			h.Add(0, took, outcome)
		}
		require.Equal(t, Summary{Newest: TimedOut, Slow: true, Fastest: took}, h.Summarize(took+lifetime-1, wait))
		require.Zero(t, h.Summarize(took+lifetime, wait))
		require.True(t, h.Allow(took+lifetime, wait))
		require.True(t, h.Allow(took+lifetime, wait))
	}
}
