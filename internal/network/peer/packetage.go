package peer

import (
	"encoding/binary"
	"sync"
	"time"
)

// Gossip is only valid while it is recent. During a network partition, packets
// sit in TCP buffers, and they all arrive when the partition heals. Such a
// packet might, for example, declare a healthy member dead. Each packet
// therefore carries a timestamp, and the receiver drops stale packets.

// maxPacketAge is the extra delay after which a gossip packet is dropped as
// stale. The extra delay is measured against the lowest delay seen on the
// packet's connection.
const maxPacketAge = 2 * time.Second

// driftDivisor sets the tolerated drift between the sender's and the receiver's
// clocks to 1/driftDivisor of the elapsed time.
const driftDivisor = 20

// timestampPacket returns a copy of packet prefixed with a timestamp. The now
// argument is the sender's monotonic time.
func timestampPacket(now time.Duration, packet []byte) []byte {
	b := make([]byte, 0, 8+len(packet))
	b = binary.BigEndian.AppendUint64(b, uint64(now))
	return append(b, packet...)
}

// A packetAge detects stale packets on one connection. The monotonic clocks of
// the sender and the receiver have unrelated origins, so the lowest delay seen
// so far serves as the baseline. The baseline rises slowly to allow for clock
// drift.
//
// The zero value is ready to use. A packetAge is safe for concurrent use.
type packetAge struct {
	// mu guards the fields below.
	mu       sync.Mutex
	known    bool          // whether any packet has arrived
	minDelay time.Duration // lowest receive time minus send time
	at       time.Duration // arrival time of the packet that set minDelay
}

// fresh strips the timestamp from a packet and reports whether the packet is
// recent enough to process.
func (a *packetAge) fresh(now time.Duration, stamped []byte) (packet []byte, ok bool) {
	if len(stamped) < 8 {
		return nil, false
	}
	delay := now - time.Duration(binary.BigEndian.Uint64(stamped))
	a.mu.Lock()
	defer a.mu.Unlock()
	minDelay := a.minDelay + (now-a.at)/driftDivisor
	if !a.known || delay < minDelay {
		a.known = true
		a.minDelay = delay
		a.at = now
		minDelay = delay
	}
	return stamped[8:], delay-minDelay <= maxPacketAge
}
