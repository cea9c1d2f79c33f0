package linear

import (
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// An Account is what one cache takes on this member.
type Account struct {
	Entries, Bytes, Evictions atomic.Int64

	evictable atomic.Int64 // of the entries
	used      atomic.Bool  // something came that was from no snapshot, since the group began
}

// Account returns that of a cache.
func (l *Caches) Account(cache string) *Account {
	if a, ok := l.accounts.Load(cache); ok {
		return a.(*Account)
	}
	a, _ := l.accounts.LoadOrStore(cache, new(Account))
	return a.(*Account)
}

// count notes that cells came, 1, or went, -1.
func (l *Caches) count(c *cell, by int64) {
	a := l.Account(c.Cache)
	if c.Flags&protocol.FlagRestored == 0 && !a.used.Load() {
		a.used.Store(true)
	}
	a.Entries.Add(by)
	a.Bytes.Add(by * c.size())
	l.bytes.Add(by * c.size())
	if c.evictable() {
		a.evictable.Add(by)
		l.evictable.Add(by)
	}
}

// free notes that cells went.
func (l *Caches) free(cells map[protocol.Name]*cell) {
	for _, c := range cells {
		l.count(c, -1)
	}
}

// isFull reports whether there are too many bytes for so many more of a cache: all together, or those of the
// cache alone.
func (l *Caches) isFull(cache string, more int64) (all, own bool) {
	limit := l.Limit(cache)
	return l.bytes.Load()+more > l.Room(), limit != 0 && l.Account(cache).Bytes.Load()+more > limit
}

// hasRoom reports whether a cell may be put in the place of another one: what makes nothing larger always
// may. The caller holds the shard's mu.
func (l *Caches) hasRoom(c, was *cell) bool {
	size := c.size()
	if was != nil {
		size -= was.size()
	}
	if size <= 0 || c.Flags&protocol.FlagTombstone != 0 {
		return true
	}
	all, own := l.isFull(c.Cache, size)
	return !all && !own
}

// makeRoom drops values that can be loaded again until there are so many more bytes for a cell, or no such
// value is left. One that a write is being decided on stays: that write may show it again, so a Clear has to find it.
func (l *Caches) makeRoom(c *cell, more int64) {
	first := shardOf(c.Name) + 1
	for number := range l.shards {
		all, own := l.isFull(c.Cache, more)
		if !all && !own || l.evictable.Load() == 0 || !all && l.Account(c.Cache).evictable.Load() == 0 {
			return
		}
		sh := &l.shards[(first+number)%len(l.shards)]
		sh.mu.Lock()
		for _, held := range sh.cells {
			if held.evictable() && !held.pending() && sh.turns[held.Name] == nil && (all || held.Cache == c.Cache) {
				l.evict(sh, held)
				l.Account(held.Cache).Evictions.Add(1)
			}
		}
		sh.mu.Unlock()
	}
}
