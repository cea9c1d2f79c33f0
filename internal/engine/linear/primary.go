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

// This file implements the primary's role. The primary executes the writes to a
// key one at a time, and resolves reads that a replica cannot serve.

// canActAsPrimary reports whether this member may act as the shard's primary
// for a request made in the given epoch. It also returns the current placement.
// sh.mu must be held.
func (l *Caches) canActAsPrimary(sh *shard, shardID int, epoch uint64) (p *placement, ok bool) {
	p = l.placement.Load()
	ok = p != nil && l.Group.HasLease() && sh.synced &&
		p.epochNumber() == epoch && sh.epoch == epoch &&
		p.isPrimary(l.Incarnation, shardID)
	return p, ok
}

// serveWrite handles a write request on the primary. It responds with ResponseRetry
// if the write takes longer than progressInterval.
//
// All attempts of an operation get the same outcome. A delayed duplicate either
// receives the recorded outcome or is rejected because its epoch has ended.
// Otherwise a write could take effect after its caller had received an error.
func (l *Caches) serveWrite(ctx context.Context, q *protocol.LinearWrite) protocol.Response {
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
		return l.writeResponse(p, t.v, nil)
	}
	a := sh.attempts[q.OpID]
	if a == nil && !isRepeatable(q) && sh.mayHaveForgotten(q.Sent) {
		// The request may be a delayed duplicate of a forgotten operation.
		sh.mu.Unlock()
		return protocol.Response{Kind: protocol.ResponseExpired, Clock: l.Clock.Elapsed()}
	}
	// An attempt that failed in another epoch is not final, because the
	// operation may have succeeded on a different primary since.
	if a == nil || !a.running() && a.epoch != q.Epoch {
		if q.Poll {
			sh.mu.Unlock()
			return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: q.Epoch}
		}
		a = sh.beginAttempt(q)
		if !l.Go(func(ctx context.Context) {
			task.GrowStack()
			v, err := l.executeInTurn(ctx, sh, shardID, q)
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
			return l.writeResponse(p, a.v, a.err)
		}
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}
}

