package mux

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// assembly is a body being received in chunks. Its buffer grows with what comes:
// what a peer says that it will send takes no memory, or about firstReply if it was asked for.
type assembly struct {
	header       wire.Header   // of the frame that announced it
	arrived      time.Duration // when that was, since Conn.start
	size         int
	lastProgress atomic.Int64 // when it last got on, since Conn.start

	// Of the reading goroutine.
	body               []byte
	received           int  // bytes that came, of which body has all unless refused
	receivedAtProgress int  // how many had come by moved
	discard            bool // the rest is read and dropped

	reserved  int  // guarded by Conn.mu: bytes of the budget
	abandoned bool // guarded by Conn.mu: the body is no longer wanted
}

func newAssembly(f *wire.Frame, now time.Duration, size int) *assembly {
	a := &assembly{header: f.Header, arrived: now, size: size}
	a.lastProgress.Store(int64(now))
	return a
}

const (
	initialBodyBuffer  = 16 << 10 // room that is made for a body at first; then it grows eightfold
	initialReplyBuffer = 1 << 20  // the same for a reply, which this side has asked for
	// bodyStep is how much has to come for a body, or a frame, to have got on. One
	// byte now and then is no progress.
	minProgressBytes = 16 << 10
)

// fits reports whether so many more bytes may come.
func (a *assembly) fits(n int) bool { return n > 0 && n <= a.size-a.received }

func (a *assembly) complete() bool { return a.received == a.size }

// grow counts n bytes that were put where room said.
func (a *assembly) advance(n int, now time.Duration) {
	if !a.discard {
		a.body = a.body[:len(a.body)+n]
	}
	if a.received += n; a.received-a.receivedAtProgress >= minProgressBytes {
		a.receivedAtProgress = a.received
		a.lastProgress.Store(int64(now))
	}
}

// room returns what the next bytes of a body are to be put into, which has less
// than n of them when it has to be asked again.
func (c *Conn) nextBuffer(a *assembly, n int) ([]byte, error) {
	if !a.fits(n) {
		return nil, errBadChunk
	}
	if !a.discard && len(a.body) == cap(a.body) {
		if err := c.growBuffer(a); err != nil {
			return nil, err
		}
	}
	if a.discard {
		if c.in.discardBuf == nil {
			c.in.discardBuf = make([]byte, initialBodyBuffer)
		}
		return c.in.discardBuf[:min(n, len(c.in.discardBuf))], nil
	}
	at := len(a.body)
	return a.body[at : at+min(n, cap(a.body)-at)], nil
}

// enlarge makes a body's buffer larger. When there is no room for that the body is
// refused.
func (c *Conn) growBuffer(a *assembly) error {
	next := min(a.size, max(8*cap(a.body), initialBodyBuffer))
	if a.header.Kind == wire.KindReply {
		next = min(a.size, max(next, initialReplyBuffer))
	}
	if a.size-next < next/2 {
		next = a.size // rather than to copy it once more for little
	}
	for retried := false; ; retried = true {
		c.mu.Lock()
		switch {
		case a.abandoned || c.err != nil:
			a.body, a.discard = nil, true
			c.mu.Unlock()
			return nil
		case c.reserveBodyLocked(next-cap(a.body), a.header.Kind == wire.KindReply):
			a.reserved += next - cap(a.body)
			c.mu.Unlock()
			a.body = append(wire.AllocUninitialized(next), a.body...)
			return nil
		}
		c.mu.Unlock()
		if retried || !c.accounts.received.budget.evictSlowest() {
			break
		}
	}
	a.body, a.discard = nil, true
	return c.refuseBody(a)
}

// refuseBody gives up a body for which there is no room.
func (c *Conn) refuseBody(a *assembly) error {
	c.mu.Lock()
	if a.abandoned {
		c.mu.Unlock()
		return nil
	}
	id := a.header.Call
	if a.header.Kind == wire.KindReply {
		if cl := c.calls.get(id); cl != nil && cl.in == a {
			c.calls.remove(cl, &c.out)
			c.cancelLocked(cl)
			c.dropReplyLocked(cl)
			cl.err = &CallError{Sent: true, Err: errReplyCapacity}
			defer cl.finish()
		}
		c.mu.Unlock()
		return nil
	}
	if s := c.requests.calls[id]; s != nil && s.in == a {
		c.dropRequestLocked(s)
	}
	c.mu.Unlock()
	return c.refuse(id, wire.CodeBusy, "")
}

// add appends a chunk.
func (c *Conn) appendChunk(a *assembly, chunk []byte) error {
	for len(chunk) > 0 {
		p, err := c.nextBuffer(a, len(chunk))
		if err != nil {
			return err
		}
		n := copy(p, chunk)
		chunk = chunk[n:]
		a.advance(n, time.Duration(c.traffic.lastRead.Load()))
	}
	return nil
}

// maxHeld bounds the bytes of bodies that are announced and received, per
// direction. A peer that keeps to maxActive never meets it with its replies.
func (c *Conn) maxAnnouncedBytes() int { return 2 * maxActiveBytes(c.opts.MaxBody()) }

// freeBodies is how many bytes of bodies each connection may hold beside the
// budget, so that small requests need not ask it.
const unbudgetedBodyBytes = 16 << 10

