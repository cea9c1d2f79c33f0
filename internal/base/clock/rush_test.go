package clock

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRush(t *testing.T) {
	var r Rush
	for beat := range uint64(3) {
		r.Count(beat, rushCalls-1)
		require.False(t, r.On(beat), "the calls of several beats make none")
	}
	r.Count(2, 1)
	require.True(t, r.On(2))
	require.False(t, r.On(3), "it ends without another call")
}
