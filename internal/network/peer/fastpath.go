package peer

import (
	"context"
	"errors"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// IsReady reports whether m is responsive and has a direct connection, so that
// [Pool.Try] can send a small request at once.
func (p *Pool) IsReady(m ring.Member) bool { return p.Find(m.Incarnation).readyConn() != nil }

// readyConn returns the calls connection if r is ready. r may be nil.
func (r *Peer) readyConn() *mux.Conn {
	if !r.is(responsive) || r.relay.Load() != nil {
		return nil
	}
	return r.Calls.live()
}

// A Response completes a call that [Pool.Try] or a similar function prepared.
// It blocks until the call finishes and returns the same results as
// [Pool.Call]. It must be called exactly once.
type Response func(ctx context.Context, wait Wait) (mux.Reply, error)

// Cancel completes the call without waiting, and returns its error.
func (r Response) Cancel() error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err := r(ctx, Wait{})
	return err
}

// Completed returns a Response that immediately returns reply and err.
func Completed(reply mux.Reply, err error) Response {
	return func(context.Context, Wait) (mux.Reply, error) { return reply, err }
}

// DeferredCall returns a Response that sends req to m when it is called.
func (p *Pool) DeferredCall(m ring.Member, req mux.Request) Response {
	return func(ctx context.Context, wait Wait) (mux.Reply, error) {
		return p.Call(ctx, m, req, wait)
	}
}

// Try is the fast path of [Pool.Call] for requests with small replies. It waits
// for the reply for at most timeout, without allocating a timer or a context.
// Most requests finish within that time. If the call has not succeeded by then,
// Try returns a non-nil function rest, which the caller must call to get the
// result. Try returns a ReplyBulk unchanged, whereas rest repeats the request on
// the bulk connection.
func (p *Pool) Try(
	ctx context.Context, m ring.Member, req mux.Request, timeout time.Duration,
) (reply mux.Reply, rest Response) {
	r := p.Find(m.Incarnation)
	conn := r.readyConn()
	if conn == nil || IsBulk(len(req.Body)+len(req.Tail)) || !p.tryAcquire(r) {
		return reply, p.DeferredCall(m, req)
	}
	p.setRequestFields(ctx, &req)
	r.stats.countRequest(req.Op)
	reply, pending, err := conn.Try(ctx, req, timeout)
	if !pending.IsZero() {
		return reply, p.pendingResponse(r, req, pending)
	}
	if p.release(r); errors.Is(err, mux.ErrFull) {
		return reply, p.DeferredCall(m, req)
	}
	if p.countResult(ctx, r, err); err != nil {
		return reply, Completed(reply, err)
	}
	p.observeReply(r, req.Op, &reply)
	return reply, nil
}

// pendingResponse returns a Response that waits for a request that is still in
// flight after the timeout of Try.
func (p *Pool) pendingResponse(r *Peer, req mux.Request, pending mux.Pending) Response {
	return func(ctx context.Context, wait Wait) (mux.Reply, error) {
		defer p.release(r)
		watched, w := p.watch(ctx, r, &r.Calls, wait)
		reply, err := pending.Wait(watched, w.onProgress)
		if err == nil {
			reply, err = p.accept(watched, r, &r.Calls, req, reply, w.onProgress)
		}
		err = w.finish(err)
		p.countResult(ctx, r, err)
		return reply, err
	}
}
