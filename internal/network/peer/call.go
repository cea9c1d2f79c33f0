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

const MaxBusyBackoff = 100 * time.Millisecond // between two attempts to ask a member that has too much to do

// Bounds on the requests under way from this node. They do not hold up the requests that a node
// makes to answer a peer's request: that request bounds them, and two nodes must not wait for each
// other.
const (
	MaxCallsPerPeer      = 2048
	maxCallsPerNode      = 8192
	ReservedCallsPerPeer = 64 // to one peer, whatever is under way to others
)

// maxLoadSaid bounds what a peer can say of its load.
const maxReportedLoad = 1 << 20

// mayWait reports whether a request waits when too many are under way.
func mayQueue(op uint8) bool {
	switch op {
	case protocol.OpGet, protocol.OpGetMany, protocol.OpWrite, protocol.OpClear:
		return true
	default:
		return false
	}
}

// A nestedKey marks the contexts of requests that are made to answer others'.
// Its value is the purpose of the connection over which that came.
type nestedKey struct{}

// nested returns a context under which requests never wait for other requests of this node.
func withNested(ctx context.Context, purpose mux.Purpose) context.Context {
	return context.WithValue(ctx, nestedKey{}, purpose)
}

// OverCalls reports whether ctx is of a request that came over a connection
// for calls, where large values are not to travel.
func IsFromCallsConn(ctx context.Context) bool { return ctx.Value(nestedKey{}) == mux.PurposeCalls }

// Enter waits until a request to r may be made. The caller leaves in the end.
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
		return fmt.Errorf("%w: %d requests to %s are under way: %w", protocol.ErrUnavailable, MaxCallsPerPeer, r.addr, err)
	}
	if r.Limiter.InFlight() <= ReservedCallsPerPeer {
		p.limiter.forceAcquire()
		return nil
	}
	if err := p.limiter.acquire(ctx); err != nil {
		r.Limiter.release()
		return fmt.Errorf("%w: %d requests to others are under way: %w", protocol.ErrUnavailable, maxCallsPerNode, err)
	}
	return nil
}

// tryEnter is Enter if that need not wait.
func (p *Pool) tryAcquire(r *Peer) bool {
	if p.limiter.waiters.Load() == 0 && p.limiter.tryAcquire() {
		if r.Limiter.waiters.Load() == 0 && r.Limiter.tryAcquire() {
			return true
		}
		p.limiter.release()
	}
	return false
}

// force is Enter beyond the bounds.
func (p *Pool) forceAcquire(r *Peer) {
	r.Limiter.forceAcquire()
	p.limiter.forceAcquire()
}

// Leave ends a call that was let in.
func (p *Pool) Release(r *Peer) {
	r.Limiter.release()
	p.limiter.release()
}

// Stamp fills in what every request says of this node, and under which loads and which span
// it is made.
func (p *Pool) SetRequestFields(ctx context.Context, req *mux.Request) {
	req.Fields.Chain, req.Fields.Trace = ChainFromContext(ctx).Encode(), p.InjectTrace(ctx)
	req.Fields.Clock = p.HLC.Read()
	req.Fields.Digest = p.View.Load().Digest
}

// Answered notes what an answer says of its sender.
func (p *Pool) ObserveReply(r *Peer, op uint8, reply *mux.Reply) {
	if op <= protocol.OpGet && !reply.HadProgress { // else it took the time of a load
		r.Health.observe(reply.Latency)
	}
	if load := reply.Fields.Load; load > 0 {
		r.Health.load.Store(int64(min(load-1, maxReportedLoad)))
	}
	p.observeClock(r, reply.Fields.Clock)
}

// Count notes that a request was answered, or failed. It did neither when its caller had the answer
// from another member first, or gave up.
func (p *Pool) CountResult(ctx context.Context, r *Peer, err error) {
	switch {
	case err == nil:
		r.Health.responses.Add(1)
	case ctx.Err() != context.Canceled:
		r.Health.failures.Add(1)
	}
}

