package peer

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
)

// MaxBusyBackoff is the maximum delay before retrying a request that a busy
// member rejected.
const MaxBusyBackoff = 100 * time.Millisecond

// Limits on this node's in-flight requests. Requests made while serving a
// peer's request are exempt. They are already bounded by the incoming request,
// and queueing them could deadlock two nodes.
const (
	MaxCallsPerPeer      = 2048
	maxCallsPerNode      = 8192
	ReservedCallsPerPeer = 64 // calls per peer that are exempt from maxCallsPerNode
)

// maxReportedLoad caps the load value accepted from a peer's reply.
const maxReportedLoad = 1 << 20

// mayQueue reports whether requests of type op are queued when an in-flight
// limit is reached. Other requests bypass the limits.
func mayQueue(op uint8) bool {
	switch op {
	case protocol.OpGet, protocol.OpGetMany, protocol.OpWrite, protocol.OpClear:
		return true
	default:
		return false
	}
}

// nestedKey is the context key that marks requests made while serving a peer's
// request. Its value is the mux.Purpose of the connection on which the peer's
// request arrived.
type nestedKey struct{}

// withNested returns a context for serving a peer's request. Calls made with
// that context bypass the in-flight limits.
func withNested(ctx context.Context, purpose mux.Purpose) context.Context {
	return context.WithValue(ctx, nestedKey{}, purpose)
}

// IsFromCallsConn reports whether ctx belongs to a request that arrived on a
// connection for ordinary calls (mux.PurposeCalls). Such a connection must not
// carry large values.
func IsFromCallsConn(ctx context.Context) bool { return ctx.Value(nestedKey{}) == mux.PurposeCalls }

// Acquire blocks until the in-flight limits allow another request to r. If it
// returns nil, the caller must call Release when the request finishes.
func (p *Pool) Acquire(ctx context.Context, r *Peer, op uint8) error {
	if p.tryAcquire(r) {
		return nil
	}
	if !mayQueue(op) || ctx.Value(nestedKey{}) != nil {
		p.forceAcquire(r)
		return nil
	}
	if err := r.Limiter.acquire(ctx); err == ErrQueueRejected {
		return err
	} else if err != nil {
		return fmt.Errorf("%w: limit of %d in-flight requests to %s reached: %w",
			protocol.ErrUnavailable, MaxCallsPerPeer, r.addr, err)
	}
	if r.Limiter.InFlight() <= ReservedCallsPerPeer {
		p.limiter.forceAcquire()
		return nil
	}
	if err := p.limiter.acquire(ctx); err != nil {
		r.Limiter.release()
		return fmt.Errorf("%w: limit of %d in-flight requests to all peers reached: %w",
			protocol.ErrUnavailable, maxCallsPerNode, err)
	}
	return nil
}

// tryAcquire is like Acquire, but returns false instead of blocking.
func (p *Pool) tryAcquire(r *Peer) bool {
	if p.limiter.waiters.Load() == 0 && p.limiter.tryAcquire() {
		if r.Limiter.waiters.Load() == 0 && r.Limiter.tryAcquire() {
			return true
		}
		p.limiter.release()
	}
	return false
}

// forceAcquire is like Acquire, but ignores the in-flight limits.
func (p *Pool) forceAcquire(r *Peer) {
	r.Limiter.forceAcquire()
	p.limiter.forceAcquire()
}

// Release frees the in-flight slot that Acquire reserved for a request to r.
func (p *Pool) Release(r *Peer) {
	r.Limiter.release()
	p.limiter.release()
}

// SetRequestFields sets the header fields that every request carries. The trace
// context and the chain of enclosing loads come from ctx. The clock reading and
// the view digest are this node's.
func (p *Pool) SetRequestFields(ctx context.Context, req *mux.Request) {
	req.Fields.Chain, req.Fields.Trace = ChainFromContext(ctx).Encode(), p.InjectTrace(ctx)
	req.Fields.Clock = p.HLC.Read()
	req.Fields.Digest = p.View.Load().Digest
}

