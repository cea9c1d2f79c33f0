package load

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// This file handles the reports on the flights in the phase external, whose loaders run under
// a claim (claim.go) or on a delegate (delegate.go). The sender's side is in read/report.go.

// HandleReport is StoreReport followed by Finish.
func (l *Loader) HandleReport(
	ns *store.Namespace, from uint64, report *protocol.LoadReport,
) protocol.LoadReportReply {
	stored := l.StoreReport(ns, from, report)
	return stored.Finish()
}

// MaxQuickReport is the size limit in bytes for reports that are sent and handled
// without a new goroutine.
const MaxQuickReport = 16 << 10

// IsQuickReport reports whether report is the successful result of one claim, which
// StoreReport can handle without blocking.
func (l *Loader) IsQuickReport(ns *store.Namespace, report *protocol.LoadReport) bool {
	if len(report.Results) != 1 {
		return false
	}
	r := &report.Results[0]
	size := len(r.Loaded.Value)
	if r.Loaded.Withheld || r.Loaded.Err != nil || size > MaxQuickReport || !l.store.CanPutQuickly(ns, size) {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.attempts[r.LoadID] != nil
}

// A StoredReport is a report whose values have been stored, but whose flights have not ended.
type StoredReport struct {
	loader  *Loader
	reply   protocol.LoadReportReply
	pending pendingFills
	// These slices have one element for each accepted result.
	ids      []uint64
	flights  []*flight
	outcomes []protocol.Loaded
	results  []Result
}

// StoreReport processes a report on claimed or delegated loads, and stores their values. from is
// the incarnation of its sender, which may be this node. The caller must call Finish once.
func (l *Loader) StoreReport(ns *store.Namespace, from uint64, report *protocol.LoadReport) StoredReport {
	s := StoredReport{loader: l}
	l.removeOutdatedValues(ns, report.Results)
	l.mu.Lock()
	for _, id := range report.Running {
		if a := l.attempts[id]; a != nil {
			a.missed = 0
			id = a.flight.id
		}
		if f := l.byID[id]; f != nil {
			f.external.heardAt = l.local.Clock.Elapsed()
			l.renewExpiryLocked(f)
		} else {
			s.reply.Ended = append(s.reply.Ended, id)
		}
	}
	for _, id := range report.Overdue {
		if a := l.attempts[id]; a != nil && !a.overdue {
			a.overdue = true
			ns.NextProbe.CompareAndSwap(0, int64(l.local.Clock.Elapsed()))
			l.useFallbacksLocked(a.flight, l.loadError(errOverdue))
		}
	}
	for _, id := range report.Dropped {
		if a := l.attempts[id]; a != nil {
			l.dropLocked(a)
		} else if f := l.byID[id]; f != nil && f.external.delegate != nil && f.external.delegate.Member == from {
			f.undelegateLocked()
		}
	}
	for _, r := range report.Results {
		if f := l.acceptLocked(cacheKey{ns, r.Key}, &r); f != nil {
			s.ids = append(s.ids, r.LoadID)
			s.flights = append(s.flights, f)
			s.outcomes = append(s.outcomes, r.Loaded)
		}
	}
	l.mu.Unlock()
	s.results, s.pending = l.storeOutcomes(ns, s.flights, s.outcomes, from == l.local.Incarnation)
	return s
}

// MustWait reports whether Finish has to wait for other members.
func (s *StoredReport) MustWait() bool { return !s.pending.isEmpty() }

// Finish ends the flights, and returns the reply to the report.
func (s *StoredReport) Finish() protocol.LoadReportReply {
	s.pending.wait()
	reply := s.reply
	reply.TooLarge = s.loader.endWith(s.flights, s.outcomes, s.results)
	for i, f := range s.flights {
		e := f.result.Entry
		if f.claims != nil && f.result.Err == nil {
			e.Value = nil
			reply.Fills = append(reply.Fills, protocol.ClaimedFill{LoadID: s.ids[i], Entry: e})
		}
	}
	return reply
}

// removeOutdatedValues removes the old values of the keys for which an attempt has
// withheld its value. The source has answered, so they must not serve as fallbacks.
func (l *Loader) removeOutdatedValues(ns *store.Namespace, results []protocol.ReportedLoad) {
	var flights []*flight
	var outcomes []protocol.Loaded
	l.mu.Lock()
	for _, r := range results {
		if a := l.attempts[r.LoadID]; a != nil && r.Loaded.Withheld && a.flight.cacheKey == (cacheKey{ns, r.Key}) {
			flights = append(flights, a.flight)
			outcomes = append(outcomes, protocol.Loaded{TTL: -1})
		}
	}
	l.mu.Unlock()
	_, pending := l.storeOutcomes(ns, flights, outcomes, false)
	pending.wait()
}

// acceptLocked returns the flight that must end with the result r, or nil.
func (l *Loader) acceptLocked(key cacheKey, r *protocol.ReportedLoad) *flight {
	if !r.Replaces.IsZero() {
		return l.beginReplacementLocked(key, r.Replaces, r.Loaded.IsMissing())
	}
	a := l.attempts[r.LoadID]
	f := l.byID[r.LoadID]
	if a != nil {
		f = a.flight
	}
	switch {
	case f == nil || f.cacheKey != key || f.external.finishing:
		return nil
	case a == nil && (f.mode != Owner || f.claims != nil):
		return nil
	case a != nil && r.Loaded.Withheld:
		l.endUnsharedLocked(a, nil)
		return nil
	case a != nil && !r.Loaded.IsShared():
		l.endUnsharedLocked(a, r.Loaded.Err)
		return nil
	}
	f.external.finishing = true
	return f
}

// renewExpiryLocked restarts the timer that abandons f after
// externalTimeout. If f has a waiter or is running locally when the timer
// fires, f is not abandoned.
func (l *Loader) renewExpiryLocked(f *flight) {
	stopTimer(f.external.expiry)
	f.external.expiry = time.AfterFunc(externalTimeout, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if f.waiters == 0 && f.phase != running {
			l.endLocked(f, Result{Err: errAbandoned})
		}
	})
}
