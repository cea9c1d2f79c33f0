package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimes(t *testing.T) {
	const ms = time.Millisecond
	require.Equal(t, Times{
		Timeout: 2 * time.Second, Silence: 250 * ms, Route: 500 * ms, Attempt: 2500 * ms, Delivery: 3 * time.Second, Owners: 5 * time.Second, Former: time.Second,
		Agree: 5 * time.Second, Reunite: 3 * time.Second, Rest: 500 * ms,
	}, TimesOf(200*ms, 2*time.Second), "with the default heartbeats")

	for _, timeout := range []time.Duration{50 * ms, 500 * ms, 6 * time.Second, time.Minute, time.Hour} {
		times := TimesOf(timeout/10, timeout)
		require.Greater(t, times.Owners, timeout+timeout/4, "the dead are out of the tables by then")
		require.Greater(t, times.Reunite, timeout+timeout/4)
		require.Less(t, times.Silence, times.Attempt)
		require.Less(t, times.Attempt, times.Owners)
	}
}
