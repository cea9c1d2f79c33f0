package peer

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/ring"
)

// AtHand returns a connection for calls to a member that seems to answer, and nil when there is none.
func (p *Pool) AtHand(incarnation uint64) (*Peer, *mux.Conn) {
	r := p.Find(incarnation)
	if r == nil || r.Health.Silent.Load() || r.IsStuck() {
		return nil, nil
	}
	return r, r.Calls.live()
}

// IsAtHand reports whether a member is reached at once and directly.
func (p *Pool) IsAtHand(incarnation uint64) bool {
	_, conn := p.directWay(incarnation, 0)
	return conn != nil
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
		return reply, p.waitFor(m, r, req.Op, pending, true)
	}
	if p.Leave(r); errors.Is(err, mux.ErrFull) {
		return reply, p.Calling(m, req)
	}
	if p.ended(ctx, r, req.Op, &reply, err); err != nil {
		return reply, Given(reply, err)
	}
	return reply, nil
}

// Start is [Pool.Call] for a small request for which no goroutine waits, see [mux.Conn.Start]. then is called once: with the
// outcome, or after patience with rest, which another goroutine may call. Start returns false, and does nothing, when the
// member is not at hand.
func (p *Pool) Start(m ring.Member, req mux.Request, patience time.Duration, then func(reply mux.Reply, rest Answer, err error)) bool {
	r, conn := p.directWay(m.Incarnation, len(req.Body)+len(req.Tail))
	if conn == nil {
		return false
	}
	p.Stamp(context.Background(), &req)
	p.force(r)
	op := req.Op
	started := conn.Start(req, patience, func(reply mux.Reply, pending mux.Pending, err error) {
		p.Leave(r)
		if !pending.IsZero() {
			then(reply, p.waitFor(m, r, op, pending, false), nil)
			return
		}
		p.ended(context.Background(), r, op, &reply, err)
		then(reply, nil, err)
	})
	if !started {
		p.Leave(r)
	}
	return started
}

// waitFor returns the Answer to a small request that takes its time. entered says that the request still has its place
// among those under way.
func (p *Pool) waitFor(m ring.Member, r *Peer, op uint8, pending mux.Pending, entered bool) Answer {
	return func(ctx context.Context, told func(mux.Reply)) (mux.Reply, error) {
		if !entered {
			p.force(r)
		}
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

// A Later is a request of a peer's that is answered later: by Answer or by Serve.
type Later struct {
	in *Inbound
	d  mux.Deferred
}

// Defer is [mux.Request.Defer].
func (in *Inbound) Defer(req *mux.Request) (l Later, ok bool) {
	l.in = in
	if l.d, ok = req.Defer(); ok {
		in.Serving.Add(1)
	}
	return l, ok
}

// Answer sends a small reply, and does not wait.
func (l Later) Answer(reply mux.Reply) {
	l.in.Sign(&reply)
	l.in.Serving.Add(-1)
	l.d.Answer(reply)
}

// Serve has f answer in a goroutine, as [InboundHooks].Serve does.
func (l Later) Serve(f func(ctx context.Context, progress func(mux.Reply) bool) mux.Reply) {
	l.d.Serve(func(ctx context.Context, progress func(mux.Reply) bool) mux.Reply {
		defer l.in.Serving.Add(-1)
		reply := f(nested(ctx, mux.PurposeCalls), progress)
		l.in.Sign(&reply)
		return reply
	})
}

// Close sees to it that the request is answered, if with an error. It does nothing after Answer or Serve.
func (l Later) Close() {
	if l.d.Fail(errUnanswered) {
		l.in.Serving.Add(-1)
	}
}
