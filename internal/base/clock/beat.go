package clock

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// A Beat aligns the periodic tasks of a node, so that they wake the process at
// the same moments. Most of an idle node's CPU time goes into waking up, not
// into the tasks. A Beat is safe for concurrent use. Until Align is called,
// every sleep lasts a full interval.
type Beat struct {
	origin atomic.Pointer[time.Time]
}

// Align makes the current time the origin of all intervals.
func (b *Beat) Align() { b.origin.Store(new(time.Now())) }

// Until returns the time until the next multiple of interval since the origin.
// The result is positive and at most interval.
func (b *Beat) Until(interval time.Duration) time.Duration {
	if origin := b.origin.Load(); origin != nil {
		return interval - time.Since(*origin)%interval
	}
	return interval
}

// Sleep blocks for the time that Until returns, or until ctx is done.
func (b *Beat) Sleep(ctx context.Context, interval time.Duration) { task.Sleep(ctx, b.Until(interval)) }
