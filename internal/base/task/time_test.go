package task

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBackoff(t *testing.T) {
	b := Backoff{Min: 2, Max: 7}
	require.Equal(t, []time.Duration{2, 4, 7, 7}, []time.Duration{b.Next(), b.Next(), b.Next(), b.Next()})
	b.Reset()
	require.EqualValues(t, 2, b.Next())
}
