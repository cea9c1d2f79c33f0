package mux

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

// An assembly collects a body that arrives in chunks. The sender first
// announces the body's size in a frame of its own. The buffer grows only as
// data arrives, so a peer cannot consume memory just by announcing a large
// body. For a reply, the buffer starts at about initialReplyBuffer bytes,
// because this side requested the data.
type assembly struct {
	header       wire.Header   // header of the frame before the first chunk
	arrived      time.Duration // arrival of the header, since Conn.start
	size         int
	lastProgress atomic.Int64 // time of last progress, since Conn.start

	// The following fields are owned by the reader goroutine.
	body               []byte
	received           int  // bytes received, including discarded ones
	receivedAtProgress int  // value of received at lastProgress
	discard            bool // whether the remaining chunks are discarded

	// reserved is the number of bytes reserved for the buffer. It is guarded by
	// Conn.mu.
	reserved int
	// abandoned reports whether the body is no longer needed. It is guarded by
	// Conn.mu.
	abandoned bool
}

func newAssembly(f *wire.Frame, now time.Duration, size int) *assembly {
	a := &assembly{header: f.Header, arrived: now, size: size}
	a.lastProgress.Store(int64(now))
	return a
}

const (
	// initialBodyBuffer is the initial buffer size for a request body. The
	// buffer grows eightfold each time it fills up.
	initialBodyBuffer = 16 << 10
	// initialReplyBuffer is the initial buffer size for a reply body. It is
	// larger because this side requested the reply.
	initialReplyBuffer = 1 << 20
	// minProgressBytes is the number of bytes of a body or frame that must
	// arrive to count as progress. A peer cannot avoid the stall timeout by
	// trickling single bytes.
	minProgressBytes = 16 << 10
)

// fits reports whether n is positive and n more bytes fit in the body size that
// the sender declared.
func (a *assembly) fits(n int) bool { return n > 0 && n <= a.size-a.received }

func (a *assembly) complete() bool { return a.received == a.size }

// advance records that n bytes were written to the buffer returned by
// Conn.nextBuffer.
func (a *assembly) advance(n int, now time.Duration) {
	if !a.discard {
		a.body = a.body[:len(a.body)+n]
	}
	a.received += n
	if a.received-a.receivedAtProgress >= minProgressBytes {
		a.receivedAtProgress = a.received
		a.lastProgress.Store(int64(now))
	}
}

// nextBuffer returns the buffer into which to read the next n bytes of a's
// body. The buffer may be shorter than n, in which case the caller fills it and
// calls nextBuffer again.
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

