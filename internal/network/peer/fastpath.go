package peer

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// AtHand returns a connection for calls to a member that seems to answer, and nil when there is none.
func (p *Pool) Connected(incarnation uint64) (*Peer, *mux.Conn) {
	r := p.Find(incarnation)
	if r == nil || r.Health.Unresponsive.Load() || r.IsStalled() {
		return nil, nil
	}
	return r, r.Calls.live()
}

// directWay is AtHand for a request of some size that goes through no other member, and is not large.
func (p *Pool) directConn(incarnation uint64, size int) (*Peer, *mux.Conn) {
	r, conn := p.Connected(incarnation)
	if conn == nil || r.route.via.Load() != nil || IsBulk(size) {
		return nil, nil
	}
	return r, conn
}

// An Answer is the rest of a [Pool.Call] that has begun: it waits, and returns what that would. It is called once.
type Response func(ctx context.Context, onProgress func(mux.Reply)) (mux.Reply, error)

// Given returns an Answer that has come already.
func Completed(reply mux.Reply, err error) Response {
	return func(context.Context, func(mux.Reply)) (mux.Reply, error) { return reply, err }
}

// Calling returns the Answer to a request that is yet to be made.
func (p *Pool) DeferredCall(m ring.Member, req mux.Request) Response {
	return func(ctx context.Context, onProgress func(mux.Reply)) (mux.Reply, error) { return p.Call(ctx, m, req, onProgress) }
}

// Try is [Pool.Call] for a request with a small answer, as far as it gets within patience. Most are answered by then, and
// have needed no timer and no context of their own. Else rest is not nil, and the caller calls it.
func (p *Pool) Try(ctx context.Context, m ring.Member, req mux.Request, timeout time.Duration) (reply mux.Reply, rest Response) {
	r, conn := p.directConn(m.Incarnation, len(req.Body)+len(req.Tail))
	if conn == nil || !p.tryAcquire(r) {
		return reply, p.DeferredCall(m, req)
	}
	p.SetRequestFields(ctx, &req)
	reply, pending, err := conn.Offer(ctx, req, timeout)
	if !pending.IsZero() {
		return reply, p.pendingResponse(m, r, req.Op, pending)
	}
	if p.Release(r); errors.Is(err, mux.ErrFull) {
		return reply, p.DeferredCall(m, req)
	}
	if p.recordResult(ctx, r, req.Op, &reply, err); err != nil {
		return reply, Completed(reply, err)
	}
	return reply, nil
}

// waitFor returns the Answer to a small request that takes its time.
func (p *Pool) pendingResponse(m ring.Member, r *Peer, op uint8, pending mux.Pending) Response {
	return func(ctx context.Context, onProgress func(mux.Reply)) (mux.Reply, error) {
		defer p.Release(r)
		stop := p.watchLinkAfter(m, p.Timeouts.SilenceTimeout, time.Since(pending.StartTime()))
		defer stop()
		reply, err := pending.Wait(ctx, onProgress)
		p.recordResult(ctx, r, op, &reply, err)
		return reply, err
	}
}

// ended notes how a request ended.
func (p *Pool) recordResult(ctx context.Context, r *Peer, op uint8, reply *mux.Reply, err error) {
	if p.CountResult(ctx, r, err); err == nil {
		p.ObserveReply(r, op, reply)
	}
}
