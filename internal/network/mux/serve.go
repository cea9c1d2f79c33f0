package mux

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/wire"
)

// serving is a request of the peer's, from its first frame to the answer.
type inboundCall struct {
	id            uint64
	size          int                // bytes of its body, counted in requests.bytes
	bodyReserved  int                // bytes of its body that room was taken for, while no assembly has them
	replyReserved int                // bytes of its reply that room was taken for
	in            *assembly          // while chunks of it are to come; then no handler runs yet
	cancel        context.CancelFunc // ends the handler's context; set before the handler runs
	canceled      bool               // the caller has left
	ended         bool               // the handler has returned: no more progress

}

// scratchSize is the room in Request.Scratch.
const scratchSize = 8 << 10

// onRequest handles a request.
func (c *Conn) onRequest(f *wire.Frame, frameErr error) error {
	if frameErr != nil {
		return c.refuse(f.Call, wire.CodeUnsupported, frameErr.Error())
	}
	size := len(f.Body)
	if f.Fields.BodySize != 0 {
		if size != 0 {
			return errBadChunk
		}
		if limit := c.opts.MaxBody(); f.Fields.BodySize > uint64(limit) {
			return c.refuse(f.Call, wire.CodeTooLarge, fmt.Sprintf("request of %d bytes, at most %d", f.Fields.BodySize, limit))
		}
		size = int(f.Fields.BodySize)
	} else if c.opts.Fast != nil {
		if handled, err := c.serveFast(f); handled || err != nil {
			return err
		}
	}
	if c.opts.Serve == nil {
		return c.refuse(f.Call, wire.CodeUnsupported, "")
	}
	if f.Fields.BodySize != 0 {
		_, err := c.admit(f.Call, size, newAssembly(f, time.Since(c.start), size))
		return err
	}
	s, err := c.admit(f.Call, size, nil)
	if s == nil {
		return err
	}
	body := make([]byte, size)
	copy(body, f.Body)
	c.startHandler(s, &f.Header, body)
	return nil
}

// admit makes room for a request, or refuses it and returns nil. in is for the
// chunks of one that is to come.
func (c *Conn) admit(id uint64, size int, in *assembly) (*inboundCall, error) {
	for retried := false; ; retried = true {
		c.mu.Lock()
		if c.requests.calls[id] != nil {
			c.mu.Unlock()
			return nil, errDuplicateCallID
		}
		if len(c.requests.calls) >= c.opts.MaxInFlight || c.requests.bytes+size > c.maxAnnouncedBytes() {
			c.mu.Unlock()
			return nil, c.refuse(id, wire.CodeBusy, "")
		}
		if in != nil || c.reserveBodyLocked(size, false) {
			s := &inboundCall{id: id, size: size, in: in}
			if in != nil {
				c.watchStallLocked()
			} else {
				s.bodyReserved = size
			}
			c.requests.calls[id] = s
			c.requests.bytes += size
			c.mu.Unlock()
			return s, nil
		}
		c.mu.Unlock()
		if retried || !c.accounts.received.budget.evictSlowest() {
			return nil, c.refuse(id, wire.CodeBusy, "")
		}
	}
}

// fast offers a request to Options.Fast and reports whether it was answered.
func (c *Conn) serveFast(f *wire.Frame) (handled bool, err error) {
	if c.in.scratch == nil {
		c.in.scratch = make([]byte, 0, scratchSize)
	}
	c.in.req = Request{Op: f.Code, Fields: f.Fields, Body: f.Body, Scratch: c.in.scratch, conn: c}
	reply, handled, err := c.callFast()
	if err != nil {
		return true, c.refuse(f.Call, wire.CodePanic, err.Error())
	}
	if !handled {
		return false, nil
	}
	c.mu.Lock()
	if c.tryAppendReplyLocked(f.Call, &reply) {
		if c.err == nil && len(c.out.buf) >= fastFlushThreshold {
			c.flushLocked(true)
		}
		c.mu.Unlock()
		return true, nil
	}
	c.mu.Unlock()
	return true, c.sendReplyAsync(f, reply)
}

// appendLocked appends a reply to the next batch, unless it would have to wait.
func (c *Conn) tryAppendReplyLocked(call uint64, r *Reply) bool {
	size := len(r.Body) + len(r.Tail)
	if size > c.opts.ChunkThreshold || len(c.out.buf)+size > c.opts.MaxQueue || !c.chargeReplyLocked(size) {
		return false
	}
	h := wire.Header{Kind: wire.KindReply, Code: r.Code, Call: call, Fields: r.Fields}
	h.Fields.BodySize = 0
	c.out.appendFrame(&h, r.Body, r.Tail)
	return true
}