// ObserveReply updates the latency, load and clock estimates for r from one of
// its replies.
func (p *Pool) ObserveReply(r *Peer, op uint8, reply *mux.Reply) {
	// A request that received progress replies may have waited for a loader, so
	// its latency is not representative.
	if op <= protocol.OpGet && !reply.HadProgress {
		r.Health.observe(reply.Latency)
	}
	if load := reply.Fields.Load; load > 0 {
		r.Health.load.Store(int64(min(load-1, maxReportedLoad)))
	}
	p.observeClock(r, reply.Fields.Clock)
}

// CountResult records a request to r as a success or a failure. Canceled
// requests, such as a hedged read that lost the race, count as neither, unless
// the cause of the cancellation is context.DeadlineExceeded.
func (p *Pool) CountResult(ctx context.Context, r *Peer, err error) {
	switch {
	case err == nil:
		r.Health.responses.Add(1)
	case ctx.Err() != context.Canceled || context.Cause(ctx) == context.DeadlineExceeded:
		r.Health.failures.Add(1)
	}
}

// observeClock records a clock reading that was just received from r.
func (p *Pool) observeClock(r *Peer, reading uint64) {
	p.HLC.ObserveReading(reading)
	r.clockLead.Store(int64(reading>>version.CounterBits) - p.Clock.Elapsed().Milliseconds())
}

// estimateClock returns a lower bound on m's current hybrid logical clock,
// extrapolated from its last reply. known is false if m has not yet replied.
func (p *Pool) estimateClock(m ring.Member) (reading uint64, known bool) {
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0, false
	}
	lead := r.clockLead.Load()
	return uint64(max(lead+p.Clock.Elapsed().Milliseconds(), 0)) << version.CounterBits, lead != 0
}

// Call sends req to m, directly or through a relay, and waits for the reply. If
// onProgress is not nil, it is called for each progress reply.
func (p *Pool) Call(
	ctx context.Context, m ring.Member, req mux.Request, onProgress func(mux.Reply),
) (reply mux.Reply, err error) {
	r := p.Find(m.Incarnation)
	if r == nil {
		if r, err = p.get(m.Incarnation, m.Addr); err != nil {
			return mux.Reply{}, &mux.CallError{Err: err}
		}
	}
	if err := p.Acquire(ctx, r, req.Op); err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	defer p.Release(r)
	defer func() { p.CountResult(ctx, r, err) }()
	if needsLinkWatch(req.Op) {
		defer p.watchLink(m, len(req.Body)+len(req.Tail))()
	}
	for range maxRouteAttempts {
		if reply, ok, err := p.callRelayed(ctx, r, &req, onProgress); ok {
			return reply, err
		}
		reply, err := p.callDirect(ctx, r, req, onProgress)
		if !errors.Is(err, syscall.ECONNREFUSED) {
			return reply, err
		}
		verdict := p.diagnoseRefusal(ctx, m, r)
		if verdict == refusedGone {
			return reply, err
		}
		if verdict == refusedMaybeAlive {
			break
		}
	}
	return mux.Reply{}, &mux.CallError{
		Err: fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m, ErrRefusedButAlive),
	}
}

// needsLinkWatch reports whether a slow request of type op should trigger a
// check of the link to the member. Reads do not, because they fail over to
// another owner instead. Neither do pings or requests that are expected to
// block.
func needsLinkWatch(op uint8) bool {
	switch op {
	case protocol.OpView, protocol.OpPing, protocol.OpGet, protocol.OpGetMany, protocol.OpAwaitHandoff:
		return false
	default:
		return true
	}
}

// isGroupOp reports whether op is a lease or Raft log operation.
func isGroupOp(op uint8) bool {
	return op == protocol.OpLease || op == protocol.OpRaft || op == protocol.OpEpoch
}

// connectorFor returns the connector that should carry req.
func (r *Peer) connectorFor(req *mux.Request) *connector {
	switch op := req.Op; {
	case hasBulkResponse(op) || IsBulk(len(req.Body)+len(req.Tail)):
		return &r.Bulk
	case isGroupOp(op) && r.group.connectAsync():
		// Use the dedicated connection for lease and Raft messages only once it
		// is established, so that an election never waits for the dial.
		return &r.group
	default:
		return &r.Calls
	}
}

