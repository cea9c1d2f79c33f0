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
	header  wire.Header   // of the frame that announced it
	arrived time.Duration // when that was, since Conn.start
	size    int
	moved   atomic.Int64 // when it last got on, since Conn.start

	// Of the reading goroutine.
	body   []byte
	got    int  // bytes that came, of which body has all unless refused
	marked int  // how many had come by moved
	waste  bool // the rest is read and dropped

	took int  // guarded by Conn.mu: bytes of the budget
	gone bool // guarded by Conn.mu: the body is no longer wanted
}

func newAssembly(f *wire.Frame, now time.Duration, size int) *assembly {
	a := &assembly{header: f.Header, arrived: now, size: size}
	a.moved.Store(int64(now))
	return a
}

const (
	firstBody  = 16 << 10 // room that is made for a body at first; then it grows eightfold
	firstReply = 1 << 20  // the same for a reply, which this side has asked for
	// bodyStep is how much has to come for a body, or a frame, to have got on. One
	// byte now and then is no progress.
	bodyStep = 16 << 10
)

// fits reports whether so many more bytes may come.
func (a *assembly) fits(n int) bool { return n > 0 && n <= a.size-a.got }

func (a *assembly) complete() bool { return a.got == a.size }

// grow counts n bytes that were put where room said.
func (a *assembly) grow(n int, now time.Duration) {
	if !a.waste {
		a.body = a.body[:len(a.body)+n]
	}
	if a.got += n; a.got-a.marked >= bodyStep {
		a.marked = a.got
		a.moved.Store(int64(now))
	}
}

// room returns what the next bytes of a body are to be put into, which has less
// than n of them when it has to be asked again.
func (c *Conn) room(a *assembly, n int) ([]byte, error) {
	if !a.fits(n) {
		return nil, errChunk
	}
	if !a.waste && len(a.body) == cap(a.body) {
		if err := c.enlarge(a); err != nil {
			return nil, err
		}
	}
	if a.waste {
		if c.in.waste == nil {
			c.in.waste = make([]byte, firstBody)
		}
		return c.in.waste[:min(n, len(c.in.waste))], nil
	}
	at := len(a.body)
	return a.body[at : at+min(n, cap(a.body)-at)], nil
}

// enlarge makes a body's buffer larger. When there is no room for that the body is
// refused.
func (c *Conn) enlarge(a *assembly) error {
	next := min(a.size, max(8*cap(a.body), firstBody))
	if a.header.Kind == wire.KindReply {
		next = min(a.size, max(next, firstReply))
	}
	if a.size-next < next/2 {
		next = a.size // rather than to copy it once more for little
	}
	for tried := false; ; tried = true {
		c.mu.Lock()
		switch {
		case a.gone || c.err != nil:
			a.body, a.waste = nil, true
			c.mu.Unlock()
			return nil
		case c.bodyLocked(next-cap(a.body), a.header.Kind == wire.KindReply):
			a.took += next - cap(a.body)
			c.mu.Unlock()
			a.body = append(wire.Room(next), a.body...)
			return nil
		}
		c.mu.Unlock()
		if tried || !c.bodies.received.budget.relieve() {
			break
		}
	}
	a.body, a.waste = nil, true
	return c.refuseBody(a)
}

// refuseBody gives up a body for which there is no room.
func (c *Conn) refuseBody(a *assembly) error {
	c.mu.Lock()
	if a.gone {
		c.mu.Unlock()
		return nil
	}
	id := a.header.Call
	if a.header.Kind == wire.KindReply {
		if cl := c.calls.get(id); cl != nil && cl.in == a {
			c.calls.take(cl, &c.out)
			c.cancelLocked(cl)
			c.dropLocked(cl)
			cl.err = &CallError{Sent: true, Err: errRoom}
			defer cl.finish()
		}
		c.mu.Unlock()
		return nil
	}
	if s := c.requests.calls[id]; s != nil && s.in == a {
		c.forgetLocked(s)
	}
	c.mu.Unlock()
	return c.refuse(id, wire.CodeBusy, "")
}

