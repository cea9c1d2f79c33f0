// Package group keeps this process in the group of members that have linearizable caches. It finds the
// group or founds one, renews this member's lease, and does its part if it votes or leads. What the
// group agrees on is decided in epoch.go; how it agrees, by an Algorithm.
package group

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
)

const (
	tick  = 25 * time.Millisecond // so that another member leads before the leases are over when one dies
	renew = LeaseTime / 3
	again = LeaseTime / 20 // how soon a member is asked after one that did not grant a lease

	// cutTime is for how long a member without a lease has to have asked in vain before it is taken to be cut
	// off: another one may be about to lead.
	cutTime = 500 * time.Millisecond
)

// Config is what a group needs of the node. None of the functions may call the group, but Filled may
// have done so before.
type Config struct {
	Algorithm Algorithm
	// Call asks a member something, which has a moment for its answer.
	Call func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error)
	// Announcement is what this member says of itself. Nil: it is a client, and no part of the group.
	Announcement func() *protocol.NodeMeta
	CheckAddr    func(string) error
	// Settle is for how long members have to see each other before they found a group.
	Settle time.Duration

	// Adopted hears of all that the group agrees on, before this member tells that it goes by it.
	Adopted func(*protocol.Group)
	// Filled returns the latest epoch in which this member had all that it holds; 0: it never had.
	Filled func() uint64
	// Lost hears that what the group held here is void, since another one goes on.
	Lost func(generation uint64)
}

// A Group is this member's part in one. Its methods may be called concurrently.
type Group struct {
	*local.Member
	Config

	lease   atomic.Pointer[Lease]
	vain    atomic.Int64  // since when this member asks for leases in vain, on its clock; 0: it got the last one
	changed task.Signal   // fired when the lease, or what the group agreed on, is another
	wake    chan struct{} // holds a token when the lease is to be renewed at once

	mu         sync.Mutex
	generation uint64          // guarded by mu, as all below; of the group that this member is in, or heard of; 0: of none
	known      *protocol.Group // the latest that the group is known to have agreed on; nil: nothing
	election                   // the last one
	holds      bool            // this member had a lease in the group, and so may hold something of it
	met        meeting         // with another group that lives
	released   bool            // this member is leaving, and needed no more
	part
	lead    *lead          // nil: another member leads
	shelved shelved        // of the group that was forgotten last
	token   uint64         // of the last question to the log whether this member leads
	broken  error          // why this member is in no group any more
	under   map[uint64]int // messages of the log on their way, by the member that gets them
}

// A part is what this member has of the log.
type part struct {
	replica Replica         // nil: it has none
	named   uint64          // the last term whose leader the replica has named
	agreed  *protocol.Group // what the log has led to here; nil: nothing
}

// A shelved is a member's part in a group that it has forgotten. If that group lives after all, the member goes on with the
// same log: Raft allows no voter to lose its entries or its vote.
type shelved struct {
	generation uint64
	part       part
	known      *protocol.Group
}

// An election is what a member knows of one.
type election struct {
	leader uint64        // the member that leads, as far as is known; 0: none is known
	term   uint64        // in which it was elected. One of an earlier term leads no more
	led    time.Duration // when the group was last known to have a leader, or when this member came to it
	voters []uint64      // the members that vote, as far as is known
}

// A Lease lets this member answer by what the group agreed on. It is immutable.
type Lease struct {
	Group *protocol.Group
	Until time.Duration // on the clock that runs on in suspend
}

// New returns the group of a member. It does nothing before Run.
func New(l *local.Member, c Config) *Group {
	return &Group{Member: l, Config: c, wake: make(chan struct{}, 1), under: make(map[uint64]int)}
}

// Lease returns the lease of this member. Nil: it has none. One whose time is over is still returned.
func (g *Group) Lease() *Lease { return g.lease.Load() }

// Leased reports whether this member has a lease now.
func (g *Group) Leased() bool { return g.LeasedAt(g.Clock.Elapsed()) }

// LeasedAt reports whether this member had a lease at a moment on its clock, that of a call that is being answered.
func (g *Group) LeasedAt(at time.Duration) bool {
	l := g.lease.Load()
	return l != nil && at < l.Until
}

// IsCut reports whether this member has asked in vain for a lease for a while: it is cut off from the majority, or that is
// gone. One that was paused has yet to ask. A client is cut off when it finds no member that has a lease.
func (g *Group) IsCut() bool {
	l, vain := g.lease.Load(), time.Duration(g.vain.Load())
	switch {
	case vain == 0:
		return false
	case l == nil: // the first one takes longer
		return g.Clock.Elapsed() > vain+Silent
	default:
		return g.Clock.Elapsed() > max(l.Until, vain)+cutTime
	}
}

// Agreed returns the latest that the group is known to have agreed on. Nil: nothing.
func (g *Group) Agreed() *protocol.Group {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.known
}

// Changed returns a channel that is closed when there is another lease, or something new was agreed on.
func (g *Group) Changed() <-chan struct{} { return g.changed.Next() }

