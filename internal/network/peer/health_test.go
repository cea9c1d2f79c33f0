package peer

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

func TestStallOutlastsConnection(t *testing.T) {
	newConn := func() *mux.Conn {
		local, remote := net.Pipe()
		conn := mux.New(local, mux.Options{})
		t.Cleanup(func() {
			remote.Close()
			conn.Close()
		})
		return conn
	}
	for name, reconnect := range map[string]func(*Peer){
		"new connection": func(r *Peer) { r.Calls.Live.Store(newConn()) },
		"relay":          func(r *Peer) { r.route.via.Store(new(ring.Member)) },
	} {
		r, lost := new(Peer), newConn()
		r.Health.breaker.Store(&breaker{lost, lost.LastRead()})
		require.True(t, r.IsStalled(), "without a connection")
		reconnect(r)
		require.False(t, r.IsStalled(), name)
	}
}
