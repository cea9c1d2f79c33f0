package mux

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// Jitter and other traffic delay acknowledgements however small the window is.
func TestWindowFloor(t *testing.T) {
	for floor, want := range map[int]int{0: minWindow, 128 << 10: 128 << 10} {
		w := sendWindow{size: 1 << 20, baseRTT: time.Millisecond}
		for now := time.Duration(0); now < time.Minute; now += time.Second {
			w.add(w.size/4, now)
			w.ack(now+250*time.Millisecond, floor, false)
		}
		require.Equal(t, want, w.size)
	}
}

func TestLagSuspendsWindow(t *testing.T) {
	const bodySize = 1 << 20
	for name, tc := range map[string]struct {
		senderLag time.Duration
		ackFlags  wire.Flags
		inFlight  int // after the first acknowledgement
	}{
		"no lag":           {0, 0, 4 * minWindow},
		"brief lag":        {time.Second / 4, 0, 4 * minWindow},
		"lagging sender":   {time.Second / 2, 0, bodySize - minWindow},
		"lagging receiver": {0, wire.FlagLagging, bodySize - minWindow},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, receiver := newRawPeer(t, Options{
					Paced:        func(uint8) bool { return true },
					SchedulerLag: func(time.Duration) time.Duration { return tc.senderLag },
				})
				go func() { _, _ = io.Copy(io.Discard, receiver.nc) }()
				go func() { _, _ = c.Call(t.Context(), Request{Body: make([]byte, bodySize)}, nil) }()
				time.Sleep(300 * time.Millisecond)
				receiver.send(wire.Header{Kind: wire.KindVoid, Flags: wire.FlagAck | wire.FlagReply | tc.ackFlags})
				synctest.Wait()
				c.mu.Lock()
				defer c.mu.Unlock()
				require.Equal(t, tc.inFlight, c.out.window.inFlight)
			})
		})
	}
}

// roundTrip sends portions of minWindow bytes at start, and acknowledges them after rtt.
func (w *sendWindow) roundTrip(portions int, start, rtt time.Duration, lagging bool) {
	for range portions {
		w.expire(start)
		w.add(minWindow, start)
	}
	for range portions {
		w.ack(start+rtt, 0, lagging)
	}
}

func TestSuspendedWindowKeepsItsSize(t *testing.T) {
	for _, rtt := range []time.Duration{time.Millisecond, 900 * time.Millisecond} {
		for _, size := range []int{minWindow, 1 << 20} {
			w := sendWindow{size: size, baseRTT: time.Millisecond}
			w.roundTrip(1, 0, rtt, true)
			require.Equal(t, suspendedWindow, w.limit())
			w.roundTrip(500, time.Second, rtt, true)
			require.Equal(t, suspendedWindow, w.limit())

			// The lag ends while the link is full.
			w.roundTrip(500, 2*time.Second, rtt, false)
			require.Equal(t, size, w.limit())

			// The window adapts again.
			w.roundTrip(1, 3*time.Second, time.Millisecond, false)
			grown := w.limit()
			require.Greater(t, grown, size)
			w.roundTrip(1, 4*time.Second, 900*time.Millisecond, false)
			require.Less(t, w.limit(), grown)
		}
	}
}

// An idle connection carries no acknowledgement that could report the end of the lag.
func TestSuspensionExpires(t *testing.T) {
	var w sendWindow
	w.roundTrip(1, 0, time.Second, true)
	w.expire(time.Second + suspensionIdleTime)
	require.Equal(t, suspendedWindow, w.limit())
	w.expire(2*time.Second + suspensionIdleTime)
	require.Equal(t, minWindow, w.limit())
}

// A lagging sender writes a body that fits in a frame at once, although it exceeds the window.
func TestChunksOfLaggingSender(t *testing.T) {
	for lag, want := range map[time.Duration]bool{0: true, time.Second / 4: true, time.Second / 2: false} {
		synctest.Test(t, func(t *testing.T) {
			c, _ := newRawPeer(t, Options{
				Paced:        func(uint8) bool { return true },
				SchedulerLag: func(time.Duration) time.Duration { return lag },
			})
			c.mu.Lock()
			defer c.mu.Unlock()
			require.Equal(t, want, c.needsChunksLocked(0, MaxFrameBody), "lag of %v", lag)
		})
	}
}
