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
	tickInterval  = 25 * time.Millisecond // so that another member leads before the leases are over when one dies
	renewInterval = LeaseTime / 3
	retryInterval = LeaseTime / 20 // how soon a member is asked after one that did not grant a lease

	// cutTime is for how long a member without a lease has to have asked in vain before it is taken to be cut
	// off: another one may be about to lead.
	quorumLossDelay = 500 * time.Millisecond
)

// Config is what a group needs of the node. None of the functions may call the group, but Filled may
// have done so before.
type Config struct {
	Algorithm Algorithm
	// Call asks a member something, which has a moment for its answer.
	Call func(ctx context.Context, to ring.Member, req mux.Request) (mux.Reply, error)
	// Announcement is what this member says of itself. Nil: it is a client, and no part of the group.
	NodeMeta  func() *protocol.NodeMeta
	CheckAddr func(string) error
	// Settle is for how long members have to see each other before they found a group.
	SettleTime time.Duration

	// Adopted hears of all that the group agrees on, before this member tells that it goes by it.
	OnAdopt func(*protocol.Group)
	// Filled returns the latest epoch in which this member had all that it holds; 0: it never had.
	Synced func() uint64
	// Lost hears that what the group held here is void, since another one goes on.
	OnLost func(generation uint64)
}

// A Group is this member's part in one. Its methods may be called concurrently.
type Group struct {
	*local.Member
	Config

	lease        atomic.Pointer[Lease]
	failingSince atomic.Int64  // since when this member asks for leases in vain, on its clock; 0: it got the last one
	changed      task.Signal   // fired when the lease, or what the group agreed on, is another
	wake         chan struct{} // holds a token when the lease is to be renewed at once

	mu         sync.Mutex
	generation uint64          // guarded by mu, as all below; of the group that this member is in, or heard of; 0: of none
	latest     *protocol.Group // the latest that the group is known to have agreed on; nil: nothing
	election                   // the last one
	hadLease   bool            // this member had a lease in the group, and so may hold something of it
	rival      rivalGroup      // with another group that lives
	released   bool            // this member is leaving, and needed no more
	logState
	leaderState  *leaderState   // nil: another member leads
	dormant      dormantGroup   // of the group that was forgotten last
	confirmToken uint64         // of the last question to the log whether this member leads
	broken       error          // why this member is in no group any more
	inflight     map[uint64]int // messages of the log on their way, by the member that gets them
}

// A part is what this member has of the log.
type logState struct {
	replica    Replica         // nil: it has none
	leaderTerm uint64          // the last term whose leader the replica has named
	committed  *protocol.Group // what the log has led to here; nil: nothing
}

// A shelved is a member's part in a group that it has forgotten. If that group lives after all, the member goes on with the
// same log: Raft allows no voter to lose its entries or its vote.
type dormantGroup struct {
	generation uint64
	log        logState
	latest     *protocol.Group
}

// An election is what a member knows of one.
type election struct {
	leader       uint64        // the member that leads, as far as is known; 0: none is known
	term         uint64        // in which it was elected. One of an earlier term leads no more
	leaderSeenAt time.Duration // when the group was last known to have a leader, or when this member came to it
	voters       []uint64      // the members that vote, as far as is known
}

// A Lease lets this member answer by what the group agreed on. It is immutable.
type Lease struct {
	Group *protocol.Group
	Until time.Duration // on the clock that runs on in suspend
}

// New returns the group of a member. It does nothing before Run.
func New(l *local.Member, c Config) *Group {
	return &Group{Member: l, Config: c, wake: make(chan struct{}, 1), inflight: make(map[uint64]int)}
}

// Lease returns the lease of this member. Nil: it has none. One whose time is over is still returned.
func (g *Group) Lease() *Lease { return g.lease.Load() }

// Leased reports whether this member has a lease now.
func (g *Group) HasLease() bool { return g.HasLeaseAt(g.Clock.Elapsed()) }

// LeasedAt reports whether this member had a lease at a moment on its clock, that of a call that is being answered.
func (g *Group) HasLeaseAt(at time.Duration) bool {
	l := g.lease.Load()
	return l != nil && at < l.Until
}

// IsCut reports whether this member has asked in vain for a lease for a while: it is cut off from the majority, or that is
// gone. One that was paused has yet to ask. A client is cut off when it finds no member that has a lease.
func (g *Group) QuorumLost() bool {
	l, failingSince := g.lease.Load(), time.Duration(g.failingSince.Load())
	switch {
	case failingSince == 0:
		return false
	case l == nil: // the first one takes longer
		return g.Clock.Elapsed() > failingSince+SilenceTimeout
	default:
		return g.Clock.Elapsed() > max(l.Until, failingSince)+quorumLossDelay
	}
}

