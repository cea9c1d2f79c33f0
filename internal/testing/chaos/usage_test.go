//go:build unix

package chaos

import (
	"encoding/xml"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGrowth(t *testing.T) {
	var u Usage
	for minute := range 60 {
		s := sample{at: time.Duration(minute+1) * time.Minute}
		s.peers[0][resident] = float64(30 * min(minute, 10))  // The caches fill.
		s.peers[0][goroutines] = float64(100 + minute/59*500) // A burst is not a leak.
		s.peers[1][sockets] = float64(30 + minute)            // Each replacement leaks a socket.
		s.peers[1][liveHeap] = 40 + float64(minute)/10        // This leak is less than a tenth of the heap.
		s.peers[0][sockets] = float64(15 + minute/45*2)       // Two more connections are not a leak.
		s.peers[1][goroutines] = float64(100 + minute)        // Each replacement leaks a goroutine.
		u.samples = append(u.samples, s)
	}
	found := u.growth()
	require.Len(t, found, 3)
	require.Contains(t, found[0], `"Live Go heap, MiB" of peer 1 grew`)
	require.Contains(t, found[1], `"Goroutines" of peer 1 grew`)
	require.Contains(t, found[2], `"Sockets" of peer 1 grew`)
	require.NoError(t, xml.Unmarshal(u.Chart(), new(struct{})))
}
