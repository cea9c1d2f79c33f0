package clock

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestBurstDetector(t *testing.T) {
	var r BurstDetector
	for tick := range uint64(3) {
		r.Count(tick, burstCalls-1)
		require.False(t, r.Active(tick), "calls in different ticks should not add up")
	}
	r.Count(2, 1)
	require.True(t, r.Active(2))
	require.False(t, r.Active(3), "the burst should end with its tick")
}
