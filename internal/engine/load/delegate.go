package load

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// A primary that has no loader for a cache delegates the load to a peer that
// requests the key. The peer delivers the result in a separate request, even if
// its original request has been cancelled.
//
// When that original request ends, the primary cannot tell whether it was
// cancelled or the peer has died. The primary therefore delegates the load to
// the next waiting peer as well. The first result to arrive wins.

// delegate asks the requester to run loads that w has taken.
func (w *waiter) delegate(taken []*joined) {
	var unprepared []*flight
	for _, f := range taken {
		if w.phaseOf(f.flight) == preparing {
			unprepared = append(unprepared, f.flight)
		}
	}
	prepared := w.prepare(w.ctx, unprepared, maxCallDelay)
	if w.ctx.Err() != nil {
		// The wait for a previous primary's load was cut short, so the other waiters start over.
		for _, f := range prepared {
			w.end(f, Result{Err: errShed})
		}
	}

	var loads []protocol.Delegation
	w.mu.Lock()
	for _, f := range taken {
		if f.detached {
			f.taken = false
			continue
		}
		// A flight may have ended, for example because another owner has the value.
		f.phase = delegated
		f.delegate = w.req.Delegate
		if !hasEnded(f.flight) && w.willWaitFor(f.flight) {
			f.heardAt = w.local.Clock.Elapsed()
			f.delegatedTo = w.req.Delegate.Member
			f.calledAt = cmp.Or(f.calledAt, time.Now())
			f.batch.markNested() // This node cannot see the reads of the peer's loader.
			loads = append(loads, protocol.Delegation{
				Index: f.index, Flight: f.id, Batched: f.batch != nil,
				Overlaps: f.superseded != nil || w.invalid[f.flightKey] > 0,
			})
		}
	}
	w.mu.Unlock()
	if len(loads) > 0 && !w.req.Delegate.Start(loads) {
		w.delegateErr = fmt.Errorf("%w: cannot ask the requesting node to run its loader", protocol.ErrUnavailable)
	}
}

// willWaitFor reports whether the request has time left to wait for f. Otherwise its final
// reply would follow the delegation at once, and the requester might never start the load.
// Background refreshes would then wait for a delegate that does not exist.
func (w *waiter) willWaitFor(f *flight) bool {
	limit := w.req.Policy.StaleTimeout
	return w.ctx.Err() == nil && (limit == 0 || time.Since(f.created) < limit)
}

// redelegateLocked takes f over from an earlier request of the same member, and
// reports whether there was such a request. The connection of that request may
// have broken before the delegation arrived. If the delegation did arrive, the
// member ignores its repetition.
func (w *waiter) redelegateLocked(f *flight) bool {
	d := w.req.Delegate
	if d.Member == 0 || f.delegate == nil || f.delegate == d || f.delegate.Member != d.Member || w.mayDeadlockWith(f) {
		return false
	}
	f.delegate = d
	return true
}

// releaseDelegations lets other waiters take the loads that are still delegated
// to this request. It releases them all at once, so that they remain one batch.
func (w *waiter) releaseDelegations() {
	if w.req.Delegate == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, f := range w.flights {
		if f.delegate == w.req.Delegate {
			f.undelegateLocked()
		}
	}
}

func (f *flight) undelegateLocked() {
	f.delegate = nil
	f.returnToken()
}

// isDelegateAliveLocked reports whether a peer is known to be running f.
func (l *Loader) isDelegateAliveLocked(f *flight) bool {
	return f.heardAt != 0 && l.local.Clock.Elapsed()-f.heardAt < 2*KeepaliveInterval
}

// mayHaveLostDelegationLocked reports whether f was last delegated to an earlier request of
// the same member. That request may have ended before the delegation arrived, for example
// after StaleTimeout on a slow link. If the delegation did arrive, the member ignores its
// repetition.
func (w *waiter) mayHaveLostDelegationLocked(f *flight) bool {
	d := w.req.Delegate
	return d != nil && d.Member != 0 && d.Member == f.delegatedTo && !w.ns.CanLoad()
}

// HandleReport processes the report of the peer with the given incarnation on the
// loads that were delegated to it.
func (l *Loader) HandleReport(
	ns *store.Namespace, from uint64, report *protocol.DelegateReport,
) protocol.DelegateReply {
	stored := l.StoreReport(ns, from, report)
	return stored.Finish()
}

// MaxQuickReport is the size limit in bytes for reports that are sent and handled
// without a new goroutine.
const MaxQuickReport = 16 << 10

// IsQuickReport reports whether report is the successful result of one claim, which
// StoreReport can handle without blocking.
func (l *Loader) IsQuickReport(ns *store.Namespace, report *protocol.DelegateReport) bool {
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
	return l.attempts[r.Flight] != nil
}

// A StoredReport is a report whose values have been stored, but whose flights have not ended.
type StoredReport struct {
	loader  *Loader
	reply   protocol.DelegateReply
	pending pendingFills
	// These slices have one element for each accepted result.
	ids      []uint64
	flights  []*flight
	outcomes []protocol.Loaded
	results  []Result
}

