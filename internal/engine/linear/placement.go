package linear

import (
	"math"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A placement maps shards to members for each epoch of a committed group state.
// It is immutable, except for the clocks field.
type placement struct {
	*protocol.Group
	epochs []epoch  // one element for each of Group.Epochs
	clocks sync.Map // maps a primary's incarnation to its clockReading
}

// An epoch pairs a group epoch with the routing tables computed from its
// members.
type epoch struct {
	*protocol.Epoch
	view *cluster.View
}

// newPlacement computes the placement for g. For unchanged epochs, it reuses
// the routing tables of the previous placement, which may be nil.
func newPlacement(g *protocol.Group, before *placement) *placement {
	p := &placement{Group: g}
	var last *cluster.View
	for i := range g.Epochs {
		e := epoch{Epoch: &g.Epochs[i]}
		if before != nil {
			for _, old := range before.epochs {
				if old.Number == e.Number && sameMembers(old.Members, e.Members) {
					e.view = old.view
				}
			}
		}
		if e.view == nil {
			members := make([]protocol.NodeMeta, len(e.Members))
			for i, m := range e.Members {
				members[i] = m.NodeMeta
			}
			e.view = cluster.Next(members, last, time.Time{}, 0)
		}
		last = e.view
		p.epochs = append(p.epochs, e)
	}
	return p
}

func sameMembers(a, b []protocol.GroupMember) bool { return slices.Equal(a, b) }

func (p *placement) current() *epoch { return &p.epochs[len(p.epochs)-1] }

func (p *placement) epochNumber() uint64 { return p.current().Number }

// primary returns the shard's primary in the current epoch, or false if the
// shard has no owners.
func (p *placement) primary(shard int) (ring.Member, bool) { return p.current().primary(shard) }

// primary returns the shard's primary in the epoch, or false if the shard has no
// owners.
func (e *epoch) primary(shard int) (ring.Member, bool) {
	t := e.view.Current
	owners := t.Owners(shard)
	if len(owners) == 0 {
		return ring.Member{}, false
	}
	return t.Member(int(owners[0])), true
}

// isPrimary reports whether member id is the shard's primary in the current
// epoch.
func (p *placement) isPrimary(id uint64, shard int) bool {
	m, ok := p.primary(shard)
	return ok && m.Incarnation == id
}

// writeReplicas returns the members that a write to the shard must reach. These
// are the shard's owners and pending owners in every epoch that is not closed.
// Owners in earlier epochs are included because they may still serve reads.
func (p *placement) writeReplicas(shard int) (replicas []ring.Member) {
	for _, e := range slices.Backward(p.epochs) {
		if e.Closed {
			continue
		}
		for _, m := range e.view.WriteReplicas(shard) {
			if !ring.Contains(replicas, m.Incarnation) {
				replicas = append(replicas, m)
			}
		}
	}
	return replicas
}

// possibleReaders returns the members of all epochs that are not closed. Any of
// them may still serve reads.
func (p *placement) possibleReaders() (members []ring.Member) {
	for _, e := range slices.Backward(p.epochs) {
		for _, m := range e.Members {
			if !e.Closed && !ring.Contains(members, m.Incarnation) {
				members = append(members, m.Member)
			}
		}
	}
	return members
}

// Adopt switches all shards to a newly committed group state and starts the
// necessary shard transfers. It must not be called concurrently.
func (l *Caches) Adopt(g *protocol.Group) {
	before := l.placement.Load()
	p := newPlacement(g, before)
	last, prevEpoch := uint64(0), uint64(0)
	if before != nil && sameGroup(before, p) {
		if prevEpoch = before.epochNumber(); hasAllEpochsAfter(p, prevEpoch) {
			last = prevEpoch
		}
	}
	l.placement.Store(p)
	for shard := range l.shards {
		l.applyPlacement(&l.shards[shard], shard, p, last, prevEpoch)
	}
	l.applied.Store(p)
	l.OnInvalidateAll()
	select {
	case l.syncNeeded <- struct{}{}:
	default:
	}
}

// sameGroup reports whether two placements belong to the same group, ignoring
// recoveries.
func sameGroup(a, b *placement) bool { return group.SameLineage(a.Generation, b.Generation) }

// hasAllEpochsAfter reports whether p contains every epoch that follows the
// given one. Only then can p show whether this member has stored a shard
// without interruption. Epochs can be missing if, for example, the group was
// recovered by members that had not seen the given epoch.
func hasAllEpochsAfter(p *placement, last uint64) bool {
	for i := len(p.epochs) - 1; i >= 0 && p.epochs[i].Number > last; i-- {
		n := p.epochs[i].Number
		if n == last+1 {
			return true
		}
		if i == 0 {
			return false
		}
		if before := p.epochs[i-1].Number; before < last || n != before+1 && !group.IsRecovery(before, n) {
			return false
		}
	}
	return last <= p.epochNumber()
}

// applyPlacement updates this member's role for one shard. prevEpoch is the
// epoch that the member had adopted until now, or 0 if there is none. The
// argument last equals prevEpoch if p contains every epoch since prevEpoch, and
// is 0 otherwise.
//
// Every write must reach all write replicas, which has two consequences:
//
//   - A member that has stored the shard since the first epoch cannot have
//     missed a write, so it starts out synced.
//   - When a synced member loses the shard, its copy contains every write up to
//     the epoch in which it lost the shard.
func (l *Caches) applyPlacement(sh *shard, shardID int, p *placement, last, prevEpoch uint64) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if last == 0 && sh.since != 0 {
		l.releaseShard(sh, prevEpoch+1)
	}
	// A load in flight stays valid only if this member has been the primary in
	// every epoch. Otherwise the key may have been written through another
	// primary without invalidating the load.
	stayedPrimary := last != 0 && sh.generation == p.Generation
	for _, e := range p.epochs {
		if e.Number <= last {
			continue
		}
		stayedPrimary = stayedPrimary && e.view.ReplicaIndex(l.Incarnation, shardID) == 0
		switch stores := e.view.IsWriteReplica(l.Incarnation, shardID); {
		case stores && sh.since == 0:
			noGap := prevEpoch == 0 || last != 0
			sh.since, sh.synced = e.Number, noGap && e.Number == group.FirstEpoch
		case !stores && sh.since != 0:
			l.releaseShard(sh, e.Number)
		}
	}
	l.discardCopies(sh, max(p.epochs[0].Number, p.ExpiryOf(l.Incarnation).Epoch))
	if sh.epochIn(p.Generation) != p.epochNumber() && !stayedPrimary {
		sh.abandonLoads()
	}
	sh.epoch, sh.generation, sh.founded, sh.unavailable = p.epochNumber(), p.Generation, p.Founded, false
	sh.owned = p.current().view.Owns(l.Incarnation, shardID)
}

// abandonLoads abandons all of the shard's loads, because the primary may have
// changed. sh.mu must be held.
func (sh *shard) abandonLoads() {
	for _, f := range sh.loadsByID {
		f.abandon()
	}
	sh.loadsByKey, sh.loadsByID = nil, nil
}

// DropAll discards all data. It is called when this member's group has been
// superseded by another group.
func (l *Caches) DropAll() {
	l.placement.Store(nil)
	l.synced.Store(nil)
	l.attempted.Store(nil)
	for i := range l.shards {
		sh := &l.shards[i]
		sh.mu.Lock()
		l.releaseUsage(sh.entries)
		l.discardCopies(sh, math.MaxUint64)
		sh.abandonLoads()
		sh.entries, sh.records = nil, nil
		sh.epoch, sh.since, sh.synced = 0, 0, false
		sh.owned, sh.unavailable, sh.evictedWatermark = false, false, protocol.LinearVersion{}
		sh.removedWatermark = version.Version{}
		sh.mu.Unlock()
	}
	l.usage.Range(func(_, a any) bool { a.(*Usage).inUse.Store(false); return true })
	l.OnInvalidateAll()
}
