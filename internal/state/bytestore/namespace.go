package bytestore

import (
	"maps"
	"sync/atomic"
)

// spaceCounts are the counts of one space in one segment. They are guarded by the segment's lock.
type namespaceCounts struct {
	id          uint32
	entries     int64
	bytes       int64
	evictions   uint64
	expirations uint64
	limit       *namespaceLimit // nil: none
	hand        [2]uint64       // positions in the rings where the search for victims goes on
}

func (c *namespaceCounts) add(entries, bytes int64) {
	c.entries += entries
	c.bytes += bytes
	if c.limit != nil {
		c.limit.bytes.Add(bytes)
	}
}

// spaceLimit is the limit of one space in the whole store.
type namespaceLimit struct {
	max   atomic.Int64
	bytes atomic.Int64 // held by the space, in all segments
}

// spaceTable holds the counts of all spaces seen in a segment.
type namespaceTable struct {
	list      []namespaceCounts
	indexByID map[uint32]int
	last      int

	removedEvictions, removedExpirations uint64 // of spaces that were forgotten
}

// lookup returns the counts of a space, nil if it was never seen.
func (t *namespaceTable) lookup(id uint32) *namespaceCounts {
	if t.last < len(t.list) && t.list[t.last].id == id {
		return &t.list[t.last]
	}
	i, ok := t.indexByID[id]
	if !ok {
		return nil
	}
	t.last = i
	return &t.list[i]
}

// of returns the counts of a space, which it adds if need be. They are valid until the next call.
func (t *namespaceTable) getOrCreate(s *Store, id uint32) *namespaceCounts {
	if c := t.lookup(id); c != nil {
		return c
	}
	if t.indexByID == nil {
		t.indexByID = make(map[uint32]int)
	}
	t.last = len(t.list)
	t.indexByID[id] = t.last
	t.list = append(t.list, namespaceCounts{id: id, limit: s.limitOf(id)})
	return &t.list[t.last]
}

// forget removes the counts of a space that has no entries.
func (t *namespaceTable) remove(id uint32) {
	i, ok := t.indexByID[id]
	if !ok || t.list[i].entries != 0 {
		return
	}
	t.removedEvictions += t.list[i].evictions
	t.removedExpirations += t.list[i].expirations
	end := len(t.list) - 1
	t.list[i] = t.list[end]
	t.indexByID[t.list[i].id] = i
	t.list[end] = namespaceCounts{}
	t.list = t.list[:end]
	delete(t.indexByID, id)
	t.last = 0
}

// ForgetSpace frees what is kept of a space that has no entries, its limit and its counts. The evictions and expirations
// of it still count for the store. The space can be used again.
func (s *Store) RemoveNamespace(ns uint32) {
	s.limitMu.Lock()
	defer s.limitMu.Unlock()
	if s.limitOf(ns) != nil {
		limits := maps.Clone(*s.limits.Load())
		delete(limits, ns)
		s.limits.Store(&limits)
	}
	for i := range s.segments {
		g := &s.segments[i]
		g.mu.Lock()
		g.namespaces.remove(ns)
		g.mu.Unlock()
	}
}

// SpaceStats describe one space. All but MaxBytes are sums over the segments, taken one after the other.
type NamespaceStats struct {
	Entries     int64
	Bytes       int64 // records with their share of the index, expired ones that still are in place included
	MaxBytes    int64 // limit of the space; 0: none
	Evictions   uint64
	Expirations uint64
}

// SpaceStats returns the counts of a space.
func (s *Store) NamespaceStats(ns uint32) NamespaceStats {
	var st NamespaceStats
	for i := range s.segments {
		g := &s.segments[i]
		g.mu.Lock()
		if c := g.namespaces.lookup(ns); c != nil {
			st.Entries += c.entries
			st.Bytes += c.bytes
			st.Evictions += c.evictions
			st.Expirations += c.expirations
		}
		g.mu.Unlock()
	}
	st.MaxBytes = s.NamespaceLimit(ns)
	return st
}

// SpaceLimit returns the limit of a space. 0: it has none.
func (s *Store) NamespaceLimit(ns uint32) int64 {
	if l := s.limitOf(ns); l != nil {
		return l.max.Load()
	}
	return 0
}

// SetSpaceLimit bounds the bytes of one space within the bound of the whole store; 0 takes the limit away. A space
// above its limit is brought below it before SetSpaceLimit returns. From then on a Put into it first evicts others of
// the same space, those that were not read first. It finds them by walking over the records of all spaces in a segment, so
// that a Put into a space at its limit costs as many steps as there are records for each one of that space: cheap
// for a space that holds a good part of the store, some microseconds for one that holds a hundredth. Puts under way at
// the same time may exceed the limit by their entries until they return.
func (s *Store) SetNamespaceLimit(ns uint32, maxBytes int64) {
	s.limitMu.Lock()
	defer s.limitMu.Unlock()
	l := s.limitOf(ns)
	if l == nil {
		if maxBytes <= 0 {
			return
		}
		l = &namespaceLimit{}
		limits := make(map[uint32]*namespaceLimit)
		if old := s.limits.Load(); old != nil {
			for id, v := range *old {
				limits[id] = v
			}
		}
		limits[ns] = l
		l.max.Store(maxBytes)
		s.limits.Store(&limits)
		for i := range s.segments {
			g := &s.segments[i]
			g.mu.Lock()
			if c := g.namespaces.lookup(ns); c != nil && c.limit == nil {
				c.limit = l
				l.bytes.Add(c.bytes)
			}
			g.mu.Unlock()
		}
	}
	l.max.Store(max(maxBytes, 0))
	s.trimNamespace(ns, l, nil, 0)
}

