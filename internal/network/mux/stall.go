package mux

import "time"

// This file detects stalled peers. A partially received frame or chunked body
// holds memory, so the connection is closed if the transfer makes no progress
// for Options.StallTimeout. The total duration of a transfer is not limited.

// watchStallLocked starts the stall timer if it is not already running.
func (c *Conn) watchStallLocked() {
	if c.in.timerArmed || c.err != nil {
		return
	}
	c.in.timerArmed = true
	if c.in.timer == nil {
		c.in.timer = time.AfterFunc(c.opts.StallTimeout, c.checkStalled)
		return
	}
	c.in.timer.Reset(c.opts.StallTimeout)
}

// checkStalled runs on the stall timer. It closes the connection if an incoming
// frame or body has made no progress for Options.StallTimeout.
func (c *Conn) checkStalled() {
	c.mu.Lock()
	stalled := c.stalledForLocked(time.Since(c.start))
	if stalled < 0 || c.err != nil {
		c.in.timerArmed = false
		c.mu.Unlock()
		return
	}
	rest := c.opts.StallTimeout - stalled + c.opts.SchedulerLag(max(stalled, 1))
	if rest > 0 {
		c.in.timer.Reset(rest)
	}
	c.mu.Unlock()
	if rest <= 0 {
		c.Abort(ErrStalled)
	}
}

// stalledForLocked returns the longest time that any incoming frame or body has
// gone without progress, or a negative value if none is being received.
//
// The sender interleaves bodies in round-robin order, so a body's idle time is
// divided by the number of incomplete bodies. The idle time also restarts
// whenever a body completes, because the remaining bodies may only have been
// waiting for their turn.
func (c *Conn) stalledForLocked(now time.Duration) time.Duration {
	stalled := time.Duration(-1)
	open := 0
	oldest := now
	if at := time.Duration(c.in.partialProgress.Load()); at != 0 {
		stalled = max(now-at, 0)
	}
	visit := func(a *assembly) {
		if a != nil {
			open++
			oldest = min(oldest, time.Duration(a.lastProgress.Load()))
		}
	}
	for _, s := range c.requests.calls {
		visit(s.in)
	}
	if c.in.announced > 0 {
		for _, cl := range c.calls.slots {
			if cl != nil {
				visit(cl.in)
			}
		}
	}
	if open > 0 {
		oldest = max(oldest, time.Duration(c.in.lastBodyDone.Load()))
		stalled = max(stalled, (now-oldest)/time.Duration(min(open, maxStreams)))
	}
	return stalled
}

// stalledFor is like stalledForLocked, but acquires Conn.mu. The receive budget
// uses it to choose a connection to evict.
func (c *Conn) stalledFor(now time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.stalledForLocked(now)
}

// trackPartialFrame reports whether the frame buffer ends in an incomplete
// frame and records that frame's progress. The handled argument is the number
// of complete frames in the last read.
func (c *Conn) trackPartialFrame(handled int64) (partial bool) {
	in := &c.in
	buffered := in.frames.Buffered()
	switch {
	case buffered == 0:
		in.partialProgress.Store(0)
	case handled > 0 || in.partialProgress.Load() == 0 || buffered-in.bufferedAtProgress >= minProgressBytes:
		in.partialProgress.Store(max(c.traffic.lastRead.Load(), 1))
		in.bufferedAtProgress = buffered
	}
	return buffered > 0
}
