package mux

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/wire"
)

const (
	slotBits = 24 // of a call id; the rest counts calls
	maxSlots = 1 << slotBits
	// maxProgress bounds the interim answers that a caller has not looked at;
	// the oldest go.
	maxProgress     = 8
	maxProgressBody = 64 << 10
)

// call is a call of ours. It belongs to Conn.mu while it is in the table, then
// to the goroutine that took it out, and after done to the caller.
type call struct {
	id            uint64
	done          chan struct{} // gets one token from the goroutine that took the call out, unless the caller did
	notify        chan struct{} // gets a token when progress grows or the call is overdue
	wantsProgress bool          // the caller wants progress
	hadProgress   bool          // some came

	start     time.Duration // since Conn.start
	overdueAt time.Duration // when the caller is told that it takes long, since Conn.start; 0: never

	batch    uint64 // the batch that its frame is in; 0: none yet
	offset   int    // and where there
	sent     bool   // set when taken out: that batch was taken by the writer
	out      *stream
	in       *assembly
	progress []Reply

	reply Reply
	err   error
}

// callTable holds the calls that wait for an answer. Guarded by Conn.mu. A
// call id is a slot and a count that makes it unique.
type callTable struct {
	slots []*call
	free  []uint32 // empty slots
	used  int
	count uint64
	pool  []*call
}

// put enters a new call and returns it, or nil when there is no slot.
func (t *callTable) add() *call {
	var slot uint32
	if n := len(t.free); n > 0 {
		slot = t.free[n-1]
		t.free = t.free[:n-1]
	} else {
		if len(t.slots) == maxSlots {
			return nil
		}
		slot = uint32(len(t.slots))
		t.slots = append(t.slots, nil)
	}
	var cl *call
	if n := len(t.pool); n > 0 {
		cl = t.pool[n-1]
		t.pool = t.pool[:n-1]
	} else {
		cl = &call{done: make(chan struct{}, 1), notify: make(chan struct{}, 1)}
	}
	t.count++
	cl.id = (t.count<<slotBits | uint64(slot)) & wire.MaxCall
	t.slots[slot] = cl
	t.used++
	return cl
}

// get returns the call with the given id, or nil.
func (t *callTable) get(id uint64) *call {
	slot := id & (maxSlots - 1)
	if slot >= uint64(len(t.slots)) {
		return nil
	}
	if cl := t.slots[slot]; cl != nil && cl.id == id {
		return cl
	}
	return nil
}

// take removes cl from the table and notes whether its frame may have left.
func (t *callTable) remove(cl *call, o *outbox) {
	slot := uint32(cl.id & (maxSlots - 1))
	t.slots[slot] = nil
	t.free = append(t.free, slot)
	t.used--
	cl.sent = cl.batch != 0 && cl.batch < o.batch
}

// takeAll empties the table.
func (t *callTable) removeAll(o *outbox) []*call {
	var all []*call
	for _, cl := range t.slots {
		if cl != nil {
			t.remove(cl, o)
			all = append(all, cl)
		}
	}
	return all
}

// Call asks the peer and waits for its answer. onProgress, if not nil, is called with interim
// replies, in the caller's goroutine; when it is slow the older ones are lost, and once the answer
// is there the rest may be. ctx's deadline travels with the request and bounds the handler; when
// ctx ends first, the handler's context is cancelled.
//
// The error is a *RemoteError when the peer refused or failed, else a
// *CallError, which tells whether the request may have reached the peer.
func (c *Conn) Call(ctx context.Context, req Request, onProgress func(Reply)) (Reply, error) {
	cl, err := c.startCall(ctx, &req, callOptions{wantsProgress: onProgress != nil, blocking: true})
	if err != nil {
		return Reply{}, err
	}
	return Pending{c, cl}.Wait(ctx, onProgress)
}

