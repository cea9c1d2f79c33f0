package mux

import (
	"context"
	"time"
)

// This file implements accounting for Options.ReplyBudget. Replies are copies
// of stored data that stay in memory until the peer reads them. Handlers
// reserve memory before building a large reply, and replies in the write queue
// are charged as well.

const (
	// SmallReply is the size of the largest reply that needs no reservation.
	SmallReply = 4 << 10
	// unbudgetedReplyBytes is the number of reply bytes that each connection
	// may queue without charging the budget.
	unbudgetedReplyBytes = 16 << 10
	replyChargeStep      = 32 << 10 // minimum bytes charged to the budget at a time
	replyShareDivisor    = 4        // one connection may use a quarter of the budget
)

// Reserve blocks until n bytes of the reply budget are available and reserves
// them for the reply to r. A handler calls it before building a reply larger
// than SmallReply. If ctx is done first, Reserve returns ctx.Err() and the
// handler should give up.
//
// A handler that already holds a reservation must use [Request.TryReserve] for
// more, because handlers that block while holding memory could deadlock.
// Reserve does nothing for a request that was not passed to Options.Serve.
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

// TryReserve reserves n more bytes for the reply to r without blocking and
// reports whether it succeeded.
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

// addReservation records that n bytes were reserved for the reply to s.
func (c *Conn) addReservation(s *inboundCall, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.replyReserved += n
}

// adjustReservation resizes the memory reservation of s to the actual size of
// its reply. If s already holds a reservation, the call does not block, even if
// the new size slightly exceeds the budget. It returns the number of bytes that
// the caller must release once the reply is no longer in use.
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

// chargeReplyLocked charges the budget for n reply bytes that are about to be
// queued. It returns false if the budget is exhausted.
func (c *Conn) chargeReplyLocked(n int) bool {
	o := &c.out
	if c.err != nil {
		return true // the connection is closed, so the reply is never sent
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

// chargeReservedLocked is like chargeReplyLocked, but pays for the reply with
// bytes that were already reserved.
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

// releaseExcessLocked releases the part of this connection's reply budget
// charge that exceeds what its unwritten replies need.
func (c *Conn) releaseExcessLocked() {
	o := &c.out
	if excess := o.charged - max(o.queuedReplyBytes+o.writingReplyBytes-unbudgetedReplyBytes, 0); excess > 0 {
		c.accounts.replies.adjust(-excess)
		o.charged -= excess
	}
}

// releaseBatchLocked releases the reply bytes of the batch that was just
// written.
func (c *Conn) releaseBatchLocked() {
	c.out.writingReplyBytes = 0
	c.releaseExcessLocked()
}

// writeBlockedFor returns how long the current write has been blocked, or -1 if
// no write is in progress.
func (c *Conn) writeBlockedFor(now time.Duration) time.Duration {
	if at := time.Duration(c.traffic.writeStart.Load()); at != 0 {
		return now - at
	}
	return -1
}