// answerLater sends a fast answer that has to wait, which the reading goroutine must not.
func (c *Conn) sendReplyAsync(f *wire.Frame, reply Reply) error {
	size := len(reply.Body) + len(reply.Tail)
	if !c.accounts.replies.tryAcquire(size, 0) {
		return c.refuse(f.Call, wire.CodeBusy, "")
	}
	s, err := c.admit(f.Call, 0, nil)
	if s == nil {
		c.accounts.replies.adjust(-size)
		return err
	}
	c.addReservation(s, size)
	ctx, cancel := c.handlerContext(f.Fields.Deadline)
	s.cancel = cancel
	reply.Body, reply.Tail = slices.Concat(reply.Body, reply.Tail), nil
	c.spawn(func() {
		defer cancel()
		c.sendReply(ctx, s, reply, nil)
	})
	return nil
}

// askFast calls Options.Fast with c.in.req; a panic becomes an error.
func (c *Conn) callFast() (reply Reply, handled bool, err error) {
	finished := false
	defer func() {
		if !finished {
			err = c.reportPanic(recover())
		}
	}()
	reply, handled = c.opts.Fast(&c.in.req)
	finished = true
	return reply, handled, nil
}

// flushAt is how many bytes of fast answers may gather while the frames of one
// read are handled.
const fastFlushThreshold = 16 << 10

// context returns the context of a handler, which ends with the connection and
// after the time that was left, if not 0.
func (c *Conn) handlerContext(timeout time.Duration) (context.Context, context.CancelFunc) {
	if timeout != 0 {
		return context.WithTimeout(c.ctx, timeout)
	}
	return context.WithCancel(c.ctx)
}

// begin starts the handler of s. The body is the handler's.
func (c *Conn) startHandler(s *inboundCall, h *wire.Header, body []byte) {
	req := Request{Op: h.Code, Fields: h.Fields, Body: body, conn: c, inbound: s}
	ctx, cancel := c.handlerContext(h.Fields.Deadline)
	c.mu.Lock()
	s.cancel = cancel
	if s.canceled {
		cancel()
	}
	c.mu.Unlock()
	c.spawn(func() {
		task.GrowStack()
		var reply Reply
		err := errGoexit
		defer func() { // also when f calls Goexit
			c.sendReply(ctx, s, reply, err)
			cancel()
		}()
		if ctx.Err() == context.DeadlineExceeded {
			err = errDeadlinePassed // it waited too long: the caller has gone
			return
		}
		err = c.guard(func() {
			reply = c.opts.Serve(ctx, req, func(r Reply) bool { return c.sendProgress(s, r) })
		})
	})
}

// errExit is the outcome of a handler that ended its goroutine.
var errGoexit error = &panicError{}

// errLate is the outcome of a handler that was not called any more.
var errDeadlinePassed = errors.New("deadline passed before the request was served")

// progress sends an interim answer.
func (c *Conn) sendProgress(s *inboundCall, r Reply) bool {
	if len(r.Body)+len(r.Tail) > maxProgressBody {
		return false
	}
	h := wire.Header{Kind: wire.KindProgress, Code: r.Code, Call: s.id, Fields: r.Fields}
	h.Fields.BodySize = 0
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil || s.ended || s.canceled || len(c.out.buf) > c.opts.MaxQueue || !c.chargeReplyLocked(len(r.Body)+len(r.Tail)) {
		return false
	}
	c.out.appendFrame(&h, r.Body, r.Tail)
	c.requirePingLocked()
	c.wakeWriterLocked()
	return true
}

