// Package clock provides a node's time sources. A [Clock] supplies wall and
// monotonic time, [PauseDetector] detects process pauses, a [LagMonitor] discounts
// scheduler lag from timeouts, and [Skew] compares the wall clock with the
// clocks of peers.
package clock

import (
	"context"
	"sync/atomic"
	"time"
)

// A Clock is a node's source of time. A node uses the system clock unless its
// listener provides a Clock. The in-memory test network does so, which lets
// tests skew the clocks of nodes or pause a node.
type Clock interface {
	// Now returns the wall clock time, which is comparable across nodes.
	Now() time.Time
	// Elapsed returns the time since an arbitrary fixed origin. It never
	// decreases, and includes time during which the machine was suspended.
	Elapsed() time.Duration
	// Running blocks while the process is paused, or until ctx is done, and
	// reports whether the process ran without interruption. It only blocks in
	// tests, where the goroutines of a node keep running during a simulated
	// pause.
	Running(ctx context.Context) bool
}

// System is a [Clock] backed by the operating system.
type System struct {
	origin  time.Time
	suspend func() time.Duration // returns the total suspended time since boot

	// suspended is the total time in nanoseconds that the machine has spent
	// suspended since the clock was created. It is updated whenever the
	// operating system is queried through the suspend field.
	suspended atomic.Int64
	// wallOffset is the wall time minus the monotonic time, in nanoseconds. It
	// was measured when the suspended time was last queried.
	wallOffset       atomic.Int64
	initialSuspended time.Duration
}

// suspendThreshold is how far the wall clock must jump relative to the
// monotonic clock before Elapsed checks whether the machine was suspended.
const suspendThreshold = 50 * time.Millisecond

// NewSystem returns a system clock whose elapsed time starts at zero.
func NewSystem() *System {
	return &System{origin: time.Now(), suspend: timeSuspended, initialSuspended: timeSuspended()}
}

// Now implements [Clock].
func (c *System) Now() time.Time { return time.Now() }

// Running implements [Clock]. It always returns true.
func (c *System) Running(context.Context) bool { return true }

// Elapsed implements [Clock]. Go's monotonic clock stops while the machine is
// suspended, but the wall clock does not. When the two diverge, Elapsed queries
// the operating system for the suspended time and adds it. Setting the wall
// clock does not affect the result.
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
