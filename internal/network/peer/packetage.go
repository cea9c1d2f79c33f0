package peer

import (
	"encoding/binary"
	"sync"
	"time"
)

// What members tell each other by gossip is news. When a link was cut, packets wait in the buffers
// of its connections for as long as that takes, and arrive together when it is back. Such a packet
// may say, for example, that a member is dead that was alive all the time. So packets are dated,
// and old ones are not believed.

// maxPacketAge is how much longer than the quickest a packet may take.
const maxPacketAge = 2 * time.Second

// driftOneIn allows for clocks that run apart: by one part in so many.
const driftDivisor = 20

// datePacket puts the moment on the sender's clock before a packet.
func timestampPacket(now time.Duration, packet []byte) []byte {
	b := make([]byte, 0, 8+len(packet))
	b = binary.BigEndian.AppendUint64(b, uint64(now))
	return append(b, packet...)
}

// A packetAge judges the packets of one connection. The clocks of both ends
// run on, and have nothing else in common: the quickest packet so far shows
// what is between them. That changes as they drift, so it counts for less as time
// goes by. The zero packetAge is ready. It may be used concurrently.
type packetAge struct {
	mu       sync.Mutex
	known    bool          // guarded by mu
	minDelay time.Duration // guarded by mu; from the sender's moment to the receiver's
	at       time.Duration // guarded by mu; when that packet came
}

// fresh returns what is in a dated packet, and whether it is to be believed.
func (a *packetAge) fresh(now time.Duration, stamped []byte) (packet []byte, ok bool) {
	if len(stamped) < 8 {
		return nil, false
	}
	delay := now - time.Duration(binary.BigEndian.Uint64(stamped))
	a.mu.Lock()
	defer a.mu.Unlock()
	minDelay := a.minDelay + (now-a.at)/driftDivisor
	if !a.known || delay < minDelay {
		a.known, a.minDelay, a.at, minDelay = true, delay, now, delay
	}
	return stamped[8:], delay-minDelay <= maxPacketAge
}
