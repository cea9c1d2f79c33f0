package linear

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

const sweepInterval = 100 * time.Millisecond

// runSweeper performs periodic maintenance until ctx is done. It deletes
// expired entries, trims the history, resolves entries that have been pending
// for too long, and shares memory with the Available caches.
func (l *Caches) runSweeper(ctx context.Context) {
	ticker := time.NewTicker(sweepInterval)
	defer ticker.Stop()
	reported := int64(0) // bytes reported to OnUsageChange so far
	defer func() { l.OnUsageChange(-reported) }()
	evictions, _ := l.AvailableEvictions()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		count, size := l.AvailableEvictions()
		l.yieldMemory((count - evictions) * size)
		evictions = count
		l.evictFor("", 0) // Transfers and SetMaxBytes can exceed the capacity.
		l.trimHistory()
		if now := l.Bytes(); now != reported {
			l.OnUsageChange(now - reported)
			reported = now
			// Skip the evictions that the report itself has caused. Otherwise
			// linearizable caches could never take memory from idle Available
			// caches.
			evictions, _ = l.AvailableEvictions()
		}
		now := l.Clock.Elapsed()
		if !l.nextSweep.resetIfDue(now) {
			continue
		}
		for shardID := range l.shards {
			if sh := &l.shards[shardID]; sh.sweepDue(now) {
				l.sweep(ctx, sh, shardID)
			}
		}
	}
}

// sweepDue reports whether the shard should be swept now. If the shard's
// deadline is still in the future, sweepDue adds it to sh.nextSweep again. This
// is necessary because [earliestDeadline.resetIfDue] has cleared the deadlines
// of all shards.
func (sh *shard) sweepDue(now time.Duration) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	if sh.sweepAt > now {
		sh.nextSweep.add(sh.sweepAt)
	}
	return sh.sweepAt != 0 && now >= sh.sweepAt
}

// An earliestDeadline atomically tracks the minimum of a set of deadlines. The
// zero value has no deadline.
type earliestDeadline struct{ at atomic.Int64 }

func (e *earliestDeadline) add(at time.Duration) {
	for {
		old := e.at.Load()
		if old != 0 && old <= int64(at) || e.at.CompareAndSwap(old, int64(at)) {
			return
		}
	}
}

// resetIfDue reports whether the earliest deadline has passed, and if so clears
// all deadlines.
func (e *earliestDeadline) resetIfDue(now time.Duration) bool {
	at := e.at.Load()
	if at == 0 || at > int64(now) {
		return false
	}
	// A deadline that is added concurrently may be erased here, but sweepDue
	// runs afterwards and adds it again.
	e.at.Store(0)
	return true
}

// sweep removes a shard's overdue tombstones and old loads, and starts resolving
// its expired and long-pending entries.
func (l *Caches) sweep(ctx context.Context, sh *shard, shardID int) {
	now := l.Clock.Elapsed()
	p := l.placement.Load()
	var unresolved []*entry
	sh.mu.Lock()
	sh.sweepAt = 0
	for _, e := range sh.entries {
		if e.pending() && now >= e.storedAt+callTimeout || !e.pending() && e.expired(now) {
			unresolved = append(unresolved, e)
		}
		sh.scheduleEntry(e)
	}
	overdue := sh.overdueTombstones
	sh.overdueTombstones = nil
	for _, e := range overdue {
		l.removeTombstone(sh, e)
	}
	for id, f := range sh.loadsByID {
		if now >= f.deadline {
			f.abandon()
			delete(sh.loadsByID, id)
		} else {
			sh.scheduleSweep(f.deadline)
		}
	}
	for n, f := range sh.loadsByKey {
		if now >= f.deadline {
			delete(sh.loadsByKey, n)
		}
	}
	if len(unresolved) > 0 {
		sh.scheduleSweep(now + callTimeout)
	}
	sh.mu.Unlock()
	for _, e := range unresolved {
		l.Go(func(ctx context.Context) { l.resolve(ctx, sh, shardID, p, e) })
	}
}

// resolve queries the primary to determine the outcome of a pending or expired
// entry. If the primary does not have the entry, then it was either evicted or
// never acknowledged.
//
// Only a response from the current epoch is used. A primary that is still in an
// earlier epoch may yet accept the entry.
func (l *Caches) resolve(ctx context.Context, sh *shard, shardID int, p *placement, e *entry) {
	if p == nil {
		return
	}
	m, ok := p.primary(shardID)
	if !ok {
		return
	}
	if m.Incarnation == l.Incarnation {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		unlock, err := sh.lockKey(ctx, e.CacheKey)
		cancel()
		if err == nil {
			defer unlock()
			_, _ = l.committedEntry(l.Ctx, sh, shardID, e.CacheKey, p.epochNumber())
		}
		return
	}
	q := protocol.LinearGet{CacheKey: e.CacheKey, Epoch: p.epochNumber(), PrimaryOnly: true, Stamp: e.Stamp}
	a, err := l.callForResponse(ctx, m, protocol.OpLinearGet, q.Append(nil))
	if err != nil || a.Kind != protocol.ResponseEntry && a.Kind != protocol.ResponseAbsent {
		return // the next sweep retries
	}
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if sh.entries[e.CacheKey] != e || sh.epoch != p.epochNumber() || !e.pending() {
		return
	}
	if a.Kind == protocol.ResponseEntry && a.Entry.Stamp == e.Stamp {
		l.markCommitted(sh, e.CacheKey, e.Stamp)
		return
	}
	primaryEntry := fromWire(a.Entry, l.Clock.Elapsed())
	if e.evictable() || primaryEntry.evictable() {
		l.evict(sh, e)
	} else {
		l.drop(sh, e)
	}
	if a.Kind == protocol.ResponseAbsent && !sh.synced {
		// A transfer page may yet contain an older value of the key.
		primaryEntry.CacheKey, primaryEntry.Stamp = e.CacheKey, e.Stamp
		primaryEntry.Flags = e.Flags&protocol.FlagRestored | protocol.FlagTombstone
		l.put(sh, primaryEntry)
	}
	// Do not store the primary's entry if it is evictable. Since the response
	// was sent, the primary may have evicted the entry and a Clear may have
	// run. Storing the entry would then bring back a cleared value.
	if a.Kind == protocol.ResponseEntry && !primaryEntry.evictable() {
		l.put(sh, primaryEntry)
	}
}
