package bytestore

import (
	"slices"

	"github.com/peercache/peercache/internal/base/offheap"
)

// A ghost table remembers the tags of recently evicted entries. It is
// set-associative, and each set fills one cache line. A set has one FIFO queue
// for the small ring and one for the main ring, ordered from newest to oldest.
type ghost struct {
	tags []uint32
}

const (
	ghostWays = 16
	// shadowWays is the number of newest tags in each queue that are treated as
	// just evicted when the ring sizes are adapted (see split). The queue for
	// the main ring holds only this many tags.
	shadowWays    = 1
	ghostTagBytes = 4
)

// setStart returns the index at which the set for a tag starts.
func (g *ghost) setStart(tag uint32) int {
	return int(uint64(tag)*uint64(len(g.tags)/ghostWays)>>32) * ghostWays
}

// queue returns the queue for a tag that was evicted from the given ring, or
// nil if the table is empty.
func (g *ghost) queue(ring int, tag uint32) []uint32 {
	if len(g.tags) == 0 {
		return nil
	}
	set := g.tags[g.setStart(tag):]
	if ring == main {
		return set[:shadowWays]
	}
	return set[shadowWays:ghostWays]
}

// add records that the entry with the given tag was evicted from ring.
func (g *ghost) add(ring int, tag uint32) {
	if q := g.queue(ring, tag); len(q) > 0 {
		copy(q[1:], q)
		q[0] = tag
	}
}

// has reports whether the entry with the given tag was recently evicted from
// ring.
func (g *ghost) has(ring int, tag uint32) bool { return slices.Contains(g.queue(ring, tag), tag) }

// find returns the index of a tag in the table, or -1 if it is absent. If the
// tag is among the shadowWays most recent evictions in its queue, justEvictedFrom
// is the ring of that queue. Otherwise it is -1.
func (g *ghost) find(tag uint32) (index, justEvictedFrom int) {
	if len(g.tags) == 0 {
		return -1, -1
	}
	start := g.setStart(tag)
	switch i := slices.Index(g.tags[start:start+ghostWays], tag); {
	case i < 0:
		return -1, -1
	case i < shadowWays:
		return start + i, main
	case i < 2*shadowWays:
		return start + i, small
	default:
		return start + i, -1
	}
}

// remove removes a tag from the table. It returns the same justEvictedFrom
// value as find.
func (g *ghost) remove(tag uint32) (justEvictedFrom int) {
	i, justEvictedFrom := g.find(tag)
	if i >= 0 {
		g.tags[i] = 0 // Leave a hole, because the positions of the other tags indicate their age.
	}
	return justEvictedFrom
}

// resize reallocates the table to hold about n tags. Of the existing tags, it
// keeps as many as fit of those that were evicted from the small ring.
func (g *ghost) resize(arena *offheap.Arena, n int) {
	old := g.tags
	g.tags = offheap.AllocTable[uint32](arena, ghostLen(n))
	// Add the tags of each queue from oldest to newest.
	for i, tag := range slices.Backward(old) {
		if tag != 0 && i%ghostWays >= shadowWays {
			g.add(small, tag)
		}
	}
	offheap.FreeTable(arena, old)
}

// free empties the table and frees its memory.
func (g *ghost) free(arena *offheap.Arena) {
	offheap.FreeTable(arena, g.tags)
	*g = ghost{}
}

// ghostLen returns the length of a ghost table that holds about n tags.
func ghostLen(n int) int {
	return (max(n, 1) + ghostWays - 1) / ghostWays * ghostWays
}
