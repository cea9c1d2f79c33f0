package group

import (
	"context"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// Serve handles a lease request, Raft message or epoch broadcast from a peer.
func (g *Group) Serve(ctx context.Context, req mux.Request) mux.Reply {
	switch req.Op {
	case protocol.OpLease:
		q, err := protocol.ReadLeaseRequest(req.Body, g.CheckAddr)
		if err != nil {
			return mux.Reply{Code: protocol.ReplyMalformed}
		}
		resp := g.serveRenewal(ctx, &q)
		return mux.Reply{Body: resp.Append(nil)}
	case protocol.OpRaft:
		generation, message, err := protocol.ReadRaft(req.Body)
		if err != nil {
			return mux.Reply{Code: protocol.ReplyMalformed}
		}
		g.step(generation, message)
		return mux.Reply{}
	default:
		next, err := protocol.ReadGroup(req.Body, g.CheckAddr)
		if err != nil {
			return mux.Reply{Code: protocol.ReplyMalformed}
		}
		return mux.Reply{Body: protocol.EncodeDigest(g.serveEpoch(next))}
	}
}

// serveRenewal handles a lease request. The leader grants a lease once a quorum
// has confirmed its leadership. Every member, leader or not, responds with its
// information about the group.
func (g *Group) serveRenewal(ctx context.Context, q *protocol.LeaseRequest) protocol.LeaseResponse {
	var pending *leaseRequest
	g.withLock(func() {
		g.maybeJoin(q.Generation, false)
		if g.leaderState == nil || q.Member == nil || q.Generation != g.generation {
			return
		}
		now := g.Clock.Elapsed()
		g.leaderState.tracker.RecordRenewal(q, now)
		if g.committed.FirstLeasedEpoch == 0 || q.Stopped ||
			g.committed.Current().Find(q.Member.Incarnation) == nil {
			return
		}
		pending = &leaseRequest{q, now, make(chan bool, 1)}
		g.leaderState.waiting = append(g.leaderState.waiting, pending)
		if g.leaderState.startConfirm(g) {
			g.processOutput()
		}
	})
	granted := false
	if pending != nil {
		select {
		case granted = <-pending.done:
		case <-ctx.Done():
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	a := protocol.LeaseResponse{
		Generation:   g.generation,
		HasLease:     g.HasLease(),
		Participates: g.NodeMeta != nil && g.broken == nil,
		ViewDigest:   g.View.Load().Digest,
		Leader:       g.leader,
		Term:         g.term,
		Granted:      granted,
		Voters:       g.voters,
	}
	if !g.hadLease && g.leader == 0 {
		a.Generation = 0 // Do not advertise a group whose members may all be dead.
	}
	if g.latest != nil && (q.Serial < g.latest.Serial || q.Generation != g.generation) {
		a.Group = g.latest.Append(nil)
	}
	if g.leaderState != nil && q.Member != nil && q.Member.State == ring.Leaving {
		// Allow a leaving member to exit only when it is not listed in any
		// epoch of the group state. Old epochs stay in the state until all
		// members are synced. This protects a member that was removed as
		// unresponsive but has the only copy of a shard from exiting too early.
		a.Released = !slices.ContainsFunc(g.committed.Epochs, func(e protocol.Epoch) bool {
			return e.Find(q.Member.Incarnation) != nil
		})
	}
	return a
}

// step passes a Raft message to the local replica, creating the replica on the
// first message.
func (g *Group) step(generation uint64, message []byte) {
	g.withLock(func() {
		// Do not rejoin a dormant group, one that this member abandoned as
		// dead, merely because of a Raft message. Otherwise the surviving
		// voters of a group without a quorum would keep pulling each other back
		// into it.
		if generation != g.dormant.generation {
			g.maybeJoin(generation, false)
		}
		if generation != g.generation || g.broken != nil {
			return
		}
		if g.replica == nil {
			replica, err := g.Algorithm.Start(Options{Self: g.Incarnation, Log: g.Log})
			if err != nil {
				panic(err)
			}
			g.replica = replica
		}
		_ = g.replica.Step(message) // Stale or invalid messages are dropped.
		if g.replica.Status().Leader != 0 {
			g.leaderSeenAt = g.Clock.Elapsed()
		}
		g.processOutput()
	})
}

// serveEpoch adopts a committed group state broadcast by the leader. It returns
// this member's current epoch, or 0 if the member is in a different group.
func (g *Group) serveEpoch(next *protocol.Group) (number uint64) {
	g.withLock(func() {
		g.maybeJoin(next.Generation, true)
		g.adopt(next)
		if g.latest != nil && g.generation == next.Generation {
			number = g.latest.Current().Number
		}
	})
	return number
}
