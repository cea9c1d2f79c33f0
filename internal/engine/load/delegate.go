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
		if w.loader.phaseOf(f.flight) == preparing {
			unprepared = append(unprepared, f.flight)
		}
	}
	prepared := w.loader.prepare(w.ctx, w.loader.local.Ctx, unprepared, maxCallDelay)
	if w.ctx.Err() != nil {
		// The wait for a previous primary's load was cut short, so the other waiters start over.
		for _, f := range prepared {
			w.loader.end(f, Result{Err: errRestart})
		}
	}

	var loads []protocol.Delegation
	w.loader.mu.Lock()
	for _, f := range taken {
		if f.detached {
			f.taken = false
			continue
		}
		// A flight may have ended, for example because another owner has the value.
		f.phase = external
		f.external.delegate = w.req.Delegate
		if !hasEnded(f.flight) && w.willWaitFor(f.flight) {
			f.external.heardAt = w.loader.local.Clock.Elapsed()
			f.external.delegatedTo = w.req.Delegate.Member
			f.calledAt = cmp.Or(f.calledAt, time.Now())
			f.batch.markNested() // This node cannot see the reads of the peer's loader.
			loads = append(loads, protocol.Delegation{
				Index: f.index, Flight: f.id, Batched: f.batch != nil,
				Overlaps: f.previous != nil || w.loader.invalid[f.flightKey] > 0,
			})
		}
	}
	w.loader.mu.Unlock()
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
	earlier := f.external.delegate
	if d.Member == 0 || earlier == nil || earlier == d || earlier.Member != d.Member || w.mayDeadlockWith(f) {
		return false
	}
	f.external.delegate = d
	return true
}

// releaseDelegations lets other waiters take the loads that are still delegated
// to this request. It releases them all at once, so that they remain one batch.
func (w *waiter) releaseDelegations() {
	if w.req.Delegate == nil {
		return
	}
	w.loader.mu.Lock()
	defer w.loader.mu.Unlock()
	for _, f := range w.flights {
		if f.external.delegate == w.req.Delegate {
			f.undelegateLocked()
		}
	}
}

func (f *flight) undelegateLocked() {
	f.external.delegate = nil
	f.returnToken()
}

// isDelegateAliveLocked reports whether a peer is known to be running f.
func (l *Loader) isDelegateAliveLocked(f *flight) bool {
	return f.external.heardAt != 0 && l.local.Clock.Elapsed()-f.external.heardAt < 2*KeepaliveInterval
}

// mayHaveLostDelegationLocked reports whether f was last delegated to an earlier request of
// the same member. That request may have ended before the delegation arrived, for example
// after StaleTimeout on a slow link. If the delegation did arrive, the member ignores its
// repetition.
func (w *waiter) mayHaveLostDelegationLocked(f *flight) bool {
	d := w.req.Delegate
	return d != nil && d.Member != 0 && d.Member == f.external.delegatedTo && !w.ns.CanLoad()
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
		return f.isTaken() && (f.claims == nil || time.Since(f.created) < maxClaimAge(ns))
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
