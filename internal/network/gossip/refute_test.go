package gossip

import (
	"context"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// An aliveRecorder is a Link that delivers nothing and records the highest
// incarnation number in the alive messages about one member.
type aliveRecorder struct {
	name string
	mu   sync.Mutex
	inc  uint64 // guarded by mu; highest incarnation number seen
}

func (r *aliveRecorder) Send(_ Peer, packet []byte) error {
	return validatePacket(packet, func(m message) {
		if m.alive && string(m.node) == r.name {
			r.mu.Lock()
			r.inc = max(r.inc, m.incarnation)
			r.mu.Unlock()
		}
	})
}

func (*aliveRecorder) Open(context.Context, Peer) (net.Conn, error) { return nil, errConnRefused }

// TestRefutationIsResent checks that each repeated accusation triggers a new
// refutation with a higher incarnation number, in case gossip lost the previous
// refutation.
func TestRefutationIsResent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const self = "00000000000000ff"
		r := &aliveRecorder{name: self}
		g, err := Start(
			Config{Name: self, Link: r, ParseAddr: parseTestAddr, Meta: func() []byte { return []byte("self:1|") }},
		)
		require.NoError(t, err)
		defer g.Close()
		from := Peer{Name: testName, Addr: "x:1"}
		g.Packet(from, aliveMessage(testName, dummyIP, 1, "x:1|"))
		accuse := func(inc int) (refutedWith uint64) {
			g.Packet(from, encode(kindSuspect, "Incarnation", inc, "Node", self, "From", testName))
			time.Sleep(g.timing.interval)
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.inc
		}
		before := accuse(1)
		require.Greater(t, before, uint64(1), "memberlist must refute")
		for range 3 {
			now := accuse(1)
			require.Greater(t, now, before)
			before = now
		}
		require.Greater(t, accuse(int(before)), before, "memberlist must refute")
	})
}
