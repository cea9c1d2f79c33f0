package linear

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// Usage tracks the memory used by one cache on this member.
type Usage struct {
	Entries, Bytes, Evictions atomic.Int64

	evictable atomic.Int64 // number of evictable entries
	// inUse is set once the cache has been modified, other than by a snapshot
	// restore, since the group was created.
	inUse atomic.Bool
}

// Usage returns the usage counters of a cache, creating them if necessary.
func (l *Caches) Usage(cache string) *Usage {
	if a, ok := l.usage.Load(cache); ok {
		return a.(*Usage)
	}
	a, _ := l.usage.LoadOrStore(cache, new(Usage))
	return a.(*Usage)
}

// addUsage updates the usage counters for an entry that was added (delta 1) or
// removed (delta -1).
func (l *Caches) addUsage(e *entry, delta int64) {
	a := l.Usage(e.Cache)
	if e.Flags&protocol.FlagRestored == 0 && !a.inUse.Load() {
		a.inUse.Store(true)
	}
	a.Entries.Add(delta)
	a.Bytes.Add(delta * e.size())
	l.bytes.Add(delta * e.size())
	if e.evictable() {
		a.evictable.Add(delta)
		l.evictable.Add(delta)
	}
}

// releaseUsage subtracts the given entries from the usage counters.
func (l *Caches) releaseUsage(entries map[protocol.CacheKey]*entry) {
	for _, e := range entries {
		l.addUsage(e, -1)
	}
}

// isFull reports whether adding extra bytes to a cache would exceed the node's
// capacity, and whether it would exceed the cache's own limit.
func (l *Caches) isFull(cache string, extra int64) (nodeFull, cacheFull bool) {
	limit := l.CacheLimit(cache)
	return l.bytes.Load()+extra > l.Capacity(), limit != 0 && l.Usage(cache).Bytes.Load()+extra > limit
}

// fits reports whether there is enough memory to replace old, which may be nil,
// with e. Tombstones and entries no larger than old always fit. The shard's mu
// must be held.
func (l *Caches) fits(e, old *entry) bool {
	size := e.size()
	if old != nil {
		size -= old.size()
	}
	if size <= 0 || e.Flags&protocol.FlagTombstone != 0 {
		return true
	}
	nodeFull, cacheFull := l.isFull(e.Cache, size)
	return !nodeFull && !cacheFull
}

// evictFor evicts entries that can be reloaded until extra more bytes fit in
// e's cache or no candidates remain. It skips locked keys: a write in progress
// may expose the previous value again, so Clear must be able to find it.
func (l *Caches) evictFor(e *entry, extra int64) {
	first := shardOf(e.CacheKey) + 1
	for shardID := range l.shards {
		nodeFull, cacheFull := l.isFull(e.Cache, extra)
		if !nodeFull && !cacheFull ||
			l.evictable.Load() == 0 ||
			!nodeFull && l.Usage(e.Cache).evictable.Load() == 0 {
			return
		}
		sh := &l.shards[(first+shardID)%len(l.shards)]
		sh.mu.Lock()
		for _, victim := range sh.entries {
			if victim.evictable() && !victim.pending() &&
				sh.keyLocks[victim.CacheKey] == nil &&
				(nodeFull || victim.Cache == e.Cache) {
				l.evict(sh, victim)
				l.Usage(victim.Cache).Evictions.Add(1)
			}
		}
		sh.mu.Unlock()
	}
}