// Agreed returns the latest that the group is known to have agreed on. Nil: nothing.
func (g *Group) Committed() *protocol.Group {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.latest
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
func (g *Group) NotifyChanged() {
	g.changed.Fire()
	g.Renew()
}

// Run does this member's part until ctx ends.
func (g *Group) Run(ctx context.Context) {
	g.Go(g.runTicker)
	r := renewer{Group: g}
	for ctx.Err() == nil && !g.isBroken() {
		if !r.stopped && !g.isEligible() {
			r.releaseLease(ctx) // callers of this process go on, as those of a client
		}
		delay := r.step(ctx)
		timer := time.NewTimer(delay)
		select {
		case <-timer.C:
		case <-g.wake:
			timer.Stop()
		case <-ctx.Done():
			timer.Stop()
		}
	}
	if !r.stopped {
		r.releaseLease(ctx)
	}
}

func (g *Group) isBroken() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken != nil
}

// isIn reports whether this member may be in a group.
func (g *Group) isEligible() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.broken == nil && !g.released
}

// runLog lets time go by for the log. No two members do it in step: else both may want to lead at the same moment, and
// neither is elected.
func (g *Group) runTicker(ctx context.Context) {
	timer := time.NewTimer(task.Jitter(tickInterval))
	defer timer.Stop()
	for ctx.Err() == nil {
		select {
		case <-timer.C:
			timer.Reset(task.Jitter(tickInterval))
			g.withLock(func() {
				if g.replica != nil {
					g.replica.Tick()
					g.processOutput()
				}
				if g.leaderState != nil {
					g.leaderState.propose(g)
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
func (g *Group) withLock(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer func() {
		if p := recover(); p != nil {
			g.Error("panic in the consensus algorithm: this node has no part in linearizable caches any more", task.NewPanicError(p).Attrs())
			g.broken = ErrBroken
			g.clearState()
		}
	}()
	f()
}

// Leave waits until this member, which says that it is leaving, is needed no more.
func (g *Group) Leave(ctx context.Context) error {
	for {
		changed, viewChanged := g.changed.Next(), g.View.Changed()
		g.Renew()
		if !g.isEligible() || !g.hasSuccessors(ctx) {
			return nil
		}
		timer := time.NewTimer(renewInterval)
		select {
		case <-changed:
		case <-viewChanged:
		case <-timer.C:
		case <-ctx.Done():
		}
		if timer.Stop(); ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// hasHeirs reports whether other members can take over what this one holds: they stay, and are in the group or are about to
// join it. A group without a leader admits nobody.
func (g *Group) hasSuccessors(ctx context.Context) bool {
	latest := g.Committed()
	if latest == nil {
		return false
	}
	var others []ring.Member
	for _, m := range g.View.Load().Members {
		if m.Incarnation == g.Incarnation || m.State == ring.Leaving {
			continue
		}
		if latest.Current().Find(m.Incarnation) != nil {
			return true
		}
		others = append(others, m.Member)
	}
	g.mu.Lock()
	leaderless := g.isLeaderless()
	g.mu.Unlock()
	if leaderless {
		return false
	}
	willJoin := make(chan bool, len(others))
	for _, m := range others {
		if !g.Go(func(context.Context) {
			a, err := g.sendRenewal(ctx, m, &protocol.LeaseRequest{Generation: latest.Generation})
			willJoin <- a.Participates || err != nil // one that does not answer may be
		}) {
			return false
		}
	}
	for range others {
		if <-willJoin {
			return true
		}
	}
	return false
}

// drop ends this member's part in the log and its lease. The caller holds mu.
func (g *Group) clearState() {
	if g.leaderState != nil {
		g.leaderState.stepDown()
	}
	g.leaderState, g.logState, g.latest, g.voters = nil, logState{}, nil, nil
	g.leader, g.term = 0, 0
	g.lease.Store(nil)
	g.changed.Fire()
}

// join moves this member to another group of which it heard; lives: that has a majority. A member without a group takes any. A
// member of one leaves it only for a group that lives, and that stays of the two, unless its own has had no leader for long.
// Else one member of a group without a majority would draw all others into it. The caller holds mu.
func (g *Group) maybeJoin(generation uint64, hasQuorum bool) {
	if generation == 0 || generation == g.generation {
		return
	}
	if g.generation != 0 && (!hasQuorum || !supersedes(generation, g.generation) && !g.isLeaderless()) {
		return
	}
	before, hadData := g.generation, g.latest != nil && g.latest.FirstLeasedEpoch != 0
	reset := sameGroup(before, generation) && supersedes(generation, before)
	if before != 0 && !reset && !g.rival.observe(generation, g.Clock.Elapsed()) {
		return
	}
	g.hadLease = g.hadLease && reset
	g.clearState()
	g.generation, g.leaderSeenAt = generation, g.Clock.Elapsed()
	if s := g.dormant; before == 0 && s.generation == generation && g.broken == nil {
		g.logState, g.latest = s.log, s.latest
	} else {
		g.failingSince.Store(0)
	}
	g.Renew()
	if before != 0 && !reset {
		g.Warn("another group of members with linearizable caches goes on: what this one held is void", "generation", generation)
		if hadData {
			g.OnLost(before)
		}
	}
}

// A meeting is with another group that has a majority.
type rivalGroup struct {
	generation  uint64
	first, last time.Duration // when a member of it had a lease, on this member's clock
}

// lasts is called with each answer of a member that has a lease in another group. It returns true once the first of them is
// older than a lease: else that group may have lost its majority since.
func (m *rivalGroup) observe(generation uint64, now time.Duration) bool {
	if m.generation != generation || now-m.last > SilenceTimeout {
		*m = rivalGroup{generation: generation, first: now}
	}
	m.last = now
	return now-m.first > LeaseExpiry
}

// isLost reports whether nobody has led this member's group for long. The caller holds mu.
func (g *Group) isLeaderless() bool { return g.Clock.Elapsed()-g.leaderSeenAt > SilenceTimeout }

// adopt goes by what the group has agreed on, if it is later than what is known. The caller holds mu.
func (g *Group) adopt(next *protocol.Group) {
	if next.Generation != g.generation || g.latest != nil && next.Serial <= g.latest.Serial {
		return
	}
	g.latest = next
	g.OnAdopt(next)
	if l := g.lease.Load(); l != nil {
		g.lease.Store(&Lease{next, l.Until})
	}
	g.changed.Fire()
}

// follow does what follows from what the replica was told. The caller holds mu.
func (g *Group) processOutput() {
	for more := true; more; {
		out := g.replica.Output()
		before := g.committed
		if out.State != nil {
			g.committed = g.decodeState(out.State)
		}
		for _, c := range out.Commands {
			if next := g.decodeState(c); next.Serial == g.committed.Serial+1 { // else it was made in view of something else
				g.committed = next
			}
		}
		if out.Applied && g.committed != nil {
			g.replica.Keep(g.committed.Append(nil))
		}
		if g.committed != before {
			g.adopt(g.committed)
		}
		for _, m := range out.Messages {
			g.send(m)
		}
		more = g.updateLeadership(out.Confirmed)
	}
}

// followLeader begins or ends to lead, and grants the leases that were confirmed. It reports whether the
// replica was told something.
func (g *Group) updateLeadership(confirmed []uint64) bool {
	s := g.replica.Status()
	isLeader := s.Leader == g.Incarnation
	if !isLeader && g.leader == g.Incarnation {
		g.leader, g.term = 0, g.term+1
	}
	if s.Leader != 0 && s.Term != g.leaderTerm { // once: a replica that is no part of the log any more hears of no other
		g.leaderTerm = s.Term
		g.observeLeader(s.Leader, s.Term)
	}
	if isLeader {
		g.voters = s.Voters
	}
	switch {
	case isLeader && (g.leaderState == nil || g.leaderState.term != s.Term):
		if g.leaderState != nil {
			g.leaderState.stepDown()
		}
		g.leaderState = newLeaderState(s.Term, g.Clock.Elapsed())
		g.Renew()
	case !isLeader && g.leaderState != nil:
		g.leaderState.stepDown()
		g.leaderState = nil
	}
	if g.leaderState == nil {
		return false
	}
	g.leaderState.broadcast(g)
	return g.leaderState.grantConfirmed(g, confirmed)
}

// elected hears that a member leads since an election, and reports whether it does, as far as is known.
// leader may be 0: none is known. The caller holds mu.
func (g *Group) observeLeader(leader, term uint64) bool {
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
func (g *Group) observeNotLeader(id, term uint64) {
	if g.leader == id && id != g.Incarnation { // of this member the log knows better
		g.leader, g.term = 0, max(g.term, term)
	}
}

// read reads what the log has. It was written by a member of this group.
func (g *Group) decodeState(state []byte) *protocol.Group {
	next, err := protocol.ReadGroup(state, g.CheckAddr)
	if err != nil {
		panic(err)
	}
	return next
}

const maxInflight = 32 // messages to one member; more are lost

// send sends a message of the log to another replica. The caller holds mu.
func (g *Group) send(m Message) {
	to, ok := g.find(m.To)
	if !ok || g.inflight[m.To] >= maxInflight {
		return
	}
	g.inflight[m.To]++
	body := protocol.EncodeRaft(g.generation, m.Body)
	started := g.Go(func(ctx context.Context) {
		_, _ = g.Call(ctx, to, mux.Request{Op: protocol.OpRaft, Body: body}) // what is lost is sent again
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.inflight[m.To]--; g.inflight[m.To] == 0 {
			delete(g.inflight, m.To)
		}
	})
	if !started {
		delete(g.inflight, m.To)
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
	if g.latest != nil {
		for _, e := range slices.Backward(g.latest.Epochs) {
			if m := e.Find(id); m != nil {
				return m.Member, true
			}
		}
	}
	return ring.Member{}, false
}
