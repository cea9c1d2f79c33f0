package clock

import (
	"sync/atomic"
	"time"
)

// Rarely keeps what may happen often from being told as often. The zero value has told nothing.
type Throttle struct {
	last atomic.Int64 // when it was told, as Elapsed; 0: never
}

// Due reports whether to tell it now, which is the case once in a while at most.
func (r *Throttle) Allow(c Clock, every time.Duration) bool {
	now, last := max(c.Elapsed(), 1), time.Duration(r.last.Load())
	return (last == 0 || now-last >= every) && r.last.CompareAndSwap(int64(last), int64(now))
}
