package clock

import "sync/atomic"

// rushCalls is how many calls within one [PauseBeat] make a rush: 200,000 a second.
const burstCalls = 10_000

// A Rush tells whether calls come so fast that a glance at the clock for each of them is a cost. It counts the calls
// of each beat, and a rush ends with its beat. The zero value is ready, and may be used concurrently.
type BurstDetector struct {
	until atomic.Uint64 // the rush lasts while fewer beats have passed

	_     [64]byte      // all calls read until
	tick  atomic.Uint64 // in which calls were counted
	calls atomic.Int64
}

// On reports whether there is a rush. beat is [Pauses.Beats].
func (r *BurstDetector) Active(tick uint64) bool { return tick < r.until.Load() }

// Count adds calls to those of a beat. During a rush it writes nothing.
func (r *BurstDetector) Count(tick uint64, calls int64) {
	if r.Active(tick) {
		return
	}
	if r.tick.Load() != tick {
		r.calls.Store(0) // first, so that no goroutine adds to the calls of an earlier beat
		r.tick.Store(tick)
	}
	if r.calls.Add(calls) >= burstCalls {
		r.until.Store(tick + 1)
	}
}
