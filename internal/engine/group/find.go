package group

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// A finder renews the lease of this member, and finds out where. One goroutine has it.
type finder struct {
	*Group
	next int // counts the members that were asked in vain

	digest  uint64        // of the view when it was last looked at
	settled time.Duration // since when it is the same
	ended   bool          // this member wants no lease any more
}

// step does what is due, and returns when the next step is.
func (f *finder) step(ctx context.Context) time.Duration {
	if !f.hasGroup() {
		return f.look()
	}
	to, ok := f.target()
	if !ok {
		return task.Jitter(again)
	}
	asked := f.Clock.Elapsed()
	answer, err := f.ask(ctx, to)
	client := f.Announcement == nil || f.ended
	if err == nil && answer.Lives && (client || f.State.Load() == uint32(ring.Leaving)) {
		f.vain.Store(0) // its callers ask others
	} else {
		f.vain.CompareAndSwap(0, int64(asked))
	}
	if err != nil {
		f.next++
		f.missed(to.Incarnation)
		return task.Jitter(again)
	}
	leads := answer.Leader == to.Incarnation
	granted, knows := f.heed(&answer, to.Incarnation, asked)
	switch {
	case client && leads:
		return renew
	case granted:
		f.next = 0
		f.vain.Store(0)
		return renew - min(renew, f.Clock.Elapsed()-asked)
	case knows && !leads:
		return 0 // the one that leads is asked next
	}
	f.next++
	return task.Jitter(again)
}

// hasGroup reports whether this member is in a group or has heard of one. One of which it holds nothing is forgotten when
// nobody leads it for a while: its members may be dead.
func (f *finder) hasGroup() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.generation != 0 && !f.holds && f.isLost() {
		f.shelved = shelved{f.generation, f.part, f.known}
		f.drop()
		f.generation = 0
	}
	return f.generation != 0
}

// end tells the one that leads that this member is gone.
func (f *finder) end(ctx context.Context) {
	f.ended = true
	f.mu.Lock()
	leaves, leader := f.released, f.leader
	to, ok := f.find(leader)
	f.lease.Store(nil)
	f.mu.Unlock()
	f.changed.Fire()
	if leaves && ok {
		q := f.renewal()
		q.Member, q.Gone = f.Announcement(), true
		_, _ = f.tell(ctx, to, q) // else it finds out by itself
	}
}

// target returns the member to ask: the one that leads, or else one after the other that may know it. Of those that
// vote as far as is known some may be gone, and no member knows where they were.
func (f *finder) target() (ring.Member, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m, ok := f.find(f.leader); ok {
		return m, true
	}
	var candidates []ring.Member
	lost := f.isLost() // then its members may be dead, and there may be another group
	for _, id := range f.voters {
		if m, ok := f.find(id); ok && !lost {
			candidates = append(candidates, m)
		}
	}
	if f.known != nil && !lost {
		for _, m := range f.known.Present().Members {
			candidates = append(candidates, m.Member)
		}
	}
	for _, m := range f.View.Load().Members {
		candidates = append(candidates, m.Member)
	}
	if len(candidates) == 0 {
		return ring.Member{}, false
	}
	return candidates[f.next%len(candidates)], true
}

// missed notes that a member did not answer: others may know of a later election.
func (f *finder) missed(id uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.leader == id {
		f.leader = 0
	}
}

// renewal is what this member tells the one that leads.
func (g *Group) renewal() *protocol.Renewal {
	g.mu.Lock()
	defer g.mu.Unlock()
	q := new(protocol.Renewal)
	if g.holds || g.leader != 0 { // else the group's members may be dead, and others would wait for them, too
		q.Generation = g.generation
	}
	if g.known != nil {
		q.Serial, q.Epoch, q.Filled = g.known.Serial, g.known.Present().Number, g.Filled()
	}
	if g.Announcement != nil && !g.released {
		q.Member = g.Announcement()
	}
	return q
}

// ask asks a member for a lease, or for what it knows of a group.
func (g *Group) ask(ctx context.Context, to ring.Member) (protocol.Lease, error) {
	return g.tell(ctx, to, g.renewal())
}

func (g *Group) tell(ctx context.Context, to ring.Member, q *protocol.Renewal) (protocol.Lease, error) {
	if to.Incarnation == g.Incarnation {
		return g.answer(ctx, q), nil
	}
	reply, err := g.Call(ctx, to, mux.Request{Op: protocol.OpLease, Body: q.Append(nil)})
	if err != nil {
		return protocol.Lease{}, err
	}
	if reply.Code != protocol.ReplyOK { // a version that knows no groups
		return protocol.Lease{}, nil
	}
	return protocol.ReadLease(reply.Body)
}

