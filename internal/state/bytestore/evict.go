package bytestore

// Eviction follows S3-FIFO (Yang, Zhang, Qiu, Yue, Rashmi: FIFO queues are all you need for cache eviction, SOSP 2023).
// New entries enter a small ring; those that were read while they crossed it go on to the main ring, the others leave
// and are remembered by a ghost, which sends them to the main ring at once if they come back. In the main ring entries
// that were read go round again.
//
// Four things differ from the paper. Reads that follow the arrival closely are taken for one use and do not count (as in
// 2Q; Johnson, Shasha, VLDB 1994). An entry takes its reads but one along to the main ring, or it would leave before
// those that were hot long ago. Some entries go on that were not read: most of them until the main ring has its
// part of the memory for the first time, then one in 200. Else none of a loop that is longer than the ghost
// remembers would ever get there, and each would be gone when its turn comes again. So a part of it stays, and is hit in
// each round; and when the loop changes, or begins, that part does too. And the rings trade memory: see split.
const (
	youngFraction      = 0.05 // of the memory, in which reads do not count
	warmupDropInterval = 10   // one in so many unread entries leaves before the main ring has its part
	promoteInterval    = 200  // one in so many goes on after that
)

// adapt is called when a key comes that was absent.
func (g *segment) recordInsert(tag uint32) {
	evictedFrom := -1
	if g.ghost.remove(small, tag) {
		evictedFrom = small
	} else if g.ghost.remove(main, tag) {
		evictedFrom = main
	}
	g.split.recordInsert(evictedFrom, g.index.n)
}

// largeShare makes an entry large that takes more than one part in so many of its segment's memory.
const largeShare = 64

// goesOn reports whether an entry that was not read goes on to the main ring all the same. A large one does not: it takes
// the room of many.
func (g *segment) shouldPromoteUnread(s *Store, r record) bool {
	if r.external() && g.extents.cost(r.extent())*largeShare*int64(len(s.segments)) > s.limit.Load() {
		return false
	}
	g.unread++
	if g.warmedUp {
		return g.unread%promoteInterval == 0
	}
	return g.unread%warmupDropInterval != 0
}

// age sets how far behind the head of the small ring reads begin to count. In its last quarter they always do, so that an
// entry that is read all the time stays.
func (g *segment) updateYoungWindow() {
	r := &g.rings[small]
	units := float64(r.count+g.rings[main].count) * float64(g.layout.blockMask+1)
	g.youngUnits = uint32(min(uint64(youngFraction*units), (r.head-r.tail)*3/4))
}

// choose returns the ring to evict from, -1 if both are empty. What extents hold is averaged over the segments, lest one
// large value turn a whole segment inside out.
func (g *segment) victimRing(s *Store) int {
	smallEmpty, mainEmpty := g.rings[small].empty(), g.rings[main].empty()
	switch {
	case smallEmpty && mainEmpty:
		return -1
	case smallEmpty:
		g.warmedUp = true
		return main
	case mainEmpty:
		return small
	}
	n := int64(len(s.segments))
	smallBytes := int64(g.rings[small].count)*g.layout.blockCost + s.external[small].Load()/n
	mainBytes := int64(g.rings[main].count)*g.layout.blockCost + s.external[main].Load()/n
	if float64(smallBytes) > g.split.fraction*float64(smallBytes+mainBytes) {
		return small
	}
	g.warmedUp = true
	return main
}

// reclaim evicts until at least want bytes are given back, the segment is empty, or a good many records were looked at.
// It returns the bytes given back, which may be negative for a moment, and whether it got anywhere.
func (g *segment) reclaim(s *Store, want int64) (freed int64, progress bool) {
	for step := 0; freed < want && step < reclaimSteps; step++ {
		from, compact := g.needsCompaction()
		if !compact {
			from = g.victimRing(s)
		}
		if from < 0 {
			n := g.releaseTables(s)
			return freed + n, progress || n > 0
		}
		freed += g.processTail(s, from, compact)
		progress = true
	}
	return freed + g.shrink(), progress
}

// reclaimSteps bounds the records looked at under one hold of the lock.
const reclaimSteps = 4096

// littered returns the ring with more dead records, and whether the dead take so much of the segment that the
// living should be moved together before any of them is evicted.
func (g *segment) needsCompaction() (ring int, compact bool) {
	if g.dead[main] > g.dead[small] {
		ring = main
	}
	return ring, (g.dead[small]+g.dead[main])*unit*100 > uint64(g.inline.Load())*maxDeadPercent
}

// litter is the part of a segment, percent, that dead records may take. At that part a byte is regained for four
// that are moved.
const maxDeadPercent = 20

// step deals with the record at the tail of a ring; to compact is to keep it if it lives. It returns the bytes given
// back.
func (g *segment) processTail(s *Store, from int, compact bool) (freed int64) {
	r := &g.rings[from]
	rec := r.at(g.layout, r.tail)
	units := rec.units()
	low := uint32(r.tail) & posMask
	if head := &g.heads[from][uint32(rec.shard())&g.layout.headMask]; *head == low {
		*head = noLink // nothing may name a position that the tail has passed for long
	}
	if !rec.dead() {
		ref := low | uint32(from)<<31
		f := rec.freq()
		switch {
		case rec.expired(s.now):
			freed += g.evict(s, rec, ref)
		case compact:
			freed += g.move(s, rec, ref, from, f)
		case from == small && (f > 0 || g.shouldPromoteUnread(s, rec)):
			freed += g.move(s, rec, ref, main, max(f, 1)-1)
		case from == main && f > 0:
			freed += g.move(s, rec, ref, main, f-1)
		default:
			freed += g.evict(s, rec, ref)
		}
	}
	g.dead[from] -= units
	if block := r.pop(g.layout, units); block != nil {
		g.updateYoungWindow()
		g.inline.Add(-g.layout.blockCost)
		s.inline.Add(-g.layout.blockCost)
		s.pool.put(block)
		freed += g.layout.blockCost
	}
	return freed
}

