package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRush(t *testing.T) {
	var r Rush
	var count int64
	var now time.Duration
	after := func(calls int, apart time.Duration) bool {
		for range calls {
			count, now = count+1, now+apart
			r.Note(count, now)
		}
		return r.On()
	}
	require.False(t, after(3*rushCalls, 100*time.Microsecond))
	require.True(t, after(2*rushCalls, time.Microsecond))
	require.False(t, after(1, time.Second))
}
