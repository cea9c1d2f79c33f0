package store

import (
	"maps"

	"github.com/peercache/peercache/internal/bytestore"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/version"
)

// clearFloors say when each space was cleared last in a shard. They are replaced, never changed.
type clearFloors map[uint32]version.Version

func (s *Store) clearFloors(shard int) clearFloors {
	if f := s.clears[shard].Load(); f != nil {
		return *f
	}
	return nil
}

func (s *Store) clearFloor(k *bytestore.Key) version.Version {
	return s.clearFloors(int(k.Shard))[k.Space]
}

// raiseClear raises the clear floor of a space in a shard, and reports whether it was lower.
func (s *Store) raiseClear(sp *Space, shard int, to version.Version) bool {
	for {
		before, after := s.clears[shard].Load(), clearFloors{}
		if before != nil {
			if (*before)[sp.ID].Compare(to) >= 0 {
				return false
			}
			after = maps.Clone(*before)
		}
		after[sp.ID] = to
		if s.clears[shard].CompareAndSwap(before, &after) {
			return true
		}
	}
}

// Clear drops all entries of a space in a shard that are at or below floor,
// and refuses such from now on. It reports whether the floor is new.
func (s *Store) Clear(sp *Space, shard int, floor version.Version) (raised bool) {
	raised = !floor.IsZero() && s.raiseClear(sp, shard, floor)
	s.Spaces.filled(sp)
	s.clock.ObserveStamp(floor.Time)
	s.LRU.RemoveIf(uint16(shard), func(e bytestore.Entry) bool { // also when another call raised it, which may not have come so far
		return e.Space == sp.ID && OrderOf(e.Version).Under(floor)
	})
	return raised
}

// ClearFloor returns when a cache was cleared last in a shard. Zero: never.
func (s *Store) ClearFloor(sp *Space, shard int) version.Version { return s.clearFloors(shard)[sp.ID] }

// ClearedSince reports whether a key was cleared after a version.
func (s *Store) ClearedSince(sp *Space, key string, w version.Version) bool {
	floor := s.ClearFloor(sp, ring.ShardOf(sp.Keyspace, key))
	return floor.Compare(w) > 0 && s.clock.Believes(floor.Time)
}

// ClearDigest tells whether two holders of a shard have the same clear floors.
func (s *Store) ClearDigest(shard int) (digest uint64) {
	for space, floor := range s.clearFloors(shard) {
		if sp := s.SpaceOf(space); sp != nil {
			digest += ring.Mix(sp.Keyspace ^ ring.Mix(floor.Time^ring.Mix(floor.Incarnation)))
		}
	}
	return digest
}

// cleared reports whether a Clear is about to drop an entry.
func (s *Store) cleared(k *bytestore.Key, o version.Order) bool {
	floor := s.clearFloor(k)
	return o.Under(floor) && s.clock.Believes(floor.Time)
}

// ClearsByName returns the clear floors of a shard as other members know them.
func (s *Store) ClearsByName(shard int) map[string]version.Version {
	floors := s.clearFloors(shard)
	if len(floors) == 0 {
		return nil
	}
	named := make(map[string]version.Version, len(floors))
	for space, floor := range floors {
		if sp := s.SpaceOf(space); sp != nil {
			named[sp.Name] = floor
		}
	}
	return named
}

// clearedSpaces lists the spaces that have clear floors.
func (s *Store) clearedSpaces() map[uint32]bool {
	cleared := make(map[uint32]bool)
	for shard := range ring.Shards {
		for id := range s.clearFloors(shard) {
			cleared[id] = true
		}
	}
	return cleared
}