// StoreReport is the first step of HandleReport. The caller must call Finish once.
func (l *Loader) StoreReport(ns *store.Namespace, from uint64, report *protocol.DelegateReport) StoredReport {
	s := StoredReport{loader: l}
	l.removeOutdatedValues(ns, report.Results)
	l.mu.Lock()
	for _, id := range report.Running {
		if a := l.attempts[id]; a != nil {
			a.missed = 0
			id = a.flight.id
		}
		if f := l.byID[id]; f != nil {
			f.heardAt = l.local.Clock.Elapsed()
			l.renewDelegationLocked(f)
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
		} else if f := l.byID[id]; f != nil && f.delegate != nil && f.delegate.Member == from {
			f.undelegateLocked()
		}
	}
	for _, r := range report.Results {
		if f := l.acceptLocked(cacheKey{ns, r.Key}, &r); f != nil {
			s.ids = append(s.ids, r.Flight)
			s.flights = append(s.flights, f)
			s.outcomes = append(s.outcomes, r.Loaded)
		}
	}
	l.mu.Unlock()
	s.results, s.pending = l.storeOutcomes(ns, s.flights, s.outcomes)
	return s
}

// MustWait reports whether Finish has to wait for other members.
func (s *StoredReport) MustWait() bool { return !s.pending.isEmpty() }

// Finish ends the flights, and returns the reply to the report.
func (s *StoredReport) Finish() protocol.DelegateReply {
	s.pending.wait()
	reply := s.reply
	reply.TooLarge = s.loader.endWith(s.flights, s.outcomes, s.results)
	for i, f := range s.flights {
		e := f.result.Entry
		if f.claims != nil && f.result.Err == nil {
			e.Value = nil
			reply.Fills = append(reply.Fills, protocol.ClaimedFill{Flight: s.ids[i], Entry: e})
		}
	}
	return reply
}

// removeOutdatedValues removes the old values of the keys for which an attempt has
// withheld its value. The source has answered, so they must not serve as fallbacks.
func (l *Loader) removeOutdatedValues(ns *store.Namespace, results []protocol.DelegatedResult) {
	var flights []*flight
	var outcomes []protocol.Loaded
	l.mu.Lock()
	for _, r := range results {
		if a := l.attempts[r.Flight]; a != nil && r.Loaded.Withheld && a.flight.cacheKey == (cacheKey{ns, r.Key}) {
			flights = append(flights, a.flight)
			outcomes = append(outcomes, protocol.Loaded{TTL: -1})
		}
	}
	l.mu.Unlock()
	_, pending := l.storeOutcomes(ns, flights, outcomes)
	pending.wait()
}

// acceptLocked returns the flight that must end with the result r, or nil.
func (l *Loader) acceptLocked(key cacheKey, r *protocol.DelegatedResult) *flight {
	if !r.Replaces.IsZero() {
		return l.beginReplacementLocked(key, r.Replaces, r.Loaded.IsMissing())
	}
	a := l.attempts[r.Flight]
	f := l.byID[r.Flight]
	if a != nil {
		f = a.flight
	}
	switch {
	case f == nil || f.cacheKey != key || f.finishing:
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
	f.finishing = true
	return f
}

// renewDelegationLocked restarts the timer that abandons f after
// delegationTimeout. If f has a waiter or is running locally when the timer
// fires, f is not abandoned.
func (l *Loader) renewDelegationLocked(f *flight) {
	stopTimer(f.expiry)
	f.expiry = time.AfterFunc(delegationTimeout, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if f.waiters == 0 && f.phase != running {
			l.endLocked(f, Result{Err: errAbandoned})
		}
	})
}

// IsLoading reports whether key has a load for which AwaitForPeer might wait.
func (l *Loader) IsLoading(ns *store.Namespace, key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.flights[ownerKey(ns, key)] != nil
}

// AwaitForPeer waits for this node's load of a key on behalf of a peer. The
// peer also considers itself the primary and is about to load the same key. The
// waiting callback is called before AwaitForPeer blocks. The result is false if
// the peer must load the key itself. That is also the case if a write or DeleteTag may
// have outdated the result, because later callers may have joined the peer's flight.
//
// If neither member has committed to the load yet, the member with the greater
// incarnation loads the key. This prevents two members from waiting for each
// other.
func (l *Loader) AwaitForPeer(
	ctx context.Context, ns *store.Namespace, key string, from uint64, waiting func(),
) (Result, bool) {
	f := l.find(ctx, ownerKey(ns, key))
	if f == nil {
		return Result{}, false
	}
	defer l.leave(f)
	isInProgress := func() bool {
		return len(f.token) == 0 && (f.claims == nil || time.Since(f.created) < maxClaimAge(ns))
	}
	if (l.local.Incarnation < from && l.yield(f)) || f.mayWaitFor(ctx) || !isInProgress() {
		return Result{}, false
	}
	waiting()
	poll := time.NewTicker(l.local.Timeouts.SilenceTimeout)
	defer poll.Stop()
	for isInProgress() {
		select {
		case <-f.ctx.Done():
			return f.result, f.result.Err == nil && !isInvalid(f) && !l.store.Tags.MayCover(&f.result.Entry)
		case <-f.invalidated:
			return Result{}, false
		case <-poll.C:
		case <-ctx.Done():
			return Result{}, false
		}
	}
	return Result{}, false
}

// yield records that a peer will load the key of f; see repeatLookupsLocked. It returns false if
// this node has already committed to f.
func (l *Loader) yield(f *flight) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f.phase != preparing {
		return false
	}
	f.yielded = true
	return true
}
