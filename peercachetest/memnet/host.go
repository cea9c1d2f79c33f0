package memnet

import (
	"context"
	"net"
	"syscall"
	"time"
)

// Host is a simulated machine on a [Network] that runs a single process. It has
// a name, a clock, listeners and connections, and a host fault affects all of
// them together. Use [Network.Host] to create one. A Host is safe for
// concurrent use.
type Host struct {
	nw    *Network
	name  string
	clock clock

	// Network.mu guards the fields below.
	listeners map[int]*listener
	// conns holds this host's end of every connection that is still open at one
	// or both ends.
	conns    map[*conn]struct{}
	lastPort int
	paused   bool
	refuses  bool
	down     bool // whether Crash or Vanish has stopped the host
	vanished bool
}

// Name returns the name of the host, without a port.
func (h *Host) Name() string { return h.name }

// Listen listens on a port of the host. The address must have the form
// host:port with this host's name, or omit the host, as in ":7600". Port 0
// picks a free port. If the host is down, Listen restarts it first. See
// [Network.Listen] for details of the returned listener.
func (h *Host) Listen(address string) (net.Listener, error) {
	host, port, err := splitAddr(address)
	if err != nil {
		return nil, opError("listen", nil, nil, err)
	}
	if unspecified(host) {
		host = h.name
	}
	if host != h.name {
		return nil, opError("listen", nil, makeAddr(host, port), syscall.EADDRNOTAVAIL)
	}
	return h.listen(port)
}

func (h *Host) listen(port int) (net.Listener, error) {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	if h.nw.closed {
		return nil, opError("listen", nil, makeAddr(h.name, port), net.ErrClosed)
	}
	return h.listenLocked(port)
}

// Now returns the host's wall clock time, which is time.Now plus the skew set
// by [Host.SetSkew]. The clock stops while the host is paused and jumps forward
// when it resumes. The result has no monotonic clock reading. Connection
// deadlines are based on time.Now and ignore the skew.
func (h *Host) Now() time.Time { return h.clock.now() }

// Elapsed returns the monotonic time since the host was created, which is not
// affected by skew. Like CLOCK_BOOTTIME, it includes pauses. It stops while the
// host is paused and jumps by the length of the pause when the host resumes.
func (h *Host) Elapsed() time.Duration { return h.clock.elapsed() }

// SetRate sets the speed at which [Host.Elapsed] advances from now on, where 1
// is normal speed. The clocks of real machines drift by a few parts in 100,000.
func (h *Host) SetRate(rate float64) { h.clock.setRate(rate) }

// Running returns true immediately if the host is not paused. Otherwise it
// blocks until the pause ends or ctx is done, and returns false. A pause ends
// with [Host.Resume], a crash or [Network.Close].
//
// A program's timers still fire during a pause. By calling Running before each
// action, the program can nevertheless behave like a stopped process.
func (h *Host) Running(ctx context.Context) bool {
	for waited := false; ; waited = true {
		h.nw.mu.Lock()
		if !h.paused {
			h.nw.mu.Unlock()
			return !waited
		}
		changed := h.nw.changesLocked()
		h.nw.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// SetSkew sets the offset of the host's wall clock to d, which may be negative.
// It affects only [Host.Now].
func (h *Host) SetSkew(d time.Duration) { h.clock.setSkew(d) }

// Pause freezes the host, simulating SIGSTOP or a suspended virtual machine.
// The host's reads, writes, dials and accepts block, and its clock stops. The
// simulated kernel keeps running. It establishes incoming connections up to a
// backlog of 128, buffers incoming data until the buffer is full, and delivers
// data that was written before the pause.
//
// Pause cannot stop the host's goroutines or timers, except for goroutines that
// call [Host.Running]. Deadlines, context cancellation and Close therefore
// still unblock calls on the paused host, but other hosts see no effect until
// [Host.Resume]. Pausing a host that is already paused has no effect.
func (h *Host) Pause() {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	if !h.paused && !h.down {
		h.paused = true
		h.clock.pause()
	}
}

// Resume ends a pause. The host's clock jumps to the current time, then blocked
// calls continue and peers are notified of connections that were closed during
// the pause.
func (h *Host) Resume() {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	h.resumeLocked()
}

func (h *Host) resumeLocked() {
	if !h.paused {
		return
	}
	h.paused = false
	h.clock.resume()
	for c := range h.conns {
		c.sendCloseLocked()
		c.wakeLocked()
	}
	for _, l := range h.listeners {
		l.acceptable.Broadcast()
		if l.closed {
			l.removeLocked()
		}
	}
	h.nw.changedLocked()
}

// Crash simulates kill -9 of the host's process and ends any pause. The host's
// listeners are closed, and dials to it are refused immediately. Peers read the
// data that the host had written and then io.EOF. If the host had unread data
// on a connection, the peer gets ECONNRESET immediately instead.
//
// The goroutines of the crashed process keep running in the test. Their
// connections and listeners return net.ErrClosed, and their dials fail with
// ENETUNREACH until [Host.Restart] or a new Listen. A test should stop those
// goroutines before it restarts the host.
func (h *Host) Crash() {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	h.downLocked()
	for c := range h.conns {
		c.killLocked()
	}
}

// Vanish simulates a power loss. On the host itself it has the same effect as
// [Host.Crash], but peers are not notified, so their connections stall and
// their dials hang. The stalled connections are reset when the host restarts.
func (h *Host) Vanish() {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	now := h.nw.now()
	for c := range h.conns {
		c.in.deliverDueLocked(now)
		c.out.deliverDueLocked(now)
	}
	h.vanished = true
	h.downLocked()
	for c := range h.conns {
		c.in.onCutLocked(now)
		c.sentEOF = true
		c.sentClose = true
		if !c.closed {
			c.writeClosed = true
			c.closed = true
			c.finishCloseLocked()
		}
	}
}

func (h *Host) downLocked() {
	h.resumeLocked()
	h.down = true
	for _, l := range h.listeners {
		l.closeLocked()
	}
	h.nw.changedLocked()
}

// Restart brings a crashed or vanished host back up, without its old listeners
// and connections. The host keeps its name and clock. Listening on the host
// also restarts it. Restart has no effect on a host that is up.
func (h *Host) Restart() {
	h.nw.mu.Lock()
	defer h.nw.mu.Unlock()
	h.restartLocked()
}

func (h *Host) restartLocked() {
	if !h.down {
		return
	}
	if h.vanished {
		h.vanished = false
		for c := range h.conns {
			c.resetLocked()
		}
	}
	h.down = false
	h.nw.changedLocked()
}

// LookupHost calls [Network.LookupHost] on the host's network.
func (h *Host) LookupHost(ctx context.Context, name string) ([]string, error) {
	return h.nw.LookupHost(ctx, name)
}

// LookupSRV calls [Network.LookupSRV] on the host's network.
func (h *Host) LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error) {
	return h.nw.LookupSRV(ctx, service, proto, name)
}

// nextPortLocked returns the next ephemeral port, wrapping around at the end of
// the range.
func (h *Host) nextPortLocked() int {
	const first, last = 49152, 65535
	h.lastPort++
	if h.lastPort < first || h.lastPort > last {
		h.lastPort = first
	}
	return h.lastPort
}
