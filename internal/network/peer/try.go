package peer

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// AtHand returns a connection for calls to a member that seems to answer, and nil when there is none.
func (p *Pool) AtHand(incarnation uint64) (*Peer, *mux.Conn) {
	r := p.Find(incarnation)
	if r == nil || r.Health.Silent.Load() || r.IsStuck() {
		return nil, nil
	}
	return r, r.Calls.live()
}

// directWay is AtHand for a request of some size that goes through no other member, and is not large.
func (p *Pool) directWay(incarnation uint64, size int) (*Peer, *mux.Conn) {
	r, conn := p.AtHand(incarnation)
	if conn == nil || r.route.through.Load() != nil || TravelsAsBulk(size) {
		return nil, nil
	}
	return r, conn
}

// An Answer is the rest of a [Pool.Call] that has begun: it waits, and returns what that would. It is called once.
type Answer func(ctx context.Context, told func(mux.Reply)) (mux.Reply, error)

// Given returns an Answer that has come already.
func Given(reply mux.Reply, err error) Answer {
	return func(context.Context, func(mux.Reply)) (mux.Reply, error) { return reply, err }
}

// Calling returns the Answer to a request that is yet to be made.
func (p *Pool) Calling(m ring.Member, req mux.Request) Answer {
	return func(ctx context.Context, told func(mux.Reply)) (mux.Reply, error) { return p.Call(ctx, m, req, told) }
}

// Try is [Pool.Call] for a request with a small answer, as far as it gets within patience. Most are answered by then, and
// have needed no timer and no context of their own. Else rest is not nil, and the caller calls it.
func (p *Pool) Try(ctx context.Context, m ring.Member, req mux.Request, patience time.Duration) (reply mux.Reply, rest Answer) {
	r, conn := p.directWay(m.Incarnation, len(req.Body)+len(req.Tail))
	if conn == nil || !p.tryEnter(r) {
		return reply, p.Calling(m, req)
	}
	p.Stamp(ctx, &req)
	reply, pending, err := conn.Offer(ctx, req, patience)
	if !pending.IsZero() {
		return reply, p.waitFor(m, r, req.Op, pending)
	}
	if p.Leave(r); errors.Is(err, mux.ErrFull) {
		return reply, p.Calling(m, req)
	}
	if p.ended(ctx, r, req.Op, &reply, err); err != nil {
		return reply, Given(reply, err)
	}
	return reply, nil
}

// waitFor returns the Answer to a small request that takes its time.
func (p *Pool) waitFor(m ring.Member, r *Peer, op uint8, pending mux.Pending) Answer {
	return func(ctx context.Context, told func(mux.Reply)) (mux.Reply, error) {
		defer p.Leave(r)
		stop := p.watchLinkFrom(m, p.Times.Silence, time.Since(pending.Began()))
		defer stop()
		reply, err := pending.Wait(ctx, told)
		p.ended(ctx, r, op, &reply, err)
		return reply, err
	}
}

// ended notes how a request ended.
func (p *Pool) ended(ctx context.Context, r *Peer, op uint8, reply *mux.Reply, err error) {
	if p.Count(ctx, r, err); err == nil {
		p.Answered(r, op, reply)
	}
}
