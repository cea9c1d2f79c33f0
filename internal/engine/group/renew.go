package group

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A renewer finds the leader of this node's group and renews this member's lease.
// It is used only by the goroutine that runs [Group.Run].
type renewer struct {
	*Group
	failures int  // number of failed requests; selects the next member to try
	stopped  bool // whether this member has given up its lease for good
}

// step makes one attempt to renew the lease, and returns the delay until the next
// attempt.
func (r *renewer) step(ctx context.Context) time.Duration {
	sentAt := r.Clock.Elapsed()
	runningTime := max(r.runningTime.Load(), 1) // In failingSince, 0 would mean no failure.
	to, ok := r.target()
	if !ok {
		r.failingSince.CompareAndSwap(0, runningTime)
		return task.Jitter(2 * r.retryInterval())
	}
	resp, err := r.sendRenewal(ctx, to, r.newRenewal())
	client := r.NodeMeta == nil || r.stopped
	forwards := client || r.State.Load() == uint32(ring.Leaving)
	if err == nil && resp.HasLease && (forwards || r.Lease() != nil) {
		// The member that responded has a lease, so the group has a quorum. A node
		// that forwards its requests needs no lease. A member whose lease is expiring
		// gets another lease once it reaches the leader and has been readmitted.
		// A member that has no lease yet is excluded, because QuorumLost already
		// gives it more time.
		r.failingSince.Store(0)
	} else {
		r.failingSince.CompareAndSwap(0, runningTime)
	}
	if err != nil {
		r.failures++
		r.markUnresponsive(to.Incarnation)
		return task.Jitter(r.retryInterval())
	}
	isLeader := resp.Leader == to.Incarnation
	granted, leaderKnown := r.handleLease(&resp, to.Incarnation, sentAt)
	switch {
	case client && isLeader:
		return r.leaseTime() / 3
	case granted:
		r.failures = 0
		r.failingSince.Store(0)
		if !r.Settled() {
			return 2 * r.retryInterval()
		}
		return max(resp.Granted/3-(r.Clock.Elapsed()-sentAt), 0)
	case leaderKnown && !isLeader:
		return 0 // contact the leader immediately
	}
	r.failures++
	return task.Jitter(r.retryInterval())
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
// leader if it is known. Otherwise target cycles through the processes that may
// know the leader. It returns false if this node has no group to ask.
func (r *renewer) target() (ring.Member, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.latest == nil || r.isFrozen() {
		return ring.Member{}, false
	}
	if m, ok := r.find(r.leader); ok {
		return m, true
	}
	var candidates []ring.Member
	for _, v := range r.latest.Voters {
		if !r.isDead(v.Incarnation) {
			candidates = append(candidates, v.Member)
		}
	}
	if candidates = append(candidates, r.viewMembers()...); len(candidates) == 0 {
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
	q := &protocol.LeaseRequest{Settings: g.Settings}
	if s := g.latest; s != nil {
		p := g.Progress()
		q.Generation, q.Serial, q.Epoch = s.Generation, s.Serial, s.Current().Number
		q.Synced, q.SyncAttempted, q.InUse = p.Synced, p.SyncAttempted, p.InUse
	}
	if g.participates() {
		q.Member = g.NodeMeta()
	}
	return q
}

// sendRenewal sends a lease request. A member that is not the leader responds
// with its own information about the group.
func (g *Group) sendRenewal(
	ctx context.Context, to ring.Member, q *protocol.LeaseRequest,
) (protocol.LeaseResponse, error) {
	if to.Incarnation == g.Incarnation {
		return g.serveRenewal(ctx, q), nil
	}
	reply, err := g.call(ctx, to, protocol.OpLease, q.Append(nil))
	if err != nil || reply.Code != protocol.ReplyOK { // The peer may not support consensus groups.
		return protocol.LeaseResponse{}, err
	}
	return protocol.ReadLeaseResponse(reply.Body, g.CheckAddr)
}

// handleLease processes the response to a lease request that was sent at the
// given time. It reports whether a lease was granted, and whether this member
// now has the address of a leader.
func (g *Group) handleLease(
	a *protocol.LeaseResponse, from uint64, sentAt time.Duration,
) (granted, leaderKnown bool) {
	g.withLock(func() {
		if g.latest == nil || a.Generation != g.latest.Generation || g.isFrozen() {
			g.observeNotLeader(from, 0)
			return
		}
		if a.Group != nil {
			g.adopt(a.Group)
		}
		if a.Leader == from {
			g.quorumUntil = max(g.quorumUntil, sentAt+g.leaseTime())
		} else {
			g.observeNotLeader(from, a.Term)
		}
		if g.leaderState == nil && a.Leader != g.Incarnation {
			g.observeLeader(a.Leader, a.Term)
		}
		// The leader counts as known only if this member has an address for it.
		_, leaderKnown = g.find(g.leader)
		g.released = g.released || a.Released
		if a.Granted == 0 || !g.participates() {
			return
		}
		changed := !g.HasLease() || a.Settled && !g.settled
		granted, g.hadLease, g.settled = true, true, g.settled || a.Settled
		if l := g.lease.Load(); l == nil || l.Until < sentAt+a.Granted {
			g.lease.Store(&Lease{g.latest, sentAt + a.Granted})
		}
		if changed {
			g.changed.Fire()
		}
	})
	return granted, leaderKnown
}