// Renew renews the lease at once, since there is something to tell.
func (g *Group) Renew() {
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// News has all hear that there is something to tell, and the member that leads as well.
func (g *Group) News() {
	g.changed.Fire()
	g.Renew()
}

// Run does this member's part until ctx ends.
func (g *Group) Run(ctx context.Context) {
	g.Go(g.runLog)
	finder := finder{Group: g}
	for ctx.Err() == nil && !g.isBroken() {
		if !finder.ended && !g.isIn() {
			finder.end(ctx) // callers of this process go on, as those of a client
		}
		pause := finder.step(ctx)
		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
		case <-g.wake:
			timer.Stop()
		case <-ctx.Done():
			timer.Stop()
		}
	}
	if !finder.ended {
		finder.end(ctx)
	}
}

func (g *Group) isBroken() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken != nil
}

// isIn reports whether this member may be in a group.
func (g *Group) isIn() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken == nil && !g.released
}

// runLog lets time go by for the log. No two members do it in step: else both may want to lead at the same moment, and
// neither is elected.
func (g *Group) runLog(ctx context.Context) {
	timer := time.NewTimer(task.Jitter(tick))
	defer timer.Stop()
	for ctx.Err() == nil {
		select {
		case <-timer.C:
			timer.Reset(task.Jitter(tick))
			g.with(func() {
				if g.replica != nil {
					g.replica.Tick()
					g.follow()
				}
				if g.lead != nil {
					g.lead.steer(g)
				}
			})
		case <-ctx.Done():
		}
	}
}

// ErrBroken is why a member is in no group any more after the algorithm panicked.
var ErrBroken = errors.New("peercache: the consensus algorithm panicked")

// with calls a function that uses the replica, under the lock. One that panics is the replica's last:
// this member is in no group any more, and the process goes on.
func (g *Group) with(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer func() {
		if p := recover(); p != nil {
			g.Error("panic in the consensus algorithm: this node has no part in linearizable caches any more", task.NewPanicError(p).Attrs())
			g.broken = ErrBroken
			g.drop()
		}
	}()
	f()
}

