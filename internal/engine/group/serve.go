package group

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
)

// Serves reports whether [Group.Serve] handles the given operation.
func Serves(op uint8) bool {
	switch op {
	case protocol.OpLease, protocol.OpRaft, protocol.OpEpoch,
		protocol.OpGroupStatus, protocol.OpProposeGroup, protocol.OpResetGroup:
		return true
	}
	return false
}

// Serve handles a peer's request for one of the operations that [Serves] accepts.
func (g *Group) Serve(ctx context.Context, req mux.Request) mux.Reply {
	switch req.Op {
	case protocol.OpLease:
		if q, err := protocol.ReadLeaseRequest(req.Body, g.CheckAddr); err == nil {
			resp := g.serveRenewal(ctx, &q)
			return mux.Reply{Body: resp.Append(nil)}
		}
	case protocol.OpRaft:
		if generation, message, err := protocol.ReadRaft(req.Body); err == nil {
			g.step(generation, message)
			return mux.Reply{}
		}
	case protocol.OpEpoch:
		if next, err := protocol.ReadGroup(req.Body, g.CheckAddr); err == nil {
			return mux.Reply{Body: protocol.EncodeDigest(g.serveEpoch(next))}
		}
	case protocol.OpGroupStatus:
		if q, err := protocol.ReadGroupQuery(req.Body); err == nil {
			status := g.serveQuery(&q)
			return mux.Reply{Body: status.Append(nil)}
		}
	case protocol.OpProposeGroup:
		if p, err := protocol.ReadGroupProposal(req.Body, g.CheckAddr); err == nil {
			return mux.Reply{Body: wire.AppendBool(nil, g.serveProposal(&p))}
		}
	case protocol.OpResetGroup:
		if err := g.Reset(ctx); err != nil {
			return mux.Reply{Code: protocol.ReplyError, Body: protocol.AppendError(nil, err)}
		}
		return mux.Reply{}
	}
	return mux.Reply{Code: protocol.ReplyMalformed}
}

// serveRenewal handles a lease request. The leader grants a lease once a quorum
// has confirmed its leadership. Every member of the requester's group, leader or
// not, responds with its information about the group.
func (g *Group) serveRenewal(ctx context.Context, q *protocol.LeaseRequest) (a protocol.LeaseResponse) {
	var pending *leaseRequest
	g.withLock(func() {
		l, now := g.leaderState, g.Clock.Elapsed()
		if l == nil || q.Member == nil || q.Generation != g.generation() {
			return
		}
		l.tracker.RecordRenewal(q, now)
		if q.Stopped || !l.tracker.MayGrant(g.committed, q.Member.Incarnation, now) {
			return
		}
		if a.Granted = l.tracker.Remainder(q.Member.Incarnation, now); a.Granted > 0 {
			return
		}
		pending = &leaseRequest{LeaseRequest: q, received: now, done: make(chan time.Duration, 1)}
		l.waiting = append(l.waiting, pending)
		if l.startConfirm(g) {
			g.processOutput()
		}
	})
	if pending != nil {
		select {
		case a.Granted = <-pending.done:
		case <-ctx.Done():
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.latest == nil || q.Generation != g.latest.Generation {
		return protocol.LeaseResponse{}
	}
	a.Generation, a.HasLease, a.Leader, a.Term = q.Generation, g.HasLease(), g.leader, g.term
	if q.Serial < g.latest.Serial {
		a.Group = g.latest
	}
	if l := g.leaderState; l != nil && q.Member != nil {
		// Allow a leaving member to exit only when the state no longer lists it.
		// Old epochs stay in the state until all members are synced. This protects a
		// member that was removed as unresponsive but has the only copy of a shard
		// from exiting too early.
		a.Released = q.Member.State == ring.Leaving && !g.committed.Lists(q.Member.Incarnation)
		a.Settled = l.tracker.Settled(g.committed, q.Member.Incarnation, g.Incarnation, g.Clock.Elapsed())
	}
	return a
}

// step passes a Raft message to the local replica, creating the replica on the
// first message.
func (g *Group) step(generation uint64, message []byte) {
	g.withLock(func() {
		// A Raft message shows that every member of the proposal has accepted it.
		if p := g.promiseFor(generation); p != nil {
			g.join(p.Group)
		}
		if g.latest == nil || generation != g.latest.Generation || g.isFrozen() || !g.participates() {
			return
		}
		if g.replica == nil {
			g.startReplica(nil)
		}
		_ = g.replica.Step(message) // Stale or invalid messages are dropped.
		if g.replica.Status().Leader != 0 {
			g.quorumUntil = g.Clock.Elapsed() + g.leaseTime()
		}
		g.processOutput()
	})
}

// serveEpoch adopts a committed group state broadcast by the leader. It returns
// this member's current epoch, or 0 if the member is in a different group.
func (g *Group) serveEpoch(next *protocol.Group) (number uint64) {
	g.withLock(func() {
		g.observeGroup(next, true)
		if g.generation() == next.Generation {
			number = g.latest.Current().Number
		}
	})
	return number
}
