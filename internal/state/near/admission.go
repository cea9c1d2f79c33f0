package near

import (
	"math"
	"sync/atomic"
)

// A Lot is what a read of the own store has drawn: not each read of a key gets its value near.
type Lot struct {
	number uint64
	least  int // size of a value that may be admitted
}

// Draw returns the lot of a read; reads is how many there were. While the tier is full, or writes churn, only one read in
// cheapSample may admit a cheap value. Draw needs no value, so it can run while that is on its way from memory.
func (n *Index) Draw(hash uint64, reads int64) Lot {
	lot := Lot{number: mixHash(uint64(reads))} // spread, lest keys that come in turn meet the same count each time
	if n.Raw && lot.number > math.MaxUint64/cheapSample && (!n.spares(n.entryCost) || n.churns(hash)) {
		lot.least = cheapCopy + 1
	}
	return lot
}

// spares reports whether there is room to spare for so many bytes.
func (n *Index) spares(bytes int64) bool {
	limit := n.max.Load()
	return n.bytes.Load()+bytes < limit-limit/maxShare
}

// Admits tells whether a value that its reader found in this node's own store
// is worth a put: there is room to spare, or the key is one that comes often.
// What is near has to be decoded and copied once more and pushes something
// else out, and a miss of it costs little as long as the store has it. One
// reader in voteSample has a vote, which finds the same keys at a fraction of
// the cost.
func (n *Index) Admits(hash uint64, size int, lot Lot) bool {
	return size >= lot.least && n.admits(hash, size, lot.number)
}

func (n *Index) admits(hash uint64, size int, lot uint64) bool {
	limit := n.max.Load()
	switch cost := n.entryCost + int64(size); {
	case cost > limit/maxShare:
		return false
	case n.spares(cost):
		return true
	case lot > math.MaxUint64/voteSample:
		return false
	}
	v := n.votes.Load()
	if v == nil {
		v = newVoteTable(limit)
		if !n.votes.CompareAndSwap(nil, v) {
			return false
		}
	}
	return v.wins(mixHash(hash))
}

// A put is wasted when its key is written before the entry was used maxUses times. Each put takes one from the churn of its
// stripe, and a wasted one adds wastedPut: so churn grows when more than one put in so many is wasted.
const (
	wastedPut   = 3
	mostChurn   = 64
	cheapSample = 32      // of cheap values one read in so many has a vote; or puts where writes churn, which shows when that is over
	cheapCopy   = 1 << 10 // a raw value of up to so many bytes is cheap: it is copied in less time than a put takes
)

// churns reports whether it costs less to read a cheap value from the store each time than to put it between writes.
func (n *Index) churns(hash uint64) bool {
	s := n.stripes[mixHash(hash)>>58].Load()
	return s != nil && s.churn.Load() > mostChurn/2
}

func (s *stripe) addChurnLocked(by int32) {
	s.churn.Store(min(max(s.churn.Load()+by, 0), mostChurn))
}

// voteTable tells keys that come often from those that do not. Keys share
// slots; in each slot one key holds the vote, which all others vote down
// (Boyer and Moore 1991, Misra and Gries 1982). So a key wins only when it
// comes several times while the others of its slot come less often.
type voteTable struct {
	slots []atomic.Uint32 // key's tag, then its votes; a power of two of them
}

const (
	voteBytes  = 512 // of the maximum, for each slot
	voteBits   = 4
	votesWin   = 3
	voteSample = 4
)

func newVoteTable(maxBytes int64) *voteTable {
	n := 64
	for int64(n)*voteBytes < maxBytes && n < 1<<26 {
		n *= 2
	}
	return &voteTable{make([]atomic.Uint32, n)}
}

// wins counts a vote and tells whether it was the last that the key needed.
// Votes that are lost to others at the same time do no harm.
func (v *voteTable) wins(mixed uint64) bool {
	slot := &v.slots[mixed>>20&uint64(len(v.slots)-1)]
	tag := uint32(mixed>>40)<<voteBits | 1<<voteBits
	switch s := slot.Load(); {
	case s>>voteBits != tag>>voteBits:
		if s&(1<<voteBits-1) > 1 {
			slot.Store(s - 1)
		} else {
			slot.Store(tag | 1)
		}
	case s&(1<<voteBits-1)+1 == votesWin:
		slot.Store(0)
		return true
	default:
		slot.Store(s + 1)
	}
	return false
}

// ghosts are the keys that were evicted lately, in a Bloom filter of two-bit
// cells that forgets: a key sets its cells to two, and they are halved each
// time that two thirds as many keys as the stripe has entries were added.
type ghosts struct {
	words []uint64 // one for each bucket of the table
	adds  int      // since the last halving
}

const ghostCells = 4 // of a key

// add remembers a key. A filter that does not fit the table is begun anew.
func (g *ghosts) add(mixed uint64, buckets, entries int) {
	if len(g.words) != buckets {
		*g = ghosts{words: make([]uint64, buckets)}
	}
	if g.adds++; g.adds > max(entries*2/3, 1) {
		g.adds = 0
		for i, w := range g.words {
			g.words[i] = w >> 1 & 0x5555555555555555
		}
	}
	for i := range uint64(ghostCells) {
		word, shift := g.cell(mixed, i)
		*word = *word&^(3<<shift) | 2<<shift
	}
}

// has tells whether a key was probably added lately.
func (g *ghosts) has(mixed uint64) bool {
	if len(g.words) == 0 {
		return false
	}
	for i := range uint64(ghostCells) {
		if word, shift := g.cell(mixed, i); *word>>shift&3 == 0 {
			return false
		}
	}
	return true
}

func (g *ghosts) cell(mixed, i uint64) (word *uint64, shift uint64) {
	c := mixed>>12 + i*(mixed>>29|1)
	return &g.words[c/32%uint64(len(g.words))], 2 * (c % 32)
}
