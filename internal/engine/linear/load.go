package linear

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A flight is the load of a key that has no value. One of those that ask for the key makes the value, and
// the others wait for it.
//
// The primary gives the id. With the asker's: 1. A call asks twice, and loads. 2. The key is deleted, which ends the flight.
// 3. The first question arrives and begins another flight, which would take the old value.
type loadCall struct {
	requester uint64            // Find.Load of the call that makes the value
	id        uint64            // of the load, and of the operation that stores the value
	deadline  time.Duration     // then another member loads, unless the one that does says before that the load still runs
	done      chan struct{}     // closed when the rest is known
	response  protocol.Response // AnswerWorks: nobody makes the value any more
	finished  bool              // ended is closed; guarded by shard.mu
}

// lentTime is for how long others wait for a load of which they hear nothing: the answer that left it to a member may
// be lost, or the member's caller gone.
const delegationTimeout = 4 * callTimeout

// end gives those that wait an answer. The caller holds the shard's mu.
func (f *loadCall) finish(a protocol.Response) {
	if !f.finished {
		f.finished, f.response = true, a
		close(f.done)
	}
}

// giveUp has those that wait ask again. The caller holds the shard's mu.
func (f *loadCall) abandon() { f.finish(protocol.Response{Kind: protocol.ResponseRetry}) }

// isOver reports whether it is of no use any more to wait for a flight. The caller holds the shard's mu.
func (f *loadCall) isStale(now time.Duration) bool {
	return now >= f.deadline || f.finished && f.response.Kind == protocol.ResponseRetry
}

// find answers a member that asks for a key.
func (l *Caches) find(ctx context.Context, q *protocol.LinearGet) protocol.Response {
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
			e = e.previous // until all have the new one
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
		f := sh.loadsByID[q.AwaitedLoad] // also if the key was written since: the asker began before that
		if f == nil || f.isStale(now) {
			f = sh.loadsByKey[q.CacheKey]
		}
		if f == nil || f.isStale(now) {
			if f != nil {
				f.abandon()
			}
			f = &loadCall{requester: q.LoadID, id: newID(), done: make(chan struct{})}
			if sh.loadsByKey == nil {
				sh.loadsByKey, sh.loadsByID = make(map[protocol.CacheKey]*loadCall), make(map[uint64]*loadCall)
			}
			sh.loadsByKey[q.CacheKey], sh.loadsByID[f.id] = f, f
		}
		if f.requester == q.LoadID { // which did not hear of it before, if it was told
			f.deadline = now + delegationTimeout
			sh.scheduleSweep(f.deadline)
			sh.mu.Unlock()
			return protocol.Response{Kind: protocol.ResponseLoad, Epoch: q.Epoch, Entry: protocol.LinearEntry{OpID: f.id}}
		}
		sh.mu.Unlock()
		return awaitLoad(ctx, f, q.Epoch)
	}
}

// goesOn notes that a load still runs. It answers AnswerAbsent if a write has
// invalidated the load.
func (l *Caches) renewLoad(sh *shard, q *protocol.LinearGet) protocol.Response {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if f := sh.loadsByID[q.LoadID]; f != nil && !f.finished {
		f.deadline = l.Clock.Elapsed() + delegationTimeout
		if sh.loadsByKey[q.CacheKey] != f {
			return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: q.Epoch}
		}
	}
	return protocol.Response{Kind: protocol.ResponseRetry, Epoch: q.Epoch}
}

// heldAnswer is cellAnswer for what may be that the key was deleted.
func readResponse(epoch uint64, e *entry, now time.Duration) protocol.Response {
	if visible(e) == nil {
		return protocol.Response{Kind: protocol.ResponseAbsent, Epoch: epoch}
	}
	return entryResponse(epoch, e, now)
}

func entryResponse(epoch uint64, e *entry, now time.Duration) protocol.Response {
	return protocol.Response{Kind: protocol.ResponseEntry, Epoch: epoch, Entry: e.toWire(now)}
}

// awaitLoad waits for a load for a moment.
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

// awaitSettled has a key settled that may have been written by a primary before this one, or has expired.
func (l *Caches) awaitCommitted(ctx context.Context, sh *shard, shardID int, q *protocol.LinearGet) (protocol.Response, bool) {
	result, name, epoch := make(chan error, 1), q.CacheKey, q.Epoch // the asker may go on, and change q
	if !l.Go(func(ctx context.Context) {
		lockCtx, cancel := context.WithTimeout(ctx, progressInterval) // the asker comes again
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

// endLoad answers those that wait for a load that has become something.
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
	f.deadline = l.Clock.Elapsed() + 2*callTimeout // by then all that wait have asked again
	sh.scheduleSweep(f.deadline)
	if errors.Is(err, errNotPrimary) || (errors.Is(err, protocol.ErrClosed) || errors.Is(err, protocol.ErrUnavailable)) && !errors.Is(err, protocol.ErrLoad) {
		f.abandon() // another primary decides; or its cache was closed here, and others have one
	} else if err != nil {
		f.finish(protocol.Response{Kind: protocol.ResponseFailed, Err: err})
	} else {
		f.finish(entryResponse(0, e, l.Clock.Elapsed()))
	}
}

// absent stands for a key of which nothing is held.
var absentEntry = &entry{LinearEntry: protocol.LinearEntry{Flags: protocol.FlagTombstone}}

// read returns what this member holds of a key, if it may answer by it. That there is nothing is an answer for one that
// would not load it.
//
// For a caller's read the asker's epoch does not matter: the one by which the shard goes here is not closed before this
// member has left it or lost its lease. So reads do not wait while members hear of an epoch one after the other.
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
	return e, true
}

// answers reports whether this member is an owner of a shard that has all of it. The caller holds mu.
func (sh *shard) servesReads() bool { return sh.owned && sh.synced }