// Try is Call for a caller that has something else to do when the answer takes
// longer than patience, or an interim reply says that it will. Pending is then
// the call, and the caller waits for its answer with Wait, once; as with Call,
// Body and Tail must not change until Wait has returned. Else pending is zero.
func (c *Conn) Try(ctx context.Context, req Request, hedgeDelay time.Duration) (reply Reply, pending Pending, err error) {
	return c.try(ctx, &req, callOptions{hedgeDelay: max(hedgeDelay, 1), wantsProgress: true, blocking: true})
}

// Offer is Try that does not wait for room either: the error is [ErrFull] then. So it returns within patience.
func (c *Conn) Offer(ctx context.Context, req Request, hedgeDelay time.Duration) (reply Reply, pending Pending, err error) {
	return c.try(ctx, &req, callOptions{hedgeDelay: max(hedgeDelay, 1), wantsProgress: true})
}

func (c *Conn) try(ctx context.Context, req *Request, opts callOptions) (reply Reply, pending Pending, err error) {
	cl, err := c.startCall(ctx, req, opts)
	if err != nil {
		return Reply{}, Pending{}, err
	}
	select {
	case <-cl.done:
	case <-cl.notify:
		return Reply{}, Pending{c, cl}, nil
	case <-ctx.Done():
		c.abandonCall(cl, ctx.Err())
	}
	reply, err = c.takeResult(cl)
	return reply, Pending{}, err
}

// A Pending is a call under way. The zero Pending is none.
type Pending struct {
	c  *Conn
	cl *call
}

// IsZero reports whether p is no call.
func (p Pending) IsZero() bool { return p.cl == nil }

// Began returns when the request was handed over for writing.
func (p Pending) StartTime() time.Time { return p.c.start.Add(p.cl.start) }

// Wait waits for the answer, as [Conn.Call] does.
func (p Pending) Wait(ctx context.Context, onProgress func(Reply)) (Reply, error) {
	c, cl := p.c, p.cl
	if onProgress == nil {
		select {
		case <-cl.done:
		case <-ctx.Done():
			c.abandonCall(cl, ctx.Err())
		}
		return c.takeResult(cl)
	}
	c.deliverProgress(cl, onProgress) // of what came before
	for {
		select {
		case <-cl.done:
			return c.takeResult(cl)
		case <-cl.notify:
			c.deliverProgress(cl, onProgress)
		case <-ctx.Done():
			c.abandonCall(cl, ctx.Err())
			return c.takeResult(cl)
		}
	}
}

// asking is how a caller asks.
type callOptions struct {
	hedgeDelay    time.Duration // it is told when the call has taken so long; 0: it is not
	wantsProgress bool          // it wants interim replies
	blocking      bool          // for room
}

// ask hands a request over for writing.
func (c *Conn) startCall(ctx context.Context, req *Request, opts callOptions) (*call, error) {
	if err := ctx.Err(); err != nil {
		return nil, &CallError{Err: err}
	}
	size := len(req.Body) + len(req.Tail)
	if limit := c.opts.MaxBody(); size > limit {
		return nil, &CallError{Err: fmt.Errorf("%w: request of %d bytes, at most %d", ErrTooLarge, size, limit)}
	}
	h := wire.Header{Kind: wire.KindRequest, Code: req.Op, Fields: req.Fields}
	h.Fields.BodySize = 0
	var patch deadlinePatch
	if deadline, ok := ctx.Deadline(); ok {
		if patch.deadline = deadline.Sub(c.start); patch.deadline == 0 {
			patch.deadline = 1 // 0 is none
		}
		h.Fields.Deadline = 1 // the writer puts in what is left
	}
	singleFrame := size <= c.opts.ChunkThreshold
	now := time.Since(c.start)

	c.mu.Lock()
	defer c.mu.Unlock()
	queued := 0 // bytes that have to find room
	if singleFrame {
		queued = size
	}
	queued = wire.Size(&h, queued)
	if !opts.blocking && !c.hasQueueSpaceLocked(queued) {
		return nil, &CallError{Err: ErrFull}
	}
	err := c.waitQueueSpaceLocked(ctx, queued)
	if err == nil && c.goaway.received {
		err = ErrGoingAway
	}
	if err != nil {
		return nil, &CallError{Err: err}
	}
	cl := c.calls.add()
	if cl == nil {
		return nil, &CallError{Err: errTooManyCalls}
	}
	cl.wantsProgress, cl.start = opts.wantsProgress, now
	if opts.hedgeDelay > 0 {
		cl.overdueAt = now + opts.hedgeDelay
		c.scheduleOverdueLocked(now, cl.overdueAt)
	}
	if !singleFrame {
		h.Fields.BodySize = uint64(size)
	}
	c.appendCallLocked(cl, &h, req, patch)
	return cl, nil
}

