package clock

import "sync/atomic"

// rushCalls is how many calls within one [PauseBeat] make a rush: 200,000 a second.
const rushCalls = 10_000

// A Rush tells whether calls come so fast that a glance at the clock for each of them is a cost. It counts the calls
// of each beat, and a rush ends with its beat. The zero value is ready, and may be used concurrently.
type Rush struct {
	until atomic.Uint64 // the rush lasts while fewer beats have passed

	_     [64]byte      // all calls read until
	beat  atomic.Uint64 // in which calls were counted
	calls atomic.Int64
}

// On reports whether there is a rush. beat is [Pauses.Beats].
func (r *Rush) On(beat uint64) bool { return beat < r.until.Load() }

// Count adds calls to those of a beat. During a rush it writes nothing.
func (r *Rush) Count(beat uint64, calls int64) {
	if r.On(beat) {
		return
	}
	if r.beat.Load() != beat {
		r.calls.Store(0) // first, so that no goroutine adds to the calls of an earlier beat
		r.beat.Store(beat)
	}
	if r.calls.Add(calls) >= rushCalls {
		r.until.Store(beat + 1)
	}
}