// move appends a copy of a record to the given ring; the old one is about to leave. It returns the bytes given back,
// negative if it took a block.
func (g *segment) move(s *Store, rec record, ref uint32, to int, freq byte) (freed int64) {
	tag := g.tagOf(s, rec)
	slot := g.index.find(tag, ref)
	units := rec.units()
	next, nref := g.push(s, to, units, rec.shard(), &freed)
	copy(next[recLink+4:units*unit], rec[recLink+4:])
	next.setFreq(freq)
	g.index.set(slot, nref)
	from := int(ref >> 31)
	if from != to && rec.external() {
		cost := g.extents.cost(rec.extent())
		s.external[from].Add(-cost)
		s.external[to].Add(cost)
	}
	rec[recKind] |= kindDead
	g.dead[from] += units
	return freed
}

// drop evicts a record, or expires it if its time has come. It returns the bytes given back.
func (g *segment) evict(s *Store, rec record, ref uint32) (freed int64) {
	from := int(ref >> 31)
	tag := g.tagOf(s, rec)
	reason := Evicted
	if rec.expired(s.now) {
		reason = Expired
	}
	counts := g.namespaces.getOrCreate(s, rec.namespace())
	if reason == Expired {
		counts.expirations++
	} else {
		counts.evictions++
		g.hasEvicted = true
		g.ghost.add(from, tag)
	}
	if s.onEvict != nil {
		s.onEvict(g.entry(rec, from), reason)
	}
	return g.remove(s, g.index.find(tag, ref), rec)
}

// shrink gives back tables that have become much too large.
func (g *segment) shrink() (freed int64) {
	if n := len(g.index.slots); n > minSlots && g.index.n < n/4 {
		next := minSlots
		for next/2 < g.index.n {
			next *= 2
		}
		g.index.resize(next)
		freed += heapBytes(n*slotBytes) - heapBytes(next*slotBytes)
	}
	if n := len(g.ghost.tags); n > 4*max(g.index.n, ghostWays) {
		g.ghost.resize(g.index.n)
		freed += heapBytes(n*ghostTagBytes) - heapBytes(len(g.ghost.tags)*ghostTagBytes)
	}
	return freed
}

// release gives back the tables of an empty segment.
func (g *segment) releaseTables(s *Store) (freed int64) {
	if g.heads[0] != nil {
		freed += g.layout.headBytes()
	}
	if n := len(g.index.slots); n > 0 {
		freed += heapBytes(n * slotBytes)
	}
	if n := len(g.ghost.tags); n > 0 {
		freed += heapBytes(n * ghostTagBytes)
	}
	g.ghost = ghost{}
	freed += g.extents.tableBytes()
	g.heads = [2][]uint32{}
	g.index.reset(nil)
	g.extents = extents{}
	for i := range g.rings {
		g.rings[i].blocks = nil
	}
	g.hasEvicted, g.warmedUp, g.split = false, false, newSplit()
	return freed
}

// acquire charges n bytes, for which it evicts: from g if that has its share of all blocks, else from the fullest
// segment; for larger sums from all in turn. It returns false when nothing is left to evict. No lock is held.
func (s *Store) acquire(g *segment, n int64) bool {
	for idle := 0; idle < 2*len(s.segments)+2; {
		used := s.used.Load()
		limit := s.limit.Load()
		lay := s.layout.Load()
		if used+n <= limit {
			if s.used.CompareAndSwap(used, used+n) {
				return true
			}
			continue
		}
		victim := g
		want := used + n - limit
		switch fair := s.inline.Load() / int64(len(s.segments)); {
		case idle > 0 || n > 2*lay.blockCost:
			victim = s.nextSegment()
			want = min(want, max(n/int64(len(s.segments)), lay.blockCost))
		case g.inline.Load() < fair:
			victim = s.fullest()
		}
		progress := victim.lockAndReclaim(s, want)
		if progress {
			idle = 0
		} else {
			idle++
		}
	}
	return false
}

// yield takes the lock and reclaims. It returns whether it got anywhere.
func (g *segment) lockAndReclaim(s *Store, want int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	freed, progress := g.reclaim(s, want)
	s.used.Add(-freed)
	return progress
}

// inTurn returns one segment after the other, and of two neighbours the one that holds more.
func (s *Store) nextSegment() *segment {
	i, n := s.cursor.Add(1), uint64(len(s.segments))
	a, b := &s.segments[i%n], &s.segments[(i+1)%n]
	if b.inline.Load()+b.external.Load() > a.inline.Load()+a.external.Load() {
		return b
	}
	return a
}

// fullest returns the segment with the most in blocks.
func (s *Store) fullest() *segment {
	best, bestBytes := &s.segments[0], int64(-1)
	for i := range s.segments {
		if b := s.segments[i].inline.Load(); b > bestBytes {
			best, bestBytes = &s.segments[i], b
		}
	}
	return best
}