// add appends a chunk.
func (c *Conn) add(a *assembly, chunk []byte) error {
	for len(chunk) > 0 {
		p, err := c.room(a, len(chunk))
		if err != nil {
			return err
		}
		n := copy(p, chunk)
		chunk = chunk[n:]
		a.grow(n, time.Duration(c.traffic.heard.Load()))
	}
	return nil
}

// maxHeld bounds the bytes of bodies that are announced and received, per
// direction. A peer that keeps to maxActive never meets it with its replies.
func (c *Conn) maxHeld() int { return 2 * maxActive(c.opts.MaxBody()) }

// freeBodies is how many bytes of bodies each connection may hold beside the
// budget, so that small requests need not ask it.
const freeBodies = 16 << 10

// bodyLocked takes room for n bytes of bodies. Replies, which this side asked for,
// find some when requests do not any more.
func (c *Conn) bodyLocked(n int, reply bool) bool {
	in, over := &c.in, 0
	if reply && c.bodies.received.budget != nil {
		over = c.bodies.received.budget.most() / 4
	}
	if more := in.bytes + n - freeBodies - in.charged; more > 0 {
		if !c.bodies.received.take(more, over) {
			return false
		}
		in.charged += more
	}
	in.bytes += n
	return true
}

// bodyDoneLocked gives room for n bytes of bodies back.
func (c *Conn) bodyDoneLocked(n int) {
	in := &c.in
	in.bytes -= n
	if less := in.charged - max(in.bytes-freeBodies, 0); less > 0 {
		c.bodies.received.force(-less)
		in.charged -= less
	}
}

// expectLocked prepares for the chunks of a reply.
func (c *Conn) expectLocked(cl *call, f *wire.Frame) error {
	if most := c.opts.MaxBody(); f.Fields.BodySize > uint64(most) {
		return fmt.Errorf("%w: reply of %d bytes, at most %d", ErrTooLarge, f.Fields.BodySize, most)
	}
	size := int(f.Fields.BodySize)
	if c.in.held+size > c.maxHeld() {
		return errRoom
	}
	c.in.held += size
	cl.in = newAssembly(f, time.Duration(c.traffic.heard.Load()), size)
	c.awaitLocked()
	return nil
}

// dropLocked gives back the room of cl's reply under assembly.
func (c *Conn) dropLocked(cl *call) {
	if cl.in != nil {
		c.in.held -= cl.in.size
		c.leaveBodyLocked(cl.in)
		cl.in = nil
	}
}

// leaveBodyLocked gives back the room of a body under assembly that is no
// longer wanted.
func (c *Conn) leaveBodyLocked(a *assembly) {
	a.gone = true
	c.bodyDoneLocked(a.took)
	a.took = 0
}

// forgetLocked forgets a request that is not complete.
func (c *Conn) forgetLocked(s *serving) {
	delete(c.requests.calls, s.id)
	c.requests.bytes -= s.size
	c.leaveBodyLocked(s.in)
	if c.end.said {
		c.hush()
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
		return errChunk
	}
	if err := c.add(a, f.Body); err != nil { // only this goroutine looks into a
		return err
	}
	c.onPiece(f, a)
	return nil
}

// onPiece looks whether a body is complete.
func (c *Conn) onPiece(f *wire.Frame, a *assembly) {
	c.in.streaming = !a.complete()
	if !c.in.streaming && a.size >= bodyStep {
		c.in.ended.Store(int64(time.Since(c.start)))
	}
	switch {
	case c.in.streaming || a.waste:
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
	c.calls.take(cl, &c.out)
	c.dropLocked(cl)
	if cl.out != nil && c.out.remove(cl.out) {
		c.cancelLocked(cl)
	}
	c.mu.Unlock()
	cl.reply = Reply{Code: a.header.Code, Fields: a.header.Fields, Body: a.body, Took: a.arrived - cl.began, Interim: cl.told}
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
	s.in, s.took = nil, a.took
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
	c.begin(s, &h, a.body)
}
