package cluster

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimeouts(t *testing.T) {
	const ms = time.Millisecond
	require.Equal(t, Timeouts{
		Failure:        2 * time.Second,
		SilenceTimeout: 250 * ms,
		Route:          500 * ms,
		Attempt:        2500 * ms,
		Delivery:       3 * time.Second,
		Failover:       5 * time.Second,
		Grace:          time.Second,
		Convergence:    5 * time.Second,
		Rejoin:         3 * time.Second,
		RejoinExtra:    500 * ms,
	}, NewTimeouts(200*ms, 2*time.Second), "with the default heartbeats")

	for _, timeout := range []time.Duration{50 * ms, 500 * ms, 6 * time.Second, time.Minute, time.Hour} {
		times := NewTimeouts(timeout/10, timeout)
		require.Greater(t, times.Failover, timeout+timeout/4, "failover must outlast failure detection")
		require.Greater(t, times.Rejoin, timeout+timeout/4)
		require.Less(t, times.SilenceTimeout, times.Attempt)
		require.Less(t, times.Attempt, times.Failover)
	}
}
