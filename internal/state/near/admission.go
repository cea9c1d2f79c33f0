package near

import (
	"math"
	"sync/atomic"
)

// A Lot is what a read of the own store has drawn: not each read of a key gets its value near.
type Sample struct {
	random  uint64
	minSize int // size of a value that may be admitted
}

// Draw returns the lot of a read; reads is how many there were. While the tier is full, or writes churn, only one read in
// cheapSample may admit a cheap value. Draw needs no value, so it can run while that is on its way from memory.
func (n *Index) Sample(hash uint64, reads int64) Sample {
	sample := Sample{random: mixHash(uint64(reads))} // spread, lest keys that come in turn meet the same count each time
	if n.Raw && sample.random > math.MaxUint64/cheapSampleInterval && (!n.hasSpareCapacity(n.entryCost) || n.isChurning(hash)) {
		sample.minSize = maxCheapBytes + 1
	}
	return sample
}

// spares reports whether there is room to spare for so many bytes.
func (n *Index) hasSpareCapacity(bytes int64) bool {
	limit := n.maxBytes.Load()
	return n.bytes.Load()+bytes < limit-limit/maxShare
}

// Admits tells whether a value that its reader found in this node's own store
// is worth a put: there is room to spare, or the key is one that comes often.
// What is near has to be decoded and copied once more and pushes something
// else out, and a miss of it costs little as long as the store has it. One
// reader in voteSample has a vote, which finds the same keys at a fraction of
// the cost.
func (n *Index) Admits(hash uint64, size int, sample Sample) bool {
	return size >= sample.minSize && n.admits(hash, size, sample.random)
}

func (n *Index) admits(hash uint64, size int, sample uint64) bool {
	limit := n.maxBytes.Load()
	switch cost := n.entryCost + int64(size); {
	case cost > limit/maxShare:
		return false
	case n.hasSpareCapacity(cost):
		return true
	case sample > math.MaxUint64/sampleInterval:
		return false
	}
	v := n.frequencies.Load()
	if v == nil {
		v = newFrequencyTable(limit)
		if !n.frequencies.CompareAndSwap(nil, v) {
			return false
		}
	}
	return v.observe(mixHash(hash))
}

// A put is wasted when its key is written before the entry was used maxUses times. Each put takes one from the churn of its
// stripe, and a wasted one adds wastedPut: so churn grows when more than one put in so many is wasted.
const (
	wastedPutPenalty    = 3
	maxChurn            = 64
	cheapSampleInterval = 32      // of cheap values one read in so many has a vote; or puts where writes churn, which shows when that is over
	maxCheapBytes       = 1 << 10 // a raw value of up to so many bytes is cheap: it is copied in less time than a put takes
)

// churns reports whether it costs less to read a cheap value from the store each time than to put it between writes.
func (n *Index) isChurning(hash uint64) bool {
	s := n.stripes[mixHash(hash)>>58].Load()
	return s != nil && s.churn.Load() > maxChurn/2
}

func (s *stripe) addChurnLocked(by int32) {
	s.churn.Store(min(max(s.churn.Load()+by, 0), maxChurn))
}

// voteTable tells keys that come often from those that do not. Keys share
// slots; in each slot one key holds the vote, which all others vote down
// (Boyer and Moore 1991, Misra and Gries 1982). So a key wins only when it
// comes several times while the others of its slot come less often.
type frequencyTable struct {
	slots []atomic.Uint32 // key's tag, then its votes; a power of two of them
}

const (
	bytesPerSlot   = 512 // of the maximum, for each slot
	countBits      = 4
	admitThreshold = 3
	sampleInterval = 4
)

func newFrequencyTable(maxBytes int64) *frequencyTable {
	n := 64
	for int64(n)*bytesPerSlot < maxBytes && n < 1<<26 {
		n *= 2
	}
	return &frequencyTable{make([]atomic.Uint32, n)}
}

// wins counts a vote and tells whether it was the last that the key needed.
// Votes that are lost to others at the same time do no harm.
func (v *frequencyTable) observe(mixed uint64) bool {
	slot := &v.slots[mixed>>20&uint64(len(v.slots)-1)]
	tag := uint32(mixed>>40)<<countBits | 1<<countBits
	switch s := slot.Load(); {
	case s>>countBits != tag>>countBits:
		if s&(1<<countBits-1) > 1 {
			slot.Store(s - 1)
		} else {
			slot.Store(tag | 1)
		}
	case s&(1<<countBits-1)+1 == admitThreshold:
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
type ghostFilter struct {
	words []uint64 // one for each bucket of the table
	adds  int      // since the last halving
}

const ghostHashes = 4 // of a key

// add remembers a key. A filter that does not fit the table is begun anew.
func (g *ghostFilter) add(mixed uint64, buckets, entries int) {
	if len(g.words) != buckets {
		*g = ghostFilter{words: make([]uint64, buckets)}
	}
	if g.adds++; g.adds > max(entries*2/3, 1) {
		g.adds = 0
		for i, w := range g.words {
			g.words[i] = w >> 1 & 0x5555555555555555
		}
	}
	for i := range uint64(ghostHashes) {
		word, shift := g.counter(mixed, i)
		*word = *word&^(3<<shift) | 2<<shift
	}
}

// has tells whether a key was probably added lately.
func (g *ghostFilter) has(mixed uint64) bool {
	if len(g.words) == 0 {
		return false
	}
	for i := range uint64(ghostHashes) {
		if word, shift := g.counter(mixed, i); *word>>shift&3 == 0 {
			return false
		}
	}
	return true
}

func (g *ghostFilter) counter(mixed, i uint64) (word *uint64, shift uint64) {
	c := mixed>>12 + i*(mixed>>29|1)
	return &g.words[c/32%uint64(len(g.words))], 2 * (c % 32)
}
