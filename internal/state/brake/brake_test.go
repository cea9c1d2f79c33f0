package brake

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const wait = 500 * time.Millisecond

// allow reports whether a call whose wait has just ended starts a direct query.
func allow(h *History, now, wait time.Duration) bool {
	call := Call{Waited: wait, Wait: wait, Timeout: 2 * wait, LoadTimeout: 2 * wait}
	d := Decide(&call, Key{}, &Process{Recent: h.Summarize(now, wait)})
	if d.IsProbe {
		h.UseProbe(now, wait)
	}
	return d.Action != Wait
}

func TestTimeoutAllowsOneQueryPerInterval(t *testing.T) {
	for wait, interval := range map[time.Duration]time.Duration{wait: wait, time.Minute: time.Second} {
		var h History
		h.Add(2, wait, TimedOut)
		h.Add(1, wait+1, Succeeded) // This query is older, although it has ended later.
		now := 2 * wait
		require.True(t, allow(&h, now, wait))
		require.False(t, allow(&h, now+interval-1, wait))
		now += interval
		require.True(t, allow(&h, now, wait))
		h.Add(now, now, Succeeded)
		require.True(t, allow(&h, now, wait))
	}
}

func TestQueriesExpire(t *testing.T) {
	lifetimes := map[time.Duration]time.Duration{time.Second: minLifetime, time.Minute: 2 * time.Minute}
	for took, lifetime := range lifetimes {
		var h History
		for _, outcome := range []Outcome{Succeeded, Succeeded, TimedOut} {
			h.Add(0, took, outcome)
		}
		want := Summary{Newest: TimedOut, Slow: true, Fastest: took, LateQueryFails: true, ProbeDue: true}
		require.Equal(t, want, h.Summarize(took+lifetime-1, wait))
		require.Zero(t, h.Summarize(took+lifetime, wait))
		require.True(t, allow(&h, took+lifetime, wait))
		require.True(t, allow(&h, took+lifetime, wait))
	}
}

func TestProbesBackOffWhileTheyTimeOut(t *testing.T) {
	var h History
	h.Add(0, wait, TimedOut)
	var probes []float64
	for now := wait; now < 30*time.Second; now += wait {
		if allow(&h, now, wait) {
			probes = append(probes, now.Seconds())
			h.Add(now, now+wait, TimedOut)
		}
	}
	require.Equal(t, []float64{0.5, 1, 1.5, 2.5, 4, 6.5, 10.5, 17, 25}, probes)

	now := 30 * time.Second
	h.Add(now, now, Succeeded)
	h.Add(now, now+wait, TimedOut)
	require.True(t, allow(&h, now+wait, wait))
	require.True(t, allow(&h, now+2*wait, wait))
}

func TestShortTimeoutDoesNotBrakePatientCalls(t *testing.T) {
	var h History
	h.Add(0, wait/2, TimedOut)
	require.Equal(t, TimedOut, h.Summarize(wait, wait/2).Newest)
	require.True(t, allow(&h, wait, wait))
	require.True(t, allow(&h, wait, wait))
}
