package clock

import (
	"sync/atomic"
	"time"
)

// A Throttle limits the rate of a repeated action, such as logging a warning.
// It is safe for concurrent use, and the zero value allows the first action.
type Throttle struct {
	last atomic.Int64 // Clock.Elapsed at the last allowed action, or 0
}

// Allow reports whether the action may run now. It returns true at most once in
// each period of length every.
func (r *Throttle) Allow(c Clock, every time.Duration) bool {
	now := max(c.Elapsed(), 1)
	last := time.Duration(r.last.Load())
	return (last == 0 || now-last >= every) && r.last.CompareAndSwap(int64(last), int64(now))
}
