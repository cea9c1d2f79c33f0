package near

import "math/rand/v2"

// A near-copy lease saves one request for each hit, and costs one invalidation when the
// key is written. It does not pay for a key that is written about as often as
// this process reads it. The cache detects such keys with waste scores, each of
// which is shared by the keys of one generation counter:
//
//   - A leased copy that is refused, or invalidated without a hit, adds about
//     wastedLeasePenalty.
//   - Otherwise each of its first maxUses hits subtracts leaseHitReward. An update
//     starts a new count of hits, and adds no penalty unless it is declined.
//   - Above wasteThreshold, a read requests no lease and subtracts one. A key
//     that is written less often than before therefore gets a lease again.
//
// Without updates, the score rises if there are fewer than about 1.1 reads for each
// write.
const (
	wastedLeasePenalty = 8
	leaseHitReward     = 4
	wasteThreshold     = 32
	maxWaste           = 48
)

// WantsLease reports whether a read that goes to another member should request
// a lease on key. That is the case if the cache would admit the key, and the
// key is not written too often. If hotOnly is set, spare capacity is not enough
// for admission, and the key must have been read before.
func (n *Cache) WantsLease(key string, hotOnly bool) bool {
	hash := n.Hash(key)
	mixed := mixHash(hash)
	s := n.stripes[mixed>>58].Load()
	if s == nil || n.maxBytes.Load() == 0 {
		return false // Put would fail, because the cache is disabled.
	}
	s.mu.Lock()
	waste := s.wasteScore(mixed)
	recent := s.ghosts.has(mixed)
	wasteful := *waste > wasteThreshold
	if wasteful {
		*waste--
	}
	s.mu.Unlock()
	switch {
	case wasteful:
		return false
	case recent, n.containsHash(hash): // cached recently, or under a lease that has run out
		return true
	case !hotOnly && n.hasSpareCapacity(n.entryCost):
		return true
	default:
		return n.isFrequent(hash)
	}
}

// wasteScore returns the waste score of a key. The caller must hold s.mu.
func (s *stripe) wasteScore(mixed uint64) *int8 { return &s.waste[generationIndex(mixed)] }

// scoreUnusedLease updates the waste score for a lease whose value could not be
// cached, for example because it is too large.
func (n *Cache) scoreUnusedLease(hash uint64) {
	mixed := mixHash(hash)
	if s := n.stripes[mixed>>58].Load(); s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.scoreLeaseLocked(mixed, 0)
	}
}

// scoreLeaseLocked updates the waste score for a leased copy that has been
// invalidated after the given number of hits.
func (s *stripe) scoreLeaseLocked(mixed uint64, uses uint32) {
	waste := s.wasteScore(mixed)
	if uses == 0 {
		// Vary the penalty. With a periodic workload, the next lease could
		// otherwise always go to the last read before a write.
		*waste = min(*waste+wastedLeasePenalty-1+rand.N[int8](3), maxWaste)
	} else {
		*waste = max(*waste-leaseHitReward*int8(uses), 0)
	}
}
