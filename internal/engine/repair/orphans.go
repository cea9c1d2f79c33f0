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
	orphanRetention = 30 * time.Second // how long what is left is kept
	longAgo         = -time.Hour       // when something ended of which that is not known
)

// leftOver is what is left of a shard that this node does not hold.
type orphan struct {
	lastHeld     time.Duration // when this node held it last
	lastReceived time.Duration // when something came last
	successors   []uint64      // the members that have held it ever since
}

// KeepForAWhile is called before an entry is applied, for this node may not hold its shard: the sender sees
// another table, or knows that this node was an owner until a moment ago. It returns false if the entry is not
// kept: the holders have it. Else they may lack it, and are told:
//
//  1. A write comes by a table that this node does not see yet. 2. Its stamper dies. 3. This node sees that table, and
//     has nothing of the shard but that write.
func (s *Shards) RetainOrphan(shard int, previousOwner bool) bool {
	if s.holds(shard) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.holds(shard) {
		return true
	}
	now := s.local.Clock.Elapsed()
	l, orphaned := s.orphans[shard]
	switch {
	case !previousOwner && !s.antiEntropy.pendingHandoff[shard].Load():
		s.dropOutdatedLocked(shard)
		l = orphan{lastHeld: now}
		s.antiEntropy.pendingHandoff[shard].Store(true)
		s.store.Vectors.Touch(shard) // so that it is compared, also if the entry has no number
	case !orphaned:
		l.lastHeld = longAgo
	}
	l.lastReceived = now
	s.orphans[shard] = l
	return !previousOwner
}

// outdatedLocked reports whether what is left of a shard may have been replaced without this node being
// told: former owners are told for a while.
func (s *Shards) outdatedLocked(shard int, l orphan) bool {
	return !s.antiEntropy.pendingHandoff[shard].Load() && s.local.Clock.Elapsed()-l.lastHeld > s.local.Timeouts.Grace/2
}

// dropOutdatedLocked drops what is left of a shard if it is outdated.
//
//  1. This node holds a shard no more. 2. The members that took it over acknowledge writes, and are gone. 3. This node
//     holds it again.
func (s *Shards) dropOutdatedLocked(shard int) {
	if l, orphaned := s.orphans[shard]; orphaned && s.outdatedLocked(shard, l) {
		s.store.Drop(shard)
		s.store.Vectors.Drop(shard)
	}
}

// HasFor reports whether there is something of a shard here that counts for a member that asks.
func (s *Shards) HasDataFor(member uint64, shard int) bool {
	if s.holds(shard) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	l, orphaned := s.orphans[shard]
	return orphaned && (slices.Contains(l.successors, member) || !s.outdatedLocked(shard, l))
}

// dropLeft drops what has been left for long. A node that has not met the others yet keeps what it came with.
func (s *Shards) dropOrphans() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.viewSerial == 0 {
		return
	}
	now := s.local.Clock.Elapsed()
	for shard, l := range s.orphans {
		if now-l.lastHeld <= orphanRetention {
			continue
		}
		s.antiEntropy.pendingHandoff[shard].Store(false)
		if now-l.lastReceived > s.local.Timeouts.Grace { // what has just come may not be there yet
			s.dropOutdatedLocked(shard)
			delete(s.orphans, shard)
		}
	}
}