// callDirect is like Call, but uses the direct link even if r has a relay, and
// does not apply the in-flight limits.
func (p *Pool) callDirect(
	ctx context.Context, r *Peer, req mux.Request, onProgress func(mux.Reply),
) (mux.Reply, error) {
	return p.callWithConnector(ctx, r, r.connectorFor(&req), req, onProgress)
}

// callWithConnector sends req on the connection that link maintains, and waits
// for the reply. It retries reads with exponential backoff while the peer is
// busy.
func (p *Pool) callWithConnector(
	ctx context.Context, r *Peer, link *connector, req mux.Request, onProgress func(mux.Reply),
) (mux.Reply, error) {
	for backoff := MinBusyBackoff; ; backoff = min(2*backoff, MaxBusyBackoff) {
		conn, err := link.get(ctx)
		if err != nil {
			return mux.Reply{}, &mux.CallError{Err: err}
		}
		reply, err := p.callOnConn(ctx, conn, r, req, onProgress)
		if link == &r.group && errors.Is(err, context.DeadlineExceeded) &&
			conn.SinceLastRead() >= p.Timeouts.SilenceTimeout {
			// The connection for lease and Raft messages may be half-open, so
			// close it now. Link checks do not cover this connection, and a
			// lease would expire before the keepalive detected the failure.
			conn.Abort(err)
		}
		if !isBusy(err) || req.Op != protocol.OpGet && req.Op != protocol.OpGetMany {
			return reply, err
		}
		if task.Sleep(ctx, backoff); ctx.Err() != nil {
			return mux.Reply{}, &mux.CallError{
				Err: fmt.Errorf("%w: %s is overloaded: %w", protocol.ErrUnavailable, r.addr, ctx.Err()),
			}
		}
	}
}

// callOnConn sends req on conn and waits for the reply. If the peer responds
// that the value is too large for conn, the request is repeated on the bulk
// connection.
func (p *Pool) callOnConn(
	ctx context.Context, conn *mux.Conn, r *Peer, req mux.Request, onProgress func(mux.Reply),
) (mux.Reply, error) {
	p.SetRequestFields(ctx, &req)
	if req.Op == protocol.OpGet || req.Op == protocol.OpLinearGet {
		r.Health.Reads.Add(1)
	}
	reply, err := conn.Call(ctx, req, onProgress)
	if err == nil {
		p.ObserveReply(r, req.Op, &reply)
		if reply.Code == protocol.ReplyBulk {
			return p.CallBulk(ctx, r, req, onProgress)
		}
	}
	return reply, err
}

// CallBulk sends req on the bulk connection, for responses that are too large
// for the calls connection. The call is canceled if the bulk connection is idle
// for bulkIdleTimeout. If onProgress is not nil, it is called immediately with
// ProgressBulk, and then for each progress reply.
func (p *Pool) CallBulk(
	ctx context.Context, r *Peer, req mux.Request, onProgress func(mux.Reply),
) (mux.Reply, error) {
	if onProgress != nil {
		onProgress(mux.Reply{Code: protocol.ProgressBulk})
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	idle := NewIdleTimer(bulkIdleTimeout, p.IdleRemaining(r.Incarnation, true, bulkIdleTimeout), cancel)
	defer idle.Stop()
	conn, err := r.Bulk.get(ctx)
	if err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	reply, err := conn.Call(ctx, req, func(progress mux.Reply) {
		// A progress reply means that the peer no longer has the value and is
		// loading it again. The connection may be idle during the load, so stop
		// the idle timer.
		idle.Stop()
		if onProgress != nil {
			onProgress(progress)
		}
	})
	if idle.hasFired() {
		p.Suspect(ring.Member{Incarnation: r.Incarnation, Addr: r.addr})
	}
	if err == nil {
		p.observeClock(r, reply.Fields.Clock)
	}
	return reply, err
}

// isBusy reports whether err means that the peer rejected the request because
// it is overloaded.
func isBusy(err error) bool {
	var remote *mux.RemoteError
	return errors.As(err, &remote) && remote.Code == wire.CodeBusy
}
