package linear

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
)

// A loadCall is the primary's record of a load in flight. When several callers
// request a missing key, one of them runs the loader and the rest wait for the
// result.
//
// The primary generates the load's ID. Using an ID chosen by the caller would
// allow this race:
//
//  1. A caller sends its request twice. The first request is delayed, and the
//     caller starts loading when the second is answered.
//  2. The key is deleted, which invalidates the load.
//  3. The first request arrives and registers a new load with the same ID.
//  4. The primary accepts the caller's stale value as the result of the new
//     load.
type loadCall struct {
	requester uint64 // LinearGet.LoadID of the caller that runs the loader
	id        uint64 // id identifies both the load and the write that stores its value.
	// deadline is when the load may be delegated to another caller. Keepalives
	// extend it.
	deadline time.Duration
	done     chan struct{}     // closed once response is set
	response protocol.Response // result, or ResponseRetry if the load was abandoned
	finished bool              // whether done is closed; guarded by shard.mu

	start       time.Duration
	batched     bool // whether the key may share a loader call with other keys
	duringClear bool // whether the load began during a Clear of its cache
	// older is an earlier load of the key for which a loader could not wait. It
	// remains valid for as long as this load does.
	older *loadCall
}

// validLoad returns the load of a key with the given ID, or nil if the load has
// been invalidated. sh.mu must be held.
func (sh *shard) validLoad(n protocol.CacheKey, id uint64) *loadCall {
	f := sh.loadsByKey[n]
	for f != nil && f.id != id {
		f = f.older
	}
	return f
}

// beginLoad registers a load for the sender of q. older is the key's current load
// if it must remain valid. sh.mu must be held.
func (l *Caches) beginLoad(sh *shard, q *protocol.LinearGet, older *loadCall) *loadCall {
	overlaps := 0
	for f := older; f != nil; f = f.older {
		overlaps++
	}
	f := &loadCall{
		requester: q.LoadID, id: newID(), done: make(chan struct{}), start: l.Clock.Elapsed(), older: older,
		batched:     q.Batched && overlaps < load.MaxOverlappingBatches,
		duringClear: l.Usage(q.Cache).clears.inProgress(l.Clock.Elapsed()),
	}
	if sh.loadsByKey == nil {
		sh.loadsByKey, sh.loadsByID = make(map[protocol.CacheKey]*loadCall), make(map[uint64]*loadCall)
	}
	sh.loadsByKey[q.CacheKey], sh.loadsByID[f.id] = f, f
	return f
}

// mustNotServe reports whether the sender of q needs a load of its own. Waiting for
// a batch could deadlock; see load/nested.go.
func (f *loadCall) mustNotServe(q *protocol.LinearGet, now time.Duration) bool {
	return q.Nested && f.requester != q.LoadID && now-f.start >= q.WaitLimit && f.batched && !f.finished
}

// delegationTimeout is how long the primary waits for a keepalive from the
// caller that it chose to run a load. After that, it chooses another caller.
// Keepalives can be missing because the chosen caller never received the
// primary's response, or has already returned.
const delegationTimeout = 4 * callTimeout

// finish delivers a response to the callers waiting for the load. Only the
// first call has an effect. The shard's mu must be held.
func (f *loadCall) finish(a protocol.Response) {
	if !f.finished {
		f.finished, f.response = true, a
		close(f.done)
	}
}

// abandon makes the callers waiting for the load retry. The shard's mu must be
// held.
func (f *loadCall) abandon() { f.finish(protocol.Response{Kind: protocol.ResponseRetry}) }

// isStale reports whether the load has timed out or been abandoned. The shard's
// mu must be held.
func (f *loadCall) isStale(now time.Duration) bool {
	return now >= f.deadline || f.finished && f.response.Kind == protocol.ResponseRetry
}