// redirectOrFail returns the response to a request that this member cannot
// serve as primary. If this member is the primary but the shard is unavailable,
// the response is an error. Otherwise it is a redirect. sh.mu must be held.
func (l *Caches) redirectOrFail(sh *shard, shardID int, epoch uint64) protocol.Response {
	p := l.placement.Load()
	if sh.unavailable && sh.epoch == epoch && p != nil && p.isPrimary(l.Incarnation, shardID) {
		names := "the key's previous owners"
		if len(sh.unresponsive) > 0 {
			names = strings.Join(sh.unresponsive, " and ")
		}
		err := fmt.Errorf("%w: no response from %s; if the failure is permanent, "+
			"call Node.ResetGroup or wait for consensus.Options.DeadAfter",
			protocol.ErrUnavailable, names)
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

func (l *Caches) writeResponse(p *placement, v outcome, err error) protocol.Response {
	switch {
	case errors.Is(err, errNotPrimary):
		return protocol.Response{Kind: protocol.ResponseNotOwner, Epoch: p.epochNumber()}
	case err != nil:
		return protocol.Response{Kind: protocol.ResponseFailed, Epoch: p.epochNumber(), Err: err}
	default:
		return protocol.Response{
			Kind:    protocol.ResponseDone,
			Epoch:   p.epochNumber(),
			Entry:   protocol.LinearEntry{Stamp: protocol.LinearVersion{Version: v.version}},
			Counter: v.count.ToWire(l.Clock.Elapsed()),
		}
	}
}

// finishAttempt records the outcome of an attempt and wakes the requests
// waiting for it.
func (l *Caches) finishAttempt(sh *shard, q *protocol.LinearWrite, a *attempt, v outcome, err error) {
	if l.Ctx.Err() != nil && (errors.Is(err, context.Canceled) || errors.Is(err, protocol.ErrClosed)) {
		// This node is shutting down, so the caller should retry at the next
		// primary.
		err = errNotPrimary
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	a.v, a.err, a.finishedAt = v, err, l.Clock.Elapsed()
	// Retries are deduplicated by the operation record, so the attempt is no
	// longer needed.
	if err == nil || errors.Is(err, errNotPrimary) {
		sh.removeAttempt(q.OpID)
	} else {
		l.history.operations.push(historyItem{
			shard: sh, op: q.OpID, expires: a.finishedAt + operationTTL, bytes: attemptBytes,
		})
	}
	close(a.done)
}

// executeInTurn is like execute, but first waits for the turn of a read-modify-write.
func (l *Caches) executeInTurn(
	ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite,
) (v outcome, err error) {
	if !q.Cond && !q.DerivesValue() {
		return l.execute(ctx, sh, shardID, q)
	}
	err = l.turns.Do(ctx, q.CacheKey, q.Turn, func() (err error) {
		v, err = l.execute(ctx, sh, shardID, q)
		return err
	})
	return v, err
}

// execute evaluates a write and replicates the resulting entry. The write runs
// only in the epoch in which it was sent, which prevents it from being applied
// twice in this race:
//
//  1. An operation waits for the key lock on this member.
//  2. In the next epoch, another member is the primary and executes a retry of
//     the operation.
//  3. In the epoch after that, this member is the primary again, and the
//     original operation acquires the lock.
func (l *Caches) execute(
	ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite,
) (v outcome, err error) {
	l.trimHistory()
	unlock, err := sh.lockKey(ctx, q.CacheKey)
	if err != nil {
		return v, protocol.ErrClosed
	}
	defer unlock()
	current, err := l.committedEntry(ctx, sh, shardID, q.CacheKey, q.Epoch)
	if err != nil {
		return v, err
	}
	if t, err := sh.lookupOp(q); err != nil {
		return v, err
	} else if t.committed {
		return t.v, nil
	}
	reject := func(cause error) error {
		if q.Retry || errors.Is(cause, protocol.ErrConflict) && !sh.hasEntry(q.CacheKey) ||
			q.Touch && sh.mayHaveEvicted(q.CacheKey) {
			return cmp.Or(l.undo(ctx, sh, shardID, q, current), cause)
		}
		return cause
	}
	next, err := l.evaluate(q, current)
	if errors.Is(err, protocol.ErrConflict) || err != nil && q.DerivesValue() {
		return v, reject(err)
	} else if err != nil {
		l.finishLoad(sh, q, nil, err)
		return v, err
	}
	if next.Flags&protocol.FlagTombstone == 0 {
		l.evictFor(next.Cache, next.size())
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
	f := sh.validLoad(q.CacheKey, q.LoadID)
	if q.LoadID != 0 && (f == nil || f.duringClear && q.Flags&protocol.FlagDerived != 0) {
		// The key was written after the load started, or the value may be derived from
		// a cleared value. Return the value without storing it.
		sh.mu.Unlock()
		l.finishLoad(sh, q, next, nil)
		return v, nil
	}
	if q.Flags&protocol.FlagRestored != 0 && l.Usage(q.Cache).inUse.Load() {
		sh.mu.Unlock() // The application has written to the cache during the restore.
		return v, reject(protocol.ErrConflict)
	}
	if !l.fits(next, sh.entries[q.CacheKey]) {
		sh.mu.Unlock()
		return v, reject(l.rejectFull(sh, q, next))
	}
	if q.Increment {
		sh.maxVersionTime += protocol.MaxCombined // See version.Version.Before.
	}
	l.assignVersion(sh, next, current)
	l.put(sh, next)
	sh.mu.Unlock()
	return l.commitOrUndo(ctx, sh, shardID, q, next, current)
}

// commitOrUndo replicates the pending entry e to all write replicas, or rolls
// it back if a replica is full. The key lock must be held.
func (l *Caches) commitOrUndo(
	ctx context.Context, sh *shard, shardID int, q *protocol.LinearWrite, e, before *entry,
) (outcome, error) {
	err := l.replicate(ctx, sh, shardID, e)
	if errors.Is(err, errReplicaFull) {
		// Report ErrFull only if the rollback succeeded. Otherwise the next
		// primary may still commit the entry.
		if err = l.undo(ctx, sh, shardID, q, before); err == nil {
			return outcome{}, l.rejectFull(sh, q, e)
		}
	}
	l.finishLoad(sh, q, e, err)
	return e.outcome(), err
}

// rejectFull finishes an operation whose entry does not fit in memory. A write
// fails with ErrFull. A load succeeds, and its callers receive the value even
// though it is not stored.
func (l *Caches) rejectFull(sh *shard, q *protocol.LinearWrite, e *entry) error {
	if q.LoadID == 0 {
		return fmt.Errorf("%w: cache %q", protocol.ErrFull, q.Cache)
	}
	l.finishLoad(sh, q, e, nil)
	return nil
}

// assignVersion gives e the shard's next version and marks it as pending. sh.mu
// must be held.
//
// The version is greater than all earlier versions of the key, even if this
// member has no record of them. Versions of earlier epochs are ordered first,
// and this member has assigned all of the shard's versions in this epoch.
func (l *Caches) assignVersion(sh *shard, e, before *entry) {
	sh.maxVersionTime = max(sh.maxVersionTime+1, l.HLC.Next().Time)
	v := version.InEpoch(sh.founded, sh.epoch, sh.maxVersionTime)
	e.Stamp = protocol.LinearVersion{Epoch: sh.epoch, Version: v}
	e.Flags |= protocol.FlagPending
	e.decidedHere, e.previous = true, before
}

// evaluate checks the write's condition against the key's current entry, which
// may be nil, and returns the entry to store.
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
		return nil, protocol.ErrNotFound // A negative result without a TTL is not cached.
	}
	e := fromWire(q.LinearEntry, l.Clock.Elapsed())
	e.Flags &^= protocol.FlagPending | protocol.FlagDerived
	if q.LoadID != 0 {
		e.Key = strings.Clone(e.Key) // The key may share its memory with a whole batch.
	}
	if q.KeepTTL && exists {
		e.expires, e.Extensions = current.expires, protocol.InheritWallExpiry(e.Extensions, current.Extensions)
	}
	if !q.DerivesValue() {
		return e, nil
	}
	var err error
	if e.touched = q.Touch; exists {
		e.CodecID, e.Value = current.CodecID, current.Value
	}
	e.CodecID, e.Value, err = q.Apply(exists, e.CodecID, e.Value)
	return e, err
}

// committedEntry returns the key's committed entry, or nil if the key is absent
// or deleted. It first replicates an entry left pending by an earlier epoch,
// and deletes an entry that has expired. It returns errNotPrimary unless this
// member is the primary in the given epoch. The key lock must be held.
func (l *Caches) committedEntry(
	ctx context.Context, sh *shard, shardID int, n protocol.CacheKey, epoch uint64,
) (*entry, error) {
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
	// The previous primary may already have acknowledged the write, so mark the
	// entry as final to prevent a rollback.
	next.storedAt, next.final = now, true
	next.Flags |= protocol.FlagPending
	if e.pending() {
		// Move the entry to the current epoch, so that it supersedes any
		// entries that the previous primary sent to other replicas but not to
		// this member.
		next.Stamp.Epoch = sh.epoch
	} else {
		next.Flags = e.Flags&protocol.FlagRestored | protocol.FlagTombstone | protocol.FlagPending
		next.Value, next.expires, next.OpID = nil, 0, 0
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

// visible returns e, or nil if e is a tombstone.
func visible(e *entry) *entry {
	if e == nil || e.Flags&protocol.FlagTombstone != 0 {
		return nil
	}
	return e
}

// undo rolls back a rejected operation by replicating the key's previous entry
// under a new version. The key lock must be held.
//
// The rollback overwrites entries that replicas could otherwise keep: an entry
// from this attempt, an entry from an attempt in another epoch, or a value that
// the primary has evicted.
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
