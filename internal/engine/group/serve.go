package group

import (
	"context"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// Serve answers another member.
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

// answer answers a member that asks for a lease, or for a group.
func (g *Group) serveRenewal(ctx context.Context, q *protocol.LeaseRequest) protocol.LeaseResponse {
	var pending *leaseRequest
	g.withLock(func() {
		g.maybeJoin(q.Generation, false)
		if g.leaderState == nil || q.Member == nil || q.Generation != g.generation {
			return
		}
		now := g.Clock.Elapsed()
		g.leaderState.tracker.RecordRenewal(q, now)
		if g.committed.FirstLeasedEpoch == 0 || q.Stopped || g.committed.Current().Find(q.Member.Incarnation) == nil {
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
		Generation: g.generation, HasLease: g.HasLease(), Participates: g.NodeMeta != nil && g.broken == nil, ViewDigest: g.View.Load().Digest,
		Leader: g.leader, Term: g.term, Granted: granted, Voters: g.voters,
	}
	if !g.hadLease && g.leader == 0 {
		a.Generation = 0 // its members may be dead
	}
	if g.latest != nil && (q.Serial < g.latest.Serial || q.Generation != g.generation) {
		a.Group = g.latest.Append(nil)
	}
	if g.leaderState != nil && q.Member != nil && q.Member.State == ring.Leaving {
		// An epoch is listed until all are filled: one that was left out for its silence may have the only copy.
		a.Released = !slices.ContainsFunc(g.committed.Epochs, func(e protocol.Epoch) bool { return e.Find(q.Member.Incarnation) != nil })
	}
	return a
}

// step takes a message of the log. The first one makes this member a part of it.
func (g *Group) step(generation uint64, message []byte) {
	g.withLock(func() {
		if generation != g.dormant.generation { // else voters without a majority would remind each other of it for ever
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
		_ = g.replica.Step(message) // one that does not fit any more is dropped
		if g.replica.Status().Leader != 0 {
			g.leaderSeenAt = g.Clock.Elapsed()
		}
		g.processOutput()
	})
}

// hear adopts what the group has agreed on, and returns the epoch by which this member goes now.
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
