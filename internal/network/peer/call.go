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

const MaxBusyPause = 100 * time.Millisecond // between two attempts to ask a member that has too much to do

// Bounds on the requests under way from this node. They do not hold up the requests that a node
// makes to answer a peer's request: that request bounds them, and two nodes must not wait for each
// other.
const (
	MaxCallsPerPeer = 2048
	maxCallsPerNode = 8192
	FairCalls       = 64 // to one peer, whatever is under way to others
)

// maxLoadSaid bounds what a peer can say of its load.
const maxLoadSaid = 1 << 20

// mayWait reports whether a request waits when too many are under way.
func mayWait(op uint8) bool {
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
func nested(ctx context.Context, purpose mux.Purpose) context.Context {
	return context.WithValue(ctx, nestedKey{}, purpose)
}

// OverCalls reports whether ctx is of a request that came over a connection
// for calls, where large values are not to travel.
func OverCalls(ctx context.Context) bool { return ctx.Value(nestedKey{}) == mux.PurposeCalls }

// Enter waits until a request to r may be made. The caller leaves in the end.
func (p *Pool) Enter(ctx context.Context, r *Peer, op uint8) error {
	if p.tryEnter(r) {
		return nil
	}
	if !mayWait(op) || ctx.Value(nestedKey{}) != nil {
		p.force(r)
		return nil
	}
	if err := r.Gate.enter(ctx); err == ErrTurnedAway {
		return err
	} else if err != nil {
		return fmt.Errorf("%w: %d requests to %s are under way: %w", protocol.ErrUnavailable, MaxCallsPerPeer, r.addr, err)
	}
	if r.Gate.Inside() <= FairCalls {
		p.gate.force()
		return nil
	}
	if err := p.gate.enter(ctx); err != nil {
		r.Gate.leave()
		return fmt.Errorf("%w: %d requests to others are under way: %w", protocol.ErrUnavailable, maxCallsPerNode, err)
	}
	return nil
}

// tryEnter is Enter if that need not wait.
func (p *Pool) tryEnter(r *Peer) bool {
	if p.gate.wait.Load() == 0 && p.gate.try() {
		if r.Gate.wait.Load() == 0 && r.Gate.try() {
			return true
		}
		p.gate.leave()
	}
	return false
}

// force is Enter beyond the bounds.
func (p *Pool) force(r *Peer) {
	r.Gate.force()
	p.gate.force()
}

// Leave ends a call that was let in.
func (p *Pool) Leave(r *Peer) {
	r.Gate.leave()
	p.gate.leave()
}

// Stamp fills in what every request says of this node, and under which loads and which span
// it is made.
func (p *Pool) Stamp(ctx context.Context, req *mux.Request) {
	req.Fields.Chain, req.Fields.Trace = ChainOf(ctx).Encode(), p.Carried(ctx)
	req.Fields.Clock = p.HLC.Read()
	req.Fields.Digest = p.View.Load().Digest
}

// Answered notes what an answer says of its sender.
func (p *Pool) Answered(r *Peer, op uint8, reply *mux.Reply) {
	if op <= protocol.OpGet && !reply.Interim { // else it took the time of a load
		r.Health.observe(reply.Took)
	}
	if load := reply.Fields.Load; load > 0 {
		r.Health.load.Store(int64(min(load-1, maxLoadSaid)))
	}
	p.heardClock(r, reply.Fields.Clock)
}

// Count notes that a request was answered, or failed. It did neither when its caller had the answer
// from another member first, or gave up.
func (p *Pool) Count(ctx context.Context, r *Peer, err error) {
	switch {
	case err == nil:
		r.Health.answers.Add(1)
	case ctx.Err() != context.Canceled:
		r.Health.failures.Add(1)
	}
}

// heardClock notes what a peer's clock shows now.
func (p *Pool) heardClock(r *Peer, reading uint64) {
	p.HLC.ObserveReading(reading)
	r.lead.Store(int64(reading>>version.CounterBits) - p.Clock.Elapsed().Milliseconds())
}

// clockOf returns what a member's clock shows now at least, as far as is known
// from its answers.
func (p *Pool) clockOf(m ring.Member) (reading uint64, known bool) {
	r := p.Find(m.Incarnation)
	if r == nil {
		return 0, false
	}
	lead := r.lead.Load()
	return uint64(max(lead+p.Clock.Elapsed().Milliseconds(), 0)) << version.CounterBits, lead != 0
}

// Call asks a member something. told, if not nil, is called with interim
// replies.
func (p *Pool) Call(ctx context.Context, m ring.Member, req mux.Request, told func(mux.Reply)) (reply mux.Reply, err error) {
	r := p.Find(m.Incarnation)
	if r == nil {
		if r, err = p.get(m.Incarnation, m.Addr); err != nil {
			return mux.Reply{}, &mux.CallError{Err: err}
		}
	}
	if err := p.Enter(ctx, r, req.Op); err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	defer p.Leave(r)
	defer func() { p.Count(ctx, r, err) }()
	if watched(req.Op) {
		defer p.watchLink(m, len(req.Body)+len(req.Tail))()
	}
	for range routeTries {
		if reply, ok, err := p.callRouted(ctx, r, &req, told); ok {
			return reply, err
		}
		reply, err := p.callDirect(ctx, r, req, told)
		if !errors.Is(err, syscall.ECONNREFUSED) {
			return reply, err
		}
		meaning := p.lookForRefused(ctx, m, r)
		if meaning == refusedGone {
			return reply, err
		}
		if meaning == refusedHeard {
			break
		}
	}
	return mux.Reply{}, &mux.CallError{Err: fmt.Errorf("%w: %s: %w", protocol.ErrUnavailable, m, ErrHeard)}
}

// watched reports whether the link to a member is checked while a request takes
// long. Reads look for another owner instead, and some are meant to take long.
func watched(op uint8) bool {
	switch op {
	case protocol.OpView, protocol.OpPing, protocol.OpGet, protocol.OpGetMany, protocol.OpSettled:
		return false
	default:
		return true
	}
}

// isOfGroup reports whether requests are for leases, or of the log of a group.
func isOfGroup(op uint8) bool {
	return op == protocol.OpLease || op == protocol.OpAgree || op == protocol.OpEpoch
}

// wayOf returns the connection that a request takes.
func (r *Peer) wayOf(req *mux.Request) *connector {
	switch op := req.Op; {
	case answersInBulk(op) || TravelsAsBulk(len(req.Body)+len(req.Tail)):
		return &r.Bulk
	case isOfGroup(op) && r.group.want():
		return &r.group // once it is there: an election does not wait for it
	default:
		return &r.Calls
	}
}

// callDirect is call over the link to the member, whatever its route.
func (p *Pool) callDirect(ctx context.Context, r *Peer, req mux.Request, told func(mux.Reply)) (mux.Reply, error) {
	return p.callOver(ctx, r, r.wayOf(&req), req, told)
}

// callOver is callDirect over one of the connections.
func (p *Pool) callOver(ctx context.Context, r *Peer, way *connector, req mux.Request, told func(mux.Reply)) (mux.Reply, error) {
	for pause := BusyPause; ; pause = min(2*pause, MaxBusyPause) {
		conn, err := way.get(ctx)
		if err != nil {
			return mux.Reply{}, &mux.CallError{Err: err}
		}
		reply, err := p.callOn(ctx, conn, r, req, told)
		if way == &r.group && errors.Is(err, context.DeadlineExceeded) && conn.SinceHeard() >= p.Times.Silence {
			conn.Abort(err) // checks of the link do not look at it, and a lease is over before it is found deaf
		}
		if !isBusy(err) || req.Op != protocol.OpGet && req.Op != protocol.OpGetMany {
			return reply, err
		}
		if task.Sleep(ctx, pause); ctx.Err() != nil {
			return mux.Reply{}, &mux.CallError{Err: fmt.Errorf("%w: %s has too much to do: %w", protocol.ErrUnavailable, r.addr, ctx.Err())}
		}
	}
}

func (p *Pool) callOn(ctx context.Context, conn *mux.Conn, r *Peer, req mux.Request, told func(mux.Reply)) (mux.Reply, error) {
	p.Stamp(ctx, &req)
	if req.Op == protocol.OpGet || req.Op == protocol.OpFind {
		r.Health.Asked.Add(1)
	}
	reply, err := conn.Call(ctx, req, told)
	if err == nil {
		p.Answered(r, req.Op, &reply)
		if reply.Code == protocol.ReplyBulk {
			return p.CallBulk(ctx, r, req, told)
		}
	}
	return reply, err
}

// CallBulk makes a request to which the answer is too large for the
// connection for calls. It ends when nothing more comes; told, if not nil, hears at
// once that the answer is on its way.
func (p *Pool) CallBulk(ctx context.Context, r *Peer, req mux.Request, told func(mux.Reply)) (mux.Reply, error) {
	if told != nil {
		told(mux.Reply{Code: protocol.ProgressBulk})
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	quiet := NewQuietTimer(bulkSilence, p.QuietLeft(r.Incarnation, true, bulkSilence), cancel)
	defer quiet.Stop()
	conn, err := r.Bulk.get(ctx)
	if err != nil {
		return mux.Reply{}, &mux.CallError{Err: err}
	}
	reply, err := conn.Call(ctx, req, func(progress mux.Reply) {
		quiet.Stop() // it loads the key once more: what it held is gone
		if told != nil {
			told(progress)
		}
	})
	if quiet.struck() {
		p.Suspect(ring.Member{Incarnation: r.Incarnation, Addr: r.addr})
	}
	if err == nil {
		p.heardClock(r, reply.Fields.Clock)
	}
	return reply, err
}

// isBusy reports whether err says that a member has too much to do to look at
// a request.
func isBusy(err error) bool {
	var remote *mux.RemoteError
	return errors.As(err, &remote) && remote.Code == wire.CodeBusy
}