// growBuffer enlarges a's buffer. If the receive budget is exhausted, it
// rejects the body and discards the remaining chunks.
func (c *Conn) growBuffer(a *assembly) error {
	next := min(a.size, max(8*cap(a.body), initialBodyBuffer))
	if a.header.Kind == wire.KindReply {
		next = min(a.size, max(next, initialReplyBuffer))
	}
	if a.size-next < next/2 {
		next = a.size // avoid another copy for a small remainder
	}
	for retried := false; ; retried = true {
		c.mu.Lock()
		switch {
		case a.abandoned || c.err != nil:
			a.body = nil
			a.discard = true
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
	a.body = nil
	a.discard = true
	return c.refuseBody(a)
}

// refuseBody rejects a body that does not fit in the receive budget. For a
// reply, it fails the local call. For a request, it responds with
// wire.CodeBusy.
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
			defer c.finish(cl)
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

// appendChunk copies chunk to the end of a's body.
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

// maxAnnouncedBytes returns the limit on the total declared size of the chunked
// bodies being received. It applies separately to requests and replies. If the
// peer respects maxActiveBytes, its replies never reach this limit.
func (c *Conn) maxAnnouncedBytes() int { return 2 * maxActiveBytes(c.opts.MaxBody()) }

// unbudgetedBodyBytes is the number of body bytes that each connection may hold
// without charging the receive budget, so that small requests do not contend
// for the shared budget.
const unbudgetedBodyBytes = 16 << 10

// reserveBodyLocked reserves n bytes for received bodies and reports whether it
// succeeded. Replies may exceed the budget by a quarter, so that this side's
// calls can complete even when the peer's requests have exhausted the budget.
func (c *Conn) reserveBodyLocked(n int, reply bool) bool {
	in := &c.in
	overdraft := 0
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

// releaseBodyLocked releases n bytes reserved by reserveBodyLocked.
func (c *Conn) releaseBodyLocked(n int) {
	in := &c.in
	in.bytes -= n
	if excess := in.charged - max(in.bytes-unbudgetedBodyBytes, 0); excess > 0 {
		c.accounts.received.adjust(-excess)
		in.charged -= excess
	}
}

// startReplyAssemblyLocked prepares cl to receive a reply in chunks. f is the
// reply's first frame, which declares the size of the body.
func (c *Conn) startReplyAssemblyLocked(cl *call, f *wire.Frame) error {
	if limit := c.opts.MaxBody(); f.Fields.BodySize > uint64(limit) {
		return fmt.Errorf("%w: reply is %d bytes, limit is %d", ErrTooLarge, f.Fields.BodySize, limit)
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

// dropReplyLocked detaches cl's reply assembly, if any, and releases its
// reservation.
func (c *Conn) dropReplyLocked(cl *call) {
	if cl.in != nil {
		c.in.announced -= cl.in.size
		c.abandonAssemblyLocked(cl.in)
		cl.in = nil
	}
}

// abandonAssemblyLocked marks a as no longer needed and releases its
// reservation.
func (c *Conn) abandonAssemblyLocked(a *assembly) {
	a.abandoned = true
	c.releaseBodyLocked(a.reserved)
	a.reserved = 0
}

// dropRequestLocked discards a request whose body has not fully arrived.
func (c *Conn) dropRequestLocked(s *inboundCall) {
	delete(c.requests.calls, s.id)
	c.requests.bytes -= s.size
	c.abandonAssemblyLocked(s.in)
	if c.goaway.sent {
		c.wakeDrain()
	}
}

// assemblyOf returns the assembly that chunk f belongs to. It returns nil if
// the call was abandoned or this side rejected the body.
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

// onChunk handles a chunk frame.
func (c *Conn) onChunk(f *wire.Frame) error {
	a := c.assemblyOf(f)
	if a == nil {
		return nil
	}
	if !a.fits(len(f.Body)) {
		return errBadChunk
	}
	// Only the reader goroutine touches a's buffer, so no lock is needed.
	if err := c.appendChunk(a, f.Body); err != nil {
		return err
	}
	c.afterChunk(f, a)
	return nil
}

// afterChunk is called after each chunk. If the body is now complete, it
// delivers the reply or starts serving the request.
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

// onReplyBody completes a call whose chunked reply has fully arrived.
func (c *Conn) onReplyBody(id uint64, a *assembly) {
	c.mu.Lock()
	cl := c.calls.get(id)
	if cl == nil || cl.in != a {
		c.mu.Unlock()
		return // the caller has just abandoned the call
	}
	c.calls.remove(cl, &c.out)
	c.dropReplyLocked(cl)
	if cl.out != nil && c.out.remove(cl.out) {
		c.cancelLocked(cl)
	}
	c.mu.Unlock()
	cl.reply = Reply{
		Code:        a.header.Code,
		Fields:      a.header.Fields,
		Body:        a.body,
		Latency:     a.arrived - cl.start,
		HadProgress: cl.hadProgress,
	}
	cl.reply.Fields.BodySize = 0
	c.finish(cl)
}

// onRequestBody starts serving a request whose chunked body has fully arrived.
func (c *Conn) onRequestBody(id uint64, a *assembly) {
	c.mu.Lock()
	s := c.requests.calls[id]
	if s == nil || s.in != a {
		c.mu.Unlock()
		return
	}
	s.in = nil
	s.bodyReserved = a.reserved
	c.mu.Unlock()
	h := a.header
	if h.Fields.Deadline != 0 {
		// The deadline is relative to the request's first frame, so subtract
		// the time spent receiving the body. Avoid a result of zero, which
		// would mean no deadline. With a negative value, the handler is not
		// called.
		h.Fields.Deadline -= time.Since(c.start) - a.arrived
		if h.Fields.Deadline == 0 {
			h.Fields.Deadline = -1
		}
	}
	h.Fields.BodySize = 0
	c.startHandler(s, &h, a.body)
}
