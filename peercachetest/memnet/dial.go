package memnet

import (
	"context"
	"net"
	"syscall"
	"time"
)

// dialTimeout is how long Linux waits for an unanswered TCP handshake.
const dialTimeout = 127 * time.Second

// DialContext connects from this host to address, which has the form host:port.
// The network must be "tcp", "tcp4" or "tcp6", all of which behave the same.
// DialContext can be used as the DialContext of an http.Transport.
//
// The dial fails with ECONNREFUSED if the target host does not exist or is not
// listening on the port. It blocks while the link is cut in either direction,
// this host is paused, the target has vanished, or the listener's backlog is
// full. A blocked dial fails when ctx is done, or with ETIMEDOUT after 127
// seconds. On links with a delay, a dial takes one round trip.
//
// If the host is a name registered with [Network.SetName], its addresses are
// tried in order until one accepts. The time remaining until ctx's deadline is
// split evenly among the remaining addresses, with a minimum of 2 seconds each.
//
// Errors are of type *net.OpError with Op "dial". They wrap a syscall.Errno,
// ctx.Err(), or net.ErrClosed if the network is closed.
func (h *Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if err := checkNetwork("dial", network); err != nil {
		return nil, err
	}
	name, port, err := splitAddr(address)
	if err != nil {
		return nil, opError("dial", nil, nil, err)
	}
	if unspecified(name) {
		name = h.name
	}
	hosts, err := h.nw.resolve(name)
	if err != nil {
		return nil, opError("dial", nil, nil, err)
	}
	var first error
	for i, host := range hosts {
		c, err := h.dialWithPartialDeadline(ctx, host, port, len(hosts)-i)
		if err == nil {
			return c, nil
		}
		if first == nil {
			first = err
		}
		if ctx.Err() != nil {
			break
		}
	}
	return nil, first
}

// dialWithPartialDeadline dials host with an equal share of the time remaining
// until ctx's deadline. The hosts argument is the number of addresses left to
// try, including this one.
func (h *Host) dialWithPartialDeadline(ctx context.Context, host string, port, hosts int) (net.Conn, error) {
	if end, ok := ctx.Deadline(); ok && hosts > 1 {
		share := max(time.Until(end)/time.Duration(hosts), 2*time.Second)
		short, cancel := context.WithTimeout(ctx, share)
		defer cancel()
		ctx = short
	}
	return h.dial(ctx, host, port)
}

// dial simulates the TCP handshake with one host. It rechecks the state of the
// network after every change until the handshake succeeds, fails or times out.
func (h *Host) dial(ctx context.Context, host string, port int) (net.Conn, error) {
	nw := h.nw
	remote := makeAddr(host, port)
	handshake := -time.Nanosecond // completion time, or negative if not started
	timeoutAt := time.Duration(0)
	for {
		if err := ctx.Err(); err != nil {
			return nil, opError("dial", nil, remote, err)
		}
		nw.mu.Lock()
		now := nw.now()
		if timeoutAt == 0 {
			timeoutAt = now + dialTimeout
		}
		if handshake < 0 {
			handshake = now + nw.delayLocked(h.name, host) + nw.delayLocked(host, h.name)
		}
		wake := timeoutAt
		target := nw.hosts[host]
		var l *listener
		if target != nil {
			l = target.listeners[port]
		}
		var err error
		switch {
		case nw.closed:
			err = net.ErrClosed
		case h.down:
			err = syscall.ENETUNREACH
		case now >= timeoutAt:
			err = syscall.ETIMEDOUT
		case h.paused,
			nw.cutLocked(h.name, host),
			nw.cutLocked(host, h.name),
			target != nil && target.vanished:
			handshake = -1
		case now < handshake:
			wake = min(handshake, timeoutAt)
		case l == nil || target.refuses || nw.resetsLocked(h.name, host):
			err = syscall.ECONNREFUSED
		case len(l.queue) >= backlog:
		default:
			c, accepted := nw.newConnsLocked(h, h.nextPortLocked(), target, port)
			l.queue = append(l.queue, accepted)
			l.acceptable.Signal()
			nw.mu.Unlock()
			return c, nil
		}
		changed := nw.changesLocked()
		nw.mu.Unlock()
		if err != nil {
			return nil, opError("dial", nil, remote, err)
		}
		timer := time.NewTimer(wake - now)
		select {
		case <-changed:
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
	}
}
