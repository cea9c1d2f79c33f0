// Package clock tells what time it is, whether this process ran all the time, and how far its
// clock is from those of others.
package clock

import (
	"context"
	"sync/atomic"
	"time"
)

// A Clock tells a node the time. It is the system's unless the node's
// listener brings its own, as the in-memory network's does so that a test can
// set two nodes' clocks apart or stop one of them.
type Clock interface {
	// Now is the wall clock, which others can be compared with.
	Now() time.Time
	// Elapsed is the time since some fixed moment. It never goes back, and
	// goes on while the machine is suspended.
	Elapsed() time.Duration
	// Running waits while this process is stopped, or until ctx ends, and
	// reports whether it ran all the time. There is something to wait for only
	// where a test's network stops a process and its goroutines go on.
	Running(ctx context.Context) bool
}

// System is the operating system's clock.
type System struct {
	origin  time.Time
	suspend func() time.Duration // how long the machine has been suspended since it was started

	suspended        atomic.Int64 // what suspend gave when last asked, relative to the first answer
	wallOffset       atomic.Int64 // of the wall clock over the monotonic one, at that time
	initialSuspended time.Duration
}

// suspendHint is how far the wall clock may move against the monotonic one
// before the system is asked whether the machine slept.
const suspendThreshold = 50 * time.Millisecond

// NewSystem returns the clock of this host, which begins now.
func NewSystem() *System {
	return &System{origin: time.Now(), suspend: timeSuspended, initialSuspended: timeSuspended()}
}

// Now implements [clock].
func (c *System) Now() time.Time { return time.Now() }

// Running implements [Clock]: a process that calls it runs.
func (c *System) Running(context.Context) bool { return true }

// Elapsed implements [clock]. Go's monotonic clock stands still while the
// machine is suspended; the wall clock does not, so that a wall clock which
// jumped is the sign to ask the system how long it slept. A wall clock
// that was merely set changes nothing.
func (c *System) Elapsed() time.Duration {
	now := time.Now()
	monotonic := now.Sub(c.origin)
	return c.elapsed(monotonic, now.Round(0).Sub(c.origin.Round(0)))
}

func (c *System) elapsed(monotonic, wall time.Duration) time.Duration {
	if offset := wall - monotonic; (offset - time.Duration(c.wallOffset.Load())).Abs() > suspendThreshold {
		known := c.suspended.Load()
		c.suspended.CompareAndSwap(known, max(known, int64(c.suspend()-c.initialSuspended)))
		c.wallOffset.Store(int64(offset))
	}
	return monotonic + time.Duration(c.suspended.Load())
}
