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
	unbudgetedReplyBytes = 16 << 10
	replyChargeStep      = 32 << 10 // what is taken from the budget at a time
	replyShareDivisor    = 4        // a connection has at most a quarter of the budget
)

// Room waits until there is room for n bytes of the reply, which a handler makes after that. The
// error is ctx's: the handler gives up then. A handler that has some room must not wait for more,
// or handlers that wait could keep room from each other: it calls TryRoom. A reply of SmallReply
// bytes at most needs none, and a request that is no handler's finds it at once.
func (r *Request) Reserve(ctx context.Context, n int) error {
	if r.inbound == nil {
		return nil
	}
	if err := r.conn.accounts.replies.acquire(ctx, n); err != nil {
		return err
	}
	r.conn.addReservation(r.inbound, n)
	return nil
}

// TryRoom takes room for n more bytes of the reply if there is any, and reports
// whether.
func (r *Request) TryReserve(n int) bool {
	if r.inbound == nil {
		return true
	}
	if !r.conn.accounts.replies.tryAcquire(n, 0) {
		return false
	}
	r.conn.addReservation(r.inbound, n)
	return true
}

// made notes that room was taken for a reply.
func (c *Conn) addReservation(s *inboundCall, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.replyReserved += n
}

// settleReply sees to it that a reply of a handler, of so many bytes, has room for
// just these. What is a little more than the handler had room for is taken as it is.
// It returns how much room the caller gives back when nothing reads the
// reply any more.
func (c *Conn) adjustReservation(ctx context.Context, s *inboundCall, size int) (reserved int, err error) {
	c.mu.Lock()
	reserved = s.replyReserved
	s.replyReserved = 0
	c.mu.Unlock()
	switch {
	case reserved > 0:
		c.accounts.replies.adjust(size - reserved)
		return size, nil
	case size > SmallReply:
		if err := c.accounts.replies.acquire(ctx, size); err != nil {
			return 0, err
		}
		return size, nil
	}
	return 0, nil
}

// oweLocked counts n bytes of a reply that is about to be appended to the next
// batch. It returns false when there is no room for it.
func (c *Conn) chargeReplyLocked(n int) bool {
	o := &c.out
	if c.err != nil {
		return true // nothing is appended any more
	}
	if more := o.queuedReplyBytes + o.writingReplyBytes + n - unbudgetedReplyBytes - o.charged; more > 0 {
		if !c.accounts.replies.tryAcquire(max(more, replyChargeStep), 0) {
			return false
		}
		o.charged += max(more, replyChargeStep)
	}
	o.queuedReplyBytes += n
	return true
}

// oweTakenLocked is oweLocked for a reply for which room was taken before.
func (c *Conn) chargeReservedLocked(n, reserved int) {
	o := &c.out
	if c.err != nil {
		c.accounts.replies.adjust(-reserved)
		return
	}
	o.queuedReplyBytes += n
	o.charged += reserved
	c.releaseExcessLocked()
}

// trimLocked gives back what was taken and is not needed.
func (c *Conn) releaseExcessLocked() {
	o := &c.out
	if excess := o.charged - max(o.queuedReplyBytes+o.writingReplyBytes-unbudgetedReplyBytes, 0); excess > 0 {
		c.accounts.replies.adjust(-excess)
		o.charged -= excess
	}
}

// paidLocked notes that the batch which was taken has been written.
func (c *Conn) releaseBatchLocked() {
	c.out.writingReplyBytes = 0
	c.releaseExcessLocked()
}

// writingFor returns for how long the peer has not taken what is being written.
func (c *Conn) writeBlockedFor(now time.Duration) time.Duration {
	if at := time.Duration(c.traffic.writeStart.Load()); at != 0 {
		return now - at
	}
	return -1
}
