package memnet

import (
	"math"
	"syscall"
	"time"
)

// TCP retransmits unacknowledged data with exponential backoff (RFC 6298). On
// Linux, the retransmission timeout (RTO) starts at the round-trip time plus
// 200 ms and is capped at two minutes.
const (
	initialRTO = 200 * time.Millisecond
	maxRTO     = 120 * time.Second
)

// never is a sentinel time that lies infinitely far in the future. It is the
// arrival time of a lost segment until a retransmission is scheduled.
const never time.Duration = math.MaxInt64

// SetRetransmission sets whether the network models TCP retransmission backoff,
// which it does by default. The setting applies to data sent after the call.
//
// When it is on, a connection that lost data while its link was cut stays
// stalled after the link heals, until the next retransmission. Because the
// backoff is exponential, this extra delay can equal the time that the data has
// already waited, up to two minutes. A one-way cut also drops the
// acknowledgements for the opposite direction, so that direction stalls 200 ms
// after its first unacknowledged byte. Connections that sent no data during the
// cut are not affected.
//
// When it is off, stalled data is delivered as soon as its direction of the
// link heals.
func (nw *Network) SetRetransmission(on bool) {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	nw.noRetransmitDelay = !on
}

// unacked is the retransmission state of a pipe's sender. It is guarded by
// Network.mu.
type unacked struct {
	pending bool          // whether a segment or its ACK was lost
	since   time.Duration // send time of the oldest lost segment
	// next is the time of the next retransmission. While the link is cut, it
	// holds the sentinel value "never".
	next  time.Duration
	timer *time.Timer // user timeout timer, created on demand
}

// cutLocked reports whether a segment sent now, or its acknowledgement, would
// be lost.
func (p *pipe) cutLocked() bool { return p.stalledLocked() || p.dst.out.link.cut }

// recordSendLocked updates the retransmission state for a new segment. The due
// argument is the segment's arrival time in the absence of loss. The result is
// the actual arrival time, or the constant never if the segment is lost.
func (p *pipe) recordSendLocked(now, due time.Duration) time.Duration {
	p.updateAckLocked(now)
	u := &p.unacked
	// After one RTO without an acknowledgement, TCP stops sending new data.
	windowClosed := now-u.since >= p.rtoLocked()
	switch cut := p.cutLocked(); {
	case cut && !u.pending:
		p.recordLossLocked(now)
	case cut && windowClosed && !p.nw.noRetransmitDelay:
		return never
	case u.pending && !cut && !p.nw.noRetransmitDelay:
		return max(due, u.next+p.link.delay)
	}
	if p.stalledLocked() {
		return never
	}
	return due
}

// recordLossLocked records that a segment or its acknowledgement was lost, and
// starts the user timeout on the first loss.
func (p *pipe) recordLossLocked(now time.Duration) {
	if !p.unacked.pending {
		p.unacked.pending = true
		p.unacked.since = now
		p.armUserTimeoutLocked(now)
	}
	p.unacked.next = never
}

// updateAckLocked marks the outstanding data as acknowledged if its
// retransmission time has passed.
func (p *pipe) updateAckLocked(now time.Duration) {
	if p.unacked.pending && p.unacked.next <= now {
		p.unacked.pending = false
	}
}

// onCutLocked is called when either direction of the pipe's connection is cut.
// If the pipe's direction is cut, the segments in flight are lost. If the
// reverse direction is cut, their acknowledgements are lost.
func (p *pipe) onCutLocked(now time.Duration) {
	p.updateAckLocked(now)
	if p.unacked.pending {
		retransmitAt := p.unacked.next + p.link.delay
		for i := range p.inFlight {
			if p.inFlight[i].due >= retransmitAt {
				p.inFlight[i].due = never
			}
		}
		p.unacked.next = never
	}
	if p.stalledLocked() && len(p.inFlight) > 0 {
		for i := range p.inFlight {
			p.inFlight[i].due = never
		}
		p.recordLossLocked(now)
	}
}

