package linear

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

// A shard is what this member holds of one.
type shard struct {
	mu sync.RWMutex // guards all below. It is held for a moment, and no other lock is taken under it

	epoch      uint64 // by which the member goes here
	generation uint64
	owned      bool // by that epoch

	entries          map[protocol.CacheKey]*entry
	incomplete       bool                   // something may be missing that others have, since it was evicted here or where a copy is from
	evictedWatermark protocol.LinearVersion // the latest that was evicted here
	since            uint64                 // from which epoch on all writes have come here; 0: it is not held
	synced           bool                   // those before are here as well
	unavailable      bool                   // they are not, and the members that have them may live and do not answer
	unresponsive     []string               // those members, as far as they are known

	orphaned   map[protocol.CacheKey]*entry // what was held until the epoch until, for those that lack it
	orphanedAt uint64                       // 0: nothing is kept. That a shard was empty is kept, too

	maxVersionTime uint64 // the greatest version's time so far
	operations
	loadsByKey map[protocol.CacheKey]*loadCall // loads of keys that have no value, where this member is the primary
	loadsByID  map[uint64]*loadCall            // the same by number, with those of keys that were written since
	keyLocks   map[protocol.CacheKey]*keyLock
	sweepAt    time.Duration     // when something is to be looked at; 0: nothing is
	nextSweep  *earliestDeadline // of all shards
}

// A cell is what is held of a key. It is immutable.
type entry struct {
	protocol.LinearEntry
	expires  time.Duration // on this node's clock; 0: never
	storedAt time.Duration // when it came

	// before is what there was before a cell that is pending here, where this member decided it: what
	// there is until all have the new one. Nil: nothing.
	previous    *entry
	decidedHere bool
	final       bool // it cannot be undone
}

func (e *entry) pending() bool { return e.Flags&protocol.FlagPending != 0 }

func (e *entry) evictable() bool { return e.Flags&protocol.FlagEvictable != 0 }

func (e *entry) expired(now time.Duration) bool { return e.expires != 0 && now >= e.expires }

// cellBytes is about what a cell takes beside key and value.
const entryOverhead = 250

func (e *entry) size() int64 { return int64(entryOverhead + len(e.Key) + len(e.Value)) }

// epochIn returns the epoch by which the member goes here; 0: it is of another generation. The caller holds mu.
func (sh *shard) epochIn(generation uint64) uint64 {
	if sh.generation != generation {
		return 0
	}
	return sh.epoch
}

// put puts a cell in the place of what is held of its key, unless that is later. If a later one may have been evicted
// here, this one counts as evicted, too. The caller holds mu.
func (l *Caches) put(sh *shard, e *entry) {
	sh.recordOp(e.OpID, opRecord{v: e.Stamp.Version, committed: !e.pending(), at: e.storedAt})
	old := sh.entries[e.CacheKey]
	if old != nil && e.Stamp.Compare(old.Stamp) <= 0 || old == nil && e.evictable() && e.Stamp.Compare(sh.evictedWatermark) <= 0 {
		return
	}
	if old != nil && old.pending() && e.impliesCommitOf(old) {
		sh.recordOp(old.OpID, opRecord{v: old.Stamp.Version, committed: true, at: e.storedAt})
	}
	if sh.entries == nil {
		sh.entries = make(map[protocol.CacheKey]*entry)
	}
	sh.entries[e.CacheKey] = e
	sh.maxVersionTime = max(sh.maxVersionTime, e.Stamp.Version.Time)
	l.addUsage(e, 1)
	if old != nil {
		l.addUsage(old, -1)
	}
	sh.scheduleEntry(e)
	l.OnInvalidate(e.CacheKey)
}

// plan has the sweeper look at a cell when its time comes.
func (sh *shard) scheduleEntry(e *entry) {
	due := e.expires
	switch {
	case e.pending():
		due = e.storedAt + callTimeout
	case !e.IsValue() && e.Flags&protocol.FlagNegative == 0:
		due = e.storedAt + tombstoneTTL
	}
	if due != 0 {
		sh.scheduleSweep(due)
	}
}

// wake has the sweeper look at the shard at a time. The caller holds mu.
func (sh *shard) scheduleSweep(due time.Duration) {
	if sh.sweepAt == 0 || due < sh.sweepAt {
		sh.sweepAt = due
		sh.nextSweep.add(due)
	}
}

// knows reports whether anything is held of a key, if only that it was deleted.
func (sh *shard) hasEntry(n protocol.CacheKey) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return sh.entries[n] != nil
}

// evict drops a cell of which others may have a copy. The caller holds mu.
func (l *Caches) evict(sh *shard, e *entry) {
	sh.incomplete = true
	if e.Stamp.Compare(sh.evictedWatermark) > 0 {
		sh.evictedWatermark = e.Stamp
	}
	l.drop(sh, e)
	l.OnInvalidate(e.CacheKey) // a Clear would not find its near copy
}

// drop removes a cell. The caller holds mu.
func (l *Caches) drop(sh *shard, e *entry) {
	if sh.entries[e.CacheKey] == e {
		delete(sh.entries, e.CacheKey)
		l.addUsage(e, -1)
	}
}

// settle notes that all that hold a key have a cell. The caller holds mu.
func (sh *shard) markCommitted(n protocol.CacheKey, s protocol.LinearVersion) {
	e := sh.entries[n]
	if e == nil || e.Stamp != s || !e.pending() {
		return
	}
	committed := *e
	committed.Flags &^= protocol.FlagPending
	committed.previous, committed.decidedHere = nil, false
	sh.entries[n] = &committed
	sh.scheduleEntry(&committed)
	sh.recordOp(e.OpID, opRecord{v: s.Version, committed: true, at: e.storedAt})
}

// A turn lets one at a time decide what becomes of a key.
type keyLock struct {
	token chan struct{} // holds a token when no goroutine has it
	refs  int           // guarded by shard.mu
}

// enter waits for the turn of a key. leave gives it to the next.
func (sh *shard) lockKey(ctx context.Context, n protocol.CacheKey) (unlock func(), err error) {
	sh.mu.Lock()
	t := sh.refKeyLock(n)
	sh.mu.Unlock()
	select {
	case <-t.token:
		return func() { sh.unlockKey(n, t) }, nil
	case <-ctx.Done():
		sh.unrefKeyLock(n, t)
		return nil, ctx.Err()
	}
}

// queue notes that one more goroutine wants the turn of a key. The caller holds mu.
func (sh *shard) refKeyLock(n protocol.CacheKey) *keyLock {
	t := sh.keyLocks[n]
	if t == nil {
		if sh.keyLocks == nil {
			sh.keyLocks = make(map[protocol.CacheKey]*keyLock)
		}
		t = &keyLock{token: make(chan struct{}, 1)}
		t.token <- struct{}{}
		sh.keyLocks[n] = t
	}
	t.refs++
	return t
}

func (sh *shard) unrefKeyLock(n protocol.CacheKey, t *keyLock) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if t.refs--; t.refs == 0 {
		delete(sh.keyLocks, n)
	}
}

// pass gives the turn of a key to the next.
func (sh *shard) unlockKey(n protocol.CacheKey, t *keyLock) {
	t.token <- struct{}{}
	sh.unrefKeyLock(n, t)
}
