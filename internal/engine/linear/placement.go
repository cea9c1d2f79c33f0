package linear

import (
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A plan is what follows for keys from what the group has agreed on. It is immutable.
type placement struct {
	*protocol.Group
	epochs []epoch  // as those of the group
	clocks sync.Map // of clockReading, by the incarnation of a primary
}

// An epoch has the owners of one.
type epoch struct {
	*protocol.Epoch
	view *cluster.View
}

// newPlan makes a plan, with the tables of the one before as far as they are the same.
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

// primary returns the member that decides the writes to a shard.
func (p *placement) primary(shard int) (ring.Member, bool) {
	t := p.current().view.Current
	owners := t.Owners(shard)
	if len(owners) == 0 {
		return ring.Member{}, false
	}
	return t.Member(int(owners[0])), true
}

// isPrimary reports whether a member decides the writes to a shard.
func (p *placement) isPrimary(id uint64, shard int) bool {
	m, ok := p.primary(shard)
	return ok && m.Incarnation == id
}

// isDead reports whether a member is taken for dead since a person founded the group anew without it.
func (p *placement) isDead(id uint64) bool {
	return p.current().Find(id) == nil && slices.ContainsFunc(p.epochs, func(e epoch) bool {
		return e.Find(id) != nil && group.IsReset(e.Number, p.epochNumber())
	})
}

// holders lists the members that have to have what is written to a shard: those that hold it, and those
// that may still answer for it by an epoch that is not closed.
func (p *placement) writeReplicas(shard int) (holders []ring.Member) {
	for _, e := range slices.Backward(p.epochs) {
		if e.Closed {
			continue
		}
		for _, m := range e.view.WriteReplicas(shard) {
			if !ring.Contains(holders, m.Incarnation) {
				holders = append(holders, m)
			}
		}
	}
	return holders
}

// answering lists the members that may answer for anything: those of all epochs that are not closed.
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

// Adopt goes by what the group has agreed on from now on. Only one call runs at a time.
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

// sameGroup reports whether plans are of one group, whatever a person did to it.
func sameGroup(a, b *placement) bool { return a.Generation>>16 == b.Generation>>16 }

// follows reports whether a plan has all epochs after one, so that it shows whether a shard was held all
// the time. It has not when a person founded the group anew who did not know of that one.
func hasAllEpochsAfter(p *placement, last uint64) bool {
	for i := len(p.epochs) - 1; i >= 0 && p.epochs[i].Number > last; i-- {
		n := p.epochs[i].Number
		if n == last+1 {
			return true
		}
		if i == 0 {
			return false
		}
		if before := p.epochs[i-1].Number; before < last || n != before+1 && !group.IsReset(before, n) {
			return false
		}
	}
	return last <= p.epochNumber()
}

// follow changes what this member has to do for a shard. went is the epoch by which it went until now, and
// last the same if all epochs since then are known; 0: it went by none.
//
// What is written has to reach all holders. So one that is new to the group has nothing to fill when the
// group began with it: had there been a write, it would have heard of it. And what a member had when it was
// left out is all that was written until then.
func (l *Caches) applyPlacement(sh *shard, shardID int, p *placement, last, prevEpoch uint64) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if last == 0 && sh.since != 0 {
		l.releaseShard(sh, prevEpoch+1)
	}
	// A load stays valid only if every write of its key has passed through this member.
	stayedPrimary := last != 0 && sh.generation == p.Generation
	for _, e := range p.epochs {
		if e.Number <= last {
			continue
		}
		stayedPrimary = stayedPrimary && e.view.ReplicaIndex(l.Incarnation, shardID) == 0
		switch holds := e.view.IsWriteReplica(l.Incarnation, shardID); {
		case holds && sh.since == 0:
			sh.since, sh.synced = e.Number, (prevEpoch == 0 || last != 0) && (p.FirstLeasedEpoch == 0 || e.Number <= p.FirstLeasedEpoch)
		case !holds && sh.since != 0:
			l.releaseShard(sh, e.Number)
		}
	}
	if sh.orphanedAt != 0 && p.epochs[0].Number >= sh.orphanedAt {
		l.releaseUsage(sh.orphaned)
		sh.orphaned, sh.orphanedAt = nil, 0
	}
	if sh.epochIn(p.Generation) != p.epochNumber() && !stayedPrimary {
		sh.abandonLoads()
	}
	sh.epoch, sh.generation, sh.unavailable = p.epochNumber(), p.Generation, false
	sh.owned = p.current().view.Owns(l.Incarnation, shardID)
}

// lose notes that a shard is held no more since an epoch. What it has is kept, as others may lack it. The
// caller holds mu.
func (l *Caches) releaseShard(sh *shard, epoch uint64) {
	if sh.synced {
		l.releaseUsage(sh.orphaned)
		sh.orphaned, sh.orphanedAt = sh.entries, epoch
	} else {
		l.releaseUsage(sh.entries)
	}
	sh.entries, sh.since, sh.synced = nil, 0, false
}

// ground ends all loads: another member may have to decide. The caller holds mu.
func (sh *shard) abandonLoads() {
	for _, f := range sh.loadsByID {
		f.abandon()
	}
	sh.loadsByKey, sh.loadsByID = nil, nil
}

// Forget drops everything, since the group that held it is no more.
func (l *Caches) DropAll() {
	l.placement.Store(nil)
	for i := range l.shards {
		sh := &l.shards[i]
		sh.mu.Lock()
		l.releaseUsage(sh.entries)
		l.releaseUsage(sh.orphaned)
		sh.abandonLoads()
		sh.entries, sh.orphaned, sh.since, sh.synced, sh.orphanedAt, sh.epoch, sh.records = nil, nil, 0, false, 0, 0, nil
		sh.owned, sh.unavailable, sh.evictedWatermark = false, false, protocol.LinearVersion{}
		sh.mu.Unlock()
	}
	l.usage.Range(func(_, a any) bool { a.(*Usage).inUse.Store(false); return true })
	l.OnInvalidateAll()
}
