package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Thousands of callers may wait for one late peer. None of them wakes before the peer may count as stuck.
func TestMonitorSignalsOnlyAfterMinQuiet(t *testing.T) {
	var v livenessMonitor
	one, other := v.quietSignal.Next(), v.quietSignal.Next()
	v.quiet.Store(int64(minQuiet) - 1)
	v.notify(false, false)
	select {
	case <-one:
		require.Fail(t, "told too early")
	default:
	}
	v.watches = map[*Watch]struct{}{{monitor: &v}: {}}
	v.quiet.Store(int64(minQuiet))
	require.True(t, v.notify(false, false))
	<-one
	<-other
}
