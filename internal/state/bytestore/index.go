package bytestore

import "github.com/peercache/peercache/internal/base/offheap"

// An index is a linear-probing hash table that maps tags to records. Each slot
// holds a tag in its upper 32 bits and a ref, which locates the record, in its
// lower 32 bits. The home slot depends only on the tag, so resizing and
// deleting do not read any record. An empty slot is 0, so tags are never 0.
type index struct {
	addr  slotsAddr // address of slots, for prefetching
	slots []uint64
	n     int
}

const (
	minSlots  = 32
	slotBytes = 8
)

func (x *index) home(tag uint32) int { return homeOf(tag, len(x.slots)) }

func homeOf(tag uint32, slots int) int { return int(uint64(tag) * uint64(slots) >> 32) }

// reset empties the index and makes it use slots, which must be zeroed.
func (x *index) reset(slots []uint64) {
	x.slots = slots
	x.n = 0
	x.addr.set(slots)
}

// full reports whether the table must grow before the next add.
func (x *index) full() bool { return x.n >= len(x.slots)-len(x.slots)/5 }

// nextSize returns the length of the table after it has grown.
func (x *index) nextSize() int { return nextIndexSize(len(x.slots)) }

// nextIndexSize returns the table length after n. Lengths follow the sequence 2,
// 3, 4, 6, 8, 12, ... times minSlots/2, which matches the allocator's size
// classes.
func nextIndexSize(n int) int {
	switch {
	case n == 0:
		return minSlots
	case n&(n-1) == 0:
		return n + n/2
	default:
		return n / 3 * 4
	}
}

// resize rehashes the index into a table of the given length, which must be
// large enough.
func (x *index) resize(arena *offheap.Arena, length int) {
	old := x.slots
	x.reset(offheap.AllocTable[uint64](arena, length))
	for _, s := range old {
		if s != 0 {
			x.add(uint32(s>>32), uint32(s))
		}
	}
	offheap.FreeTable(arena, old)
}

// free empties the index and frees its table.
func (x *index) free(arena *offheap.Arena) {
	offheap.FreeTable(arena, x.slots)
	x.reset(nil)
}

func (x *index) add(tag, ref uint32) {
	i := x.home(tag)
	for x.slots[i] != 0 {
		i++
		if i == len(x.slots) {
			i = 0
		}
	}
	x.slots[i] = uint64(tag)<<32 | uint64(ref)
	x.n++
}

// find returns the slot that holds both tag and ref, or -1 if there is none.
func (x *index) find(tag, ref uint32) int {
	if len(x.slots) == 0 {
		return -1
	}
	want := uint64(tag)<<32 | uint64(ref)
	for i := x.home(tag); ; {
		switch x.slots[i] {
		case want:
			return i
		case 0:
			return -1
		}
		i++
		if i == len(x.slots) {
			i = 0
		}
	}
}

// count returns the number of slots with the given tag.
func (x *index) count(tag uint32) (n int) {
	if len(x.slots) == 0 {
		return 0
	}
	for i := x.home(tag); x.slots[i] != 0; {
		if uint32(x.slots[i]>>32) == tag {
			n++
		}
		i++
		if i == len(x.slots) {
			i = 0
		}
	}
	return n
}

// set replaces the ref in slot i.
func (x *index) set(i int, ref uint32) {
	x.slots[i] = x.slots[i]&^(1<<32-1) | uint64(ref)
}

// remove empties slot i and shifts later slots back to close the gap (Knuth,
// The Art of Computer Programming, vol. 3, Algorithm 6.4R).
func (x *index) remove(i int) {
	n := len(x.slots)
	for j := i; ; {
		j++
		if j == n {
			j = 0
		}
		s := x.slots[j]
		if s == 0 {
			break
		}
		h := x.home(uint32(s >> 32))
		// Move slot j into the gap at i, unless the home slot of its tag lies
		// in the range (i, j], which may wrap around the end of the table.
		homeInRange := i < h && h <= j
		if i > j {
			homeInRange = i < h || h <= j
		}
		if !homeInRange {
			x.slots[i] = s
			i = j
		}
	}
	x.slots[i] = 0
	x.n--
}
