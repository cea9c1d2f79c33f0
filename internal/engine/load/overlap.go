package load

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// A load that hangs must not keep its key out of the cache. A new request therefore does not
// join a load that has reached the request's MaxLoadAge, but starts another flight. The
// primary needs no timer for this, because the callers that are already waiting query the
// source themselves; see read/direct.go.
//
// These flights form a series. The oldest flight keeps running, because the load may just
// be slow. The flights between the oldest and the newest are dropped once they have
// outlasted their waiters. The first successful result ends the whole series.

// minLoadAge keeps callers with very short timeouts from starting many loads.
const minLoadAge = 100 * time.Millisecond

// maxClaimAge returns the age at which a claimed flight of ns is too old to join, for a request
// without a MaxLoadAge. LoadTimeout does not end such a flight. The age equals the wait of a
// call without a deadline.
func maxClaimAge(ns *store.Namespace) time.Duration {
	if reg := ns.Registration.Load(); reg != nil {
		return reg.Timeout / 2
	}
	return DefaultTimeout / 2
}

// isTooOldLocked reports whether the request must start the next flight of the series of f.
func (w *waiter) isTooOldLocked(f *flight) bool {
	policy := &w.req.Policy
	limit := policy.MaxLoadAge
	switch {
	case f.calledAt.IsZero():
		return false
	case f.claims == nil:
	case !policy.HasOwnLoader():
		limit = cmp.Or(limit, maxClaimAge(f.ns))
	case f.claims.isReleased():
		return false // The request gets a claim on f at once.
	case w.isHeldAsideLocked(f):
		return true
	case policy.Intent == protocol.HaveFallback && w.loader.lastFailureLocked(f.flightKey) == nil:
		return false // Only a failure of the newest flight lets callers return their fallbacks.
	}
	ageOnArrival := w.began.Sub(f.calledAt) - w.req.Paced
	return limit != 0 && ageOnArrival >= max(limit, minLoadAge)
}

// isHeldAsideLocked reports whether the claim on f belongs to another member that has
// stepped aside. No caller waits for an overloaded process.
func (w *waiter) isHeldAsideLocked(f *flight) bool {
	return slices.ContainsFunc(f.claims.attempts, func(a *attempt) bool {
		return a.node != w.req.Policy.Claim.Node && w.loader.local.View.Load().IsAside(a.node)
	})
}

// extendSeriesLocked adds the new flight next to the series of slow, and drops the flights
// between next and the oldest flight of the series. A claim is never revoked.
func (l *Loader) extendSeriesLocked(slow, next *flight) {
	next.series = slow.series
	series := l.seriesLocked(next)
	for _, f := range series[1 : len(series)-1] {
		// A caller's timeout is usually twice its MaxLoadAge. The factor is slightly lower,
		// to allow for callers whose timeouts differ only by the time that they were queued.
		if f.claims == nil && time.Since(f.calledAt) >= f.maxAge/4*7 {
			l.endLocked(f, Result{Err: errRestart})
		}
	}
}

// seriesLocked returns the flights of the series of f, newest first. An invalidated flight
// is alone in its series.
func (l *Loader) seriesLocked(f *flight) (series []*flight) {
	for other := l.flights[f.flightKey]; other != nil; other = other.previous {
		if other.series == f.series {
			series = append(series, other)
		}
	}
	if series == nil {
		return []*flight{f}
	}
	return series
}

// endSeriesLocked gives r, the result of f, to the other flights of its series.
func (l *Loader) endSeriesLocked(f *flight, r Result) {
	if hasEnded(f) {
		return
	}
	r.flightID = f.id
	for _, other := range l.seriesLocked(f) {
		// A Refresh must get the result of its own load.
		if other != f && other.intent != protocol.RefreshNow {
			l.endLocked(other, r)
		}
	}
}
