package mux

import (
	"context"
	"time"
)

// Replies wait until the peer reads them, and are copies of what this side keeps.
// What they take is bounded by Options.Replies: handlers ask for room before they
// make a large one, and those that gather to be written count as well.

const (
	// SmallReply is the largest reply for which no room need be asked.
	SmallReply = 4 << 10
	// freeReplies is how many bytes of replies may wait to be written on each
	// connection beside the budget.
	freeReplies = 16 << 10
	owedStep    = 32 << 10 // what is taken from the budget at a time
	repliesPart = 4        // a connection has at most a quarter of the budget
)

// Room waits until there is room for n bytes of the reply, which a handler makes after that. The
// error is ctx's: the handler gives up then. A handler that has some room must not wait for more,
// or handlers that wait could keep room from each other: it calls TryRoom. A reply of SmallReply
// bytes at most needs none, and a request that is no handler's finds it at once.
func (r *Request) Room(ctx context.Context, n int) error {
	if r.serving == nil {
		return nil
	}
	if err := r.conn.bodies.replies.wait(ctx, n); err != nil {
		return err
	}
	r.conn.made(r.serving, n)
	return nil
}

// TryRoom takes room for n more bytes of the reply if there is any, and reports
// whether.
func (r *Request) TryRoom(n int) bool {
	if r.serving == nil {
		return true
	}
	if !r.conn.bodies.replies.take(n, 0) {
		return false
	}
	r.conn.made(r.serving, n)
	return true
}

// made notes that room was taken for a reply.
func (c *Conn) made(s *serving, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.made += n
}

// settleReply sees to it that a reply of a handler, of so many bytes, has room for
// just these. What is a little more than the handler had room for is taken as it is.
// It returns how much room the caller gives back when nothing reads the
// reply any more.
func (c *Conn) settleReply(ctx context.Context, s *serving, size int) (made int, err error) {
	c.mu.Lock()
	made = s.made
	s.made = 0
	c.mu.Unlock()
	switch {
	case made > 0:
		c.bodies.replies.force(size - made)
		return size, nil
	case size > SmallReply:
		if err := c.bodies.replies.wait(ctx, size); err != nil {
			return 0, err
		}
		return size, nil
	}
	return 0, nil
}

// oweLocked counts n bytes of a reply that is about to be appended to the next
// batch. It returns false when there is no room for it.
func (c *Conn) oweLocked(n int) bool {
	o := &c.out
	if c.err != nil {
		return true // nothing is appended any more
	}
	if more := o.owed + o.leaving + n - freeReplies - o.charged; more > 0 {
		if !c.bodies.replies.take(max(more, owedStep), 0) {
			return false
		}
		o.charged += max(more, owedStep)
	}
	o.owed += n
	return true
}

// oweTakenLocked is oweLocked for a reply for which room was taken before.
func (c *Conn) oweTakenLocked(n, taken int) {
	o := &c.out
	if c.err != nil {
		c.bodies.replies.force(-taken)
		return
	}
	o.owed += n
	o.charged += taken
	c.trimLocked()
}

// trimLocked gives back what was taken and is not needed.
func (c *Conn) trimLocked() {
	o := &c.out
	if less := o.charged - max(o.owed+o.leaving-freeReplies, 0); less > 0 {
		c.bodies.replies.force(-less)
		o.charged -= less
	}
}

// paidLocked notes that the batch which was taken has been written.
func (c *Conn) paidLocked() {
	c.out.leaving = 0
	c.trimLocked()
}

// writingFor returns for how long the peer has not taken what is being written.
func (c *Conn) writingFor(now time.Duration) time.Duration {
	if at := time.Duration(c.traffic.writing.Load()); at != 0 {
		return now - at
	}
	return -1
}
