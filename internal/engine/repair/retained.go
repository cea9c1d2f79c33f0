package repair

import (
	"slices"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// A member that becomes a replica again normally drops its outdated data for the shard. A
// returning member retains the data, because it may have the only copy:
//
//  1. This node steps aside. Its successor starts to copy the shard from the other owner.
//  2. This node returns.
//  3. The other owner crashes before either transfer has finished.
//
// The successor has all writes that this node has missed, so the sync makes the data current.
// Until then, an old entry is visible only to a successor, or after a successor has confirmed it.

// A retainedShard is an outdated orphan that this node holds again, but has not synced yet.
type retainedShard struct {
	orphan
	regainedAt uint64 // timestamp from which this node has been a replica again
}

// isOld reports whether an entry is from before the return of this node.
func (r *retainedShard) isOld(o version.Order) bool { return o.Latest() < r.regainedAt }

// retainLocked retains the data of a shard that this node is gaining, and returns true, if
// the data is outdated and has a successor.
func (s *Shards) retainLocked(shard int) bool {
	l := s.orphans[shard]
	if len(l.successors) == 0 || !s.outdatedLocked(shard, l) {
		return false
	}
	s.retained[shard] = retainedShard{l, s.local.HLC.Next().Time}
	return true
}

// pruneRetainedLocked drops the old entries of the retained shards that have no successor
// in v. The writes that have replaced these entries may be lost.
func (s *Shards) pruneRetainedLocked(v *cluster.View) {
	for shard, r := range s.retained {
		r.pruneSuccessors(v, shard, s.local.Incarnation)
		if len(r.successors) > 0 {
			s.retained[shard] = r
		} else {
			s.dropRetainedLocked(shard)
		}
	}
}

// dropRetainedLocked drops the old entries of a shard, if the shard is retained.
func (s *Shards) dropRetainedLocked(shard int) {
	r, ok := s.retained[shard]
	if !ok {
		return
	}
	delete(s.retained, shard)
	s.store.DropIf(shard, func(e *bytestore.Entry) bool { return r.isOld(store.OrderOf(e.Version)) })
	s.store.Vectors.Drop(shard)
	s.untracked.add(shard, s.local.Incarnation) // No vector covers the remaining entries.
	s.machine.Restart(shard)
}

// retainedState returns a copy of the state of a shard, if the shard is retained.
func (s *Shards) retainedState(shard int) (r retainedShard, ok bool) {
	if s.Synced(shard) {
		return r, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	r, ok = s.retained[shard]
	r.successors = slices.Clone(r.successors)
	return r, ok
}

// IsRetained reports whether the local entries of a shard may have missed writes during an
// exclusion of this node. They must not be served without read repair.
func (s *Shards) IsRetained(shard int) bool {
	_, ok := s.retainedState(shard)
	return ok
}

// verifyRetained ends the read repair of key, where copies[i] is the result from
// members[i]. If the successors that answered have no entry, it drops a local entry at or
// below their watermark. If no successor answered and the local entry is old, it drops
// all old entries of the shard.
func (s *Shards) verifyRetained(members []ring.Member, ns *store.Namespace, key string, copies []copyResult) {
	shard := ring.ShardOf(ns.Keyspace, key)
	r, ok := s.retainedState(shard)
	if !ok {
		return
	}
	answered := false
	var watermark version.Version
	for i, c := range copies {
		if c.responded && !c.isUnknown && slices.Contains(r.successors, members[i].Incarnation) {
			if c.held {
				return
			}
			answered = true
			watermark = version.Later(watermark, c.watermark)
		}
	}
	if answered {
		s.store.DropAtOrBelow(ns, key, watermark)
	} else if e, stored := s.store.Head(ns, key); stored && r.isOld(e.Order) {
		// The version vector covers the entry, so a sync would not restore a single key.
		s.mu.Lock()
		defer s.mu.Unlock()
		s.dropRetainedLocked(shard)
	}
}

// postponesSync reports whether a member must wait until this node has synced a shard,
// because the shard is retained and the member is not a successor. If this node itself waits
// for the member and for no successor, the member gets no data instead. Two returning
// members would otherwise wait for each other.
func (s *Shards) postponesSync(member uint64, shard int) bool {
	r, ok := s.retainedState(shard)
	isSuccessor := func(id uint64) bool { return slices.Contains(r.successors, id) }
	if !ok || isSuccessor(member) {
		return false
	}
	pending := s.pendingSources(shard)
	return !slices.Contains(pending, member) || slices.ContainsFunc(pending, isSuccessor)
}
