package mux

import "time"

// What a peer has begun to send, a frame or a body in chunks, it has to go on with:
// room is held for it. A body or a frame that does not get on for Options.Stall
// breaks the connection. However long it takes in all does not matter.

// awaitLocked sees to it that what is being received is looked after.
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

// lookStalled breaks the connection if something has not got on.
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

// waitsLocked returns for how long what is being received has not got on, the
// worst of it. Less than 0: nothing is. Bodies are sent in turn, so that each of
// them has as many times longer as there are, and begins anew when another one is
// complete: it had its turn last.
func (c *Conn) stalledForLocked(now time.Duration) time.Duration {
	stalled, open, oldest := time.Duration(-1), 0, now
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

// receiving is waitsLocked for Options.Received.
func (c *Conn) stalledFor(now time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.stalledForLocked(now)
}

// notePartial notes whether the frames that have been read end in the middle of
// one. handled is how many did not.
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