// answer sends what a handler returned and forgets s.
func (c *Conn) sendReply(ctx context.Context, s *inboundCall, r Reply, failure error) {
	h := wire.Header{Kind: wire.KindReply, Code: r.Code, Call: s.id, Fields: r.Fields}
	h.Fields.BodySize = 0
	size, origFree := len(r.Body)+len(r.Tail), r.Free
	switch {
	case failure == errDeadlinePassed:
		h, r, size = errorFrame(s.id, wire.CodeDeadline, failure.Error())
	case failure != nil:
		h, r, size = errorFrame(s.id, wire.CodePanic, failure.Error())
	case size > c.opts.MaxBody():
		h, r, size = errorFrame(s.id, wire.CodeTooLarge, fmt.Sprintf("reply of %d bytes, at most %d", size, c.opts.MaxBody()))
	}
	reserved, waitErr := c.adjustReservation(ctx, s, size)
	free := origFree
	c.mu.Lock()
	defer func() {
		c.finishRequestLocked(s)
		c.mu.Unlock()
		c.accounts.replies.adjust(-reserved)
		if free != nil {
			free()
		}
	}()
	s.ended = true
	if waitErr == nil && size > c.opts.ChunkThreshold {
		streamReserved := reserved
		reserved = 0
		r.Free = func() { // of the reply that it was
			c.accounts.replies.adjust(-streamReserved)
			if origFree != nil {
				origFree()
			}
		}
		free = c.streamReplyLocked(ctx, s, &h, r, size)
		return
	}
	for waitErr == nil {
		if waitErr = c.waitQueueSpaceLocked(ctx, wire.Size(&h, size)); waitErr != nil || s.canceled {
			break
		}
		if reserved >= size {
			c.chargeReservedLocked(size, reserved)
			reserved = 0
			break
		}
		if c.chargeReplyLocked(size) {
			break
		}
		c.mu.Unlock()
		if waitErr = c.accounts.replies.acquire(ctx, size); waitErr == nil { // it has none: what has some is not asked
			reserved = size
		}
		c.mu.Lock()
	}
	switch {
	case s.canceled || c.err != nil:
	case waitErr == nil:
		c.out.appendFrame(&h, r.Body, r.Tail)
		c.wakeWriterLocked()
	default:
		c.sendContextErrorLocked(s, waitErr)
	}
}

// servedLocked forgets a request that was answered, or need not be.
func (c *Conn) finishRequestLocked(s *inboundCall) {
	delete(c.requests.calls, s.id)
	c.requests.bytes -= s.size
	c.releaseBodyLocked(s.bodyReserved)
	if c.goaway.sent {
		c.wakeDrain()
	}
}

// streamLocked sends a large reply in chunks. It unlocks Conn.mu while it
// waits. What it returns is to be called, without Conn.mu, unless nil.
func (c *Conn) streamReplyLocked(ctx context.Context, s *inboundCall, h *wire.Header, r Reply, size int) (free func()) {
	if s.canceled || c.err != nil {
		return r.Free
	}
	h.Fields.BodySize = uint64(size)
	out := &stream{header: *h, body: r.Body, tail: r.Tail, size: size, done: make(chan struct{}), free: r.Free}
	c.out.add(out)
	c.wakeWriterLocked()
	c.mu.Unlock()
	select {
	case <-out.done:
	case <-ctx.Done(): // also when the connection breaks
	}
	c.mu.Lock()
	if c.err == nil && out.offset < out.size {
		c.out.remove(out)
		if !s.canceled {
			c.sendContextErrorLocked(s, ctx.Err())
		}
	}
	return out.abandonLocked()
}

// lateLocked tells the caller that its deadline passed before the answer could
// be sent.
func (c *Conn) sendContextErrorLocked(s *inboundCall, err error) {
	code := wire.CodeCanceled
	if errors.Is(err, context.DeadlineExceeded) {
		code = wire.CodeDeadline
	}
	c.out.appendFrame(&wire.Header{Kind: wire.KindError, Code: uint8(code), Call: s.id}, nil, nil)
	c.wakeWriterLocked()
}

func errorFrame(id uint64, code wire.ErrorCode, text string) (wire.Header, Reply, int) {
	text = truncateText(text)
	return wire.Header{Kind: wire.KindError, Code: uint8(code), Call: id}, Reply{Body: []byte(text)}, len(text)
}

// onCancel handles that the caller of a request has left.
func (c *Conn) onCancel(f *wire.Frame) {
	c.mu.Lock()
	s := c.requests.calls[f.Call]
	if s == nil {
		c.mu.Unlock()
		return
	}
	s.canceled = true
	cancel := s.cancel
	if s.in != nil { // no handler runs yet
		c.dropRequestLocked(s)
	}
	c.mu.Unlock()
	if cancel != nil {
		cancel()
	}
}

// onGoaway handles that the peer takes no more requests, or knows that this
// side does not.
func (c *Conn) onGoaway(f *wire.Frame) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f.Flags&wire.FlagAck != 0 {
		c.goaway.acked = c.goaway.sent
		c.wakeDrain()
		return
	}
	if c.goaway.received || c.err != nil {
		return
	}
	c.goaway.received = true
	// Large requests that were not announced yet never will be.
	for _, s := range append([]*stream(nil), c.out.queue...) {
		if cl := s.call; cl != nil {
			c.out.remove(s)
			c.calls.remove(cl, &c.out)
			c.dropReplyLocked(cl)
			cl.err = &CallError{Sent: cl.sent, Err: ErrGoingAway}
			cl.done <- struct{}{}
		}
	}
	c.out.appendFrame(&wire.Header{Kind: wire.KindGoaway, Flags: wire.FlagAck}, nil, nil)
	c.wakeWriterLocked()
}
