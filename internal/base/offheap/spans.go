package offheap

import (
	"math"
	"math/bits"
	"os"
)

// A spanTable divides regions into spans, which are contiguous ranges that are
// either allocated or free. It is not safe for concurrent use.
//
// Free spans are found in constant time with a two-level segregated fit
// (Masmano et al., "TLSF: a new dynamic memory allocator for real-time
// systems", ECRTS 2004). As in jemalloc, resident and released spans are kept
// apart and never merge, so an allocation touches new pages only if no resident
// span is large enough.
type spanTable struct {
	source   regionSource
	pageSize uint32
	regions  []region
	// failedSize is the smallest region size that the source failed to provide.
	// Regions of this size or larger are not requested again, because retrying
	// would cost a system call per allocation.
	failedSize int

	spans  []span // indexed by spanID; element 0 is unused
	unused spanID // first unused element of spans, linked by nextFree
	inUse  map[uintptr]spanID
	lists  [allocated]freeLists // indexed by spanState

	usedBytes int64 // size of the allocated spans
	freeBytes int64 // size of the fragment and idle spans
	idleBytes int64 // size of the whole pages within the idle spans
}

type region struct {
	memory      []byte
	hasReleased bool // whether any of its pages have been released
}

// A spanID is an index in spanTable.spans. Zero means no span.
type spanID uint32

type span struct {
	region             uint32 // index in spanTable.regions
	offset, size       uint32 // multiples of alignment
	before, after      spanID // adjacent spans in the region
	prevFree, nextFree spanID // adjacent spans in the free list
	refs               int32
	state              spanState
}

type spanState uint8

const (
	fragment  spanState = iota // free and resident; contains no whole page
	idle                       // free and resident; contains a whole page
	released                   // free and not resident; consists of whole pages
	allocated                  // in use
)

// alignment is the size of a cache line.
const alignment = 64

func roundUp(n, powerOfTwo uint32) uint32 { return (n + powerOfTwo - 1) &^ (powerOfTwo - 1) }

func newSpanTable(source regionSource) *spanTable {
	return &spanTable{
		source:     source,
		pageSize:   uint32(os.Getpagesize()),
		failedSize: math.MaxInt,
		spans:      make([]span, 1),
		inUse:      make(map[uintptr]spanID),
	}
}

// alloc returns n bytes, or nil if it needs a region and cannot get one.
func (t *spanTable) alloc(n int) []byte {
	size := roundUp(uint32(n), alignment)
	id := t.find(fragment, size)
	if id == 0 {
		id = t.find(idle, size)
	}
	if id == 0 {
		id = t.grow(roundUp(size, t.pageSize))
		if id == 0 {
			return nil
		}
	}
	t.unlink(id)
	rest := t.split(id, size)
	t.spans[id].refs = 1
	if rest != 0 {
		t.addFree(rest, true)
	}
	t.usedBytes += int64(size)
	b := t.memory(id)[:n:n]
	t.inUse[address(b)] = id
	return b
}

// grow makes size bytes of released pages resident. It returns a free span that
// includes them, or 0 if no address space is available.
func (t *spanTable) grow(size uint32) spanID {
	id := t.find(released, size)
	if id != 0 {
		t.unlink(id)
	} else {
		id = t.addRegion(regionSize(int(size)))
		if id == 0 {
			return 0
		}
	}
	rest := t.split(id, size)
	if rest != 0 {
		t.addFree(rest, false)
	}
	return t.addFree(id, true)
}

// addRegion returns an unlinked span that covers a new region, or 0 on failure.
func (t *spanTable) addRegion(size int) spanID {
	if size >= t.failedSize {
		return 0
	}
	memory := t.source.get(size)
	if memory == nil {
		t.failedSize = size
		return 0
	}
	t.regions = append(t.regions, region{memory: memory})
	return t.newSpan(span{region: uint32(len(t.regions) - 1), size: uint32(size), state: allocated})
}

// retain adds a reference to b. It ignores a slice that t did not allocate.
func (t *spanTable) retain(b []byte) {
	if id := t.inUse[address(b)]; id != 0 {
		t.spans[id].refs++
	}
}

// free drops a reference to b. It ignores a slice that t did not allocate.
func (t *spanTable) free(b []byte) {
	id := t.inUse[address(b)]
	if id == 0 {
		return
	}
	t.spans[id].refs--
	if t.spans[id].refs == 0 {
		delete(t.inUse, address(b))
		t.usedBytes -= int64(t.spans[id].size)
		t.addFree(id, true)
	}
}

// release returns idle pages to the operating system until at most keep bytes of
// them remain. It starts with the smallest spans, which are the least likely to
// fit a future allocation.
func (t *spanTable) release(keep int64) {
	for t.idleBytes > keep {
		id := t.lists[idle].first(0)
		t.unlink(id)
		offset, size := t.wholePages(id)
		var head spanID
		if skip := offset - t.spans[id].offset; skip > 0 {
			head = id
			id = t.split(id, skip)
		}
		tail := t.split(id, size)
		r := &t.regions[t.spans[id].region]
		t.source.release(r.memory, t.memory(id), !r.hasReleased)
		r.hasReleased = true
		t.addFree(id, false)
		for _, edge := range [...]spanID{head, tail} {
			if edge != 0 {
				t.addFree(edge, true)
			}
		}
	}
}

// recycle returns all regions to the source. The table must not be used
// afterwards.
func (t *spanTable) recycle() {
	for _, r := range t.regions {
		t.source.put(r.memory)
	}
	t.regions = nil
}