// heardClock notes what a peer's clock shows now.
func (p *Pool) observeClock(r *Peer, reading uint64) {
	p.HLC.ObserveReading(reading)
	r.clockLead.Store(int64(reading>>version.CounterBits) - p.Clock.Elapsed().Milliseconds())
}

// clockOf returns what a member's clock shows now at least, as far as is known
// from its answers.
func (p *Pool) estimateClock(m ring.Member) (reading uint64, known bool) {
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0, false
	}
	lead := r.clockLead.Load()
	return uint64(max(lead+p.Clock.Elapsed().Milliseconds(), 0)) << version.CounterBits, lead != 0
}

// Call asks a member something. told, if not nil, is called with interim
// replies.
func (p *Pool) Call(ctx context.Context, m ring.Member, req mux.Request, onProgress func(mux.Reply)) (reply mux.Reply, err error) {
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
	return mux.Reply{}, &mux.CallError{Err: fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m, ErrRefusedButAlive)}
}

// watched reports whether the link to a member is checked while a request takes
// long. Reads look for another owner instead, and some are meant to take long.
func needsLinkWatch(op uint8) bool {
	switch op {
	case protocol.OpView, protocol.OpPing, protocol.OpGet, protocol.OpGetMany, protocol.OpAwaitHandoff:
		return false
	default:
		return true
	}
}

// isOfGroup reports whether requests are for leases, or of the log of a group.
func isGroupOp(op uint8) bool {
	return op == protocol.OpLease || op == protocol.OpRaft || op == protocol.OpEpoch
}

// wayOf returns the connection that a request takes.
func (r *Peer) connectorFor(req *mux.Request) *connector {
	switch op := req.Op; {
	case hasBulkResponse(op) || IsBulk(len(req.Body)+len(req.Tail)):
		return &r.Bulk
	case isGroupOp(op) && r.group.connectAsync():
		return &r.group // once it is there: an election does not wait for it
	default:
		return &r.Calls
	}
}

// callDirect is call over the link to the member, whatever its route.
func (p *Pool) callDirect(ctx context.Context, r *Peer, req mux.Request, onProgress func(mux.Reply)) (mux.Reply, error) {
	return p.callWithConnector(ctx, r, r.connectorFor(&req), req, onProgress)
}

// callOver is callDirect over one of the connections.
func (p *Pool) callWithConnector(ctx context.Context, r *Peer, link *connector, req mux.Request, onProgress func(mux.Reply)) (mux.Reply, error) {
	for backoff := MinBusyBackoff; ; backoff = min(2*backoff, MaxBusyBackoff) {
		conn, err := link.get(ctx)
		if err != nil {
			return mux.Reply{}, &mux.CallError{Err: err}
		}
		reply, err := p.callOnConn(ctx, conn, r, req, onProgress)
		if link == &r.group && errors.Is(err, context.DeadlineExceeded) && conn.SinceLastRead() >= p.Timeouts.SilenceTimeout {
			conn.Abort(err) // checks of the link do not look at it, and a lease is over before it is found deaf
		}
		if !isBusy(err) || req.Op != protocol.OpGet && req.Op != protocol.OpGetMany {
			return reply, err
		}
		if task.Sleep(ctx, backoff); ctx.Err() != nil {
			return mux.Reply{}, &mux.CallError{Err: fmt.Errorf("%w: %s has too much to do: %w", protocol.ErrUnavailable, r.addr, ctx.Err())}
		}
	}
}

func (p *Pool) callOnConn(ctx context.Context, conn *mux.Conn, r *Peer, req mux.Request, onProgress func(mux.Reply)) (mux.Reply, error) {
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

// CallBulk makes a request to which the answer is too large for the
// connection for calls. It ends when nothing more comes; told, if not nil, hears at
// once that the answer is on its way.
func (p *Pool) CallBulk(ctx context.Context, r *Peer, req mux.Request, onProgress func(mux.Reply)) (mux.Reply, error) {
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
		idle.Stop() // it loads the key once more: what it held is gone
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

// isBusy reports whether err says that a member has too much to do to look at
// a request.
func isBusy(err error) bool {
	var remote *mux.RemoteError
	return errors.As(err, &remote) && remote.Code == wire.CodeBusy
}
