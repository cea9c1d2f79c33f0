package clock

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMillisShowWhatTheClockDoes(t *testing.T) {
	wall, counter, reads := time.Unix(1e9, 300_000), uint64(1<<40), 0
	m := &millis{
		read:   func() time.Time { reads++; return wall },
		cycles: func() uint64 { return counter },
		span:   2_000_000,
	}
	for range 1000 {
		require.Equal(t, wall.UnixMilli(), m.now().UnixMilli())
		wall, counter = wall.Add(10*time.Microsecond), counter+20_000
	}
	require.Equal(t, 11, reads, "once in each millisecond")

	wall, counter = wall.Add(time.Hour), 7 // the machine slept, and its counter began anew
	require.Equal(t, wall.UnixMilli(), m.now().UnixMilli())

	m.mu.Lock() // a goroutine was stopped while it read the clock
	defer m.mu.Unlock()
	wall, counter = wall.Add(time.Second), counter+2e9
	require.Equal(t, wall.UnixMilli(), m.now().UnixMilli())
}
