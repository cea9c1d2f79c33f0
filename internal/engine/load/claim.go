package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// A caller that brings its own loader claims a key before it loads the key. This is
// the lease of Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013).
//
// A claimed flight is a delegated flight, so writes invalidate it and other requests
// wait for it in the usual way. It differs in that the delegation is the final reply to
// a request, and that several callers may hold claims; see attempts.go. The flight ends
// with the first result that can be shared, or when no attempt is left. The caller's
// side is in read/claim.go.

const (
	// maxMissedKeepalives is the number of consecutive keepalives that the holder of a
	// claim may miss while another request waits. Keepalives are counted instead of
	// timed, so that a pause of the primary does not end its claims.
	maxMissedKeepalives = 3
	// returnTime is the time that a caller may take to send its next request.
	returnTime = 100 * time.Millisecond
)

var errOverdue = errors.New("load function has exceeded Options.LoadTimeout or its caller's deadline")

// claims is the state of a claimed flight. It is guarded by Loader.mu.
type claims struct {
	attempts
	first     *bid            // bid that has created the flight
	bids      map[uint64]*bid // unanswered bids by request ID
	contended bool            // whether more than one caller has wanted the key
	// calls maps each call ID that may resume the flight to the timer that expires it.
	calls map[uint64]*time.Timer

	// A waiting batch cannot take a claim, so it is invited to ask for the claim again.
	// Other bids leave the attempts to the invited batches until invitedUntil.
	invited                 int
	invitedAt, invitedUntil time.Duration

	check   *time.Timer   // runs checkClaims
	hedge   *time.Timer   // runs dispatchLocked at hedgeAt
	hedgeAt time.Duration // 0 if no bid is waiting for a hedge
}

// newBid returns a bid for the request of w, or nil if the request is not for a claim.
func (w *waiter) newBid() *bid {
	if w.req.Policy.Claim == nil {
		return nil
	}
	return &bid{
		ClaimRequest: w.req.Policy.Claim, arrived: w.local.Clock.Elapsed() - time.Since(w.began),
		hasFallback: w.req.Policy.Intent == protocol.HaveFallback,
		answered:    make(chan struct{}), interrupt: w.interrupt,
	}
}

// newClaimsLocked returns the state of a flight that b has created.
func (l *Loader) newClaimsLocked(key flightKey, b *bid) *claims {
	c := &claims{first: b, bids: make(map[uint64]*bid)}
	if last := l.lastFailureLocked(key); last != nil && b.began() < last.at+returnTime {
		c.released = last.released // The caller was probably waiting for the last flight.
	}
	return c
}

// checkBidLocked returns the error of the key's last load if b must get that
// error instead of waiting or loading. f is the key's flight, or nil.
func (l *Loader) checkBidLocked(key flightKey, f *flight, b *bid) error {
	last, now := l.lastFailureLocked(key), l.local.Clock.Elapsed()
	switch {
	case last == nil || last.err == nil || l.heldLocked(f, b) != nil:
		return nil
	case now < last.backoffEnd(b.hasFallback):
		return last.err
	case !b.hasFallback:
		return nil
	case f == nil:
	case f.claims == nil || f.phase != delegated || now < f.claims.dueAt(b),
		slices.ContainsFunc(f.claims.all(), func(a *attempt) bool { return !a.overdue }):
		return last.err // Another caller is probing the source.
	}
	// No background load retries after a failure, so this caller must, although it has a
	// fallback. If the source hangs, the caller may lose all of its time, so the keys of
	// the cache share the probes.
	if next := time.Duration(key.ns.NextProbe.Load()); next != 0 && errors.Is(last.err, errOverdue) {
		if now < next || b.Mode == protocol.WaitOnly {
			return last.err
		}
		key.ns.NextProbe.Store(int64(now + defaultBackoff))
	}
	b.isProbe = true
	return nil
}

