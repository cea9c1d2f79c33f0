package linear

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
)

// A shard holds this member's entries and replication state for one partition
// of the key space.
type shard struct {
	// mu guards all fields below. It is held only briefly, and never
	// together with another shard's mu.
	mu sync.RWMutex

	epoch      uint64 // latest epoch applied to this shard
	generation uint64
	founded    uint32 // see protocol.Group.Founded
	owned      bool   // whether this member is an owner in the applied epoch

	entries map[protocol.CacheKey]*entry
	// incomplete is true if entries of the shard have been evicted, either by
	// this member or by the member from which it copied the shard. A key that
	// is missing here may then still exist on other replicas.
	incomplete bool
	// evictedWatermark is the highest version evicted from this shard.
	evictedWatermark protocol.LinearVersion
	// removedWatermark is the highest version that was removed from this shard
	// without being replaced.
	removedWatermark version.Version
	// overdueTombstones are removed as soon as the shard is synced.
	overdueTombstones []*entry
	// since is the epoch in which this member began to store the shard, or 0 if
	// it does not store the shard. The member has received all writes from that
	// epoch on.
	since uint64
	// synced is true if this member also has all writes that were made before
	// it began to store the shard.
	synced bool
	// unavailable is true if the shard cannot be synced because the members
	// that have it are unresponsive but possibly alive.
	unavailable bool
	// unresponsive names the members that make the shard unavailable, if they
	// are known.
	unresponsive []string

	// orphaned holds the entries that this member had when it lost the shard.
	// They are kept for transfer to the new owners.
	orphaned map[protocol.CacheKey]*entry
	// orphanedAt is the epoch in which this member lost the shard, or 0 if no
	// orphaned copy is kept. It is set even if the shard was empty.
	orphanedAt uint64
	// fragment holds the entries that this member had when it lost the shard before it was
	// synced, and fragmentAt is the last epoch in which that happened. See orphan.go.
	fragment   map[protocol.CacheKey]*entry
	fragmentAt uint64

	maxVersionTime uint64 // highest version timestamp seen in this shard
	operations
	// loadsByKey holds the valid loads in flight. Only the primary tracks
	// loads.
	loadsByKey map[protocol.CacheKey]*loadCall
	// loadsByID holds all recent loads, including those invalidated by a write.
	loadsByID map[uint64]*loadCall
	keyLocks  map[protocol.CacheKey]*keyLock
	sweepAt   time.Duration     // time of the next sweep, or 0 if none is scheduled
	nextSweep *earliestDeadline // earliest sweep deadline, shared by all shards
	history   *history          // shared by all shards
}

// An entry is the stored state of a key. It is immutable once stored.
type entry struct {
	protocol.LinearEntry
	expires  time.Duration // expiry time on the local clock, or 0 for no expiry
	storedAt time.Duration // local time at which the entry was received
	slot     *slot         // position in the eviction order, or nil if not evictable

	// previous is the entry that this pending entry replaces, or nil if the key
	// was absent. It is set only on the primary that created the pending entry.
	// That primary serves reads from the previous entry until the pending entry
	// is committed.
	previous *entry
	// decidedHere is true for a pending entry that this member created as
	// primary.
	decidedHere bool
	final       bool // whether the entry can no longer be rolled back
	touched     bool // whether a pending entry has the value of previous
}

func (e *entry) pending() bool { return e.Flags&protocol.FlagPending != 0 }

func (e *entry) evictable() bool { return e.Flags&protocol.FlagEvictable != 0 }

// deleted reports whether e is a committed tombstone.
func (e *entry) deleted() bool { return !e.pending() && e.Flags&protocol.FlagTombstone != 0 }

func (e *entry) expired(now time.Duration) bool { return e.expires != 0 && now >= e.expires }

// entryOverhead is the approximate memory used by an entry in addition to its
// key and value, in bytes.
const entryOverhead = 250

func (e *entry) size() int64 {
	size := int64(entryOverhead + len(e.Key) + len(e.Value) + len(e.Extensions))
	if e.evictable() {
		size += slotOverhead
	}
	return size
}

// epochIn returns the shard's epoch, or 0 if the shard belongs to a different
// generation. sh.mu must be held.
func (sh *shard) epochIn(generation uint64) uint64 {
	if sh.generation != generation {
		return 0
	}
	return sh.epoch
}

