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

// A renewer discovers the group and its leader, and renews this member's lease.
// It is used only by the goroutine that runs [Group.Run].
type renewer struct {
	*Group
	failures int // number of failed requests; selects the next member to try

	digest      uint64        // digest of the view at the last check
	stableSince time.Duration // when the view last changed
	stopped     bool          // whether this member has given up its lease for good
}

// step makes one attempt to discover the group or renew the lease, and returns
// the delay until the next attempt.
func (r *renewer) step(ctx context.Context) time.Duration {
	if !r.hasGroup() {
		return r.discover()
	}
	to, ok := r.target()
	if !ok {
		return task.Jitter(retryInterval)
	}
	sentAt := r.Clock.Elapsed()
	resp, err := r.requestLease(ctx, to)
	client := r.NodeMeta == nil || r.stopped
	if err == nil && resp.HasLease && (client || r.State.Load() == uint32(ring.Leaving)) {
		// A client or leaving member forwards its requests and needs no lease.
		// The member that responded has a lease, so count the attempt as a
		// success.
		r.failingSince.Store(0)
	} else {
		r.failingSince.CompareAndSwap(0, int64(sentAt))
	}
	if err != nil {
		r.failures++
		r.markUnresponsive(to.Incarnation)
		return task.Jitter(retryInterval)
	}
	isLeader := resp.Leader == to.Incarnation
	granted, leaderKnown := r.handleLease(&resp, to.Incarnation, sentAt)
	switch {
	case client && isLeader:
		return renewInterval
	case granted:
		r.failures = 0
		r.failingSince.Store(0)
		return renewInterval - min(renewInterval, r.Clock.Elapsed()-sentAt)
	case leaderKnown && !isLeader:
		return 0 // contact the leader immediately
	}
	r.failures++
	return task.Jitter(retryInterval)
}

// hasGroup reports whether this member is in a group or has discovered one.
//
// If the group has been leaderless for too long, its members may all be dead.
// In that case hasGroup abandons the group and saves its state as dormant,
// unless this member has ever had a lease in the group.
func (r *renewer) hasGroup() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.generation != 0 && !r.hadLease && r.isLeaderless() {
		r.dormant = dormantGroup{r.generation, r.logState, r.latest}
		r.clearState()
		r.generation = 0
	}
	return r.generation != 0
}

// releaseLease gives up this member's lease for good. If the group has released
// the member, releaseLease also notifies the leader.
func (r *renewer) releaseLease(ctx context.Context) {
	r.stopped = true
	r.mu.Lock()
	released, leader := r.released, r.leader
	to, ok := r.find(leader)
	r.lease.Store(nil)
	r.mu.Unlock()
	r.changed.Fire()
	if released && ok {
		q := r.newRenewal()
		q.Member, q.Stopped = r.NodeMeta(), true
		// If this call fails, the leader waits for the lease to expire.
		_, _ = r.sendRenewal(ctx, to, q)
	}
}

// target returns the member to send the next lease request to. That is the
// leader if it is known. Otherwise target cycles through the members that may
// know the leader, skipping voters whose address is unknown.
func (r *renewer) target() (ring.Member, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if m, ok := r.find(r.leader); ok {
		return m, true
	}
	var candidates []ring.Member
	// The members of a leaderless group may be dead, so search the view for
	// another group instead.
	leaderless := r.isLeaderless()
	for _, id := range r.voters {
		if m, ok := r.find(id); ok && !leaderless {
			candidates = append(candidates, m)
		}
	}
	if r.latest != nil && !leaderless {
		for _, m := range r.latest.Current().Members {
			candidates = append(candidates, m.Member)
		}
	}
	for _, m := range r.View.Load().Members {
		candidates = append(candidates, m.Member)
	}
	if len(candidates) == 0 {
		return ring.Member{}, false
	}
	return candidates[r.failures%len(candidates)], true
}

// markUnresponsive forgets the leader if it is the member that failed to
// respond. Other members may have seen a later election.
func (r *renewer) markUnresponsive(id uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.leader == id {
		r.leader = 0
	}
}

