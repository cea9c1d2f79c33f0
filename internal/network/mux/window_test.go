package mux

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Jitter, or a peer that is short of CPU time, delays acknowledgements like a queue does.
func TestWindowFloor(t *testing.T) {
	for floor, want := range map[int]int{0: minWindow, 128 << 10: 128 << 10} {
		w := sendWindow{size: 1 << 20, baseRTT: time.Millisecond}
		for now := time.Duration(0); now < time.Minute; now += time.Second {
			w.add(w.size/4, now)
			w.ack(now+250*time.Millisecond, floor)
		}
		require.Equal(t, want, w.size)
	}
}
