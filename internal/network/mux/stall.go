package mux

import "time"

// What a peer has begun to send, a frame or a body in chunks, it has to go on with:
// room is held for it. A body or a frame that does not get on for Options.Stall
// breaks the connection. However long it takes in all does not matter.

// awaitLocked sees to it that what is being received is looked after.
func (c *Conn) awaitLocked() {
	if c.in.watched || c.err != nil {
		return
	}
	c.in.watched = true
	if c.in.timer == nil {
		c.in.timer = time.AfterFunc(c.opts.Stall, c.lookStalled)
		return
	}
	c.in.timer.Reset(c.opts.Stall)
}

// lookStalled breaks the connection if something has not got on.
func (c *Conn) lookStalled() {
	c.mu.Lock()
	waits := c.waitsLocked(time.Since(c.start))
	if waits < 0 || c.err != nil {
		c.in.watched = false
		c.mu.Unlock()
		return
	}
	rest := c.opts.Stall - waits + c.opts.Late(max(waits, 1))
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
func (c *Conn) waitsLocked(now time.Duration) time.Duration {
	waits, open, oldest := time.Duration(-1), 0, now
	if at := time.Duration(c.in.partial.Load()); at != 0 {
		waits = max(now-at, 0)
	}
	look := func(a *assembly) {
		if a != nil {
			open++
			oldest = min(oldest, time.Duration(a.moved.Load()))
		}
	}
	for _, s := range c.requests.calls {
		look(s.in)
	}
	if c.in.held > 0 {
		for _, cl := range c.calls.slots {
			if cl != nil {
				look(cl.in)
			}
		}
	}
	if open > 0 {
		oldest = max(oldest, time.Duration(c.in.ended.Load()))
		waits = max(waits, (now-oldest)/time.Duration(min(open, maxStreams)))
	}
	return waits
}

// receiving is waitsLocked for Options.Received.
func (c *Conn) receiving(now time.Duration) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.waitsLocked(now)
}

// notePartial notes whether the frames that have been read end in the middle of
// one. handled is how many did not.
func (c *Conn) notePartial(handled int64) (partial bool) {
	in := &c.in
	there := in.frames.Buffered()
	switch {
	case there == 0:
		in.partial.Store(0)
	case handled > 0 || in.partial.Load() == 0 || there-in.marked >= bodyStep:
		in.partial.Store(max(c.traffic.heard.Load(), 1))
		in.marked = there
	}
	return there > 0
}
