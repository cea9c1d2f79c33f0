package peer

import (
	"context"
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
	return r, r.Calls.Live.Load()
}

// IsAtHand reports whether a member is reached at once and directly.
func (p *Pool) IsAtHand(incarnation uint64) bool {
	r, conn := p.AtHand(incarnation)
	return conn != nil && r.route.through.Load() == nil
}

// An Answer waits for the answer to a request that was made already.
type Answer func(ctx context.Context) (mux.Reply, error)

// Start is [Pool.Call] for a small request for which no goroutine waits, see [mux.Conn.Start]. then is called once, and is to
// call answer: here, unless it is late and another goroutine has to wait for it. Start returns false, and does nothing, when
// the member is not at hand.
func (p *Pool) Start(m ring.Member, req mux.Request, patience time.Duration, then func(answer Answer, late bool)) bool {
	r, conn := p.AtHand(m.Incarnation)
	size := len(req.Body) + len(req.Tail)
	if conn == nil || r.route.through.Load() != nil || TravelsAsBulk(size) {
		return false
	}
	p.Stamp(context.Background(), &req)
	r.Gate.force()
	p.gate.force()
	started := conn.Start(req, patience, func(reply mux.Reply, pending mux.Pending, err error) {
		p.Leave(r)
		then(func(ctx context.Context) (mux.Reply, error) {
			if !pending.IsZero() {
				r.Gate.force()
				p.gate.force()
				defer p.Leave(r)
				defer p.watchLink(m, size)()
				reply, err = pending.Wait(ctx, nil)
			}
			p.Count(ctx, r, err)
			if err == nil {
				p.Answered(r, req.Op, &reply)
			}
			return reply, err
		}, !pending.IsZero())
	})
	if !started {
		p.Leave(r)
	}
	return started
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
