package linear

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// Usage tracks the memory used by one cache on this member.
type Usage struct {
	Entries, Bytes, Evictions atomic.Int64

	// inUse reports whether the cache has been modified since the group was
	// created. Restoring a snapshot does not count as a modification.
	inUse  atomic.Bool
	clears clearTable
}

// Stored returns the usage of each cache that has entries on this member, by name.
// It includes the caches that this process has not created.
func (s *Engine) Stored() map[string]*Usage {
	stored := make(map[string]*Usage)
	if l := s.caches.Load(); l != nil {
		for name, value := range l.usage.Range {
			if usage := value.(*Usage); usage.Entries.Load() > 0 {
				stored[name.(string)] = usage
			}
		}
	}
	return stored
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
// removed (delta -1). Committed tombstones are charged to the history instead.
func (l *Caches) addUsage(e *entry, delta int64) {
	a := l.Usage(e.Cache)
	if e.Flags&protocol.FlagRestored == 0 && !a.inUse.Load() {
		a.inUse.Store(true)
	}
	if e.deleted() {
		return
	}
	a.Entries.Add(delta)
	a.Bytes.Add(delta * e.size())
	l.bytes.Add(delta * e.size())
	if e.evictable() {
		l.evictable.Add(delta)
	}
}

// releaseUsage subtracts the given entries from the usage counters and removes
// them from the eviction order.
func (l *Caches) releaseUsage(entries map[protocol.CacheKey]*entry) {
	for _, e := range entries {
		l.evictor.remove(e.slot, false)
		l.addUsage(e, -1)
	}
}

// isFull reports whether adding the given number of bytes to a cache would
// exceed the node's capacity, and whether it would exceed the cache's limit.
func (l *Caches) isFull(cache string, extra int64) (nodeFull, cacheFull bool) {
	limit := l.CacheLimit(cache)
	return l.bytes.Load()+extra > l.Capacity(), limit != 0 && l.Usage(cache).Bytes.Load()+extra > limit
}

// fits reports whether there is enough memory to store e in place of the key's
// old entry, which may be nil. A tombstone always fits, as does an entry that
// is no larger than the old one. The shard's mu must be held.
func (l *Caches) fits(e, old *entry) bool {
	size := e.size()
	if old != nil && !old.deleted() {
		size -= old.size()
	}
	if size <= 0 || e.Flags&protocol.FlagTombstone != 0 {
		return true
	}
	nodeFull, cacheFull := l.isFull(e.Cache, size)
	return !nodeFull && !cacheFull
}
