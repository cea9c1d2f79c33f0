package repair

import (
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

// A retainedShard is an outdated orphan that this node holds again, but has not synced yet.
type retainedShard struct {
	orphan
	regainedAt uint64 // timestamp from which this node has been a replica again
}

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
			continue
		}
		delete(s.retained, shard)
		s.store.DropIf(shard, func(e *bytestore.Entry) bool { return store.OrderOf(e.Version).Latest() < r.regainedAt })
		s.store.Vectors.Drop(shard)
		s.untracked.add(shard, s.local.Incarnation) // No vector covers the remaining entries.
		s.machine.Restart(shard)
	}
}
