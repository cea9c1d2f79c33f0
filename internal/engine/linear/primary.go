package linear

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// What the primary of a key does: it decides writes one after the other, and knows what there is when
// another owner does not.

// decides reports whether this member may decide about a shard for one that goes by an epoch. The caller
// holds the shard's mu.
func (l *Caches) canActAsPrimary(sh *shard, shardID int, epoch uint64) (p *placement, ok bool) {
	p = l.placement.Load()
	return p, p != nil && l.Group.HasLease() && sh.synced && p.epochNumber() == epoch && sh.epoch == epoch && p.isPrimary(l.Incarnation, shardID)
}

// change decides a write. Attempts at one operation get one outcome.
//
// One that comes late, after another attempt had its outcome, has the same, or comes by an epoch that is
// over: else what its caller was told has failed could still take place.
func (l *Caches) change(ctx context.Context, q *protocol.LinearWrite) protocol.Response {
	shardID := shardOf(q.CacheKey)
	sh := &l.shards[shardID]
	sh.mu.Lock()
	p, ok := l.canActAsPrimary(sh, shardID, q.Epoch)
	if !ok {
		defer sh.mu.Unlock()
		return l.redirectOrFail(sh, shardID, q.Epoch)
	}
	if t := sh.records[q.OpID]; t.committed {
		sh.mu.Unlock()
		return p.writeResponse(t.v, nil)
	}
	a := sh.attempts[q.OpID]
	if a == nil || !a.running() && a.epoch != q.Epoch { // it may have taken place at another primary since
		a = sh.beginAttempt(q)
		if !l.Go(func(ctx context.Context) {
			task.GrowStack()
			v, err := l.execute(ctx, sh, shardID, q)
			l.finishAttempt(sh, q, a, v, err)
		}) {
			a.err = errNotPrimary
			close(a.done)
		}
	}
	sh.mu.Unlock()
	timer := time.NewTimer(progressInterval)
	defer timer.Stop()
	select {
	case <-a.done:
		if a.epoch == q.Epoch {
			return p.writeResponse(a.v, a.err)
		}
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}
}

// elsewhereOr says that another member decides about a shard, or that none can. The caller holds the shard's mu.
func (l *Caches) redirectOrFail(sh *shard, shardID int, epoch uint64) protocol.Response {
	if p := l.placement.Load(); sh.unavailable && sh.epoch == epoch && p != nil && p.isPrimary(l.Incarnation, shardID) {
		holders := "the members that hold the key"
		if len(sh.unresponsive) > 0 {
			holders = strings.Join(sh.unresponsive, " and ")
		}
		err := fmt.Errorf("%w: no answer from %s; if that stays so, call Node.ResetGroup", protocol.ErrUnavailable, holders)
		return protocol.Response{Kind: protocol.ResponseFailed, Epoch: epoch, Err: err}
	}
	return l.redirect()
}

func (l *Caches) redirect() protocol.Response {
	a := protocol.Response{Kind: protocol.ResponseNotOwner}
	if p := l.placement.Load(); p != nil {
		a.Epoch = p.epochNumber()
	}
	return a
}

func (p *placement) writeResponse(v version.Version, err error) protocol.Response {
	switch {
	case errors.Is(err, errNotPrimary):
		return protocol.Response{Kind: protocol.ResponseNotOwner, Epoch: p.epochNumber()}
	case err != nil:
		return protocol.Response{Kind: protocol.ResponseFailed, Epoch: p.epochNumber(), Err: err}
	default:
		return protocol.Response{Kind: protocol.ResponseDone, Epoch: p.epochNumber(), Entry: protocol.LinearEntry{Stamp: protocol.LinearVersion{Version: v}}}
	}
}

