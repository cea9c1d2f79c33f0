package load

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file hedges calls of the cache's loader. attempts.go hedges the loaders that
// callers bring.
//
// A loader call may run for LoadTimeout, which is usually much longer than the deadlines
// of its callers. A call that hangs would make all of them time out, even after the source
// has recovered. A request therefore starts another flight once the newest call has
// outlasted its caller's whole timeout. The oldest flight keeps running, because the load
// may just be slow. The flights in between are dropped, so that at most two are running.
// The first result ends both.

// hedgeTimeLocked returns the time from which the request hedges f. It returns false if
// the request would reach its deadline first, or does not hedge at all.
func (w *waiter) hedgeTimeLocked(f *flight) (at time.Time, ok bool) {
	timeout := w.req.Policy.HedgeAfter
	if timeout == 0 || f.calledAt.IsZero() || !f.calledAt.Before(w.began) {
		return at, false
	}
	return f.calledAt.Add(max(timeout, minRunTime)), true
}

// mustHedgeLocked reports whether the request must hedge f now.
func (w *waiter) mustHedgeLocked(f *flight) bool {
	at, ok := w.hedgeTimeLocked(f)
	return ok && !time.Now().Before(at)
}

// hedgeTimer returns a channel that receives a value when the request must hedge f. It
// returns nil if that time never comes.
func (w *waiter) hedgeTimer(f *flight) <-chan time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	if at, ok := w.hedgeTimeLocked(f); ok {
		return time.After(time.Until(at))
	}
	return nil
}

// hedgeLocked makes the new flight hedge a hedge of the flight slow.
func (l *Loader) hedgeLocked(slow, hedge *flight) {
	hedge.hedges = slow.hedges
	if older := slow.superseded; older != nil && older.hedges == slow.hedges {
		l.endLocked(slow, Result{Err: errShed})
	}
}

// endHedgesLocked gives r, the result of f, to the flights that f hedges or that hedge f.
func (l *Loader) endHedgesLocked(f *flight, r Result) {
	if isInvalid(f) || hasEnded(f) {
		return
	}
	r.flightID = f.id
	for other := l.flights[f.flightKey]; other != nil; {
		older := other.superseded
		// A Refresh must get the result of its own load.
		if other != f && other.hedges == f.hedges && other.intent != protocol.RefreshNow {
			l.endLocked(other, r)
		}
		other = older
	}
}
