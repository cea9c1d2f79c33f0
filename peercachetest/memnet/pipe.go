package memnet

import (
	"syscall"
	"time"
)

// A link is the one-way path from one host to another. It holds the faults
// injected on that path, and is guarded by Network.mu.
type link struct {
	cut       bool
	resets    bool
	delay     time.Duration
	jitter    time.Duration
	rate      int                // bytes per second, or 0 for no limit
	busyUntil time.Duration      // end of the last rate-limited transmission
	bytes     int64              // total bytes written to the link
	pipes     map[*pipe]struct{} // pipes of connections open at either end
}

type linkKey struct{ from, to string }

type segmentKind int

const (
	data       segmentKind = iota
	endOfWrite             // half-close; the receiver reads io.EOF
	endOfConn              // full close; the receiver's writes also fail
	reset                  // connection reset (TCP RST)
)

// A segment is a chunk of data or a control message in flight on a pipe.
type segment struct {
	kind segmentKind
	n    int // payload length in bytes
	// due is the earliest arrival time. The segment arrives later if the pipe
	// is stalled or a preceding segment is due later.
	due time.Duration
}

// A pipe is one direction of a connection. It models the send buffer, the data
// in flight and the receive buffer. It is guarded by Network.mu.
type pipe struct {
	nw       *Network
	src, dst *conn
	link     *link
	limit    int // maximum number of bytes in buf

	buf      buffer    // data written but not yet read
	ready    int       // number of bytes in buf that have arrived
	inFlight []segment // segments that have not arrived, in order

	gotEOF   bool          // whether endOfWrite has arrived
	gotClose bool          // whether endOfConn has arrived
	broken   syscall.Errno // ECONNRESET, ETIMEDOUT, or 0 if not broken

	unacked unacked

	timer *time.Timer   // delivery timer, which calls fire
	armed time.Duration // expiry time of timer, or 0 if not armed
}

// stalledLocked reports whether delivery is blocked because the link is cut or
// either host has lost power (see Host.Vanish).
func (p *pipe) stalledLocked() bool {
	return p.link.cut || p.src.host.vanished || p.dst.host.vanished
}

// sendLocked sends a segment with payload b. The caller must ensure that b fits
// in the buffer.
func (p *pipe) sendLocked(kind segmentKind, b []byte) {
	if p.link.rate > 0 && len(b) > rateChunkSize {
		p.sendLocked(kind, b[:rateChunkSize])
		p.sendLocked(kind, b[rateChunkSize:])
		return
	}
	now := p.nw.now()
	latency := p.link.delay + p.link.transmitTimeLocked(now, len(b))
	if p.link.jitter > 0 {
		latency += time.Duration(p.nw.random.Int64N(int64(p.link.jitter)))
	}
	s := segment{kind: kind, n: len(b), due: p.recordSendLocked(now, now+latency)}
	p.buf.write(b)
	p.link.bytes += int64(len(b))
	if len(p.inFlight) == 0 && s.due <= now {
		p.arriveLocked(s)
		return
	}
	if i := len(p.inFlight) - 1; i >= 0 {
		last := &p.inFlight[i]
		if kind == data && last.kind == data && last.due == s.due {
			last.n += s.n
			return
		}
	}
	p.inFlight = append(p.inFlight, s)
	p.armLocked(now)
}

// resetLocked drops the segments in flight and sends a reset.
func (p *pipe) resetLocked() {
	p.inFlight = nil
	p.unacked.pending = false
	p.sendLocked(reset, nil)
}

// deliverDueLocked delivers all segments whose arrival time has been reached
// and arms the timer for the next segment.
func (p *pipe) deliverDueLocked(now time.Duration) {
	if p.stalledLocked() {
		return
	}
	for len(p.inFlight) > 0 && p.inFlight[0].due <= now {
		s := p.inFlight[0]
		if len(p.inFlight) == 1 {
			p.inFlight = p.inFlight[:0]
		} else {
			p.inFlight = p.inFlight[1:]
		}
		p.arriveLocked(s)
	}
	p.armLocked(now)
}

func (p *pipe) arriveLocked(s segment) {
	switch s.kind {
	case data:
		p.ready += s.n
	case endOfWrite:
		p.gotEOF = true
	case endOfConn:
		p.gotEOF = true
		p.gotClose = true
		p.dst.writable.Broadcast()
	case reset:
		p.failLocked(syscall.ECONNRESET)
		return
	}
	if p.dst.closed {
		p.discardLocked()
		return
	}
	p.dst.readable.Broadcast()
}

// failLocked immediately makes the receiver's reads and writes fail with err
// and discards unread data.
func (p *pipe) failLocked(err syscall.Errno) {
	p.broken = err
	p.buf = buffer{}
	p.ready = 0
	p.inFlight = nil
	p.dst.readable.Broadcast()
	p.dst.writable.Broadcast()
}

// discardLocked drops the data that has arrived at a closed receiver.
func (p *pipe) discardLocked() {
	if p.ready > 0 {
		p.buf.drop(p.ready)
		p.ready = 0
		p.src.writable.Broadcast()
	}
}

func (p *pipe) readLocked(b []byte) int {
	n := p.buf.read(b, p.ready)
	p.ready -= n
	p.src.writable.Broadcast()
	return n
}

// armLocked sets the delivery timer to the arrival time of the first segment in
// flight.
func (p *pipe) armLocked(now time.Duration) {
	if len(p.inFlight) == 0 || p.inFlight[0].due == never || p.inFlight[0].due == p.armed || p.stalledLocked() {
		return
	}
	p.armed = p.inFlight[0].due
	if p.timer == nil {
		p.timer = time.AfterFunc(p.armed-now, p.fire)
	} else {
		p.timer.Reset(p.armed - now)
	}
}

func (p *pipe) fire() {
	p.nw.mu.Lock()
	defer p.nw.mu.Unlock()
	p.armed = 0
	p.deliverDueLocked(p.nw.now())
}

// releaseLocked stops the pipe's timers and frees its buffer after both ends
// have closed.
func (p *pipe) releaseLocked() {
	for _, t := range []*time.Timer{p.timer, p.unacked.timer} {
		if t != nil {
			t.Stop()
		}
	}
	p.buf = buffer{}
	p.ready = 0
	p.inFlight = nil
	delete(p.link.pipes, p)
}
