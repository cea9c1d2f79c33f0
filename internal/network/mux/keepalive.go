package mux

import (
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// A connection may be deaf for minutes though the link is whole: what was
// written while the link was cut is sent again at times that double, and
// nothing overtakes it. So a side that waits for something, the answer to a
// call or merely that packets or interim replies arrive, asks for a sign of life
// when it has heard nothing for a while, and breaks a connection on which none
// comes.
//
// Only the answer shows that the peer hears this side: where a link is cut one
// way, the peer may still be heard. Before the answer there may be much else on its
// way, however, so that the connection is not broken while bytes come in. They do
// not for long when the peer is not heard itself, since TCP has to be told that they
// arrive.

// lookEvery is how often in Options.Silence is looked whether something came.
const checksPerTimeout = 4

// silence is what is known of a peer that does not say anything. Guarded by
// Conn.mu.
type keepalive struct {
	timer        *time.Timer   // nil until the first look is due
	due          time.Duration // when the next look is, since Conn.start; 0: there is none
	needsPing    bool          // a packet or an interim reply was, since a sign of life was asked for
	waitingSince time.Duration // since when one is waited for, or since something else came; since Conn.start; 0: none is
	bytesIn      int64         // Conn.BytesIn then
	pongs        int64         // Conn.signs when it was asked for
}

// expectSignLocked sees to it that a sign of life comes after what is sent now.
func (c *Conn) requirePingLocked() {
	c.keepalive.needsPing = true
	c.startKeepaliveLocked()
}

// listenLocked sees to it that the peer's signs of life are looked for. It is
// called when something is sent that has to arrive.
func (c *Conn) startKeepaliveLocked() {
	if c.opts.SilenceTimeout > 0 && c.keepalive.due == 0 && c.err == nil {
		c.keepalive.waitingSince = 0
		c.scheduleKeepaliveLocked(time.Since(c.start))
	}
}

func (c *Conn) scheduleKeepaliveLocked(now time.Duration) {
	s, wait := &c.keepalive, c.opts.SilenceTimeout/checksPerTimeout
	s.due = now + wait
	if s.timer == nil {
		s.timer = time.AfterFunc(wait, c.checkKeepalive)
		return
	}
	s.timer.Reset(wait)
}

// look looks whether the peer has given a sign of life, and asks for one.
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
	now, interval := time.Since(c.start), c.opts.SilenceTimeout/checksPerTimeout
	paused := now-s.due > interval // this process did not run, nor read what has come
	switch {
	case s.waitingSince != 0 && c.traffic.pongs.Load() == s.pongs:
		if bytes := c.traffic.bytesIn.Load(); paused || bytes != s.bytesIn {
			s.waitingSince, s.bytesIn = now, bytes
		} else if elapsed := now - s.waitingSince; elapsed-c.opts.SchedulerLag(elapsed) >= c.opts.SilenceTimeout-interval {
			return ErrSilent
		}
	case s.needsPing || c.calls.used > 0 && now-time.Duration(c.traffic.lastRead.Load()) >= interval:
		s.needsPing, s.waitingSince, s.bytesIn, s.pongs = false, now, c.traffic.bytesIn.Load(), c.traffic.pongs.Load()
		if err := c.sendControlLocked(&wire.Header{Kind: wire.KindVoid, Flags: wire.FlagPing}, nil); err != nil {
			return err
		}
	case c.calls.used > 0:
		s.waitingSince = 0
	default:
		s.waitingSince, s.due = 0, 0
		return nil
	}
	c.scheduleKeepaliveLocked(now)
	return nil
}

// onVoid handles a frame that says nothing, but may ask for another one. One that
// does not ask is a sign that what this side sends arrives.
func (c *Conn) onVoid(f *wire.Frame) error {
	if f.Flags&wire.FlagPing == 0 {
		c.traffic.pongs.Add(1)
		return nil
	}
	return c.sendControl(&wire.Header{Kind: wire.KindVoid}, nil)
}

// signEvery is how often a peer that sends a large body is told that it
// arrives.
const chunkAckInterval = 50 * time.Millisecond

// sign tells the peer that what it sends in pieces arrives: until the last one
// has, it would hear nothing, and what it asks lies behind all that it wrote.
func (c *Conn) ackChunks() error {
	if c.in.chunk.assembly == nil && !c.in.streaming {
		return nil
	}
	now := time.Since(c.start)
	if now-c.in.lastChunkAck < chunkAckInterval {
		return nil
	}
	c.in.lastChunkAck = now
	return c.sendControl(&wire.Header{Kind: wire.KindVoid}, nil)
}