func (t *spanTable) memory(id spanID) []byte {
	s := &t.spans[id]
	return t.regions[s.region].memory[s.offset:][:s.size]
}

// wholePages returns the part of a span that consists of whole pages.
func (t *spanTable) wholePages(id spanID) (offset, size uint32) {
	s := &t.spans[id]
	start := roundUp(s.offset, t.pageSize)
	end := (s.offset + s.size) &^ (t.pageSize - 1)
	return start, max(end, start) - start
}

func (t *spanTable) newSpan(s span) spanID {
	id := t.unused
	if id == 0 {
		t.spans = append(t.spans, s)
		return spanID(len(t.spans) - 1)
	}
	t.unused = t.spans[id].nextFree
	t.spans[id] = s
	return id
}

// split shortens an unlinked span to size bytes. It returns an unlinked span for
// the remainder, or 0 if there is none.
func (t *spanTable) split(id spanID, size uint32) spanID {
	s := t.spans[id]
	if s.size == size {
		return 0
	}
	rest := t.newSpan(span{
		region: s.region, offset: s.offset + size, size: s.size - size,
		before: id, after: s.after, state: allocated,
	})
	if s.after != 0 {
		t.spans[s.after].before = rest
	}
	t.spans[id].size = size
	t.spans[id].after = rest
	return rest
}

// absorb extends an unlinked span over the unlinked span that follows it.
func (t *spanTable) absorb(id spanID) {
	s := &t.spans[id]
	next := s.after
	s.size += t.spans[next].size
	s.after = t.spans[next].after
	if s.after != 0 {
		t.spans[s.after].before = id
	}
	t.spans[next] = span{nextFree: t.unused}
	t.unused = next
}

// addFree merges an unlinked span with the adjacent free spans that have the
// same residency, and adds the result to a free list. It returns the merged span.
func (t *spanTable) addFree(id spanID, resident bool) spanID {
	merges := func(other spanID) bool {
		state := t.spans[other].state
		return other != 0 && state != allocated && (state != released) == resident
	}
	if after := t.spans[id].after; merges(after) {
		t.unlink(after)
		t.absorb(id)
	}
	if before := t.spans[id].before; merges(before) {
		t.unlink(before)
		t.absorb(before)
		id = before
	}
	s := &t.spans[id]
	switch _, pages := t.wholePages(id); {
	case !resident:
		s.state = released
	case pages > 0:
		s.state = idle
	default:
		s.state = fragment
	}
	t.count(id, 1)
	lists := &t.lists[s.state]
	class := classOf(s.size)
	s.prevFree = 0
	s.nextFree = lists.heads[class]
	if s.nextFree != 0 {
		t.spans[s.nextFree].prevFree = id
	}
	lists.setHead(class, id)
	return id
}

// unlink removes a span from its free list. An unlinked span has the state
// allocated, so that no other span merges with it.
func (t *spanTable) unlink(id spanID) {
	t.count(id, -1)
	s := &t.spans[id]
	if s.prevFree != 0 {
		t.spans[s.prevFree].nextFree = s.nextFree
	} else {
		t.lists[s.state].setHead(classOf(s.size), s.nextFree)
	}
	if s.nextFree != 0 {
		t.spans[s.nextFree].prevFree = s.prevFree
	}
	s.state = allocated
}

// count adds a free span to the size counters, or subtracts it if sign is -1.
func (t *spanTable) count(id spanID, sign int64) {
	if s := &t.spans[id]; s.state != released {
		_, pages := t.wholePages(id)
		t.freeBytes += sign * int64(s.size)
		t.idleBytes += sign * int64(pages)
	}
}

// find returns a small span in the given state that has at least size bytes, or
// 0 if it finds none.
func (t *spanTable) find(state spanState, size uint32) spanID {
	lists := &t.lists[state]
	class := classOf(size)
	// Only some spans of the same class are large enough. Try a few, because an
	// allocation often replaces one of the same size.
	const maxTries = 8
	for id, tries := lists.heads[class], 0; id != 0 && tries < maxTries; id, tries = t.spans[id].nextFree, tries+1 {
		if t.spans[id].size >= size {
			return id
		}
	}
	return lists.first(class + 1)
}

const (
	// Each power of two is divided into 1<<classBits size classes.
	classBits = 5
	classes   = 32 << classBits
)

// classOf returns the size class of a span. Larger spans never have a lower
// class.
func classOf(size uint32) int {
	log := bits.Len32(size) - 1
	return log<<classBits | int(size>>(log-classBits))&(1<<classBits-1)
}

// freeLists holds one list of free spans per size class.
type freeLists struct {
	nonEmpty [classes / 64]uint64 // one bit per class
	heads    [classes]spanID
}

func (l *freeLists) setHead(class int, id spanID) {
	l.heads[class] = id
	if id != 0 {
		l.nonEmpty[class/64] |= 1 << (class % 64)
	} else {
		l.nonEmpty[class/64] &^= 1 << (class % 64)
	}
}

// first returns a span of the lowest non-empty class that is at least class, or
// 0 if there is none.
func (l *freeLists) first(class int) spanID {
	for ; class < classes; class = class&^63 + 64 {
		if rest := l.nonEmpty[class/64] >> (class % 64); rest != 0 {
			return l.heads[class+bits.TrailingZeros64(rest)]
		}
	}
	return 0
}
