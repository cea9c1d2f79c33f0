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
type serving struct {
	id       uint64
	size     int                // bytes of its body, counted in requests.bytes
	took     int                // bytes of its body that room was taken for, while no assembly has them
	made     int                // bytes of its reply that room was taken for
	in       *assembly          // while chunks of it are to come; then no handler runs yet
	cancel   context.CancelFunc // ends the handler's context; set before the handler runs
	canceled bool               // the caller has left
	ended    bool               // the handler has returned: no more progress

}

// scratchSize is the room in Request.Scratch.
const scratchSize = 8 << 10

// onRequest handles a request.
func (c *Conn) onRequest(f *wire.Frame, bad error) error {
	if bad != nil {
		return c.refuse(f.Call, wire.CodeUnsupported, bad.Error())
	}
	size := len(f.Body)
	if f.Fields.BodySize != 0 {
		if size != 0 {
			return errChunk
		}
		if most := c.opts.MaxBody(); f.Fields.BodySize > uint64(most) {
			return c.refuse(f.Call, wire.CodeTooLarge, fmt.Sprintf("request of %d bytes, at most %d", f.Fields.BodySize, most))
		}
		size = int(f.Fields.BodySize)
	} else if c.opts.Fast != nil {
		if taken, err := c.fast(f); taken || err != nil {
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
	c.begin(s, &f.Header, body)
	return nil
}

// admit makes room for a request, or refuses it and returns nil. in is for the
// chunks of one that is to come.
func (c *Conn) admit(id uint64, size int, in *assembly) (*serving, error) {
	for tried := false; ; tried = true {
		c.mu.Lock()
		if c.requests.calls[id] != nil {
			c.mu.Unlock()
			return nil, errTwice
		}
		if len(c.requests.calls) >= c.opts.MaxInFlight || c.requests.bytes+size > c.maxHeld() {
			c.mu.Unlock()
			return nil, c.refuse(id, wire.CodeBusy, "")
		}
		if in != nil || c.bodyLocked(size, false) {
			s := &serving{id: id, size: size, in: in}
			if in != nil {
				c.awaitLocked()
			} else {
				s.took = size
			}
			c.requests.calls[id] = s
			c.requests.bytes += size
			c.mu.Unlock()
			return s, nil
		}
		c.mu.Unlock()
		if tried || !c.bodies.received.budget.relieve() {
			return nil, c.refuse(id, wire.CodeBusy, "")
		}
	}
}

// fast offers a request to Options.Fast and reports whether it was answered.
func (c *Conn) fast(f *wire.Frame) (taken bool, err error) {
	if c.in.scratch == nil {
		c.in.scratch = make([]byte, 0, scratchSize)
	}
	c.in.req = Request{Op: f.Code, Fields: f.Fields, Body: f.Body, Scratch: c.in.scratch, conn: c}
	reply, taken, err := c.askFast()
	if err != nil {
		return true, c.refuse(f.Call, wire.CodePanic, err.Error())
	}
	if !taken {
		return false, nil
	}
	c.mu.Lock()
	if c.appendLocked(f.Call, &reply) {
		if c.err == nil && len(c.out.buf) >= flushAt {
			c.flushLocked(true)
		}
		c.mu.Unlock()
		return true, nil
	}
	c.mu.Unlock()
	return true, c.answerLater(f, reply)
}

// appendLocked appends a reply to the next batch, unless it would have to wait.
func (c *Conn) appendLocked(call uint64, r *Reply) bool {
	size := len(r.Body) + len(r.Tail)
	if size > c.opts.ChunkAbove || len(c.out.buf)+size > c.opts.MaxQueue || !c.oweLocked(size) {
		return false
	}
	h := wire.Header{Kind: wire.KindReply, Code: r.Code, Call: call, Fields: r.Fields}
	h.Fields.BodySize = 0
	c.out.frame(&h, r.Body, r.Tail)
	return true
}

// answerLater sends a fast answer that has to wait, which the reading goroutine must not.
func (c *Conn) answerLater(f *wire.Frame, reply Reply) error {
	size := len(reply.Body) + len(reply.Tail)
	if !c.bodies.replies.take(size, 0) {
		return c.refuse(f.Call, wire.CodeBusy, "")
	}
	s, err := c.admit(f.Call, 0, nil)
	if s == nil {
		c.bodies.replies.force(-size)
		return err
	}
	c.made(s, size)
	ctx, cancel := c.context(f.Fields.Deadline)
	s.cancel = cancel
	reply.Body, reply.Tail = slices.Concat(reply.Body, reply.Tail), nil
	c.spawn(func() {
		defer cancel()
		c.answer(ctx, s, reply, nil)
	})
	return nil
}

// askFast calls Options.Fast with c.in.req; a panic becomes an error.
func (c *Conn) askFast() (reply Reply, taken bool, err error) {
	finished := false
	defer func() {
		if !finished {
			err = c.panicked(recover())
		}
	}()
	reply, taken = c.opts.Fast(&c.in.req)
	finished = true
	return reply, taken, nil
}

// flushAt is how many bytes of fast answers may gather while the frames of one
// read are handled.
const flushAt = 16 << 10

// context returns the context of a handler, which ends with the connection and
// after the time that was left, if not 0.
func (c *Conn) context(left time.Duration) (context.Context, context.CancelFunc) {
	if left != 0 {
		return context.WithTimeout(c.ctx, left)
	}
	return context.WithCancel(c.ctx)
}

// begin starts the handler of s. The body is the handler's.
func (c *Conn) begin(s *serving, h *wire.Header, body []byte) {
	req := Request{Op: h.Code, Fields: h.Fields, Body: body, conn: c, serving: s}
	ctx, cancel := c.context(h.Fields.Deadline)
	c.mu.Lock()
	s.cancel = cancel
	if s.canceled {
		cancel()
	}
	c.mu.Unlock()
	c.spawn(func() {
		task.GrowStack()
		var reply Reply
		err := errExit
		defer func() { // also when f calls Goexit
			c.answer(ctx, s, reply, err)
			cancel()
		}()
		if ctx.Err() == context.DeadlineExceeded {
			err = errLate // it waited too long: the caller has gone
			return
		}
		err = c.guard(func() {
			reply = c.opts.Serve(ctx, req, func(r Reply) bool { return c.progress(s, r) })
		})
	})
}

// errExit is the outcome of a handler that ended its goroutine.
var errExit error = &panicError{}

// errLate is the outcome of a handler that was not called any more.
var errLate = errors.New("deadline passed before the request was served")

// progress sends an interim answer.
func (c *Conn) progress(s *serving, r Reply) bool {
	if len(r.Body)+len(r.Tail) > maxProgressBody {
		return false
	}
	h := wire.Header{Kind: wire.KindProgress, Code: r.Code, Call: s.id, Fields: r.Fields}
	h.Fields.BodySize = 0
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil || s.ended || s.canceled || len(c.out.buf) > c.opts.MaxQueue || !c.oweLocked(len(r.Body)+len(r.Tail)) {
		return false
	}
	c.out.frame(&h, r.Body, r.Tail)
	c.expectSignLocked()
	c.kickLocked()
	return true
}

// answer sends what a handler returned and forgets s.
func (c *Conn) answer(ctx context.Context, s *serving, r Reply, failure error) {
	h := wire.Header{Kind: wire.KindReply, Code: r.Code, Call: s.id, Fields: r.Fields}
	h.Fields.BodySize = 0
	size, freed := len(r.Body)+len(r.Tail), r.Free
	switch {
	case failure == errLate:
		h, r, size = errorFrame(s.id, wire.CodeDeadline, failure.Error())
	case failure != nil:
		h, r, size = errorFrame(s.id, wire.CodePanic, failure.Error())
	case size > c.opts.MaxBody():
		h, r, size = errorFrame(s.id, wire.CodeTooLarge, fmt.Sprintf("reply of %d bytes, at most %d", size, c.opts.MaxBody()))
	}
	made, late := c.settleReply(ctx, s, size)
	free := freed
	c.mu.Lock()
	defer func() {
		c.servedLocked(s)
		c.mu.Unlock()
		c.bodies.replies.force(-made)
		if free != nil {
			free()
		}
	}()
	s.ended = true
	if late == nil && size > c.opts.ChunkAbove {
		room := made
		made = 0
		r.Free = func() { // of the reply that it was
			c.bodies.replies.force(-room)
			if freed != nil {
				freed()
			}
		}
		free = c.streamLocked(ctx, s, &h, r, size)
		return
	}
	for late == nil {
		if late = c.roomLocked(ctx, wire.Size(&h, size)); late != nil || s.canceled {
			break
		}
		if made >= size {
			c.oweTakenLocked(size, made)
			made = 0
			break
		}
		if c.oweLocked(size) {
			break
		}
		c.mu.Unlock()
		if late = c.bodies.replies.wait(ctx, size); late == nil { // it has none: what has some is not asked
			made = size
		}
		c.mu.Lock()
	}
	switch {
	case s.canceled || c.err != nil:
	case late == nil:
		c.out.frame(&h, r.Body, r.Tail)
		c.kickLocked()
	default:
		c.lateLocked(s, late)
	}
}

// servedLocked forgets a request that was answered, or need not be.
func (c *Conn) servedLocked(s *serving) {
	delete(c.requests.calls, s.id)
	c.requests.bytes -= s.size
	c.bodyDoneLocked(s.took)
	if c.end.said {
		c.hush()
	}
}

// streamLocked sends a large reply in chunks. It unlocks Conn.mu while it
// waits. What it returns is to be called, without Conn.mu, unless nil.
func (c *Conn) streamLocked(ctx context.Context, s *serving, h *wire.Header, r Reply, size int) (free func()) {
	if s.canceled || c.err != nil {
		return r.Free
	}
	h.Fields.BodySize = uint64(size)
	out := &stream{header: *h, body: r.Body, tail: r.Tail, size: size, done: make(chan struct{}), free: r.Free}
	c.out.add(out)
	c.kickLocked()
	c.mu.Unlock()
	select {
	case <-out.done:
	case <-ctx.Done(): // also when the connection breaks
	}
	c.mu.Lock()
	if c.err == nil && out.at < out.size {
		c.out.remove(out)
		if !s.canceled {
			c.lateLocked(s, ctx.Err())
		}
	}
	return out.leaveLocked()
}

// lateLocked tells the caller that its deadline passed before the answer could
// be sent.
func (c *Conn) lateLocked(s *serving, err error) {
	code := wire.CodeCanceled
	if errors.Is(err, context.DeadlineExceeded) {
		code = wire.CodeDeadline
	}
	c.out.frame(&wire.Header{Kind: wire.KindError, Code: uint8(code), Call: s.id}, nil, nil)
	c.kickLocked()
}

func errorFrame(id uint64, code wire.ErrorCode, text string) (wire.Header, Reply, int) {
	text = clip(text)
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
		c.forgetLocked(s)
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
		c.end.confirmed = c.end.said
		c.hush()
		return
	}
	if c.end.heard || c.err != nil {
		return
	}
	c.end.heard = true
	// Large requests that were not announced yet never will be.
	for _, s := range append([]*stream(nil), c.out.queue...) {
		if cl := s.call; cl != nil {
			c.out.remove(s)
			c.calls.take(cl, &c.out)
			c.dropLocked(cl)
			cl.err = &CallError{Sent: cl.sent, Err: ErrGoingAway}
			cl.done <- struct{}{}
		}
	}
	c.out.frame(&wire.Header{Kind: wire.KindGoaway, Flags: wire.FlagAck}, nil, nil)
	c.kickLocked()
}
