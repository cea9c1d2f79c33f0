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
// has recovered. A request therefore starts another flight once an earlier loader call has
// run for longer than the request's whole timeout. These flights form a hedge group. The
// oldest flight keeps running, because the load may just be slow. The flights between the
// oldest and the newest are dropped once they have outlasted the timeouts of their waiters.
// The first successful result ends the whole group.

// minHedgeDelay keeps callers with very short timeouts from starting many loads.
const minHedgeDelay = 100 * time.Millisecond

// hedgeTimeLocked returns the time from which the request hedges f. It returns false if
// the request would reach its deadline first, or does not hedge at all.
func (w *waiter) hedgeTimeLocked(f *flight) (at time.Time, ok bool) {
	timeout := w.req.Policy.HedgeAfter
	if timeout == 0 || f.calledAt.IsZero() || !f.calledAt.Before(w.began) {
		return at, false
	}
	return f.calledAt.Add(max(timeout, minHedgeDelay)), true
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

// hedgeLocked adds the new flight hedge to the hedge group of slow, and drops the flights
// between hedge and the oldest flight of the group.
func (l *Loader) hedgeLocked(slow, hedge *flight) {
	hedge.hedgeGroup = slow.hedgeGroup
	group := l.hedgeGroupLocked(hedge)
	for _, f := range group[1 : len(group)-1] {
		// Allow for callers whose timeouts differ only by the time that they were queued.
		if time.Since(f.calledAt) >= f.maxTimeout*7/8 {
			l.endLocked(f, Result{Err: errShed})
		}
	}
}

// hedgeGroupLocked returns the flights of the hedge group of f, newest first. An
// invalidated flight is alone in its group.
func (l *Loader) hedgeGroupLocked(f *flight) (group []*flight) {
	for other := l.flights[f.flightKey]; other != nil; other = other.superseded {
		if other.hedgeGroup == f.hedgeGroup {
			group = append(group, other)
		}
	}
	if group == nil {
		return []*flight{f}
	}
	return group
}

// mustLeaveInvalid reports whether the request should stop waiting for f, which a
// write has invalidated and which is slow. It does so if the key has a value. A request
// without a timeout hedges in no other way, so it also starts over once.
func (w *waiter) mustLeaveInvalid(f *flight) bool {
	return !w.store.IsMissing(f.ns, f.key) || (w.req.Policy.HedgeAfter == 0 && !w.isRetry)
}

// endHedgesLocked gives r, the result of f, to the other flights of its hedge group.
func (l *Loader) endHedgesLocked(f *flight, r Result) {
	if hasEnded(f) {
		return
	}
	r.flightID = f.id
	for _, other := range l.hedgeGroupLocked(f) {
		// A Refresh must get the result of its own load.
		if other != f && other.intent != protocol.RefreshNow {
			l.endLocked(other, r)
		}
	}
}
