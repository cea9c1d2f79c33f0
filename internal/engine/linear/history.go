package linear

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/version"
)

// Approximate memory used by one operation record and by one failed attempt, in
// bytes.
const (
	recordBytes  = 144
	attemptBytes = 320
)

// A history tracks the state that a member keeps about finished writes:
// operation records, failed attempts and committed tombstones. That state only
// protects against delayed and repeated messages. It is charged to the node
// rather than to a cache, so it never causes ErrFull.
//
// Items are removed when they reach their TTL, or earlier if memory is short.
// Removing an item is safe at any time, because it raises a watermark of the
// shard, and messages below the watermark are rejected. See
// [operations.mayHaveForgotten] and [shard.mayHaveRemoved].
type history struct {
	operations, tombstones historyQueue
}

func (h *history) bytes() int64 { return h.operations.bytes.Load() + h.tombstones.bytes.Load() }

// A historyItem refers to either an operation or a tombstone of a shard.
type historyItem struct {
	shard     *shard
	op        uint64
	tombstone *entry
	expires   time.Duration
	bytes     int64
}

// A historyQueue holds history items, oldest first.
type historyQueue struct {
	bytes atomic.Int64 // total size of the items

	mu    sync.Mutex // may be acquired while a shard's mu is held
	items []historyItem
}

func (q *historyQueue) push(item historyItem) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.items = append(q.items, item)
	q.bytes.Add(item.bytes)
}

// pop removes and returns the oldest item if that item has expired or the queue
// uses more than limit bytes.
func (q *historyQueue) pop(now time.Duration, limit int64) (item historyItem, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.items) == 0 || now < q.items[0].expires && q.bytes.Load() <= limit {
		return item, false
	}
	item, q.items[0] = q.items[0], historyItem{}
	if q.items = q.items[1:]; len(q.items) == 0 {
		q.items = nil
	}
	q.bytes.Add(-item.bytes)
	return item, true
}

// historyLimit returns the number of bytes that the history may use. This is
// the memory that entries leave free, but at least 1/16 and at most half of the
// capacity.
func (l *Caches) historyLimit() int64 {
	capacity := l.Capacity()
	return min(max(capacity-l.bytes.Load()-l.AvailableBytes(), capacity/16), capacity/2)
}

// trimHistory removes the history items that have expired or exceed the memory
// limit. Operations get most of the memory, because a missing operation can
// fail a retry, whereas a missing tombstone only causes a message to be resent.
// No shard's mu may be held.
func (l *Caches) trimHistory() {
	now, limit := l.Clock.Elapsed(), l.historyLimit()
	l.trimQueue(&l.history.tombstones, now, limit/4)
	l.trimQueue(&l.history.operations, now, limit-limit/4)
}

func (l *Caches) trimQueue(q *historyQueue, now time.Duration, limit int64) {
	for item, ok := q.pop(now, limit); ok; item, ok = q.pop(now, limit) {
		sh := item.shard
		sh.mu.Lock()
		if item.tombstone != nil {
			l.removeTombstone(sh, item.tombstone)
		} else {
			sh.forgetOp(item.op)
		}
		sh.mu.Unlock()
	}
}

// removeTombstone removes a committed tombstone. If the shard is still syncing,
// the removal is left to a later sweep, because a transfer page may yet contain
// the deleted value. sh.mu must be held.
func (l *Caches) removeTombstone(sh *shard, e *entry) {
	if sh.synced || sh.entries[e.CacheKey] != e {
		l.drop(sh, e)
		return
	}
	sh.overdueTombstones = append(sh.overdueTombstones, e)
	sh.scheduleSweep(l.Clock.Elapsed() + callTimeout)
}

// mayHaveRemoved reports whether the shard has removed an entry that was created
// after the primary sent a request with the given horizon. For a key without an
// entry, such a request must be rejected, which prevents this race:
//
//  1. The primary sends a value twice, and the first request is delayed.
//  2. The key is deleted, and this member removes the tombstone.
//  3. The first request arrives and is stored as pending.
//  4. This member becomes the primary and commits the deleted value.
//
// If the removed entry belonged to another key, the primary is still waiting,
// and resends the request with a higher horizon. sh.mu must be held.
func (sh *shard) mayHaveRemoved(horizon version.Version) bool {
	return horizon.Compare(sh.removedWatermark) < 0
}
