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
type plan struct {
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
func newPlan(g *protocol.Group, before *plan) *plan {
	p := &plan{Group: g}
	var last *cluster.View
	for i := range g.Epochs {
		e := epoch{Epoch: &g.Epochs[i]}
		if before != nil {
			for _, was := range before.epochs {
				if was.Number == e.Number && sameMembers(was.Members, e.Members) {
					e.view = was.view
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

func (p *plan) present() *epoch { return &p.epochs[len(p.epochs)-1] }

func (p *plan) number() uint64 { return p.present().Number }

// primary returns the member that decides the writes to a shard.
func (p *plan) primary(shard int) (ring.Member, bool) {
	t := p.present().view.Current
	owners := t.Owners(shard)
	if len(owners) == 0 {
		return ring.Member{}, false
	}
	return t.Member(int(owners[0])), true
}

// isPrimary reports whether a member decides the writes to a shard.
func (p *plan) isPrimary(id uint64, shard int) bool {
	m, ok := p.primary(shard)
	return ok && m.Incarnation == id
}

// isDead reports whether a member is taken for dead since a person founded the group anew without it.
func (p *plan) isDead(id uint64) bool {
	return p.present().Find(id) == nil && slices.ContainsFunc(p.epochs, func(e epoch) bool {
		return e.Find(id) != nil && group.IsReset(e.Number, p.number())
	})
}

// holders lists the members that have to have what is written to a shard: those that hold it, and those
// that may still answer for it by an epoch that is not closed.
func (p *plan) holders(shard int) (holders []ring.Member) {
	for _, e := range slices.Backward(p.epochs) {
		if e.Closed {
			continue
		}
		for _, m := range e.view.Holders(shard) {
			if !ring.Contains(holders, m.Incarnation) {
				holders = append(holders, m)
			}
		}
	}
	return holders
}

// answering lists the members that may answer for anything: those of all epochs that are not closed.
func (p *plan) answering() (members []ring.Member) {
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
	before := l.plan.Load()
	p := newPlan(g, before)
	last, went := uint64(0), uint64(0)
	if before != nil && sameGroup(before, p) {
		if went = before.number(); follows(p, went) {
			last = went
		}
	}
	l.plan.Store(p)
	for shard := range l.shards {
		l.follow(&l.shards[shard], shard, p, last, went)
	}
	l.followed.Store(p)
	l.Moved()
	select {
	case l.fill <- struct{}{}:
	default:
	}
}

// sameGroup reports whether plans are of one group, whatever a person did to it.
func sameGroup(a, b *plan) bool { return a.Generation>>16 == b.Generation>>16 }

// follows reports whether a plan has all epochs after one, so that it shows whether a shard was held all
// the time. It has not when a person founded the group anew who did not know of that one.
func follows(p *plan, last uint64) bool {
	for i := len(p.epochs) - 1; i >= 0 && p.epochs[i].Number > last; i-- {
		number := p.epochs[i].Number
		if number == last+1 {
			return true
		}
		if i == 0 {
			return false
		}
		if before := p.epochs[i-1].Number; before < last || number != before+1 && !group.IsReset(before, number) {
			return false
		}
	}
	return last <= p.number()
}

// follow changes what this member has to do for a shard. went is the epoch by which it went until now, and
// last the same if all epochs since then are known; 0: it went by none.
//
// What is written has to reach all holders. So one that is new to the group has nothing to fill when the
// group began with it: had there been a write, it would have heard of it. And what a member had when it was
// left out is all that was written until then.
func (l *Caches) follow(sh *shard, number int, p *plan, last, went uint64) {
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if last == 0 && sh.since != 0 {
		l.lose(sh, went+1)
	}
	// A load stays valid only if every write of its key has passed through this member.
	stayedPrimary := last != 0 && sh.generation == p.Generation
	for _, e := range p.epochs {
		if e.Number <= last {
			continue
		}
		stayedPrimary = stayedPrimary && e.view.ReplicaIndex(l.Incarnation, number) == 0
		switch holds := e.view.Holds(l.Incarnation, number); {
		case holds && sh.since == 0:
			sh.since, sh.filled = e.Number, (went == 0 || last != 0) && (p.Open == 0 || e.Number <= p.Open)
		case !holds && sh.since != 0:
			l.lose(sh, e.Number)
		}
	}
	if sh.until != 0 && p.epochs[0].Number >= sh.until {
		l.free(sh.former)
		sh.former, sh.until = nil, 0
	}
	if sh.epochIn(p.Generation) != p.number() && !stayedPrimary {
		sh.ground()
	}
	sh.epoch, sh.generation, sh.away = p.number(), p.Generation, false
	sh.owned = p.present().view.Owns(l.Incarnation, number)
}

// lose notes that a shard is held no more since an epoch. What it has is kept, as others may lack it. The
// caller holds mu.
func (l *Caches) lose(sh *shard, epoch uint64) {
	if sh.filled {
		l.free(sh.former)
		sh.former, sh.until = sh.cells, epoch
	} else {
		l.free(sh.cells)
	}
	sh.cells, sh.since, sh.filled = nil, 0, false
}

// ground ends all loads: another member may have to decide. The caller holds mu.
func (sh *shard) ground() {
	for _, f := range sh.loads {
		f.giveUp()
	}
	sh.flights, sh.loads = nil, nil
}

// Forget drops everything, since the group that held it is no more.
func (l *Caches) Forget() {
	l.plan.Store(nil)
	for i := range l.shards {
		sh := &l.shards[i]
		sh.mu.Lock()
		l.free(sh.cells)
		l.free(sh.former)
		sh.ground()
		sh.cells, sh.former, sh.since, sh.filled, sh.until, sh.epoch, sh.traces = nil, nil, 0, false, 0, 0, nil
		sh.owned, sh.away, sh.floor = false, false, protocol.LinearVersion{}
		sh.mu.Unlock()
	}
	l.accounts.Range(func(_, a any) bool { a.(*Account).used.Store(false); return true })
	l.Moved()
}
