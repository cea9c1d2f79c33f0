package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestMonitorSignalsOnlyAfterMinQuiet checks that the callers waiting on a slow
// peer, possibly thousands, are not woken until the peer can be considered
// stalled.
func TestMonitorSignalsOnlyAfterMinQuiet(t *testing.T) {
	var v livenessMonitor
	one, other := v.quietSignal.Next(), v.quietSignal.Next()
	v.quiet.Store(int64(minQuiet) - 1)
	v.notify(false, false)
	select {
	case <-one:
		require.Fail(t, "signal fired before minQuiet")
	default:
	}
	v.watches = map[*Watch]struct{}{{monitor: &v}: {}}
	v.quiet.Store(int64(minQuiet))
	require.True(t, v.notify(false, false))
	<-one
	<-other
}
