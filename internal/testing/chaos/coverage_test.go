//go:build unix

package chaos

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSpikeMustStarveExactlyOnePeer(t *testing.T) {
	violations := func(starved, others time.Duration) []string {
		r := Report{Coverage: Coverage{spikes: []spikeDelays{{starved, others}}}}
		return r.Violations()
	}
	require.Empty(t, violations(3*time.Second, time.Millisecond))
	require.Len(t, violations(time.Second, time.Millisecond), 1)
	require.Len(t, violations(3*time.Second, 3*time.Second), 1)
}
