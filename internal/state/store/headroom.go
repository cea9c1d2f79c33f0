package store

import (
	"math"
	"slices"
)

// fullShare is the part of a memory limit from which a store or cache counts as full.
// Eviction starts a little below the limit, the shards differ in size, and the data may
// grow while shards move.
const fullShare = 0.85

// Headroom returns the factor by which the entries of all caches could grow before the
// store evicts written values, which may be impossible to load again. The result is +Inf
// if there are no such values.
//
// Headroom ignores a cache that is full and has already evicted over a tenth of its size,
// since its users evidently tolerate the loss of values. A cache with Options.MinBytes
// always counts.
func (s *Store) Headroom() float64 {
	storeGrowth := fullShare * float64(s.Entries.Stats().MaxBytes) / float64(s.Bytes())
	headroom := math.Inf(1)
	for _, ns := range s.Namespaces.All() {
		if !ns.hasWrites.Load() {
			continue
		}
		stats := s.Entries.NamespaceStats(ns.ID)
		if stats.Entries == 0 {
			continue
		}
		reserve, isExplicit := s.Entries.NamespaceReserve(ns.ID)
		growth := max(storeGrowth, fullShare*float64(reserve)/float64(stats.Bytes))
		if stats.MaxBytes != 0 {
			growth = min(growth, fullShare*float64(stats.MaxBytes)/float64(stats.Bytes))
		}
		isEvicting := int64(stats.Evictions) > stats.Entries/10 && growth < 1/fullShare
		if isExplicit || !isEvicting {
			headroom = min(headroom, growth)
		}
	}
	return headroom
}

// HasWrittenValues reports whether any cache that has stored a written value still has
// entries.
func (s *Store) HasWrittenValues() bool {
	for _, ns := range s.Namespaces.All() {
		if ns.hasWrites.Load() && s.Entries.NamespaceStats(ns.ID).Entries > 0 {
			return true
		}
	}
	return false
}

// MayEvictWrittenValues reports whether a cache that has stored a written value exceeds its
// reserve, so that any new entry may displace such a value.
func (s *Store) MayEvictWrittenValues() bool {
	return slices.ContainsFunc(s.Namespaces.All(), func(ns *Namespace) bool {
		return ns.hasWrites.Load() && s.exceedsReserve(ns)
	})
}

func (s *Store) exceedsReserve(ns *Namespace) bool {
	reserve, _ := s.Entries.NamespaceReserve(ns.ID)
	return s.Entries.NamespaceStats(ns.ID).Bytes > reserve
}
