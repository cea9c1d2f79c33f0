package memnet

import (
	"context"
	"net"
	"sync"
	"syscall"
	"time"
)

// backlog is the maximum number of connections that can wait in a listener's
// accept queue.
const backlog = 128

// listener implements net.Listener. It also exposes its host's clock through
// Now, Elapsed and Running. A program can detect these methods with a type
// assertion and use them to observe the host's pauses and clock skew.
type listener struct {
	host *Host
	port int
	addr net.Addr

	// Network.mu guards the fields below. The condition variable uses it as its
	// lock.
	acceptable sync.Cond
	queue      []*conn
	closed     bool // closed by Close or a host crash; Accept fails
	userClosed bool // whether Close was called
}

func (l *listener) Addr() net.Addr { return l.addr }

// Now calls [Host.Now] on the listener's host.
func (l *listener) Now() time.Time { return l.host.Now() }

// Elapsed calls [Host.Elapsed] on the listener's host.
func (l *listener) Elapsed() time.Duration { return l.host.Elapsed() }

// Running calls [Host.Running] on the listener's host.
func (l *listener) Running(ctx context.Context) bool { return l.host.Running(ctx) }

// LookupHost calls [Network.LookupHost] on the listener's network.
func (l *listener) LookupHost(ctx context.Context, name string) ([]string, error) {
	return l.host.nw.LookupHost(ctx, name)
}

// LookupSRV calls [Network.LookupSRV] on the listener's network.
func (l *listener) LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error) {
	return l.host.nw.LookupSRV(ctx, service, proto, name)
}

func (l *listener) Accept() (net.Conn, error) {
	nw := l.host.nw
	nw.mu.Lock()
	defer nw.mu.Unlock()
	for {
		switch {
		case l.closed:
			return nil, opError("accept", nil, l.addr, net.ErrClosed)
		case !l.host.paused && len(l.queue) > 0:
			if len(l.queue) == backlog {
				nw.changedLocked()
			}
			c := l.queue[0]
			l.queue = l.queue[1:]
			return c, nil
		}
		l.acceptable.Wait()
	}
}

// Close unblocks pending Accept calls and resets the connections in the accept
// queue.
func (l *listener) Close() error {
	nw := l.host.nw
	nw.mu.Lock()
	defer nw.mu.Unlock()
	if l.userClosed {
		return opError("close", nil, l.addr, net.ErrClosed)
	}
	l.userClosed = true
	l.closeLocked()
	return nil
}

func (l *listener) closeLocked() {
	if l.closed {
		return
	}
	l.closed = true
	l.acceptable.Broadcast()
	if !l.host.paused {
		l.removeLocked()
	}
}

// removeLocked frees the port of a closed listener and resets the connections
// in its accept queue.
func (l *listener) removeLocked() {
	delete(l.host.listeners, l.port)
	for _, c := range l.queue {
		if !c.closed {
			c.closed = true
			c.userClosed = true
			c.resetLocked()
			c.finishCloseLocked()
		}
	}
	l.queue = nil
	l.host.nw.changedLocked()
}

// listenLocked creates a listener on the given port, or on a free port if port
// is 0.
func (h *Host) listenLocked(port int) (net.Listener, error) {
	h.restartLocked()
	if port == 0 {
		for port == 0 || h.listeners[port] != nil {
			port = h.nextPortLocked()
		}
	}
	addr := makeAddr(h.name, port)
	if h.listeners[port] != nil {
		return nil, opError("listen", nil, addr, syscall.EADDRINUSE)
	}
	l := &listener{host: h, port: port, addr: addr}
	l.acceptable.L = &h.nw.mu
	h.listeners[port] = l
	h.nw.changedLocked()
	return l, nil
}
