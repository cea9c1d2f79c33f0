package bytestore

import (
	"sync/atomic"
)

// A namespace that uses less memory than its reserve is protected: eviction moves its
// entries to the head of the main ring instead of removing them. A reserve sets no memory
// aside, so other namespaces can use the part that the namespace does not need.

// maxReservedShare is the fraction of the Store that reserves may protect. The rest keeps
// eviction cheap, and leaves room for the entries of other namespaces.
const maxReservedShare = 0.8

// reserves holds the totals from which the reserve of each namespace follows.
type reserves struct {
	explicit atomic.Int64 // sum of the arguments of SetNamespaceReserve
	shared   atomic.Int64 // argument of SetSharedReserve
	nonEmpty atomic.Int64 // number of namespaceLimits that count any bytes
}

// SetSharedReserve gives each namespace without a reserve of its own an equal share of n
// bytes. Only namespaces that have entries take a share.
func (s *Store) SetSharedReserve(n int64) { s.reserves.shared.Store(n) }

// SetNamespaceReserve sets the reserve of a namespace in bytes. Zero selects a part of the
// shared reserve. If the reserves do not fit into the Store, the shared reserve shrinks
// first, and then the other reserves shrink in proportion.
func (s *Store) SetNamespaceReserve(ns uint32, n int64) {
	if n != 0 || s.limitOf(ns) != nil {
		n = min(n, MaxSegments*maxSegmentBytes) // The sum must not overflow.
		s.reserves.explicit.Add(n - s.track(ns).min.Swap(n))
	}
}

// ReservedBytes returns the size that the Store needs in order to honor all reserves,
// whether or not they are used.
func (s *Store) ReservedBytes() int64 {
	return int64(float64(s.reserves.explicit.Load()+s.reserves.shared.Load()) / maxReservedShare)
}

// ReservesFit reports whether the reserves of SetNamespaceReserve apply in full.
func (s *Store) ReservesFit() bool {
	return float64(s.reserves.explicit.Load()) <= maxReservedShare*float64(s.limit.Load())
}

// IsContended reports whether several namespaces share a Store that is nearly full.
func (s *Store) IsContended() bool {
	return s.reserves.nonEmpty.Load() > 1 && s.used.Load() > s.limit.Load()/4*3
}

// NamespaceReserve returns the effective reserve of a namespace in bytes, and reports
// whether SetNamespaceReserve has given the namespace a reserve of its own.
func (s *Store) NamespaceReserve(ns uint32) (bytes int64, isExplicit bool) {
	l := s.limitOf(ns)
	if l == nil {
		return 0, false
	}
	return s.reserveOf(l), l.min.Load() != 0
}

// reserveOf returns the effective reserve of a namespace.
func (s *Store) reserveOf(l *namespaceLimit) int64 {
	room := maxReservedShare * float64(s.limit.Load())
	explicit := s.reserves.explicit.Load()
	if own := l.min.Load(); own != 0 {
		return int64(float64(own) * min(room/float64(explicit), 1))
	}
	shares := max(s.reserves.nonEmpty.Load(), 1)
	return max(min(s.reserves.shared.Load(), int64(room)-explicit), 0) / shares
}

// isProtected reports whether a namespace is within its reserve.
func (s *Store) isProtected(c *namespaceCounts) bool {
	return c.limit != nil && c.limit.bytes.Load() <= s.reserveOf(c.limit)
}

// protectedBytes returns the approximate size of the segment's protected entries. It
// updates the size so rarely that the cost per call is constant.
func (g *segment) protectedBytes(s *Store) int64 {
	t := &g.namespaces
	t.protectedAge++
	if t.protectedAge >= len(t.list) {
		t.protectedBytes = 0
		t.protectedAge = 0
		for i := range t.list {
			if s.isProtected(&t.list[i]) {
				t.protectedBytes += t.list[i].bytes
			}
		}
	}
	return t.protectedBytes
}

// isTailProtected reports whether the record at the tail of a ring must not be evicted.
func (g *segment) isTailProtected(s *Store, from int) bool {
	r := &g.rings[from]
	rec := r.at(g.layout, r.tail)
	return !rec.dead() && s.isProtected(g.namespaces.lookup(rec.namespace()))
}
