package bytestore

// A split adaptively divides a segment's memory between its small and main rings. If a key
// is read or inserted just after it was evicted from a ring, a slightly larger
// ring would have produced a hit, so that ring grows at the expense of the
// other. This is hill climbing with shadow queues (Cidon, Eisenman, Alizadeh and
// Katti, "Cliffhanger", NSDI 2016). When the small ring is large, the policy
// behaves like LRU, which suits a shifting working set.
//
// Each adjustment is proportional to the size of the small ring, and the total
// adjustment per period is bounded. One pass of a cyclic scan reinserts
// thousands of just-evicted keys in a row. Without the bound, such a pass would
// empty the main ring, which is the only ring that can retain part of a longer
// cycle.
type split struct {
	fraction    float64 // small ring's share of the memory
	periodStart float64 // fraction at the start of the period
	keys        int     // keys inserted during the period
}

const (
	initialSmallFraction = 0.15
	minSmallFraction     = 0.03
	maxSmallFraction     = 0.80

	// Each adjustment changes the small ring's share by a relative amount of
	// growStep/entries or shrinkStep/entries. A key that returns after eviction
	// from the main ring causes the larger step, because such a key may miss
	// twice before it is back in the main ring.
	growStep   = 24
	shrinkStep = 29

	periodDivisor = 4 // A period lasts for entries/periodDivisor insertions.
	// periodFactor is the maximum factor by which the fraction changes in one
	// period.
	periodFactor = 1.25
)

func newSplit() split {
	return split{fraction: initialSmallFraction, periodStart: initialSmallFraction}
}

// recordInsert counts a new key in a segment with the given number of entries,
// and starts a new period if one is due.
func (s *split) recordInsert(entries int) {
	s.keys++
	if s.keys > entries/periodDivisor {
		s.periodStart = s.fraction
		s.keys = 0
	}
}

// adjust adjusts the split after an absent key is read or inserted in a segment
// with the given number of entries. The evictedFrom argument is the ring that
// just evicted the key, or -1 if neither ring did.
func (s *split) adjust(evictedFrom, entries int) {
	switch evictedFrom {
	case small:
		s.fraction = min(s.fraction*(1+growStep/float64(entries)), s.periodStart*periodFactor, maxSmallFraction)
	case main:
		s.fraction = max(s.fraction/(1+shrinkStep/float64(entries)), s.periodStart/periodFactor, minSmallFraction)
	}
}
