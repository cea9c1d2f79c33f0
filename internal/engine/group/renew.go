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
type renewer struct {
	*Group
	failures int // counts the members that were asked in vain

	digest      uint64        // of the view when it was last looked at
	stableSince time.Duration // since when it is the same
	stopped     bool          // this member wants no lease any more
}

// step does what is due, and returns when the next step is.
func (f *renewer) step(ctx context.Context) time.Duration {
	if !f.hasGroup() {
		return f.discover()
	}
	to, ok := f.target()
	if !ok {
		return task.Jitter(retryInterval)
	}
	sentAt := f.Clock.Elapsed()
	resp, err := f.requestLease(ctx, to)
	client := f.NodeMeta == nil || f.stopped
	if err == nil && resp.HasLease && (client || f.State.Load() == uint32(ring.Leaving)) {
		f.failingSince.Store(0) // its callers ask others
	} else {
		f.failingSince.CompareAndSwap(0, int64(sentAt))
	}
	if err != nil {
		f.failures++
		f.markUnresponsive(to.Incarnation)
		return task.Jitter(retryInterval)
	}
	isLeader := resp.Leader == to.Incarnation
	granted, leaderKnown := f.handleLease(&resp, to.Incarnation, sentAt)
	switch {
	case client && isLeader:
		return renewInterval
	case granted:
		f.failures = 0
		f.failingSince.Store(0)
		return renewInterval - min(renewInterval, f.Clock.Elapsed()-sentAt)
	case leaderKnown && !isLeader:
		return 0 // the one that leads is asked next
	}
	f.failures++
	return task.Jitter(retryInterval)
}

// hasGroup reports whether this member is in a group or has heard of one. One of which it holds nothing is forgotten when
// nobody leads it for a while: its members may be dead.
func (f *renewer) hasGroup() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.generation != 0 && !f.hadLease && f.isLeaderless() {
		f.dormant = dormantGroup{f.generation, f.logState, f.latest}
		f.clearState()
		f.generation = 0
	}
	return f.generation != 0
}

// end tells the one that leads that this member is gone.
func (f *renewer) releaseLease(ctx context.Context) {
	f.stopped = true
	f.mu.Lock()
	released, leader := f.released, f.leader
	to, ok := f.find(leader)
	f.lease.Store(nil)
	f.mu.Unlock()
	f.changed.Fire()
	if released && ok {
		q := f.newRenewal()
		q.Member, q.Stopped = f.NodeMeta(), true
		_, _ = f.sendRenewal(ctx, to, q) // else it finds out by itself
	}
}

// target returns the member to ask: the one that leads, or else one after the other that may know it. Of those that
// vote as far as is known some may be gone, and no member knows where they were.
func (f *renewer) target() (ring.Member, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if m, ok := f.find(f.leader); ok {
		return m, true
	}
	var candidates []ring.Member
	leaderless := f.isLeaderless() // then its members may be dead, and there may be another group
	for _, id := range f.voters {
		if m, ok := f.find(id); ok && !leaderless {
			candidates = append(candidates, m)
		}
	}
	if f.latest != nil && !leaderless {
		for _, m := range f.latest.Current().Members {
			candidates = append(candidates, m.Member)
		}
	}
	for _, m := range f.View.Load().Members {
		candidates = append(candidates, m.Member)
	}
	if len(candidates) == 0 {
		return ring.Member{}, false
	}
	return candidates[f.failures%len(candidates)], true
}

// missed notes that a member did not answer: others may know of a later election.
func (f *renewer) markUnresponsive(id uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.leader == id {
		f.leader = 0
	}
}

// renewal is what this member tells the one that leads.
func (g *Group) newRenewal() *protocol.LeaseRequest {
	g.mu.Lock()
	defer g.mu.Unlock()
	q := new(protocol.LeaseRequest)
	if g.hadLease || g.leader != 0 { // else the group's members may be dead, and others would wait for them, too
		q.Generation = g.generation
	}
	if g.latest != nil {
		q.Serial, q.Epoch, q.Synced = g.latest.Serial, g.latest.Current().Number, g.Synced()
	}
	if g.NodeMeta != nil && !g.released {
		q.Member = g.NodeMeta()
	}
	return q
}

// ask asks a member for a lease, or for what it knows of a group.
func (g *Group) requestLease(ctx context.Context, to ring.Member) (protocol.LeaseResponse, error) {
	return g.sendRenewal(ctx, to, g.newRenewal())
}

func (g *Group) sendRenewal(ctx context.Context, to ring.Member, q *protocol.LeaseRequest) (protocol.LeaseResponse, error) {
	if to.Incarnation == g.Incarnation {
		return g.serveRenewal(ctx, q), nil
	}
	reply, err := g.Call(ctx, to, mux.Request{Op: protocol.OpLease, Body: q.Append(nil)})
	if err != nil {
		return protocol.LeaseResponse{}, err
	}
	if reply.Code != protocol.ReplyOK { // a version that knows no groups
		return protocol.LeaseResponse{}, nil
	}
	return protocol.ReadLeaseResponse(reply.Body)
}

