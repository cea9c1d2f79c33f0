package clock

import (
	"sync/atomic"
	"time"
)

// A rush begins with rushCalls calls within rushTime, some 200,000 a second.
const (
	rushCalls = 4096
	rushTime  = 20 * time.Millisecond
)

// A Rush tells whether calls come so fast that a glance at the clock for each of them is a cost. The zero value says
// that they do not. It may be used concurrently.
type Rush struct {
	on   atomic.Bool
	last atomic.Int64 // when a count last came to a multiple of rushCalls
}

// On reports whether they do.
func (r *Rush) On() bool { return r.on.Load() }

// Note is told the count and the time of some calls, those whose count is a multiple of rushCalls among them.
func (r *Rush) Note(count int64, now time.Duration) {
	soon := now-time.Duration(r.last.Load()) <= rushTime
	if count%rushCalls == 0 {
		r.last.Store(int64(now))
		r.on.Store(soon)
	} else if !soon && r.on.Load() {
		r.on.Store(false)
	}
}