// put stores e unless the key already has the same or a newer version. It also
// discards an evictable e if a newer version of the key may have been evicted,
// as if e had been evicted too. sh.mu must be held.
func (l *Caches) put(sh *shard, e *entry) {
	sh.recordOp(e.OpID, opRecord{v: e.outcome(), committed: !e.pending(), at: e.storedAt})
	old := sh.entries[e.CacheKey]
	if old != nil && e.Stamp.Compare(old.Stamp) <= 0 ||
		old == nil && e.evictable() && e.Stamp.Compare(sh.evictedWatermark) <= 0 {
		return
	}
	if old != nil && old.pending() && e.impliesCommitOf(old) {
		sh.recordOp(old.OpID, opRecord{v: old.outcome(), committed: true, at: e.storedAt})
	}
	if sh.entries == nil {
		sh.entries = make(map[protocol.CacheKey]*entry)
	}
	sh.maxVersionTime = max(sh.maxVersionTime, e.Stamp.Version.Timestamp())
	l.replace(sh, old, e)
	l.OnInvalidate(e.CacheKey)
}

// replace stores e in place of the key's old entry, which may be nil. It updates
// the usage counters, the eviction order, the history and the sweep schedule.
// sh.mu must be held.
func (l *Caches) replace(sh *shard, old, e *entry) {
	e.slot = nil
	if old != nil {
		e.slot = old.slot
	}
	if !e.evictable() {
		l.evictor.remove(e.slot, false)
		e.slot = nil
	} else if e.slot == nil {
		e.slot = l.evictor.add(e.CacheKey)
	}
	sh.entries[e.CacheKey] = e
	l.addUsage(e, 1)
	if old != nil {
		l.addUsage(old, -1)
	}
	if e.deleted() {
		l.history.tombstones.push(historyItem{
			shard: sh, tombstone: e, expires: e.storedAt + tombstoneTTL, bytes: e.size(),
		})
	}
	sh.scheduleEntry(e)
}

// scheduleEntry schedules a sweep for the time when e expires or has been
// pending for too long.
func (sh *shard) scheduleEntry(e *entry) {
	if e.pending() {
		sh.scheduleSweep(e.storedAt + callTimeout)
	} else if e.expires != 0 {
		sh.scheduleSweep(e.expires)
	}
}

// scheduleSweep ensures that the shard is swept once the given time is reached.
// sh.mu must be held.
func (sh *shard) scheduleSweep(due time.Duration) {
	if sh.sweepAt == 0 || due < sh.sweepAt {
		sh.sweepAt = due
		sh.nextSweep.add(due)
	}
}

// hasEntry reports whether the shard has an entry for the key, including a
// tombstone.
func (sh *shard) hasEntry(n protocol.CacheKey) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return sh.entries[n] != nil
}

// mayHaveEvicted reports whether replicas may store a value that this member lacks.
func (sh *shard) mayHaveEvicted(n protocol.CacheKey) bool {
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	return sh.incomplete && sh.entries[n] == nil
}

// evict removes an entry that other replicas may still store. sh.mu must be
// held.
func (l *Caches) evict(sh *shard, e *entry) {
	sh.incomplete = true
	if e.Stamp.Compare(sh.evictedWatermark) > 0 {
		sh.evictedWatermark = e.Stamp
	}
	l.drop(sh, e)
	// Invalidate the near cache now, because a later Clear would not find this
	// key.
	l.OnInvalidate(e.CacheKey)
}

// drop removes e if it is still the key's current entry. sh.mu must be held.
func (l *Caches) drop(sh *shard, e *entry) {
	if sh.entries[e.CacheKey] == e {
		delete(sh.entries, e.CacheKey)
		sh.removedWatermark = version.Later(sh.removedWatermark, e.Stamp.Version)
		l.evictor.remove(e.slot, false)
		l.addUsage(e, -1)
	}
}

// markCommitted marks the key's entry as committed if it is pending and has
// version s. sh.mu must be held.
func (l *Caches) markCommitted(sh *shard, n protocol.CacheKey, s protocol.LinearVersion) {
	e := sh.entries[n]
	if e == nil || e.Stamp != s || !e.pending() {
		return
	}
	committed := *e
	committed.Flags &^= protocol.FlagPending
	committed.previous, committed.decidedHere = nil, false
	l.replace(sh, e, &committed)
	sh.recordOp(e.OpID, opRecord{v: e.outcome(), committed: true, at: e.storedAt})
}

// A keyLock serializes the writes to one key on its primary.
type keyLock struct {
	token chan struct{} // holds a token while the lock is free
	refs  int           // number of holders and waiters; guarded by shard.mu
}

// lockKey acquires the lock for a key and returns a function that releases it.
// It returns an error if ctx is done first.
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

// refKeyLock returns the lock for a key, creating it if necessary, and
// increments its reference count. sh.mu must be held.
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

// unlockKey releases a key lock and drops the caller's reference to it.
func (sh *shard) unlockKey(n protocol.CacheKey, t *keyLock) {
	t.token <- struct{}{}
	sh.unrefKeyLock(n, t)
}