// heed takes the answer of a member for what it is. It reports whether this member has a lease by it, and
// whether it knows a member that leads. asked is when it asked.
func (g *Group) handleLease(a *protocol.LeaseResponse, from uint64, sentAt time.Duration) (granted, leaderKnown bool) {
	g.withLock(func() {
		g.maybeJoin(a.Generation, a.HasLease)
		if a.Generation != g.generation || g.generation == 0 {
			g.observeNotLeader(from, 0)
			return
		}
		if a.Leader == from {
			g.leaderSeenAt = sentAt
		} else {
			g.observeNotLeader(from, a.Term)
		}
		if g.leaderState == nil && a.Leader != g.Incarnation && g.observeLeader(a.Leader, a.Term) {
			g.voters = a.Voters
		}
		_, leaderKnown = g.find(g.leader) // else there is nobody to ask next
		if len(a.Group) > 0 {
			if next, err := protocol.ReadGroup(a.Group, g.CheckAddr); err == nil {
				g.adopt(next)
			}
		}
		g.released = g.released || a.Released
		if !a.Granted || g.latest == nil {
			return
		}
		granted, g.hadLease = true, true
		hadLease := g.HasLease()
		if l := g.lease.Load(); l == nil || l.Until < sentAt+leaseTime {
			g.lease.Store(&Lease{g.latest, sentAt + leaseTime})
		}
		if !hadLease {
			g.changed.Fire()
		}
	})
	return granted, leaderKnown
}

// look asks all members whether there is a group, and founds one when there is none and it is this
// member's turn.
func (f *renewer) discover() time.Duration {
	v := f.View.Load()
	now := f.Clock.Elapsed()
	if v.Digest != f.digest || f.stableSince == 0 {
		f.digest, f.stableSince = v.Digest, now
	}
	type told struct {
		protocol.LeaseResponse
		from protocol.NodeMeta
		err  error
	}
	responses := make(chan told, len(v.Members))
	sent := 0
	for _, m := range v.Members {
		if m.Incarnation == f.Incarnation {
			continue
		}
		sent++
		if !f.Go(func(ctx context.Context) {
			a, err := f.sendRenewal(ctx, m.Member, &protocol.LeaseRequest{})
			responses <- told{a, m, err}
		}) {
			return retryInterval
		}
	}
	eligible := []protocol.NodeMeta{}
	if f.NodeMeta != nil {
		eligible = append(eligible, *f.NodeMeta())
	}
	viewsMatch, unconfirmed := true, told{} // doubtful: the last answer that names a group without showing that it has a majority
	for range sent {
		a := <-responses
		switch {
		case a.err != nil:
			viewsMatch = false // it may know a group
		case a.HasLease:
			f.handleLease(&a.LeaseResponse, a.from.Incarnation, now)
			return 0
		case a.Generation != 0:
			unconfirmed = a
		case a.Participates:
			viewsMatch = viewsMatch && a.ViewDigest == v.Digest
			eligible = append(eligible, a.from)
		}
	}
	if unconfirmed.Generation != 0 {
		f.handleLease(&unconfirmed.LeaseResponse, unconfirmed.from.Incarnation, now)
		return 0
	}
	if !viewsMatch || f.NodeMeta == nil || f.State.Load() != uint32(ring.Active) || now-f.stableSince < f.SettleTime {
		return task.Jitter(2 * retryInterval)
	}
	first := slices.MinFunc(eligible, func(a, b protocol.NodeMeta) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
	if first.Incarnation != f.Incarnation {
		return task.Jitter(2 * retryInterval)
	}
	f.bootstrap(eligible)
	return 0
}

// found begins a group. This member is the only one that votes, and has others vote before there is
// anything to lose.
func (g *Group) bootstrap(members []protocol.NodeMeta) {
	g.withLock(func() {
		if g.generation != 0 {
			return // a member told of another one meanwhile
		}
		generation := newGeneration(g.Clock.Now())
		e := protocol.Epoch{Number: 1}
		for _, m := range members {
			m.State, m.ClockSkewed = ring.Active, false
			e.Members = append(e.Members, protocol.GroupMember{NodeMeta: m, Since: 1})
		}
		slices.SortFunc(e.Members, func(a, b protocol.GroupMember) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
		g.generation = generation
		g.startLog(&protocol.Group{Generation: generation, Serial: 1, Epochs: []protocol.Epoch{e}})
	})
}

// begin starts the log of a group with this member as the only one that votes. The caller holds mu.
func (g *Group) startLog(first *protocol.Group) {
	replica, err := g.Algorithm.Start(Options{Self: g.Incarnation, Voters: []uint64{g.Incarnation}, State: first.Append(nil), Log: g.Log})
	if err != nil {
		panic(err)
	}
	g.replica, g.committed, g.leaderSeenAt = replica, first, g.Clock.Elapsed()
	g.failingSince.Store(0)
	g.adopt(first)
	for range 100 { // no other one could be elected
		if g.leaderState != nil {
			break
		}
		g.replica.Tick()
		g.processOutput()
	}
}