// heed takes the answer of a member for what it is. It reports whether this member has a lease by it, and
// whether it knows a member that leads. asked is when it asked.
func (g *Group) heed(a *protocol.Lease, from uint64, asked time.Duration) (granted, knows bool) {
	g.with(func() {
		g.join(a.Generation, a.Lives)
		if a.Generation != g.generation || g.generation == 0 {
			g.deposed(from, 0)
			return
		}
		if a.Leader == from {
			g.led = asked
		} else {
			g.deposed(from, a.Term)
		}
		if g.lead == nil && a.Leader != g.Incarnation && g.elected(a.Leader, a.Term) {
			g.voters = a.Voters
		}
		_, knows = g.find(g.leader) // else there is nobody to ask next
		if len(a.Group) > 0 {
			if next, err := protocol.ReadGroup(a.Group, g.CheckAddr); err == nil {
				g.adopt(next)
			}
		}
		g.released = g.released || a.Released
		if !a.Granted || g.known == nil {
			return
		}
		granted, g.holds = true, true
		had := g.Leased()
		if l := g.lease.Load(); l == nil || l.Until < asked+leaseTime {
			g.lease.Store(&Lease{g.known, asked + leaseTime})
		}
		if !had {
			g.changed.Fire()
		}
	})
	return granted, knows
}

// look asks all members whether there is a group, and founds one when there is none and it is this
// member's turn.
func (f *finder) look() time.Duration {
	v := f.View.Load()
	now := f.Clock.Elapsed()
	if v.Digest != f.digest || f.settled == 0 {
		f.digest, f.settled = v.Digest, now
	}
	type told struct {
		protocol.Lease
		from protocol.NodeMeta
		err  error
	}
	answers := make(chan told, len(v.Members))
	asked := 0
	for _, m := range v.Members {
		if m.Incarnation == f.Incarnation {
			continue
		}
		asked++
		if !f.Go(func(ctx context.Context) {
			a, err := f.tell(ctx, m.Member, &protocol.Renewal{})
			answers <- told{a, m, err}
		}) {
			return again
		}
	}
	takers := []protocol.NodeMeta{}
	if f.Announcement != nil {
		takers = append(takers, *f.Announcement())
	}
	same, doubtful := true, told{} // doubtful: the last answer that names a group without showing that it has a majority
	for range asked {
		a := <-answers
		switch {
		case a.err != nil:
			same = false // it may know a group
		case a.Lives:
			f.heed(&a.Lease, a.from.Incarnation, now)
			return 0
		case a.Generation != 0:
			doubtful = a
		case a.Takes:
			same = same && a.View == v.Digest
			takers = append(takers, a.from)
		}
	}
	if doubtful.Generation != 0 {
		f.heed(&doubtful.Lease, doubtful.from.Incarnation, now)
		return 0
	}
	if !same || f.Announcement == nil || f.State.Load() != uint32(ring.Active) || now-f.settled < f.Settle {
		return task.Jitter(2 * again)
	}
	first := slices.MinFunc(takers, func(a, b protocol.NodeMeta) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
	if first.Incarnation != f.Incarnation {
		return task.Jitter(2 * again)
	}
	f.found(takers)
	return 0
}

// found begins a group. This member is the only one that votes, and has others vote before there is
// anything to lose.
func (g *Group) found(members []protocol.NodeMeta) {
	g.with(func() {
		if g.generation != 0 {
			return // a member told of another one meanwhile
		}
		generation := newGeneration(g.Clock.Now())
		e := protocol.Epoch{Number: 1}
		for _, m := range members {
			m.State, m.Outside = ring.Active, false
			e.Members = append(e.Members, protocol.GroupMember{NodeMeta: m, Since: 1})
		}
		slices.SortFunc(e.Members, func(a, b protocol.GroupMember) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
		g.generation = generation
		g.begin(&protocol.Group{Generation: generation, Serial: 1, Epochs: []protocol.Epoch{e}})
	})
}

// begin starts the log of a group with this member as the only one that votes. The caller holds mu.
func (g *Group) begin(first *protocol.Group) {
	replica, err := g.Algorithm.Start(Options{Self: g.Incarnation, Voters: []uint64{g.Incarnation}, State: first.Append(nil), Log: g.Log})
	if err != nil {
		panic(err)
	}
	g.replica, g.agreed, g.led = replica, first, g.Clock.Elapsed()
	g.vain.Store(0)
	g.adopt(first)
	for range 100 { // no other one could be elected
		if g.lead != nil {
			break
		}
		g.replica.Tick()
		g.follow()
	}
}
