package linear

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// An Account is what one cache takes on this member.
type Usage struct {
	Entries, Bytes, Evictions atomic.Int64

	evictable atomic.Int64 // of the entries
	inUse     atomic.Bool  // something came that was from no snapshot, since the group began
}

// Account returns that of a cache.
func (l *Caches) Usage(cache string) *Usage {
	if a, ok := l.usage.Load(cache); ok {
		return a.(*Usage)
	}
	a, _ := l.usage.LoadOrStore(cache, new(Usage))
	return a.(*Usage)
}

// count notes that cells came, 1, or went, -1.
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

// free notes that cells went.
func (l *Caches) releaseUsage(entries map[protocol.CacheKey]*entry) {
	for _, e := range entries {
		l.addUsage(e, -1)
	}
}

// isFull reports whether there are too many bytes for so many more of a cache: all together, or those of the
// cache alone.
func (l *Caches) isFull(cache string, extra int64) (nodeFull, cacheFull bool) {
	limit := l.CacheLimit(cache)
	return l.bytes.Load()+extra > l.Capacity(), limit != 0 && l.Usage(cache).Bytes.Load()+extra > limit
}

// hasRoom reports whether a cell may be put in the place of another one: what makes nothing larger always
// may. The caller holds the shard's mu.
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

// makeRoom drops values that can be loaded again until there are so many more bytes for a cell, or no such
// value is left. One that a write is being decided on stays: that write may show it again, so a Clear has to find it.
func (l *Caches) evictFor(e *entry, extra int64) {
	first := shardOf(e.CacheKey) + 1
	for shardID := range l.shards {
		nodeFull, cacheFull := l.isFull(e.Cache, extra)
		if !nodeFull && !cacheFull || l.evictable.Load() == 0 || !nodeFull && l.Usage(e.Cache).evictable.Load() == 0 {
			return
		}
		sh := &l.shards[(first+shardID)%len(l.shards)]
		sh.mu.Lock()
		for _, victim := range sh.entries {
			if victim.evictable() && !victim.pending() && sh.keyLocks[victim.CacheKey] == nil && (nodeFull || victim.Cache == e.Cache) {
				l.evict(sh, victim)
				l.Usage(victim.Cache).Evictions.Add(1)
			}
		}
		sh.mu.Unlock()
	}
}
