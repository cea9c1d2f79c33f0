package mux

import (
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// This file implements keepalives. After a network outage, a TCP connection can
// stay unusable for minutes even though the link is back. Data written during
// the outage is retransmitted with exponential backoff and blocks all later
// data. So while a side is waiting for a reply, or after it sends packets or
// progress replies, it pings the peer and closes the connection if no response
// arrives.
//
// Only a ping response proves that the peer receives this side's data, because
// data may still arrive from the peer during a one-way partition. However, the
// response may be queued behind a lot of other data, so the connection stays
// open as long as bytes keep arriving. During a one-way partition, the incoming
// bytes soon stop, because the peer's TCP stack receives no acknowledgements.

// checksPerTimeout is the number of keepalive checks per
// Options.SilenceTimeout.
const checksPerTimeout = 4

// keepalive is the state of a connection's keepalive checks. It is guarded by
// Conn.mu.
type keepalive struct {
	timer *time.Timer   // nil until the first check is scheduled
	due   time.Duration // next check, since Conn.start, or 0 if none
	// needsPing makes the next check send a ping. It is set after a progress
	// reply, and after a packet whose ping was deferred to that check.
	needsPing bool
	// nextPacketPing is the earliest time, since Conn.start, at which a packet
	// is accompanied by a ping.
	nextPacketPing time.Duration
	// unconfirmedAt is when the last packet without a ping was sent, since
	// Conn.start, or 0 if there was none.
	unconfirmedAt time.Duration
	// waitingSince is when the outstanding ping was sent or, if later, when
	// data last arrived. It is relative to Conn.start, and 0 if no ping is
	// outstanding.
	waitingSince time.Duration
	bytesIn      int64 // traffic.bytesIn at waitingSince
	pongs        int64 // traffic.pongs when the ping was sent
}

// requirePingLocked makes the next keepalive check send a ping, to confirm that
// the data just queued reaches the peer.
func (c *Conn) requirePingLocked() {
	c.keepalive.needsPing = true
	c.startKeepaliveLocked()
}

// pingWithPacketLocked queues a ping behind the packet that was just queued, at
// most once per check interval. The two frames share a write, and the ping
// response stops the keepalive timer, so the timer never fires on a healthy
// connection that carries only occasional packets.
func (c *Conn) pingWithPacketLocked() {
	s := &c.keepalive
	now := time.Since(c.start)
	if c.opts.SilenceTimeout <= 0 || now < s.nextPacketPing || c.awaitsPongLocked() {
		s.unconfirmedAt = now
		return
	}
	if s.due != 0 {
		// Checks are already running, so let the next check send the ping. The
		// timeout of a ping sent between two checks would be detected one check
		// later, which would delay the failover of the calls in flight.
		s.needsPing = true
		return
	}
	s.nextPacketPing = now + c.opts.SilenceTimeout/checksPerTimeout
	c.startKeepaliveLocked()
	// A ping times out after SilenceTimeout minus one check interval, because it
	// normally follows an interval of silence. This ping is sent at once, so start
	// its timeout one interval later, unless a packet was sent without a ping during
	// the last interval.
	from := s.nextPacketPing
	if s.unconfirmedAt != 0 && now-s.unconfirmedAt < c.opts.SilenceTimeout/checksPerTimeout {
		from = now
	}
	c.out.appendFrame(c.startPingLocked(from), nil, nil)
}

// awaitsPongLocked reports whether the last ping is still unanswered.
func (c *Conn) awaitsPongLocked() bool {
	return c.keepalive.waitingSince != 0 && c.traffic.pongs.Load() == c.keepalive.pongs
}

// startPingLocked records that a ping is being sent, and returns its header. The
// timeout for the response runs from the given time.
func (c *Conn) startPingLocked(from time.Duration) *wire.Header {
	s := &c.keepalive
	s.needsPing = false
	s.waitingSince = from
	s.bytesIn = c.traffic.bytesIn.Load()
	s.pongs = c.traffic.pongs.Load()
	return &wire.Header{Kind: wire.KindVoid, Flags: wire.FlagPing}
}

// startKeepaliveLocked starts the periodic keepalive checks if they are enabled
// and not already running. It is called whenever a request, packet or progress
// reply is queued.
func (c *Conn) startKeepaliveLocked() {
	if c.opts.SilenceTimeout > 0 && c.keepalive.due == 0 && c.err == nil {
		c.keepalive.waitingSince = 0
		c.scheduleKeepaliveLocked(time.Since(c.start))
	}
}

func (c *Conn) scheduleKeepaliveLocked(now time.Duration) {
	s := &c.keepalive
	wait := c.opts.SilenceTimeout / checksPerTimeout
	s.due = now + wait
	if s.timer == nil {
		s.timer = time.AfterFunc(wait, c.checkKeepalive)
		return
	}
	s.timer.Reset(wait)
}

// checkKeepalive runs on the keepalive timer. It sends a ping if one is needed,
// and closes the connection if an earlier ping has timed out.
func (c *Conn) checkKeepalive() {
	c.mu.Lock()
	err := c.checkKeepaliveLocked()
	c.mu.Unlock()
	if err != nil {
		c.Abort(err)
	}
}

func (c *Conn) checkKeepaliveLocked() error {
	s := &c.keepalive
	if c.err != nil || s.due == 0 {
		return nil
	}
	now := time.Since(c.start)
	interval := c.opts.SilenceTimeout / checksPerTimeout
	// If the timer fired late, this process was paused and may have unread data
	// waiting.
	paused := now-s.due > interval
	timeout := c.opts.SilenceTimeout - interval
	switch {
	case c.awaitsPongLocked():
		if bytes := c.traffic.bytesIn.Load(); paused || bytes != s.bytesIn {
			s.waitingSince = now
			s.bytesIn = bytes
		} else if elapsed := now - s.waitingSince; elapsed-c.opts.SchedulerLag(elapsed) >= timeout {
			return ErrSilent
		}
	case s.needsPing || (c.calls.used > 0 && now-time.Duration(c.traffic.lastRead.Load()) >= interval):
		if err := c.sendControlLocked(c.startPingLocked(now), nil); err != nil {
			return err
		}
	case c.calls.used > 0:
		s.waitingSince = 0
	default:
		s.waitingSince = 0
		s.due = 0
		return nil
	}
	c.scheduleKeepaliveLocked(now)
	return nil
}

// onVoid handles a void frame, which carries no request or reply. If
// wire.FlagPing is set, the frame is a ping, and onVoid responds to it.
// Otherwise the frame counts as a keepalive response.
func (c *Conn) onVoid(f *wire.Frame) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.Flags&wire.FlagPing != 0 {
		// The reader flushes the queue when it has handled the buffered frames.
		return c.appendControlLocked(&wire.Header{Kind: wire.KindVoid}, nil)
	}
	if f.Flags&wire.FlagAck != 0 {
		c.onChunkAckLocked(f)
	}
	c.traffic.pongs.Add(1)
	if s := &c.keepalive; s.due != 0 && !s.needsPing && c.calls.used == 0 {
		s.waitingSince = 0
		s.due = 0
		s.timer.Stop()
	}
	return nil
}

// partialAckInterval is the minimum interval between the keepalive responses sent
// while a message is arriving.
const partialAckInterval = 50 * time.Millisecond

// ackPartialRead sends unsolicited keepalive responses while a frame or a chunked
// body is arriving. Without them, the sender could time out: it gets no reply until
// it has sent the whole message, and its pings wait behind that message.
func (c *Conn) ackPartialRead(completedFrame bool) error {
	h := wire.Header{Kind: wire.KindVoid}
	now := c.traffic.lastRead.Load()
	if c.in.chunk.assembly != nil || c.in.streaming {
		c.traffic.lastChunk.Store(now)
		h.Flags = wire.FlagAck
	} else if completedFrame || c.opts.SilenceTimeout <= 0 {
		return nil
	}
	if time.Duration(now)-c.in.lastPartialAck < partialAckInterval {
		return nil
	}
	c.in.lastPartialAck = time.Duration(now)
	if c.opts.OnPartialRead != nil {
		c.opts.OnPartialRead()
	}
	return c.sendControl(&h, nil)
}
