package bytestore

import "slices"

// ghost remembers the tags of entries that were evicted not long ago. It is a table of sets of one cache line each. A set
// has a queue for each ring, newest first, the oldest falling off its end.
type ghost struct {
	tags []uint32
}

const (
	ghostWays     = 16
	shadowWays    = 1 // the queue of the main ring, and as much of that of the small one: what has only just left
	ghostTagBytes = 4
)

// queue returns the one that a tag of a ring belongs in. It is empty while the ghost is.
func (g *ghost) queue(ring int, tag uint32) []uint32 {
	if len(g.tags) == 0 {
		return nil
	}
	set := g.tags[int(uint64(tag)*uint64(len(g.tags)/ghostWays)>>32)*ghostWays:]
	if ring == main {
		return set[:shadowWays]
	}
	return set[shadowWays:ghostWays]
}

// add remembers a tag that left a ring.
func (g *ghost) add(ring int, tag uint32) {
	if q := g.queue(ring, tag); len(q) > 0 {
		copy(q[1:], q)
		q[0] = tag
	}
}

// has says whether a tag is remembered to have left a ring.
func (g *ghost) has(ring int, tag uint32) bool { return slices.Contains(g.queue(ring, tag), tag) }

// remove forgets that a tag left a ring, and reports whether it had only just done so.
func (g *ghost) remove(ring int, tag uint32) (recent bool) {
	q := g.queue(ring, tag)
	i := slices.Index(q, tag)
	if i < 0 {
		return false
	}
	q[i] = 0 // the others keep their places, which tell their age
	return i < shadowWays
}

// resize moves what fits to a table for about n tags.
func (g *ghost) resize(n int) {
	old := g.tags
	g.tags = make([]uint32, ghostLen(n))
	for i, tag := range slices.Backward(old) { // oldest first within each queue
		if tag != 0 && i%ghostWays >= shadowWays {
			g.add(small, tag)
		}
	}
}

// ghostLen is the length of a table for about n tags.
func ghostLen(n int) int {
	return (max(n, 1) + ghostWays - 1) / ghostWays * ghostWays
}