// bodyLocked takes room for n bytes of bodies. Replies, which this side asked for,
// find some when requests do not any more.
func (c *Conn) reserveBodyLocked(n int, reply bool) bool {
	in, overdraft := &c.in, 0
	if reply && c.accounts.received.budget != nil {
		overdraft = c.accounts.received.budget.limit() / 4
	}
	if more := in.bytes + n - unbudgetedBodyBytes - in.charged; more > 0 {
		if !c.accounts.received.tryAcquire(more, overdraft) {
			return false
		}
		in.charged += more
	}
	in.bytes += n
	return true
}

// bodyDoneLocked gives room for n bytes of bodies back.
func (c *Conn) releaseBodyLocked(n int) {
	in := &c.in
	in.bytes -= n
	if excess := in.charged - max(in.bytes-unbudgetedBodyBytes, 0); excess > 0 {
		c.accounts.received.adjust(-excess)
		in.charged -= excess
	}
}

// expectLocked prepares for the chunks of a reply.
func (c *Conn) startReplyAssemblyLocked(cl *call, f *wire.Frame) error {
	if limit := c.opts.MaxBody(); f.Fields.BodySize > uint64(limit) {
		return fmt.Errorf("%w: reply of %d bytes, at most %d", ErrTooLarge, f.Fields.BodySize, limit)
	}
	size := int(f.Fields.BodySize)
	if c.in.announced+size > c.maxAnnouncedBytes() {
		return errReplyCapacity
	}
	c.in.announced += size
	cl.in = newAssembly(f, time.Duration(c.traffic.lastRead.Load()), size)
	c.watchStallLocked()
	return nil
}

// dropLocked gives back the room of cl's reply under assembly.
func (c *Conn) dropReplyLocked(cl *call) {
	if cl.in != nil {
		c.in.announced -= cl.in.size
		c.abandonAssemblyLocked(cl.in)
		cl.in = nil
	}
}

// leaveBodyLocked gives back the room of a body under assembly that is no
// longer wanted.
func (c *Conn) abandonAssemblyLocked(a *assembly) {
	a.abandoned = true
	c.releaseBodyLocked(a.reserved)
	a.reserved = 0
}

// forgetLocked forgets a request that is not complete.
func (c *Conn) dropRequestLocked(s *inboundCall) {
	delete(c.requests.calls, s.id)
	c.requests.bytes -= s.size
	c.abandonAssemblyLocked(s.in)
	if c.goaway.sent {
		c.wakeDrain()
	}
}

// assemblyOf returns the body that a chunk is a part of, or nil: the caller
// that waited for it has left, or this side refused it.
func (c *Conn) assemblyOf(f *wire.Frame) *assembly {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.Flags&wire.FlagReply == 0 {
		if s := c.requests.calls[f.Call]; s != nil {
			return s.in
		}
	} else if cl := c.calls.get(f.Call); cl != nil {
		return cl.in
	}
	return nil
}

// onChunk handles a piece of a body.
func (c *Conn) onChunk(f *wire.Frame) error {
	a := c.assemblyOf(f)
	if a == nil {
		return nil
	}
	if !a.fits(len(f.Body)) {
		return errBadChunk
	}
	if err := c.appendChunk(a, f.Body); err != nil { // only this goroutine looks into a
		return err
	}
	c.afterChunk(f, a)
	return nil
}

// onPiece looks whether a body is complete.
func (c *Conn) afterChunk(f *wire.Frame, a *assembly) {
	c.in.streaming = !a.complete()
	if !c.in.streaming && a.size >= minProgressBytes {
		c.in.lastBodyDone.Store(int64(time.Since(c.start)))
	}
	switch {
	case c.in.streaming || a.discard:
	case f.Flags&wire.FlagReply != 0:
		c.onReplyBody(f.Call, a)
	default:
		c.onRequestBody(f.Call, a)
	}
}

// onReplyBody ends a call: its reply is complete.
func (c *Conn) onReplyBody(id uint64, a *assembly) {
	c.mu.Lock()
	cl := c.calls.get(id)
	if cl == nil || cl.in != a {
		c.mu.Unlock()
		return // the caller left just now
	}
	c.calls.remove(cl, &c.out)
	c.dropReplyLocked(cl)
	if cl.out != nil && c.out.remove(cl.out) {
		c.cancelLocked(cl)
	}
	c.mu.Unlock()
	cl.reply = Reply{Code: a.header.Code, Fields: a.header.Fields, Body: a.body, Latency: a.arrived - cl.start, HadProgress: cl.hadProgress}
	cl.reply.Fields.BodySize = 0
	cl.finish()
}

// onRequestBody begins to serve a request that is complete.
func (c *Conn) onRequestBody(id uint64, a *assembly) {
	c.mu.Lock()
	s := c.requests.calls[id]
	if s == nil || s.in != a {
		c.mu.Unlock()
		return
	}
	s.in, s.bodyReserved = nil, a.reserved
	c.mu.Unlock()
	h := a.header
	if h.Fields.Deadline != 0 {
		// It was counted from the announcement. If nothing is left the handler
		// is not called; 0 would be no deadline.
		if h.Fields.Deadline -= time.Since(c.start) - a.arrived; h.Fields.Deadline == 0 {
			h.Fields.Deadline = -1
		}
	}
	h.Fields.BodySize = 0
	c.startHandler(s, &h, a.body)
}