// newRenewal returns a lease request that describes this member's current
// state.
func (g *Group) newRenewal() *protocol.LeaseRequest {
	g.mu.Lock()
	defer g.mu.Unlock()
	q := new(protocol.LeaseRequest)
	// Advertise the group only if it has a leader or this member may have data
	// in it. Otherwise all of the group's members may be dead, and nodes that
	// learned of the group would wait for them in vain.
	if g.hadLease || g.leader != 0 {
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

// requestLease sends a lease request to a member. A member that is not the
// leader responds with its own information about the group.
func (g *Group) requestLease(ctx context.Context, to ring.Member) (protocol.LeaseResponse, error) {
	return g.sendRenewal(ctx, to, g.newRenewal())
}

func (g *Group) sendRenewal(
	ctx context.Context, to ring.Member, q *protocol.LeaseRequest,
) (protocol.LeaseResponse, error) {
	if to.Incarnation == g.Incarnation {
		return g.serveRenewal(ctx, q), nil
	}
	reply, err := g.Call(ctx, to, mux.Request{Op: protocol.OpLease, Body: q.Append(nil)})
	if err != nil {
		return protocol.LeaseResponse{}, err
	}
	if reply.Code != protocol.ReplyOK { // The peer does not support consensus groups.
		return protocol.LeaseResponse{}, nil
	}
	return protocol.ReadLeaseResponse(reply.Body)
}

// handleLease processes the response to a lease request that was sent at the
// given time. It reports whether a lease was granted, and whether this member
// now has the address of a leader.
func (g *Group) handleLease(
	a *protocol.LeaseResponse, from uint64, sentAt time.Duration,
) (granted, leaderKnown bool) {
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
		// The leader counts as known only if this member has an address for it.
		_, leaderKnown = g.find(g.leader)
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

// discover queries all members for an existing group, and returns the delay
// until the next step. If there is no group and membership is stable, the
// eligible member with the lowest incarnation bootstraps a new group.
func (r *renewer) discover() time.Duration {
	v := r.View.Load()
	now := r.Clock.Elapsed()
	if v.Digest != r.digest || r.stableSince == 0 {
		r.digest, r.stableSince = v.Digest, now
	}
	type result struct {
		protocol.LeaseResponse
		from protocol.NodeMeta
		err  error
	}
	responses := make(chan result, len(v.Members))
	sent := 0
	for _, m := range v.Members {
		if m.Incarnation == r.Incarnation {
			continue
		}
		sent++
		if !r.Go(func(ctx context.Context) {
			a, err := r.sendRenewal(ctx, m.Member, &protocol.LeaseRequest{})
			responses <- result{a, m, err}
		}) {
			return retryInterval
		}
	}
	eligible := []protocol.NodeMeta{}
	if r.NodeMeta != nil {
		eligible = append(eligible, *r.NodeMeta())
	}
	// unconfirmed is the last response that reported a group but did not prove
	// that the group has a quorum.
	viewsMatch, unconfirmed := true, result{}
	for range sent {
		a := <-responses
		switch {
		case a.err != nil:
			viewsMatch = false // The unreachable member may already be in a group.
		case a.HasLease:
			r.handleLease(&a.LeaseResponse, a.from.Incarnation, now)
			return 0
		case a.Generation != 0:
			unconfirmed = a
		case a.Participates:
			viewsMatch = viewsMatch && a.ViewDigest == v.Digest
			eligible = append(eligible, a.from)
		}
	}
	if unconfirmed.Generation != 0 {
		r.handleLease(&unconfirmed.LeaseResponse, unconfirmed.from.Incarnation, now)
		return 0
	}
	stable := viewsMatch && now-r.stableSince >= r.SettleTime
	if !stable || r.NodeMeta == nil || r.State.Load() != uint32(ring.Active) {
		return task.Jitter(2 * retryInterval)
	}
	first := slices.MinFunc(eligible, func(a, b protocol.NodeMeta) int {
		return cmp.Compare(a.Incarnation, b.Incarnation)
	})
	if first.Incarnation != r.Incarnation {
		return task.Jitter(2 * retryInterval)
	}
	r.bootstrap(eligible)
	return 0
}

// bootstrap creates a new group with this member as its only voter. The other
// voters are added before any lease is granted, and thus before any data is
// stored.
func (g *Group) bootstrap(members []protocol.NodeMeta) {
	g.withLock(func() {
		if g.generation != 0 {
			return // another group was discovered in the meantime
		}
		generation := newGeneration(g.Clock.Now())
		e := protocol.Epoch{Number: 1}
		for _, m := range members {
			m.State, m.ClockSkewed = ring.Active, false
			e.Members = append(e.Members, protocol.GroupMember{NodeMeta: m, Since: 1})
		}
		slices.SortFunc(e.Members, func(a, b protocol.GroupMember) int {
			return cmp.Compare(a.Incarnation, b.Incarnation)
		})
		g.generation = generation
		g.startLog(&protocol.Group{Generation: generation, Serial: 1, Epochs: []protocol.Epoch{e}})
	})
}

// startLog starts a new replicated log with this member as the only voter. g.mu
// must be held.
func (g *Group) startLog(first *protocol.Group) {
	replica, err := g.Algorithm.Start(Options{
		Self:   g.Incarnation,
		Voters: []uint64{g.Incarnation},
		State:  first.Append(nil),
		Log:    g.Log,
	})
	if err != nil {
		panic(err)
	}
	g.replica, g.committed, g.leaderSeenAt = replica, first, g.Clock.Elapsed()
	g.failingSince.Store(0)
	g.adopt(first)
	// This member is the only voter, so fast-forward through the election
	// timeout.
	for range 100 {
		if g.leaderState != nil {
			break
		}
		g.replica.Tick()
		g.processOutput()
	}
}