// serveRead handles a read request. If the key is missing and the requester has a
// loader, the primary either delegates the load to the requester or waits for
// the load in flight.
func (l *Caches) serveRead(ctx context.Context, q *protocol.LinearGet) protocol.Response {
	shardID := shardOf(q.CacheKey)
	sh := &l.shards[shardID]
	if q.Keepalive {
		return l.renewLoad(sh, q)
	}
	if e, ok := l.readLocal(sh, q); ok {
		return readResponse(q.Epoch, e, l.Clock.Elapsed())
	}
	for {
		sh.mu.Lock()
		_, ok := l.canActAsPrimary(sh, shardID, q.Epoch)
		switch {
		case !ok && !q.PrimaryOnly && sh.epoch == q.Epoch && sh.servesReads():
			sh.mu.Unlock()
			return protocol.Response{Kind: protocol.ResponseNeedPrimary, Epoch: q.Epoch}
		case !ok:
			defer sh.mu.Unlock()
			return l.redirectOrFail(sh, shardID, q.Epoch)
		}
		now := l.Clock.Elapsed()
		e := sh.entries[q.CacheKey]
		if e != nil && e.pending() && e.Stamp == q.Stamp {
			sh.mu.Unlock()
			return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}
		}
		if e != nil && e.pending() && e.decidedHere {
			e = e.previous // Use the previous entry until the new one is committed.
		}
		if e != nil && (e.pending() || e.expired(now)) {
			sh.mu.Unlock()
			if a, committed := l.awaitCommitted(ctx, sh, shardID, q); !committed {
				return a
			}
			continue
		}
		if e = visible(e); e != nil {
			sh.mu.Unlock()
			return entryResponse(q.Epoch, e, now)
		}
		if q.LoadID == 0 {
			sh.mu.Unlock()
			return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: q.Epoch}
		}
		// Keep waiting for the same load even if the key has been written
		// since, because the read started before that write.
		f := sh.loadsByID[q.AwaitedLoad]
		if f == nil || f.isStale(now) || f.mustNotServe(q, now) {
			f = sh.loadsByKey[q.CacheKey]
		}
		if f == nil || f.isStale(now) {
			if f != nil {
				f.abandon()
			}
			f = l.beginLoad(sh, q, nil)
		} else if f.mustNotServe(q, now) {
			f = l.beginLoad(sh, q, f)
		}
		// This requester is the caller chosen to run the load. If it was chosen
		// on an earlier request, the response to that request was lost, so send
		// the response again.
		if f.requester == q.LoadID {
			f.deadline = now + delegationTimeout
			sh.scheduleSweep(f.deadline)
			sh.mu.Unlock()
			a := protocol.Response{Kind: protocol.ResponseLoad, Epoch: q.Epoch, Entry: protocol.LinearEntry{OpID: f.id}}
			if f.batched {
				a.Kind = protocol.ResponseLoadInBatch
			}
			return a
		}
		sh.mu.Unlock()
		return awaitLoad(ctx, f, q.Epoch)
	}
}

// renewLoad handles a keepalive by extending the load's deadline. It returns
// ResponseAbsent if a write has invalidated the load.
func (l *Caches) renewLoad(sh *shard, q *protocol.LinearGet) protocol.Response {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if f := sh.loadsByID[q.LoadID]; f != nil && !f.finished {
		f.deadline = l.Clock.Elapsed() + delegationTimeout
		if sh.validLoad(q.CacheKey, f.id) == nil {
			return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: q.Epoch}
		}
	}
	return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}
}

// readResponse is like entryResponse, but returns ResponseAbsent for a
// tombstone.
func readResponse(epoch uint64, e *entry, now time.Duration) protocol.Response {
	if visible(e) == nil {
		return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: epoch}
	}
	return entryResponse(epoch, e, now)
}

func entryResponse(epoch uint64, e *entry, now time.Duration) protocol.Response {
	return protocol.Response{Kind: protocol.ResponseEntry, Epoch: epoch, Entry: e.toWire(now)}
}

