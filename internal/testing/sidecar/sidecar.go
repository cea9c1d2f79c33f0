// Package sidecar simulates the failure of a proxy in front of a member. The member's
// outgoing connections do not pass through that proxy, and keep working.
package sidecar

import (
	"context"
	"net"
	"sync"
	"syscall"
)

// A State is the condition of one proxy.
type State int

// The states of a proxy.
const (
	Running  State = iota
	Draining       // refuses new connections
	Dead           // refuses new connections, and has closed the established connections
	Hanging        // like Dead, but dials hang
)

// A DialFunc has the signature of [net.Dialer.DialContext].
type DialFunc = func(ctx context.Context, network, addr string) (net.Conn, error)

// A Mesh has a proxy for every address. In the zero value, all of them are running.
// It is safe for concurrent use.
type Mesh struct {
	states sync.Map // maps addresses to States
	conns  sync.Map // maps connections to the addresses that were dialed
}

// Set changes the state of the proxy at addr.
func (m *Mesh) Set(addr string, state State) {
	m.states.Store(addr, state)
	for conn, to := range m.conns.Range {
		if to == addr && state >= Dead {
			conn.(net.Conn).Close()
			m.conns.Delete(conn)
		}
	}
}

// Heal restarts all proxies.
func (m *Mesh) Heal() { m.states.Clear() }

// Dialer wraps dial so that its connections pass through the proxies.
func (m *Mesh) Dialer(dial DialFunc) DialFunc {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		switch state, _ := m.states.Load(addr); state {
		case Draining, Dead:
			return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
		case Hanging:
			<-ctx.Done()
			return nil, ctx.Err()
		}
		conn, err := dial(ctx, network, addr)
		if err == nil {
			m.conns.Store(conn, addr)
		}
		return conn, err
	}
}