// appendCallLocked sees to it that a request is written, in chunks if its header says how long it is.
func (c *Conn) appendCallLocked(cl *call, h *wire.Header, req *Request, patch deadlinePatch) {
	h.Call = cl.id
	if size := int(h.Fields.BodySize); size == 0 {
		cl.batch, cl.offset = c.out.batch, len(c.out.buf)
		c.out.appendWithDeadline(h, req.Body, req.Tail, patch)
	} else {
		cl.out = &stream{header: *h, patch: patch, call: cl, body: req.Body, tail: req.Tail, size: size, done: make(chan struct{})}
		c.out.add(cl.out)
	}
	c.startKeepaliveLocked()
	c.flushLocked(c.calls.used <= 1+backgroundCalls)
}

// patrolLocked sees to it that patrol runs at a time, if not before.
func (c *Conn) scheduleOverdueLocked(now, at time.Duration) {
	if c.overdue.at != 0 && c.overdue.at <= at {
		return
	}
	c.overdue.at = at
	if c.overdue.timer == nil {
		c.overdue.timer = time.AfterFunc(at-now, c.notifyOverdue)
		return
	}
	c.overdue.timer.Reset(at - now)
}

// patrol tells callers that their calls are overdue. One timer serves all
// calls.
func (c *Conn) notifyOverdue() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.overdue.at = 0
	if c.err != nil {
		return
	}
	now, next := time.Since(c.start), time.Duration(0)
	for _, cl := range c.calls.slots {
		switch {
		case cl == nil || cl.overdueAt == 0:
		case cl.overdueAt <= now:
			cl.overdueAt = 0
			select {
			case cl.notify <- struct{}{}:
			default:
			}
		case next == 0 || cl.overdueAt < next:
			next = cl.overdueAt
		}
	}
	if next != 0 {
		c.scheduleOverdueLocked(now, next)
	}
}

// leave takes cl out for the reason err, with a word to the peer, or waits for
// the result if another goroutine has taken it out.
func (c *Conn) abandonCall(cl *call, err error) {
	c.mu.Lock()
	if c.calls.get(cl.id) != cl {
		c.mu.Unlock()
		<-cl.done
		return
	}
	c.calls.remove(cl, &c.out)
	switch {
	case cl.sent:
		c.cancelLocked(cl)
	case cl.batch != 0:
		// Its frame is still here. A stream's never is: it is announced as
		// its batch is taken.
		wire.Void(c.out.buf[cl.offset:])
		c.removePatchLocked(cl.offset)
	}
	if cl.out != nil {
		c.out.remove(cl.out)
	}
	c.dropReplyLocked(cl)
	c.mu.Unlock()
	cl.err = &CallError{Sent: cl.sent, Err: err}
}

// unmarkLocked drops the mark of a withdrawn frame: it is never written.
func (c *Conn) removePatchLocked(offset int) {
	for i := range c.out.patches {
		if c.out.patches[i].offset == offset {
			c.out.patches[i] = c.out.patches[len(c.out.patches)-1]
			c.out.patches = c.out.patches[:len(c.out.patches)-1]
			return
		}
	}
}

