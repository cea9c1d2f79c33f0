package near

import "time"

// reserve reserves the given number of bytes, evicting entries if necessary. It
// reports whether it succeeded.
func (n *Cache) reserve(need int64, now time.Duration) bool {
	ok := n.tryReserve(need)
	for visits := 0; !ok && visits < evictVisits; visits++ {
		n.evict(int(n.hand.Add(1)%stripeCount), need, now)
		ok = n.tryReserve(need)
	}
	return ok
}

// tryReserve reserves the given number of bytes if they are available without
// eviction. It reports whether it succeeded.
func (n *Cache) tryReserve(need int64) bool {
	for used := n.bytes.Load(); used+need <= n.maxBytes.Load(); used = n.bytes.Load() {
		if n.bytes.CompareAndSwap(used, used+need) {
			return true
		}
	}
	return false
}

// evict evicts entries from stripe i of the hash table until the given number
// of bytes is available. It gives up after examining a bounded number of
// entries.
func (n *Cache) evict(i int, need int64, now time.Duration) {
	s := n.stripes[i].Load()
	if s == nil || s.entries.Load() == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	t := n.tables[i].Load()
	if t == nil {
		return
	}
	for n.probationBytes.Load() > n.maxBytes.Load()/probationShare && n.bytes.Load()+need > n.maxBytes.Load() {
		e, b, way := n.dequeueLocked(s, t)
		if e == nil {
			return
		} else if e.liveUses(now) > 0 {
			e.uses.Store(0)
			continue
		}
		s.ghosts.add(mixHash(e.hash), len(t.buckets), int(s.entries.Load()))
		n.removeLocked(s, b, way)
	}
	for range min(sweepWays, wayCount*len(t.buckets)) {
		if n.bytes.Load()+need <= n.maxBytes.Load() {
			return
		}
		s.hand = (s.hand + 1) % (wayCount * len(t.buckets))
		b := &t.buckets[s.hand/wayCount]
		way := s.hand % wayCount
		if e := b.ways[way].Load(); e == nil || e.ticket != 0 {
			continue
		} else if u := e.liveUses(now); u > 0 {
			e.uses.Store(u - 1)
		} else {
			n.removeLocked(s, b, way)
		}
	}
}