// Leave waits until this member, which says that it is leaving, is needed no more.
func (g *Group) Leave(ctx context.Context) error {
	for {
		changed, seen := g.changed.Next(), g.View.Changed()
		g.Renew()
		if !g.isIn() || !g.hasHeirs(ctx) {
			return nil
		}
		again := time.NewTimer(renew)
		select {
		case <-changed:
		case <-seen:
		case <-again.C:
		case <-ctx.Done():
		}
		if again.Stop(); ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// hasHeirs reports whether other members can take over what this one holds: they stay, and are in the group or are about to
// join it. A group without a leader admits nobody.
func (g *Group) hasHeirs(ctx context.Context) bool {
	known := g.Agreed()
	if known == nil {
		return false
	}
	var others []ring.Member
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation || m.State == ring.Leaving {
			continue
		}
		if known.Present().Find(m.Incarnation) != nil {
			return true
		}
		others = append(others, m.Member)
	}
	g.mu.Lock()
	lost := g.isLost()
	g.mu.Unlock()
	if lost {
		return false
	}
	come := make(chan bool, len(others))
	for _, m := range others {
		if !g.Go(func(context.Context) {
			a, err := g.tell(ctx, m, &protocol.Renewal{Generation: known.Generation})
			come <- a.Takes || err != nil // one that does not answer may be
		}) {
			return false
		}
	}
	for range others {
		if <-come {
			return true
		}
	}
	return false
}

// drop ends this member's part in the log and its lease. The caller holds mu.
func (g *Group) drop() {
	if g.lead != nil {
		g.lead.resign()
	}
	g.lead, g.part, g.known, g.voters = nil, part{}, nil, nil
	g.leader, g.term = 0, 0
	g.lease.Store(nil)
	g.changed.Fire()
}

// join moves this member to another group of which it heard; lives: that has a majority. A member without a group takes any. A
// member of one leaves it only for a group that lives, and that stays of the two, unless its own has had no leader for long.
// Else one member of a group without a majority would draw all others into it. The caller holds mu.
func (g *Group) join(generation uint64, lives bool) {
	if generation == 0 || generation == g.generation {
		return
	}
	if g.generation != 0 && (!lives || !stays(generation, g.generation) && !g.isLost()) {
		return
	}
	before, had := g.generation, g.known != nil && g.known.Open != 0
	reset := sameGroup(before, generation) && stays(generation, before)
	if before != 0 && !reset && !g.met.lasts(generation, g.Clock.Elapsed()) {
		return
	}
	g.holds = g.holds && reset
	g.drop()
	g.generation, g.led = generation, g.Clock.Elapsed()
	if s := g.shelved; before == 0 && s.generation == generation && g.broken == nil {
		g.part, g.known = s.part, s.known
	} else {
		g.vain.Store(0)
	}
	g.Renew()
	if before != 0 && !reset {
		g.Warn("another group of members with linearizable caches goes on: what this one held is void", "generation", generation)
		if had {
			g.Lost(before)
		}
	}
}

// A meeting is with another group that has a majority.
type meeting struct {
	generation  uint64
	first, last time.Duration // when a member of it had a lease, on this member's clock
}

// lasts is called with each answer of a member that has a lease in another group. It returns true once the first of them is
// older than a lease: else that group may have lost its majority since.
func (m *meeting) lasts(generation uint64, now time.Duration) bool {
	if m.generation != generation || now-m.last > Silent {
		*m = meeting{generation: generation, first: now}
	}
	m.last = now
	return now-m.first > Over
}

// isLost reports whether nobody has led this member's group for long. The caller holds mu.
func (g *Group) isLost() bool { return g.Clock.Elapsed()-g.led > Silent }

// adopt goes by what the group has agreed on, if it is later than what is known. The caller holds mu.
func (g *Group) adopt(next *protocol.Group) {
	if next.Generation != g.generation || g.known != nil && next.Serial <= g.known.Serial {
		return
	}
	g.known = next
	g.Adopted(next)
	if l := g.lease.Load(); l != nil {
		g.lease.Store(&Lease{next, l.Until})
	}
	g.changed.Fire()
}

// follow does what follows from what the replica was told. The caller holds mu.
func (g *Group) follow() {
	for again := true; again; {
		out := g.replica.Output()
		before := g.agreed
		if out.State != nil {
			g.agreed = g.read(out.State)
		}
		for _, c := range out.Commands {
			if next := g.read(c); next.Serial == g.agreed.Serial+1 { // else it was made in view of something else
				g.agreed = next
			}
		}
		if out.Applied && g.agreed != nil {
			g.replica.Keep(g.agreed.Append(nil))
		}
		if g.agreed != before {
			g.adopt(g.agreed)
		}
		for _, m := range out.Messages {
			g.send(m)
		}
		again = g.followLeader(out.Confirmed)
	}
}

// followLeader begins or ends to lead, and grants the leases that were confirmed. It reports whether the
// replica was told something.
func (g *Group) followLeader(confirmed []uint64) bool {
	s := g.replica.Status()
	leads := s.Leader == g.Incarnation
	if !leads && g.leader == g.Incarnation {
		g.leader, g.term = 0, g.term+1
	}
	if s.Leader != 0 && s.Term != g.named { // once: a replica that is no part of the log any more hears of no other
		g.named = s.Term
		g.elected(s.Leader, s.Term)
	}
	if leads {
		g.voters = s.Voters
	}
	switch {
	case leads && (g.lead == nil || g.lead.term != s.Term):
		if g.lead != nil {
			g.lead.resign()
		}
		g.lead = newLead(s.Term, g.Clock.Elapsed())
		g.Renew()
	case !leads && g.lead != nil:
		g.lead.resign()
		g.lead = nil
	}
	if g.lead == nil {
		return false
	}
	g.lead.spread(g)
	return g.lead.confirmed(g, confirmed)
}

// elected hears that a member leads since an election, and reports whether it does, as far as is known.
// leader may be 0: none is known. The caller holds mu.
func (g *Group) elected(leader, term uint64) bool {
	if leader == 0 || term < g.term {
		return false
	}
	g.leader, g.term = leader, term
	return true
}

// deposed hears from a member that it does not lead, and that all elections before a term are over. The caller holds mu.
//
// The term has to be that member's word: 1. It answers that it does not lead. 2. It is elected, and the log says so here.
// 3. The answer arrives.
func (g *Group) deposed(id, term uint64) {
	if g.leader == id && id != g.Incarnation { // of this member the log knows better
		g.leader, g.term = 0, max(g.term, term)
	}
}

// read reads what the log has. It was written by a member of this group.
func (g *Group) read(state []byte) *protocol.Group {
	next, err := protocol.ReadGroup(state, g.CheckAddr)
	if err != nil {
		panic(err)
	}
	return next
}

const mostUnder = 32 // messages to one member; more are lost

// send sends a message of the log to another replica. The caller holds mu.
func (g *Group) send(m Message) {
	to, ok := g.find(m.To)
	if !ok || g.under[m.To] >= mostUnder {
		return
	}
	g.under[m.To]++
	body := protocol.EncodeAgree(g.generation, m.Body)
	started := g.Go(func(ctx context.Context) {
		_, _ = g.Call(ctx, to, mux.Request{Op: protocol.OpAgree, Body: body}) // what is lost is sent again
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.under[m.To]--; g.under[m.To] == 0 {
			delete(g.under, m.To)
		}
	})
	if !started {
		delete(g.under, m.To)
	}
}

// Find returns a member as it was last seen.
func (g *Group) Find(id uint64) (ring.Member, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.find(id)
}

// find is Find for a caller that holds mu.
func (g *Group) find(id uint64) (ring.Member, bool) {
	if a, ok := g.View.Load().Find(id); ok {
		return a.Member, true
	}
	if g.known != nil {
		for _, e := range slices.Backward(g.known.Epochs) {
			if m := e.Find(id); m != nil {
				return m.Member, true
			}
		}
	}
	return ring.Member{}, false
}