// heldLocked returns the claim on f that an earlier copy of b's request was granted, or
// nil. f and b may be nil.
func (l *Loader) heldLocked(f *flight, b *bid) (held *protocol.Claim) {
	if f == nil || f.claims == nil || b == nil {
		return nil
	}
	for _, a := range f.claims.byNode[b.Node] {
		if a.request.ID == b.ID {
			held = cmp.Or(held, &protocol.Claim{Owner: l.local.Self(), First: a.id})
			held.Count++
		}
	}
	return held
}

// addBidLocked makes b wait for a claim on f.
func (l *Loader) addBidLocked(f *flight, b *bid) {
	if b.Mode == protocol.ResultOnly {
		return
	}
	c := f.claims
	c.contended = c.contended || b != c.first || b.Callers > 1
	if earlier := c.bids[b.ID]; earlier != nil { // The connection of that request has broken.
		c.answer(earlier, protocol.ErrUnclaimed)
	}
	c.bids[b.ID] = b
	switch held := l.heldLocked(f, b); {
	case held != nil:
		c.answer(b, held)
	case f.phase != delegated: // grant will consider the bid.
	case b.Mode == protocol.ClaimOnly && c.invited > 0 && b.began() < c.invitedAt && !f.finishing:
		c.invited--
		l.grantLocked(f, b)
		l.dispatchLocked(f)
	case c.hedgeAt == 0 || c.dueAt(b) < c.hedgeAt:
		l.dispatchLocked(f)
	}
}

func (c *claims) answer(b *bid, answer error) {
	delete(c.bids, b.ID)
	b.answer = answer
	close(b.answered)
	if answer == protocol.ErrUnclaimed {
		b.interrupt()
	}
}

// withdraw removes the bid of f, and returns the result for its request. r is the result
// of the wait for f.
func (l *Loader) withdraw(f *joined, r Result) Result {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := f.claims
	if c != nil && c.bids[f.bid.ID] == f.bid {
		delete(c.bids, f.bid.ID)
	}
	if hasEnded(f.flight) {
		r = f.result
		if r.Err != nil && !f.bid.hasFallback && (r.Loaded == nil || !r.Loaded.IsShared()) {
			return Result{Err: errShed} // The caller may still succeed with its own loader.
		}
		return r
	}
	if f.bid.answer != nil {
		r = Result{Err: f.bid.answer}
	}
	asksAgain := r.Err != nil && protocol.UnlessClaim(r.Err) == nil && f.bid.Mode != protocol.ResultOnly
	if c != nil && c.contended && !c.released && asksAgain {
		l.rememberCallLocked(f.flight, f.bid)
	}
	return r
}

// grant gives the requester a claim on each flight that w has created, unless another
// owner has the value.
func (w *waiter) grant() {
	var created []*flight
	for i := range w.flights {
		if f := &w.flights[i]; f.claims != nil && f.claims.first == f.bid {
			f.taken, created = true, append(created, f.flight)
		}
	}
	// A previous primary may have a flight that hangs.
	created = w.prepare(w.ctx, created, w.req.Policy.Claim.HedgeAfter)
	l := w.Loader
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range slices.DeleteFunc(created, hasEnded) {
		c := f.claims
		if w.ctx.Err() != nil || c.first.answer != nil {
			l.endLocked(f, Result{Err: errShed})
			continue
		}
		f.phase, f.heardAt = delegated, l.local.Clock.Elapsed()
		c.check = time.AfterFunc(KeepaliveInterval, func() { l.checkClaims(f) })
		l.grantLocked(f, c.first)
		l.dispatchLocked(f)
	}
}

// grantLocked answers b with a claim on f.
func (l *Loader) grantLocked(f *flight, b *bid) {
	claim := &protocol.Claim{Owner: l.local.Self(), First: l.lastID + 1, Count: 1}
	switch c := f.claims; {
	case c.released && !b.isProbe:
		claim.Count = b.Callers
	case !c.released && c.count > 0:
		// Let the first caller fetch this hedge's result if its own loader is still
		// running at its deadline.
		l.rememberCallLocked(f, c.first)
	}
	for range claim.Count {
		l.lastID++
		a := &attempt{id: l.lastID, flight: f, request: b.ClaimRequest, started: l.local.Clock.Elapsed()}
		a.isAside = l.local.View.Load().IsAside(b.Node)
		l.attempts[a.id] = a
		f.claims.add(a)
	}
	f.claims.answer(b, claim)
}