// onHealLocked is called when either direction of the pipe's connection is
// healed. It schedules the retransmission of lost segments.
func (p *pipe) onHealLocked(now time.Duration) {
	if p.stalledLocked() || (p.cutLocked() && !p.nw.noRetransmitDelay) {
		return
	}
	retransmitAt := now
	if p.unacked.pending && !p.cutLocked() {
		if !p.nw.noRetransmitDelay {
			retransmitAt = p.nextRetransmitLocked(now)
		}
		p.unacked.next = retransmitAt
	}
	for i := range p.inFlight {
		if p.inFlight[i].due == never {
			p.inFlight[i].due = retransmitAt + p.link.delay
		}
	}
	p.deliverDueLocked(now)
}

// rtoLocked returns the initial retransmission timeout, which includes the
// round-trip time.
func (p *pipe) rtoLocked() time.Duration {
	return initialRTO + p.link.delay + p.dst.out.link.delay
}

// nextRetransmitLocked returns the time of the sender's first retransmission at
// or after now.
func (p *pipe) nextRetransmitLocked(now time.Duration) time.Duration {
	at := p.unacked.since
	timeout := p.rtoLocked()
	for {
		at += timeout
		if at >= now {
			return at
		}
		timeout = min(2*timeout, maxRTO)
	}
}

// SetUserTimeout simulates TCP_USER_TIMEOUT. If sent data remains
// unacknowledged for d, reads and writes fail with ETIMEDOUT, and the peer
// receives a reset once the link heals. A zero or negative d disables the
// timeout, which is the default.
func (c *conn) SetUserTimeout(d time.Duration) error {
	c.nw.mu.Lock()
	defer c.nw.mu.Unlock()
	if c.closed {
		return c.error("set", syscall.EINVAL)
	}
	c.userTimeout = max(d, 0)
	c.out.armUserTimeoutLocked(c.nw.now())
	return nil
}

func (p *pipe) armUserTimeoutLocked(now time.Duration) {
	u := &p.unacked
	if u.timer != nil {
		u.timer.Stop()
	}
	if !u.pending || p.src.userTimeout <= 0 || p.src.in.broken != 0 {
		return
	}
	left := max(u.since+p.src.userTimeout-now, 0)
	if u.timer == nil {
		u.timer = time.AfterFunc(left, p.fireUserTimeout)
	} else {
		u.timer.Reset(left)
	}
}

// fireUserTimeout is the callback of the user timeout timer. It rechecks the
// timeout because the timer may have fired just before it was stopped or reset.
func (p *pipe) fireUserTimeout() {
	p.nw.mu.Lock()
	defer p.nw.mu.Unlock()
	now := p.nw.now()
	p.deliverDueLocked(now)
	p.updateAckLocked(now)
	c := p.src
	if !p.unacked.pending || c.userTimeout <= 0 || now-p.unacked.since < c.userTimeout || c.in.broken != 0 {
		return
	}
	c.in.failLocked(syscall.ETIMEDOUT)
	c.resetLocked()
}

// Waiting returns the number of connections between two hosts that are waiting
// to retransmit data that was lost while the link was cut. Only connections
// that are open at both ends are counted. A connection may still be waiting
// after the link has healed.
func (nw *Network) Waiting(a, b string) int {
	nw.mu.Lock()
	defer nw.mu.Unlock()
	now := nw.now()
	conns := make(map[*pipe]bool) // keyed by each connection's pipe from a to b
	for _, key := range []linkKey{{hostName(a), hostName(b)}, {hostName(b), hostName(a)}} {
		if l := nw.links[key]; l != nil {
			for p := range l.pipes {
				p.updateAckLocked(now)
				if p.unacked.pending && !p.src.closed && !p.dst.closed && p.src.in.broken == 0 {
					if key.from != hostName(a) {
						p = p.dst.out
					}
					conns[p] = true
				}
			}
		}
	}
	return len(conns)
}
