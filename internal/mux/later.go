package mux

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/wire"
)

// A request that only waits for another peer's answer needs no goroutine: Fast defers it, and asks that peer with
// [Conn.Start]; the goroutine that reads the answer sends the reply. While few requests are under way, most of their cost is
// to wake goroutines.

// A Deferred is a request that Fast has taken and not answered. Some goroutine calls one of its methods in the end, and
// Close waits for that. Only the first call counts.
type Deferred struct {
	c   *Conn
	s   *serving
	due time.Duration // its deadline, since Conn.start; 0: it has none
}

// Defer lets Fast return true without a reply. ok is false when too many requests are served: then this one was refused,
// and Fast returns true as well.
func (r *Request) Defer() (d Deferred, ok bool) {
	c := r.conn
	r.later, r.failed = c.admit(c.in.frame.Call, len(r.Body), nil) // Fast may keep a copy of the body
	if r.refused = r.later == nil; r.refused {
		return d, false
	}
	r.later.open = true
	c.wg.Add(1)
	d = Deferred{c: c, s: r.later}
	if left := r.Fields.Deadline; left != 0 {
		d.due = time.Since(c.start) + left
	}
	return d, true
}

// take reports whether nothing has been done about the request yet.
func (d Deferred) take() (first bool) {
	d.c.mu.Lock()
	defer d.c.mu.Unlock()
	return d.takeLocked()
}

func (d Deferred) takeLocked() (first bool) {
	first, d.s.open = d.s.open, false
	return first
}

// Answer sends a small reply, which is copied. It does not wait.
func (d Deferred) Answer(r Reply) {
	c, s := d.c, d.s
	c.mu.Lock()
	if !d.takeLocked() {
		c.mu.Unlock()
		return
	}
	defer c.wg.Done()
	if c.err == nil && !s.canceled && !c.appendLocked(s.id, &r) {
		c.mu.Unlock()
		own := Reply{Code: r.Code, Fields: r.Fields, Body: slices.Concat(r.Body, r.Tail)}
		d.run(func(context.Context, func(Reply) bool) (Reply, error) { return own, nil })
		return
	}
	c.servedLocked(s)
	if c.err == nil && !c.out.empty() {
		c.flushLocked(len(c.requests.calls) <= waitingCalls)
	}
	c.mu.Unlock()
}

// Serve has f answer the request as Options.Serve would, also when its deadline has passed.
func (d Deferred) Serve(f func(ctx context.Context, progress func(Reply) bool) Reply) {
	if !d.take() {
		return
	}
	defer d.c.wg.Done()
	d.run(func(ctx context.Context, progress func(Reply) bool) (Reply, error) { return f(ctx, progress), nil })
}

// run has f answer in a goroutine.
func (d Deferred) run(f func(ctx context.Context, progress func(Reply) bool) (Reply, error)) {
	left := time.Duration(0)
	if d.due != 0 {
		left = max(d.due-time.Since(d.c.start), 1)
	}
	d.c.run(d.s, left, f)
}

// Fail answers with an error, unless another method was called.
func (d Deferred) Fail(err error) (first bool) {
	if first = d.take(); first {
		defer d.c.wg.Done()
		d.run(func(context.Context, func(Reply) bool) (Reply, error) { return Reply{}, err })
	}
	return first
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

// Start hands a small request over for writing, and returns. then is called once, by a goroutine that must not wait, such
// as the one that reads: with what [Conn.Call] would return, or after patience with the call, and another goroutine waits
// for its answer with [Pending.Wait]. Start returns false, and then is not called, when there is no room for the request now.
func (c *Conn) Start(req Request, patience time.Duration, then func(Reply, Pending, error)) bool {
	h := wire.Header{Kind: wire.KindRequest, Code: req.Op, Fields: req.Fields}
	h.Fields.BodySize = 0
	now := time.Since(c.start)
	c.mu.Lock()
	defer c.mu.Unlock()
	size := len(req.Body) + len(req.Tail)
	if c.err != nil || c.end.heard || size > c.opts.ChunkAbove || len(c.out.buf)+size > c.opts.MaxQueue {
		return false
	}
	cl := c.calls.put()
	if cl == nil {
		return false
	}
	cl.then, cl.began, cl.overdue = then, now, now+patience
	c.patrolLocked(now, cl.overdue)
	c.appendCallLocked(cl, &h, &req, mark{})
	return true
}

// finish hands the result of a call, which is out of the table, to its caller. Conn.mu is not held.
func (c *Conn) finish(cl *call) {
	if cl.then == nil {
		cl.done <- struct{}{}
		return
	}
	then := cl.then
	reply, err := c.result(cl)
	_ = c.guard(func() { then(reply, Pending{}, err) })
}