// dispatchLocked grants the claims on f that are due, and schedules its own next call. It
// ends f if no attempt is left.
func (l *Loader) dispatchLocked(f *flight) {
	if hasEnded(f) || f.finishing {
		return
	}
	c, now := f.claims, max(l.local.Clock.Elapsed(), 1)
	// An invited batch may be busy with other keys. The next batch may be busy too, so
	// let all batches ask.
	unanswered := c.invited > 0 && now >= c.invitedUntil
	if unanswered {
		c.invited = 0
	}
	offer := func(b *bid) {
		if b.Mode.MayClaim() {
			l.grantLocked(f, b)
			return
		}
		c.answer(b, protocol.ErrUnclaimed)
		if !unanswered {
			c.invited++
			c.invitedAt, c.invitedUntil = now, now+min(returnTime, b.hedgeInterval()/4)
		}
	}
	if c.released {
		for _, b := range c.bids {
			offer(b)
		}
	}
	for c.hedgeAt = c.nextDue(); c.hedgeAt != 0 && c.hedgeAt <= now; c.hedgeAt = c.nextDue() {
		offer(c.choose(c.bids, now))
	}
	stopTimer(c.hedge)
	if c.count == 0 && c.invited == 0 {
		l.endLocked(f, Result{Err: errShed})
	} else if c.hedgeAt != 0 {
		c.hedge = time.AfterFunc(c.hedgeAt-now, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.dispatchLocked(f)
		})
	}
}

// nextDue returns the time at which a bid is due or the invitations expire, or 0.
func (c *claims) nextDue() (at time.Duration) {
	if c.invited > 0 {
		return c.invitedUntil
	}
	for _, b := range c.bids {
		at = protocol.Earlier(at, max(c.dueAt(b), 1))
	}
	return at
}

// dropLocked ends an attempt that has no result for other callers.
func (l *Loader) dropLocked(a *attempt) {
	delete(l.attempts, a.id)
	a.flight.claims.remove(a)
	l.dispatchLocked(a.flight)
}

// releaseLocked ends the attempt a, which has failed with err, and lets all callers run
// their own loaders. err is nil if a has withheld its value.
func (l *Loader) releaseLocked(a *attempt, err error) {
	f := a.flight
	f.claims.released = true
	switch {
	case err != nil:
		l.useFallbacksLocked(f, err)
	case f.claims.contended:
		l.forgetFailureLocked(f)
		l.recordFailureLocked(f, nil, 0)
	default:
		l.forgetFailureLocked(f)
	}
	l.dropLocked(a)
}

// useFallbacksLocked makes the callers of f that have a fallback return it, from now
// until a load of the key succeeds. err is the failure of an attempt.
func (l *Loader) useFallbacksLocked(f *flight, err error) {
	if f.replacesValue || f.claims.contended {
		l.recordFailureLocked(f, err, 0)
	}
	for _, b := range f.claims.bids {
		if b.hasFallback {
			f.claims.answer(b, err)
		}
	}
}

// checkClaims runs once per keepalive interval. It drops the attempts whose callers have
// died, and ends f if it is no longer useful.
func (l *Loader) checkClaims(f *flight) {
	l.mu.Lock()
	defer l.mu.Unlock()
	waitsInVain := f.mode == Owner && f.waiters > 0 && !f.finishing && !l.store.IsMissing(f.ns, f.key)
	if waitsInVain || l.local.Ctx.Err() != nil {
		l.endLocked(f, Result{Err: errShed})
	}
	limit := maxMissedKeepalives
	if f.waiters == 0 {
		limit = int(delegationTimeout / KeepaliveInterval)
	}
	for _, a := range f.claims.all() {
		a.missed++
		if a.missed > limit {
			l.dropLocked(a)
		}
	}
	if !hasEnded(f) {
		f.claims.check.Reset(KeepaliveInterval)
	}
}

