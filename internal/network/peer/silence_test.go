package peer

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Thousands of callers may wait for one late peer. None of them wakes before the peer may count as stuck.
func TestCallersAreToldOnceThatAPeerIsQuiet(t *testing.T) {
	var v vigil
	one, other := v.hushed.Next(), v.hushed.Next()
	v.quiet.Store(int64(leastQuiet) - 1)
	v.look(false, false)
	select {
	case <-one:
		require.Fail(t, "told too early")
	default:
	}
	v.watches = map[*Watch]struct{}{{of: &v}: {}}
	v.quiet.Store(int64(leastQuiet))
	require.True(t, v.look(false, false))
	<-one
	<-other
}
