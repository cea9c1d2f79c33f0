package load

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// A caller that brings its own loader claims a key before it loads the key. This is
// the lease of Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013).
//
// A claim is a delegated flight, so writes invalidate it and other requests wait for
// it in the usual way. It differs in that the delegation is the final reply to the
// request. The flight is abandoned if its holder drops it, stops sending keepalives or
// exceeds LoadTimeout. The waiters then start over, and the first of them gets a new
// claim. The caller's side is in read/claim.go.

// maxMissedKeepalives is the number of consecutive keepalives that the holder of a
// claim may miss while another request waits. Keepalives are counted instead of timed,
// so that a pause of the primary does not end its claims.
const maxMissedKeepalives = 3

// A claim is the state of a claimed flight. It is guarded by Loader.mu.
type claim struct {
	*protocol.ClaimRequest
	deadline time.Duration
	missed   int // keepalive intervals since the last report
	timer    *time.Timer
}

// grant gives the requester a claim on each flight that w has created, unless another
// owner has the value.
func (w *waiter) grant() {
	var created []*flight
	for i := range w.flights {
		if f := &w.flights[i]; f.claimant == w {
			f.taken, created = true, append(created, f.flight)
		}
	}
	created = w.prepare(w.ctx, created)
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, f := range created {
		if w.ctx.Err() != nil {
			w.endLocked(f, Result{Err: errShed})
			continue
		}
		request, l := w.req.Policy.Claim, w.Loader
		f.phase, f.heardAt = delegated, w.local.Clock.Elapsed()
		f.claim = &claim{ClaimRequest: request, deadline: f.heardAt + request.Timeout}
		f.claim.timer = time.AfterFunc(min(KeepaliveInterval, request.Timeout), func() { l.checkClaim(f) })
	}
}

// checkClaim ends f if its claim has lapsed, and otherwise schedules the next check.
func (l *Loader) checkClaim(f *flight) {
	l.mu.Lock()
	defer l.mu.Unlock()
	left := f.claim.deadline - l.local.Clock.Elapsed()
	if f.claim.missed++; left <= 0 || f.claim.missed > maxMissedKeepalives && f.waiters > 0 ||
		l.store.Tags.Covers(f.claim.Tags, f.asOf) || l.local.Ctx.Err() != nil {
		l.endLocked(f, Result{Err: errShed})
	} else if !hasEnded(f) {
		f.claim.timer.Reset(min(KeepaliveInterval, left))
	}
}

// claimAnswer returns the answer to a request for a claim on f, or nil if the request
// gets the result of f.
func (w *waiter) claimAnswer(f *flight) error {
	if w.req.Policy.Claim == nil {
		return nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case hasEnded(f):
	case w.holdsLocked(f):
		return &protocol.Claim{Owner: w.local.Self(), Flight: f.id}
	case w.req.Policy.Claim.Mode == protocol.ClaimOnly:
		return protocol.ErrUnclaimed
	}
	return nil
}

// holdsLocked reports whether f was granted to this request or to an earlier attempt.
func (w *waiter) holdsLocked(f *flight) bool {
	return f.claim != nil && w.req.Policy.Claim != nil && f.claim.ID == w.req.Policy.Claim.ID
}

// mustOverlapLocked reports whether the request must start a second load instead of
// waiting for f. That is the case if a DeleteTag may have outdated a claimed load, or
// if the request would take part in a deadlock of batches; see nested.go.
func (w *waiter) mustOverlapLocked(f *flight) bool {
	if w.holdsLocked(f) {
		return false
	}
	if c := f.claim; c != nil {
		tags := c.Tags
		if c.MoreTags && f.overlaps() < MaxOverlappingBatches {
			tags = protocol.TagsOf(protocol.AnyTag(f.ns.Keyspace))
		}
		if w.store.Tags.Covers(tags, f.asOf) {
			return true
		}
	}
	return w.req.Policy.ClaimMode() == protocol.ClaimOnly && w.mayDeadlockWith(f) &&
		time.Since(f.created) >= batchWaitLimit(peer.ChainFromContext(w.ctx), w.ns.Keyspace)
}

// A Func calls a loader, and returns the results in the order of keys.
type Func func(ctx context.Context, keys []string) []protocol.Loaded

// CallOwn runs a caller's own loader on the calling goroutine, once MaxLoads allows
// it. Failures that concern only this caller are returned as err, and must not be
// shared with other callers. CallOwn does not keep own.
func (l *Loader) CallOwn(
	ctx context.Context, reg *store.Registration, ns *store.Namespace, keys []string, own Func,
) (outcomes []protocol.Loaded, err error) {
	chain := peer.ChainFromContext(ctx)
	if chain.Contains(ns.Keyspace, keys...) {
		return nil, protocol.ErrLoadCycle
	}
	defer chain.Yield()()
	queueCtx, cancel := context.WithTimeout(ctx, reg.Timeout)
	defer cancel()
	defer context.AfterFunc(reg.Ctx, cancel)()
	slot := task.NewSlot(queueCtx, reg.LoadSlots, l.slots)
	defer slot.Release()
	if slot.Raise(task.Normal); chain != nil {
		slot.Raise(task.Urgent)
	}
	if err := l.acquire(slot, ns, nil); err != nil {
		ns.Count.LoadErrors.Add(int64(len(keys)))
		return nil, l.orClosed(reg, l.loadError(fmt.Errorf("%w: %w", protocol.ErrLoadQueued, err)))
	}
	if slot != nil { // A loader that never returns must not hold its slot forever.
		timeout := min(reg.Timeout, protocol.MaxTTL)
		defer time.AfterFunc(timeout+max(maxCallDelay, timeout), slot.Release).Stop()
	}
	ns.Count.Loads.Add(int64(len(keys)))
	defer func() {
		if value := recover(); value != nil {
			p := task.NewPanicError(value)
			l.LogPanic(ns, keys[0], p)
			ns.Count.LoadErrors.Add(int64(len(keys)))
			err = l.loadError(p)
		}
	}()
	outcomes = l.invoke(peer.WithLoad(ctx, slot.Yield, ns.Keyspace, keys...), reg, ns, keys, own)
	for i := range outcomes {
		l.countOutcome(reg, ns, &outcomes[i])
	}
	return outcomes, nil
}
