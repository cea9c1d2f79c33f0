package sim

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/network/mux"
)

// A packetFilter simulates gossip packet loss by discarding writes on gossip
// connections after their handshake. Each write contains only complete frames,
// so framing stays intact. Other connections never lose data.
type packetFilter struct {
	lossPercent atomic.Uint64 // percentage of gossip writes to drop
	frames      atomic.Int64  // number of writes on dialed non-gossip connections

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

// A lossyConn is a dialed connection that drops writes if its handshake
// identifies it as a gossip connection.
type lossyConn struct {
	net.Conn
	packets *packetFilter

	writes int // number of handshake writes so far
	gossip bool
}

// handshakeWrites is the number of writes that the dialing side makes before
// its first frame: the HTTP request, the hello message and the authentication
// proof.
const handshakeWrites = 3

// Write implements [net.Conn]. It needs no lock because only one goroutine at a
// time writes to a connection.
func (c *lossyConn) Write(b []byte) (int, error) {
	switch {
	case c.writes < handshakeWrites:
		if c.writes == 1 {
			c.gossip = purposeOf(b) == mux.PurposeGossip
		}
		c.writes++
	case !c.gossip:
		c.packets.frames.Add(1)
	case c.packets.shouldDrop():
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// purposeOf returns the connection purpose from an encoded hello message, or 0
// if the message is malformed. The purpose follows the length, type, magic
// number, version range and feature bits.
func purposeOf(hello []byte) mux.Purpose {
	const at = 2 + 1 + 8 + 2 + 2 + 8
	if len(hello) <= at || int(binary.BigEndian.Uint16(hello)) != len(hello)-2 {
		return 0
	}
	return mux.Purpose(hello[at])
}
