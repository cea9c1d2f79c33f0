package repair

import (
	"slices"
	"time"
)

// What is left of a shard that this node holds no more is soon outdated, since writes go past this node. It
// counts for the members that took the shard over, which have had all writes since; this node itself may only
// go on with it if it holds the shard again at once. But the holders may lack something of it. Then it is owed
// to them, and counts until one of them has all of it:
//
//  1. Two sides of a split meet member by member. 2. By the first view this node holds a shard, by the
//     next one it does not. 3. It is cut off again, before another member has copied anything.

const (
	dropGrace = 30 * time.Second // how long what is left is kept
	longAgo   = -time.Hour       // when something ended of which that is not known
)

// leftOver is what is left of a shard that this node does not hold.
type leftOver struct {
	since time.Duration // when this node held it last
	came  time.Duration // when something came last
	heirs []uint64      // the members that have held it ever since
}

// KeepForAWhile is called before an entry is applied, for this node may not hold its shard: the sender sees
// another table, or knows that this node was an owner until a moment ago. It returns false if the entry is not
// kept: the holders have it. Else they may lack it, and are told:
//
//  1. A write comes by a table that this node does not see yet. 2. Its stamper dies. 3. This node sees that table, and
//     has nothing of the shard but that write.
func (s *Shards) KeepForAWhile(shard int, former bool) bool {
	if s.holds(shard) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.holds(shard) {
		return true
	}
	now := s.local.Clock.Elapsed()
	l, left := s.left[shard]
	switch {
	case !former && !s.compares.owed[shard].Load():
		s.dropOutdatedLocked(shard)
		l = leftOver{since: now}
		s.compares.owed[shard].Store(true)
		s.store.Vectors.Touch(shard) // so that it is compared, also if the entry has no number
	case !left:
		l.since = longAgo
	}
	l.came = now
	s.left[shard] = l
	return !former
}

// outdatedLocked reports whether what is left of a shard may have been replaced without this node being
// told: former owners are told for a while.
func (s *Shards) outdatedLocked(shard int, l leftOver) bool {
	return !s.compares.owed[shard].Load() && s.local.Clock.Elapsed()-l.since > s.local.Times.Former/2
}

// dropOutdatedLocked drops what is left of a shard if it is outdated.
//
//  1. This node holds a shard no more. 2. The members that took it over acknowledge writes, and are gone. 3. This node
//     holds it again.
func (s *Shards) dropOutdatedLocked(shard int) {
	if l, left := s.left[shard]; left && s.outdatedLocked(shard, l) {
		s.store.Drop(shard)
		s.store.Vectors.Drop(shard)
	}
}

// HasFor reports whether there is something of a shard here that counts for a member that asks.
func (s *Shards) HasFor(member uint64, shard int) bool {
	if s.holds(shard) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	l, left := s.left[shard]
	return left && (slices.Contains(l.heirs, member) || !s.outdatedLocked(shard, l))
}

// dropLeft drops what has been left for long. A node that has not met the others yet keeps what it came with.
func (s *Shards) dropLeft() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.serial == 0 {
		return
	}
	now := s.local.Clock.Elapsed()
	for shard, l := range s.left {
		if now-l.since <= dropGrace {
			continue
		}
		s.compares.owed[shard].Store(false)
		if now-l.came > s.local.Times.Former { // what has just come may not be there yet
			s.dropOutdatedLocked(shard)
			delete(s.left, shard)
		}
	}
}
