package sim

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
)

// A packetFilter simulates gossip packet loss by removing packet frames from the
// data that is written to a connection. Other data is never lost.
type packetFilter struct {
	lossPercent atomic.Uint64 // percentage of gossip packets to drop
	frames      atomic.Int64  // number of writes on dialed connections, except gossip

	mu     sync.Mutex
	random *rand.Rand // guarded by mu
}

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// dialer wraps a host's dial function so that its connections pass through the
// filter.
func (p *packetFilter) dialer(dial dialFunc) dialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return &lossyConn{Conn: conn, packets: p}, nil
	}
}

func (p *packetFilter) shouldDrop() bool {
	percent := p.lossPercent.Load()
	if percent == 0 {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.random.Uint64N(100) < percent
}

// A lossyConn is a dialed connection that drops gossip packets.
type lossyConn struct {
	net.Conn
	packets *packetFilter

	writes  int         // number of handshake writes so far
	purpose mux.Purpose // from the handshake
	missing int         // bytes of the current frame that later writes contain
}

// handshakeWrites is the number of writes that the dialing side makes before
// its first frame: the HTTP request, the hello message and the identity
// message.
const handshakeWrites = 3

// Write implements [net.Conn]. It needs no lock because only one goroutine at a
// time writes to a connection.
func (c *lossyConn) Write(b []byte) (int, error) {
	switch {
	case c.writes < handshakeWrites:
		if c.writes == 1 {
			c.purpose = purposeOf(b)
		}
		c.writes++
	case c.purpose != mux.PurposeCalls && c.purpose != mux.PurposeGossip:
		c.packets.frames.Add(1)
	default:
		kept := c.filter(b)
		n, err := c.Conn.Write(kept)
		return n + len(b) - len(kept), err
	}
	return c.Conn.Write(b)
}

// filter returns b without the packets that are lost. It counts the write unless
// b holds only packets and their keepalive pings. A write never ends within a
// packet or a frame header.
func (c *lossyConn) filter(b []byte) (kept []byte) {
	n := min(c.missing, len(b))
	kept = slices.Clone(b[:n])
	b = b[n:]
	c.missing -= n
	onlyGossip := n == 0
	afterPacket := false
	for len(b) > 0 {
		size := 4 + int(binary.BigEndian.Uint32(b))
		kind := wire.Kind(b[4])
		n := min(size, len(b))
		if kind != wire.KindPacket || !c.packets.shouldDrop() {
			kept = append(kept, b[:n]...)
		}
		b = b[n:]
		c.missing = size - n
		onlyGossip = onlyGossip && (kind == wire.KindPacket || (kind == wire.KindVoid && afterPacket))
		afterPacket = kind == wire.KindPacket
	}
	if !onlyGossip {
		c.packets.frames.Add(1)
	}
	return kept
}

// purposeOf returns the connection purpose from an encoded hello message, or 0
// if the message is malformed. The purpose follows the length, type, magic
// number and version range.
func purposeOf(hello []byte) mux.Purpose {
	const at = 2 + 1 + 8 + 2 + 2
	if len(hello) <= at || int(binary.BigEndian.Uint16(hello)) != len(hello)-2 {
		return 0
	}
	return mux.Purpose(hello[at])
}
