package peer

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// Connected returns the Peer with the given incarnation and its connection for
// ordinary calls, without dialing. The connection is nil if the peer is not
// connected, or is unresponsive or stalled.
func (p *Pool) Connected(incarnation uint64) (*Peer, *mux.Conn) {
	r := p.Find(incarnation)
	if r == nil || r.Health.Unresponsive.Load() || r.IsStalled() {
		return nil, nil
	}
	return r, r.Calls.live()
}

// directConn is like Connected, but also returns nil if the peer is behind a
// relay or a request of size bytes needs the bulk connection.
func (p *Pool) directConn(incarnation uint64, size int) (*Peer, *mux.Conn) {
	r, conn := p.Connected(incarnation)
	if conn == nil || r.route.via.Load() != nil || IsBulk(size) {
		return nil, nil
	}
	return r, conn
}

// A Response completes a call that [Pool.Try] or a similar function prepared.
// It blocks until the call finishes and returns the same results as
// [Pool.Call]. It must be called exactly once.
type Response func(ctx context.Context, onProgress func(mux.Reply)) (mux.Reply, error)

// Completed returns a Response that immediately returns reply and err.
func Completed(reply mux.Reply, err error) Response {
	return func(context.Context, func(mux.Reply)) (mux.Reply, error) { return reply, err }
}

// DeferredCall returns a Response that sends req to m when it is called.
func (p *Pool) DeferredCall(m ring.Member, req mux.Request) Response {
	return func(ctx context.Context, onProgress func(mux.Reply)) (mux.Reply, error) {
		return p.Call(ctx, m, req, onProgress)
	}
}

// Try is the fast path of [Pool.Call] for requests with small replies. It waits
// for the reply for at most timeout, without allocating a timer or a context.
// Most requests finish within that time. If the call has not succeeded by then,
// Try returns a non-nil function rest, which the caller must call to get the
// result.
func (p *Pool) Try(
	ctx context.Context, m ring.Member, req mux.Request, timeout time.Duration,
) (reply mux.Reply, rest Response) {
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

// pendingResponse returns a Response that waits for a request that is still in
// flight after the timeout of Try.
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

// recordResult updates r's statistics with the result of a finished request.
func (p *Pool) recordResult(ctx context.Context, r *Peer, op uint8, reply *mux.Reply, err error) {
	if p.CountResult(ctx, r, err); err == nil {
		p.ObserveReply(r, op, reply)
	}
}