// end gives an attempt its outcome.
func (l *Caches) finishAttempt(sh *shard, q *protocol.LinearWrite, a *attempt, v version.Version, err error) {
	if l.Ctx.Err() != nil && (errors.Is(err, context.Canceled) || errors.Is(err, protocol.ErrClosed)) {
		err = errNotPrimary // this node is closed, not the caller's
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.v, a.err, a.finishedAt = v, err, l.Clock.Elapsed()
	if err == nil || errors.Is(err, errNotPrimary) { // the next attempt goes by the trace
		delete(sh.attempts, q.OpID)
	} else {
		sh.scheduleSweep(a.finishedAt + operationTTL)
	}
	close(a.done)
}

// carryOut decides an operation in the epoch by which it came, or not at all.
//
//  1. An operation waits for its turn. 2. In the next epoch another member is the primary, and another attempt takes
//     place there. 3. By the epoch after that this member is the primary again.
func (l *Caches) execute(ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite) (v version.Version, err error) {
	unlock, err := sh.lockKey(ctx, q.CacheKey)
	if err != nil {
		return v, protocol.ErrClosed
	}
	defer unlock()
	current, err := l.committedEntry(ctx, sh, shardID, q.CacheKey, q.Epoch)
	if err != nil {
		return v, err
	}
	if t, seen := sh.lookupOp(q.OpID); t.committed {
		return t.v, nil
	} else if seen {
		return v, errInDoubt
	}
	reject := func(cause error) error {
		if q.Retry || errors.Is(cause, protocol.ErrConflict) && !sh.hasEntry(q.CacheKey) {
			return cmp.Or(l.undo(ctx, sh, shardID, q, current), cause)
		}
		return cause
	}
	next, err := l.evaluate(q, current)
	if errors.Is(err, protocol.ErrConflict) {
		return v, reject(err)
	} else if err != nil {
		l.finishLoad(sh, q, nil, err)
		return v, err
	}
	if next.Flags&protocol.FlagTombstone == 0 {
		l.evictFor(next, next.size())
	}
	if next.Flags&protocol.FlagTransient != 0 {
		l.finishLoad(sh, q, next, nil)
		return v, nil
	}
	sh.mu.Lock()
	if _, ok := l.canActAsPrimary(sh, shardID, q.Epoch); !ok {
		sh.mu.Unlock()
		return v, errNotPrimary
	}
	if q.LoadID != 0 && (sh.loadsByKey[q.CacheKey] == nil || sh.loadsByKey[q.CacheKey].id != q.LoadID) {
		sh.mu.Unlock() // it was written since the load began
		l.finishLoad(sh, q, next, nil)
		return v, nil
	}
	if q.Flags&protocol.FlagRestored != 0 && l.Usage(q.Cache).inUse.Load() {
		sh.mu.Unlock() // by others, while it is restored
		return v, reject(protocol.ErrConflict)
	}
	if !l.fits(next, sh.entries[q.CacheKey]) {
		sh.mu.Unlock()
		return v, reject(l.rejectFull(sh, q, next))
	}
	l.assignVersion(sh, next, current)
	l.put(sh, next)
	sh.mu.Unlock()
	return l.commitOrUndo(ctx, sh, shardID, q, next, current)
}

// complete brings the cell of an operation, which is pending here, to all holders, or takes it back. The caller has the
// key's turn.
func (l *Caches) commitOrUndo(ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite, e, before *entry) (version.Version, error) {
	err := l.replicate(ctx, sh, shardID, e)
	if errors.Is(err, errReplicaFull) {
		if err = l.undo(ctx, sh, shardID, q, before); err == nil { // else the next primary may bring it to all
			return version.Version{}, l.rejectFull(sh, q, e)
		}
	}
	l.finishLoad(sh, q, e, err)
	return e.Stamp.Version, err
}

// noRoom ends an operation whose cell does not fit. A write fails with ErrFull. A load succeeds: its callers get the
// value, and it is not stored.
func (l *Caches) rejectFull(sh *shard, q *protocol.LinearWrite, e *entry) error {
	if q.LoadID == 0 {
		return fmt.Errorf("%w: cache %q", protocol.ErrFull, q.Cache)
	}
	l.finishLoad(sh, q, e, nil)
	return nil
}

// stamp gives a cell the next version of its shard. The caller holds mu.
func (l *Caches) assignVersion(sh *shard, e, before *entry) {
	v := l.HLC.Next()
	if v.Time <= sh.maxVersionTime {
		v.Time = sh.maxVersionTime + 1
	}
	e.Stamp = protocol.LinearVersion{Epoch: sh.epoch, Version: v}
	e.Flags |= protocol.FlagPending
	e.decidedHere, e.previous = true, before
}

// next returns what a change makes of what there is.
func (l *Caches) evaluate(q *protocol.LinearWrite, current *entry) (*entry, error) {
	exists := current != nil && current.IsValue()
	if q.Cond {
		currentVersion := version.Version{}
		if exists {
			currentVersion = current.Version()
		}
		if currentVersion != q.Base {
			return nil, protocol.ErrConflict
		}
	}
	if q.LoadErr != nil {
		return nil, q.LoadErr
	}
	if q.Flags&protocol.FlagNegative != 0 && q.TTL == 0 {
		return nil, protocol.ErrNotFound // which is not remembered
	}
	e := fromWire(q.LinearEntry, l.Clock.Elapsed())
	e.Flags &^= protocol.FlagPending
	if q.KeepTTL && exists {
		e.expires = current.expires
	}
	return e, nil
}

// settled returns what there is of a key, after all that hold it have that. What an earlier epoch
// left is brought to them, and what has expired is deleted. The caller has the key's turn, and goes by an epoch.
func (l *Caches) committedEntry(ctx context.Context, sh *shard, shardID int, n protocol.CacheKey, epoch uint64) (*entry, error) {
	sh.mu.Lock()
	if _, ok := l.canActAsPrimary(sh, shardID, epoch); !ok {
		sh.mu.Unlock()
		return nil, errNotPrimary
	}
	e := sh.entries[n]
	now := l.Clock.Elapsed()
	if e == nil || !e.pending() && !e.expired(now) {
		sh.mu.Unlock()
		return visible(e), nil
	}
	next := *e
	next.storedAt, next.final = now, true // it may have been acknowledged
	next.Flags |= protocol.FlagPending
	if e.pending() {
		next.Stamp.Epoch = sh.epoch // above what others may have of the primary before, and this one has not
	} else {
		next.Flags, next.Value, next.expires, next.OpID = e.Flags&protocol.FlagRestored|protocol.FlagTombstone|protocol.FlagPending, nil, 0, 0
		l.assignVersion(sh, &next, nil)
		next.decidedHere = false
	}
	l.put(sh, &next)
	sh.mu.Unlock()
	if err := l.replicate(ctx, sh, shardID, &next); err != nil {
		return nil, err
	}
	if next.expired(l.Clock.Elapsed()) {
		return l.committedEntry(ctx, sh, shardID, n, epoch)
	}
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return visible(sh.entries[n]), nil
}

// visible returns a cell unless it stands for nothing.
func visible(e *entry) *entry {
	if e == nil || e.Flags&protocol.FlagTombstone != 0 {
		return nil
	}
	return e
}

// undo gives all holders what there was before an operation that is refused. They may have something else: the cell of
// this attempt, that of an attempt in another epoch, or a value that was evicted here. The caller has the key's turn.
func (l *Caches) undo(ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite, before *entry) error {
	rollback := &entry{storedAt: l.Clock.Elapsed(), final: true}
	rollback.CacheKey, rollback.Flags = q.CacheKey, q.Flags&protocol.FlagRestored|protocol.FlagTombstone
	if before != nil {
		rollback.LinearEntry, rollback.expires = before.LinearEntry, before.expires
		rollback.OpID, rollback.RollbackVersion = 0, before.Version()
	}
	rollback.Flags |= protocol.FlagRollback
	sh.mu.Lock()
	if _, ok := l.canActAsPrimary(sh, shardID, q.Epoch); !ok {
		sh.mu.Unlock()
		return errNotPrimary
	}
	l.assignVersion(sh, rollback, before)
	l.put(sh, rollback)
	sh.mu.Unlock()
	return l.replicate(ctx, sh, shardID, rollback)
}
