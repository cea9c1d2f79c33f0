package bytestore

// A split divides the memory of a segment between its rings. When a key comes that has only just been evicted from a ring,
// a little more memory there would have kept it, and that ring gets some from the other. So memory goes to where it brings
// more hits (hill climbing by shadow queues; Cidon, Eisenman, Alizadeh, Katti: Cliffhanger, NSDI 2016). A large small ring
// acts as LRU does, which is right when new keys replace the old ones for good.
//
// Steps are in proportion to the small ring, and bounded for each period. One pass of a loop brings thousands of such keys
// in a row. To follow them all would empty the main ring, which alone can hold a part of a longer loop.
type split struct {
	fraction  float64 // of the memory, for the small ring
	periodStart float64 // part when the period began
	keys  int     // that came in the period
}

const (
	initialSmallFraction = 0.15
	minSmallFraction = 0.03
	maxSmallFraction  = 0.80

	// A step changes part by so much of itself, over the number of entries. A key that the main ring lost counts for more:
	// it may miss twice on its way back.
	growStep   = 24
	shrinkStep = 29

	periodDivisor  = 4    // a period ends when one key has come for so many entries
	periodFactor = 1.25 // the most by which part grows or shrinks in it
)

func newSplit() split { return split{fraction: initialSmallFraction, periodStart: initialSmallFraction} }

// came notes that an absent key came to so many entries. left is the ring that has only just evicted it; -1: none has.
func (s *split) recordInsert(evictedFrom, entries int) {
	if s.keys++; s.keys > entries/periodDivisor {
		s.periodStart, s.keys = s.fraction, 0
	}
	switch evictedFrom {
	case small:
		s.fraction = min(s.fraction*(1+growStep/float64(entries)), s.periodStart*periodFactor, maxSmallFraction)
	case main:
		s.fraction = max(s.fraction/(1+shrinkStep/float64(entries)), s.periodStart/periodFactor, minSmallFraction)
	}
}