// awaitLoad waits up to progressInterval for a load to finish. It returns the
// load's result, or ResponseLoading if the load is still running.
func awaitLoad(ctx context.Context, f *loadCall, epoch uint64) protocol.Response {
	timer := time.NewTimer(progressInterval)
	defer timer.Stop()
	select {
	case <-f.done:
		a := f.response
		a.Epoch = epoch
		return a
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Response{Kind: protocol.ResponseLoading, Epoch: epoch, Entry: protocol.LinearEntry{OpID: f.id}}
}

// awaitCommitted brings a key to a committed state. It commits an entry that an
// earlier primary left pending, or deletes an entry that has expired. If that
// does not succeed within progressInterval, it returns false and the response
// to send to the requester.
func (l *Caches) awaitCommitted(
	ctx context.Context, sh *shard, shardID int, q *protocol.LinearGet,
) (protocol.Response, bool) {
	// Copy the fields, because the caller may modify q while the goroutine is
	// running.
	result, name, epoch := make(chan error, 1), q.CacheKey, q.Epoch
	if !l.Go(func(ctx context.Context) {
		// Do not queue for the key lock indefinitely. The requester will retry.
		lockCtx, cancel := context.WithTimeout(ctx, progressInterval)
		unlock, err := sh.lockKey(lockCtx, name)
		cancel()
		if err == nil {
			_, err = l.committedEntry(ctx, sh, shardID, name, epoch)
			unlock()
		}
		result <- err
	}) {
		return protocol.Response{Kind: protocol.ResponseFailed, Epoch: q.Epoch, Err: protocol.ErrClosed}, false
	}
	timer := time.NewTimer(progressInterval)
	defer timer.Stop()
	select {
	case err := <-result:
		return l.redirect(), err == nil
	case <-timer.C:
	case <-ctx.Done():
	}
	return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}, false
}

// finishLoad delivers the result of a load to the callers waiting for it. It
// does nothing if q is an ordinary write.
func (l *Caches) finishLoad(sh *shard, q *protocol.LinearWrite, e *entry, err error) {
	if q.LoadID == 0 {
		return
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	f := sh.loadsByID[q.LoadID]
	if f == nil {
		return
	}
	if sh.loadsByKey[q.CacheKey] == f {
		delete(sh.loadsByKey, q.CacheKey)
	}
	// Keep the result long enough for every waiting caller to poll again.
	f.deadline = l.Clock.Elapsed() + 2*callTimeout
	sh.scheduleSweep(f.deadline)
	interrupted := errors.Is(err, protocol.ErrClosed) || errors.Is(err, protocol.ErrUnavailable)
	if errors.Is(err, errNotPrimary) || interrupted && !errors.Is(err, protocol.ErrLoad) {
		// The primary has changed or the loading node cannot continue. Another
		// caller may still be able to load the key.
		f.abandon()
	} else if f.duringClear && q.Flags&protocol.FlagDerived != 0 && q.LoadErr == nil {
		f.finish(protocol.Response{Kind: protocol.ResponseEntry, Entry: q.LinearEntry}) // keeps FlagDerived
	} else if err != nil {
		f.finish(protocol.Response{Kind: protocol.ResponseFailed, Err: err})
	} else {
		f.finish(entryResponse(0, e, l.Clock.Elapsed()))
	}
}

// absentEntry is the tombstone that readLocal returns for a key with no entry.
var absentEntry = &entry{LinearEntry: protocol.LinearEntry{Flags: protocol.FlagTombstone}}

// readLocal returns the local entry for a key, and reports whether this member
// may serve the read from that entry. It reports a key as absent only if the
// requester has no loader.
//
// The request may be from a different epoch than the shard, as long as both
// have the same group generation. This is safe because writes keep reaching the
// owners in the shard's epoch until this member has adopted a later epoch or
// lost its lease. Reads therefore do not block while a new epoch propagates.
func (l *Caches) readLocal(sh *shard, q *protocol.LinearGet) (*entry, bool) {
	now := l.Clock.Elapsed()
	if !l.Group.HasLeaseAt(now) {
		return nil, false
	}
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	if !sh.servesReads() || sh.epoch != q.Epoch && sh.generation != q.Generation {
		return nil, false
	}
	e := sh.entries[q.CacheKey]
	if e == nil && !sh.incomplete {
		e = absentEntry
	}
	if e == nil || q.LoadID != 0 && e.Flags&protocol.FlagTombstone != 0 || e.pending() || e.expired(now) {
		return nil, false
	}
	e.slot.markRead()
	return e, true
}

// servesReads reports whether this member owns the shard and has synced it.
// sh.mu must be held.
func (sh *shard) servesReads() bool { return sh.owned && sh.synced }
