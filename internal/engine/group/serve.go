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
		q, err := protocol.ReadLeaseRenewal(req.Body, g.CheckAddr)
		if err != nil {
			return mux.Reply{Code: protocol.ReplyMalformed}
		}
		answer := g.answer(ctx, &q)
		return mux.Reply{Body: answer.Append(nil)}
	case protocol.OpAgree:
		generation, message, err := protocol.ReadAgree(req.Body)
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
		return mux.Reply{Body: protocol.EncodeDigest(g.hear(next))}
	}
}

// answer answers a member that asks for a lease, or for a group.
func (g *Group) answer(ctx context.Context, q *protocol.Renewal) protocol.Lease {
	var waits *request
	g.with(func() {
		g.join(q.Generation, false)
		if g.lead == nil || q.Member == nil || q.Generation != g.generation {
			return
		}
		now := g.Clock.Elapsed()
		g.lead.ledger.Heard(q, now)
		if g.agreed.Open == 0 || q.Gone || g.agreed.Present().Find(q.Member.Incarnation) == nil {
			return
		}
		waits = &request{q, now, make(chan bool, 1)}
		g.lead.waiting = append(g.lead.waiting, waits)
		if g.lead.confirm(g) {
			g.follow()
		}
	})
	granted := false
	if waits != nil {
		select {
		case granted = <-waits.done:
		case <-ctx.Done():
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	a := protocol.Lease{
		Generation: g.generation, Lives: g.Leased(), Takes: g.Announcement != nil && g.broken == nil, View: g.View.Load().Digest,
		Leader: g.leader, Term: g.term, Granted: granted, Voters: g.voters,
	}
	if !g.holds && g.leader == 0 {
		a.Generation = 0 // its members may be dead
	}
	if g.known != nil && (q.Serial < g.known.Serial || q.Generation != g.generation) {
		a.Group = g.known.Append(nil)
	}
	if g.lead != nil && q.Member != nil && q.Member.State == ring.Leaving {
		// An epoch is listed until all are filled: one that was left out for its silence may have the only copy.
		a.Released = !slices.ContainsFunc(g.agreed.Epochs, func(e protocol.Epoch) bool { return e.Find(q.Member.Incarnation) != nil })
	}
	return a
}

// step takes a message of the log. The first one makes this member a part of it.
func (g *Group) step(generation uint64, message []byte) {
	g.with(func() {
		if generation != g.shelved.generation { // else voters without a majority would remind each other of it for ever
			g.join(generation, false)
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
			g.led = g.Clock.Elapsed()
		}
		g.follow()
	})
}

// hear adopts what the group has agreed on, and returns the epoch by which this member goes now.
func (g *Group) hear(next *protocol.Group) (number uint64) {
	g.with(func() {
		g.join(next.Generation, true)
		g.adopt(next)
		if g.known != nil && g.generation == next.Generation {
			number = g.known.Present().Number
		}
	})
	return number
}