// otherKindLimit returns how long f may run before the request of w stops waiting for
// it, or 0 if there is no limit. A call with its own loader and a call that uses the
// cache's loader cannot hedge each other's flights, so they start a second flight.
func (w *waiter) otherKindLimit(f *flight) time.Duration {
	switch claim := w.req.Policy.Claim; {
	case claim != nil && f.claims == nil:
		return claim.HedgeAfter
	case claim == nil && f.claims != nil:
		return protocol.Earlier(MaxHedgeAfter, w.ns.LoadTimeout()/2)
	}
	return 0
}

// mayLoadDeletedTagLocked reports whether f is a claimed flight that a DeleteTag may have
// outdated.
func (w *waiter) mayLoadDeletedTagLocked(f *flight) bool {
	if f.claims == nil {
		return false
	}
	tags := f.claims.first.Tags
	if f.claims.first.MoreTags && f.overlaps() < MaxOverlappingBatches {
		tags = protocol.TagsOf(protocol.AnyTag(f.ns.Keyspace))
	}
	return w.store.Tags.Covers(tags, f.asOf)
}

// mayDeadlockLocked reports whether the request may take part in a deadlock of batches if
// it waits for f; see nested.go.
func (w *waiter) mayDeadlockLocked(f *flight) bool {
	chain := peer.ChainFromContext(w.ctx)
	if c := f.claims; c != nil {
		if chain.ContainsBatchOfOne(f.ns.Keyspace, f.key) {
			return true
		}
		inBatch := func(a *attempt) bool { return a.request.Mode == protocol.ClaimOnly }
		if chain.ContainsCache(f.ns.Keyspace) && slices.ContainsFunc(c.all(), inBatch) {
			return true
		}
	}
	return w.req.Policy.ClaimMode() == protocol.ClaimOnly && w.mayDeadlockWith(f) &&
		time.Since(f.created) >= batchWaitLimit(chain, w.ns.Keyspace)
}

// A Func calls a loader, and returns the results in the order of keys.
type Func func(ctx context.Context, keys []string) []protocol.Loaded

// CallOwn runs a caller's own loader on the calling goroutine, once MaxLoads allows
// it. It returns an error if it could not call the loader. batch reports whether own
// is a batch function. CallOwn does not keep own.
func (l *Loader) CallOwn(
	ctx context.Context, reg *store.Registration, ns *store.Namespace, keys []string, batch bool, own Func,
) (outcomes []protocol.Loaded, err error) {
	chain, batchOfOne := peer.ChainFromContext(ctx), batch && len(keys) == 1
	if chain.Contains(ns.Keyspace, keys...) || (batchOfOne && chain.ContainsBatchOfOne(ns.Keyspace, keys[0])) {
		return nil, protocol.ErrLoadCycle
	}
	defer chain.Yield()()
	var slot *task.Slot
	if reg.LoadSlots != nil || l.slots != nil {
		queueCtx, cancel := context.WithTimeout(ctx, reg.Timeout)
		defer cancel()
		defer context.AfterFunc(reg.Ctx, cancel)()
		slot = task.NewSlot(queueCtx, reg.LoadSlots, l.slots)
	}
	defer slot.Release()
	slot.Raise(task.Normal)
	if chain != nil {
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
			l.LogPanic(ns, p)
			ns.Count.LoadErrors.Add(int64(len(keys)))
			outcomes = failures(len(keys), l.loadError(p))
		}
	}()
	if batchOfOne {
		ctx = peer.WithBatchOfOne(ctx, slot.Yield, ns.Keyspace, keys[0])
	} else {
		ctx = peer.WithLoad(ctx, slot.Yield, ns.Keyspace, keys...)
	}
	outcomes = l.invoke(ctx, reg, ns, keys, own)
	for i := range outcomes {
		l.countOutcome(reg, ns, &outcomes[i])
	}
	return outcomes, nil
}