// IsCheap reports whether to put an entry of n bytes into a space takes no more than some microseconds: neither has the store
// just got a smaller bound, nor are entries of that space alone to be found, which may be far between others.
func (s *Store) CanPutQuickly(ns uint32, n int) bool {
	l := s.limitOf(ns)
	return s.used.Load() <= s.limit.Load() && (l == nil || l.max.Load() == 0 || l.bytes.Load()+int64(n) <= l.max.Load())
}

// limitOf returns the limit of a space, nil if it never had one.
func (s *Store) limitOf(ns uint32) *namespaceLimit {
	m := s.limits.Load()
	if m == nil {
		return nil
	}
	return (*m)[ns]
}

// makeRoom evicts from a space so that n more bytes fit in its limit. The entry is for the given segment.
func (s *Store) makeRoom(ns uint32, l *namespaceLimit, g *segment, n int64) error {
	if limit := l.max.Load(); limit > 0 && n > limit {
		return ErrTooLarge
	}
	s.trimNamespace(ns, l, g, n)
	return nil
}

// trimSpace evicts from a space until n more bytes fit in its limit, first in the given segment if it has its share of
// the space.
func (s *Store) trimNamespace(ns uint32, l *namespaceLimit, g *segment, n int64) {
	for idle := 0; idle < 2; {
		limit := l.max.Load()
		over := l.bytes.Load() + n - limit
		if limit <= 0 || over <= 0 {
			return
		}
		victim := s.fullestForNamespace(ns, g, l.bytes.Load()/int64(len(s.segments)))
		if victim == nil {
			idle++
			continue
		}
		if !victim.lockAndEvictNamespace(s, ns, over) {
			idle++
		}
	}
}

// yieldSpace takes the lock and evicts from a space. It returns whether it got anywhere.
func (g *segment) lockAndEvictNamespace(s *Store, ns uint32, want int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	freed, progress := g.evictNamespace(s, ns, want)
	s.used.Add(-freed)
	return progress
}

// richest returns the segment that holds the most bytes of a space, or g if that holds at least fair.
func (s *Store) fullestForNamespace(ns uint32, g *segment, fair int64) *segment {
	if g != nil {
		g.mu.Lock()
		c := g.namespaces.lookup(ns)
		enough := c != nil && c.entries > 0 && c.bytes >= fair
		g.mu.Unlock()
		if enough {
			return g
		}
	}
	var best *segment
	var bestBytes int64
	for i := range s.segments {
		g := &s.segments[i]
		g.mu.Lock()
		if c := g.namespaces.lookup(ns); c != nil && c.bytes > bestBytes {
			best, bestBytes = g, c.bytes
		}
		g.mu.Unlock()
	}
	return best
}

// evictSpace evicts entries of one space until want bytes of it are gone or a good many records were looked at. It
// returns the bytes given back to the store, which are those of extents only, and whether it got anywhere.
func (g *segment) evictNamespace(s *Store, ns uint32, want int64) (freed int64, progress bool) {
	c := g.namespaces.lookup(ns)
	if c == nil || c.entries == 0 {
		return 0, false
	}
	goal := c.bytes - want
	for step := 0; step < namespaceEvictSteps && c.entries > 0 && c.bytes > goal; {
		// The small ring is gone through as long as it has more than its part of the store, as in an ordinary eviction.
		from := g.victimRing(s)
		if from < 0 {
			break
		}
		moved := false
		for range 2 {
			r := &g.rings[from]
			pos := max(c.hand[from], r.tail)
			for ; step < namespaceEvictSteps && c.entries > 0 && c.bytes > goal; step++ {
				if r.empty() || pos >= r.head {
					break
				}
				rec := r.at(g.layout, pos)
				if !rec.dead() && rec.namespace() == ns {
					moved = true
					if f := rec.freq(); f > 0 && !rec.expired(s.now) {
						rec.setFreq(f - 1)
					} else {
						freed += g.evict(s, rec, uint32(pos)&posMask|uint32(from)<<31)
						c = g.namespaces.lookup(ns)
					}
				}
				pos = r.next(g.layout, pos)
			}
			if r.empty() || pos >= r.head {
				pos = 0 // begin again at the tail
			}
			c.hand[from] = pos
			if moved {
				break
			}
			from = 1 - from
		}
	}
	return freed, true
}

// spaceSteps bounds the records looked at under one hold of the lock.
const namespaceEvictSteps = 4096
