package clock

import "sync/atomic"

// burstCalls is the threshold for a burst, in calls per [PauseInterval]. It
// corresponds to 200,000 calls per second.
const burstCalls = 10_000

// A BurstDetector detects call rates so high that bookkeeping for each call is a
// significant cost, and a sample of the calls is enough. It counts the calls in each
// tick of [PauseDetector], and a burst lasts until the end of the tick. It is safe for
// concurrent use, and the zero value is ready to use.
type BurstDetector struct {
	until atomic.Uint64 // first tick after the current burst

	_     [64]byte      // padding that isolates the read-mostly until field
	tick  atomic.Uint64 // tick that the calls counter belongs to
	calls atomic.Int64
}

// Active reports whether a burst is in progress. tick is the current value of
// [PauseDetector.Ticks].
func (r *BurstDetector) Active(tick uint64) bool { return tick < r.until.Load() }

// Count adds the given number of calls to the count for the given tick. During
// a burst it does nothing, to avoid contended writes.
func (r *BurstDetector) Count(tick uint64, calls int64) {
	if r.Active(tick) {
		return
	}
	if r.tick.Load() != tick {
		// Reset the count before publishing the tick, so that no goroutine adds
		// to the previous tick's count.
		r.calls.Store(0)
		r.tick.Store(tick)
	}
	if r.calls.Add(calls) >= burstCalls {
		r.until.Store(tick + 1)
	}
}