// cancelLocked tells the peer that no caller waits for cl's answer any more.
func (c *Conn) cancelLocked(cl *call) {
	c.out.appendFrame(&wire.Header{Kind: wire.KindCancel, Call: cl.id}, nil, nil)
	c.wakeWriterLocked()
}

// finish hands the result of a call, which is out of the table, to its caller.
func (cl *call) finish() { cl.done <- struct{}{} }

// result takes the result out of cl, which is done, and keeps cl for another
// call.
func (c *Conn) takeResult(cl *call) (Reply, error) {
	reply, err := cl.reply, cl.err
	select {
	case <-cl.notify:
	default:
	}
	*cl = call{done: cl.done, notify: cl.notify}
	c.mu.Lock()
	c.calls.pool = append(c.calls.pool, cl)
	c.mu.Unlock()
	return reply, err
}

// tell hands interim replies to the caller.
func (c *Conn) deliverProgress(cl *call, onProgress func(Reply)) {
	c.mu.Lock()
	var replies []Reply
	if c.calls.get(cl.id) == cl {
		replies, cl.progress = cl.progress, nil
	}
	c.mu.Unlock()
	finished := false
	defer func() {
		if !finished { // the panic is the caller's own; the call goes with it
			c.abandonCall(cl, context.Canceled)
			_, _ = c.takeResult(cl)
		}
	}()
	for _, r := range replies {
		onProgress(r)
	}
	finished = true
}

// The following run on the reading goroutine.

// onReply handles a reply, an error or an interim answer to a call of ours.
func (c *Conn) onReply(f *wire.Frame, frameErr error) error {
	chunked := f.Fields.BodySize != 0 && f.Kind == wire.KindReply
	c.mu.Lock()
	cl := c.calls.get(f.Call)
	if cl == nil {
		c.mu.Unlock() // the caller has left
		return nil
	}
	switch {
	case frameErr != nil:
		c.calls.remove(cl, &c.out)
		c.cancelLocked(cl)
	case f.Kind == wire.KindProgress:
		defer c.mu.Unlock()
		cl.hadProgress = true
		if !cl.wantsProgress || len(f.Body) > maxProgressBody {
			return nil
		}
		if len(cl.progress) == maxProgress {
			cl.progress = append(cl.progress[:0], cl.progress[1:]...)
		}
		cl.progress = append(cl.progress, makeReply(f))
		select {
		case cl.notify <- struct{}{}:
		default:
		}
		return nil
	case chunked && cl.in != nil:
		c.mu.Unlock()
		return errDuplicateCallID
	case chunked:
		if frameErr = c.startReplyAssemblyLocked(cl, f); frameErr == nil {
			c.mu.Unlock()
			return nil
		}
		c.calls.remove(cl, &c.out)
		c.cancelLocked(cl)
	default:
		c.calls.remove(cl, &c.out)
		if cl.out != nil && c.out.remove(cl.out) {
			c.cancelLocked(cl) // answered before it had all of the body
		}
	}
	c.dropReplyLocked(cl)
	c.mu.Unlock()

	switch {
	case frameErr != nil:
		cl.err = &CallError{Sent: true, Err: frameErr}
	case f.Kind == wire.KindError:
		cl.err = &RemoteError{Code: wire.ErrorCode(f.Code), Text: truncateText(string(f.Body))}
	default:
		cl.reply = makeReply(f)
		cl.reply.Latency, cl.reply.HadProgress = time.Duration(c.traffic.lastRead.Load())-cl.start, cl.hadProgress
	}
	cl.finish()
	return nil
}

// makeReply makes a Reply of a frame, with a body of its own.
func makeReply(f *wire.Frame) Reply {
	r := Reply{Code: f.Code, Fields: f.Fields}
	if len(f.Body) > 0 {
		r.Body = slices.Clip(slices.Clone(f.Body)) // which clears no memory before the copy
	}
	return r
}
