package near

import (
	"math"
	"math/rand/v2"
	"sync/atomic"
)

// A Sample is the pseudo-random draw that decides whether a local store hit is
// considered for admission to the near cache.
type Sample struct {
	random  uint64
	minSize int // smallest value size eligible for admission
}

// Sample makes the pseudo-random draw that decides whether a read may admit its
// value to the near cache. The reads argument is the number of reads so far.
// While the near cache is full or its keys are overwritten often, only one in
// cheapSampleInterval reads may admit a cheap value (see maxCheapBytes). Sample
// does not need the value, so it can run while the value is being prefetched
// from memory.
func (n *Cache) Sample(hash uint64, reads int64) Sample {
	// Mix the read count so that keys read in round-robin order do not always
	// get the same sample.
	sample := Sample{random: mixHash(uint64(reads))}
	skipCheap := n.Raw && sample.random > math.MaxUint64/cheapSampleInterval
	if skipCheap && (!n.hasSpareCapacity(n.entryCost) || n.isChurning(hash)) {
		sample.minSize = maxCheapBytes + 1
	}
	return sample
}

// hasSpareCapacity reports whether more than 1/maxShare of the capacity would
// remain free after adding the given number of bytes.
func (n *Cache) hasSpareCapacity(bytes int64) bool {
	limit := n.maxBytes.Load()
	return n.bytes.Load()+bytes < limit-limit/maxShare
}

// Admits reports whether a value that was read from the local store should be
// put in the near cache. A value is admitted if there is spare capacity or if
// its key is read frequently. A value that would be kept weakly is always admitted.
//
// Admission is selective because a put costs an extra decode and copy and
// evicts another entry, while a miss is cheap as long as the local store has
// the value. Only one in sampleInterval reads is counted, which finds the same
// hot keys at a fraction of the cost.
func (n *Cache) Admits(hash uint64, size int, sample Sample) bool {
	return size >= sample.minSize && n.admits(hash, size, sample.random)
}

func (n *Cache) admits(hash uint64, size int, sample uint64) bool {
	limit := n.maxBytes.Load()
	switch cost := n.entryCost + int64(size); {
	case cost > limit/maxShare:
		return size >= n.WeakThreshold()
	case n.hasSpareCapacity(cost):
		return true
	case sample > math.MaxUint64/sampleInterval:
		return false
	}
	return n.isFrequent(hash)
}

// isFrequent counts a read of a key, and reports whether the key is read often
// enough to displace another entry.
func (n *Cache) isFrequent(hash uint64) bool {
	// The table is sized for the memory in use. The capacity may be far larger,
	// because every near cache is offered all of the free memory.
	v := n.frequencies.Load()
	used := max(n.bytes.Load(), min(n.maxBytes.Load(), minTrackedBytes))
	if v == nil || 2*len(v.slots) < frequencySlots(used) {
		larger := newFrequencyTable(used)
		if !n.frequencies.CompareAndSwap(v, larger) {
			return false
		}
		v = larger
	}
	return v.observe(mixHash(hash))
}

// Each stripe of the hash table has a churn score, which measures how often
// puts are wasted. A put is wasted if its key is overwritten before the entry
// has been read maxUses times. Each put decrements the score, and each wasted
// put adds wastedPutPenalty. The score therefore rises when more than one in
// wastedPutPenalty puts is wasted.
const (
	wastedPutPenalty = 3
	maxChurn         = 64
	// cheapSampleInterval limits the admission of cheap values (see
	// maxCheapBytes) to one in this many reads while keys are overwritten
	// often. The few remaining puts are needed to detect when the overwrites
	// subside.
	cheapSampleInterval = 32
	// maxCheapBytes is the size of the largest cheap value. A value is cheap if
	// it needs no decoding and is so small that copying it from the store is
	// faster than putting it in the near cache.
	maxCheapBytes = 1 << 10
)

// isChurning reports whether the hash belongs to a stripe (a partition of the
// table) whose keys are overwritten very often. In such a stripe, reading cheap
// values from the store is faster than caching them.
func (n *Cache) isChurning(hash uint64) bool {
	s := n.stripes[mixHash(hash)>>58].Load()
	return s != nil && s.churn.Load() > maxChurn/2
}

func (s *stripe) addChurnLocked(by int32) {
	s.churn.Store(min(max(s.churn.Load()+by, 0), maxChurn))
}

// A frequencyTable detects frequently read keys. Keys share slots, and each
// slot tracks one candidate key with a counter that the other keys decrement,
// as in the majority vote algorithm (Boyer and Moore 1991; Misra and Gries
// 1982). A key is admitted only if it is read several times and more often than
// the other keys in its slot.
type frequencyTable struct {
	// slots holds the candidate key's tag in the high bits of each element and
	// its count in the low countBits bits. The length is a power of two.
	slots []atomic.Uint32
}

const (
	bytesPerSlot   = 512 // bytes of cache capacity per slot
	countBits      = 4
	admitThreshold = 3
	sampleInterval = 4

	// minTrackedBytes is the capacity for which the table of a nearly empty cache
	// is sized.
	minTrackedBytes = 1 << 20
)

func newFrequencyTable(maxBytes int64) *frequencyTable {
	return &frequencyTable{make([]atomic.Uint32, frequencySlots(maxBytes))}
}

// frequencySlots returns the size of a new frequencyTable for a cache with the
// given capacity.
func frequencySlots(maxBytes int64) int {
	n := 64
	for int64(n)*bytesPerSlot < maxBytes && n < 1<<26 {
		n *= 2
	}
	return n
}

// observe counts a read of a key and reports whether the key has reached
// admitThreshold. Concurrent calls may lose updates, which is harmless.
func (v *frequencyTable) observe(mixed uint64) bool {
	slot := &v.slots[mixed>>20&uint64(len(v.slots)-1)]
	tag := uint32(mixed>>40)<<countBits | 1<<countBits
	switch s := slot.Load(); {
	case s>>countBits != tag>>countBits:
		if s != 0 && rand.Uint32()%8 == 0 {
			break // Otherwise two keys that are read in turn would cancel out forever.
		}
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

// A ghostFilter remembers recently evicted keys. It is a decaying Bloom filter
// of two-bit counters. Adding a key sets its counters to two, and all counters
// are halved whenever the number of added keys exceeds two thirds of the
// stripe's entry count.
type ghostFilter struct {
	words []uint64 // one word per bucket of the stripe's table
	adds  int      // keys added since the last halving
}

const ghostHashes = 4 // ghostHashes is the number of ghostFilter counters per key.

// add adds a key to the filter. It resets the filter first if the number of
// buckets has changed.
func (g *ghostFilter) add(mixed uint64, buckets, entries int) {
	if len(g.words) != buckets {
		*g = ghostFilter{words: make([]uint64, buckets)}
	}
	g.adds++
	if g.adds > max(entries*2/3, 1) {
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

// has reports whether a key was added recently. False positives are possible.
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
