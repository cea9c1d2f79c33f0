package replication

import (
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// This file implements group commit: concurrent write calls to one owner share a
// request, and therefore also share the owner's requests to the replicas.
//
// While few calls to the same owners are in flight, each is sent at once. Otherwise a new
// call opens a group, which later calls join until one of the earlier requests has
// finished, but for at most a millisecond. See BenchmarkRemoteSet for the gain.
//
// Only the first request of a call is shared. Each call keeps its own timeouts,
// retries and failover. A caller that stops waiting does not disturb the other
// calls; see writeGroup.abandon.

const (
	// maxSharedCall is the size in bytes of the largest call that may join a group.
	maxSharedCall = 8 << 10
	// maxGroupBytes limits the size of a shared request, so that it never needs the
	// bulk connection.
	maxGroupBytes = mux.MaxFrameBody / 8
	// If at least busyLaneCalls calls are in flight, a new group waits for one of
	// their requests to finish, for up to maxGroupDelay.
	busyLaneCalls = 4
	maxGroupDelay = time.Millisecond
	// A shared request has the earliest deadline of its calls. Calls share a
	// request only if this shortens each call's remaining time by at most
	// 1/deadlineTolerance.
	deadlineTolerance = 16
)

// A laneKey identifies the calls that may share a request. The reply to a request
// waits for the replicas of all its writes, so only calls with the same replicas
// are combined. An unresponsive replica then delays only the writes that it
// stores.
type laneKey struct {
	ns    *store.Namespace
	owner uint64 // incarnation of the member that executes the writes
	// owners is a bit set of all owners of the keys. It is indexed by a member's
	// position in the routing table, modulo 64.
	owners uint64
	// derived is set for increments and touches, which take longer than other writes.
	derived bool
}

// A lane is the state of the calls with one laneKey.
type lane struct {
	calls   int         // number of calls inside groupCommit.try
	leaders int         // number of calls that send a request, alone or for a group
	open    *writeGroup // group that calls may join, or nil
}

// groupCommit sends the first requests of write calls. It is safe for concurrent
// use.
type groupCommit struct {
	local *local.Member
	peers *peer.Pool

	mu    sync.Mutex
	lanes map[laneKey]*lane // has an element only while the lane has calls
}

func newGroupCommit(member *local.Member, peers *peer.Pool) *groupCommit {
	return &groupCommit{local: member, peers: peers, lanes: make(map[laneKey]*lane)}
}

// A writeGroup is a set of calls that share a request. The first call is the
// leader, which seals the group and starts the request.
type writeGroup struct {
	// The following fields are guarded by groupCommit.mu while the group is open,
	// and are immutable afterwards.
	calls            []*writeCall
	size             int       // total size of the calls' requests
	earliest, latest time.Time // range of the callers' deadlines; zero if they have none

	ctx     context.Context // context of the shared request
	cancel  context.CancelFunc
	waiting atomic.Int64 // calls that have not abandoned the request

	// ready is signaled when another request of the lane has finished. It is nil
	// if the group does not wait for another request.
	ready chan struct{}

	tried    chan struct{} // closed when peer.Pool.Try has returned
	progress chan struct{} // closed when the owner has sent a progress reply
	done     chan struct{} // closed when the following fields are set

	reply    mux.Reply
	outcomes []protocol.WriteOutcome // nil unless reply has an outcome for each write
	err      error
}

// try is like [peer.Pool.Try] for the request of s, but may combine that request
// with the requests of concurrent calls.
func (gc *groupCommit) try(ctx context.Context, s *writeCall) (mux.Reply, peer.Response) {
	key, ok := gc.laneOf(ctx, s)
	if !ok {
		return gc.tryAlone(ctx, s)
	}
	g, offset := gc.enter(ctx, key, s)
	defer gc.leave(key, offset == 0)
	if g == nil {
		return gc.tryAlone(ctx, s)
	}
	if offset == 0 {
		g.collect(ctx)
		if gc.seal(key, g); len(g.calls) == 1 {
			g.cancel()
			return gc.tryAlone(ctx, s)
		}
		if !gc.local.Go(func(context.Context) { gc.send(g) }) {
			g.cancel() // The node is closed, so send fails at once.
			gc.send(g)
		}
	}
	select {
	case <-g.tried:
	case <-ctx.Done():
	}
	select {
	case <-g.done:
		if g.err == nil {
			return g.replyFor(offset, len(s.writes)), nil
		}
	default:
	}
	return mux.Reply{}, func(ctx context.Context, wait peer.Wait) (mux.Reply, error) {
		if !g.wait(ctx, wait.OnProgress) {
			g.abandon(s)
			return mux.Reply{}, &mux.CallError{Sent: true, Err: ctx.Err()}
		}
		return g.replyFor(offset, len(s.writes)), g.err
	}
}

func (gc *groupCommit) tryAlone(ctx context.Context, s *writeCall) (mux.Reply, peer.Response) {
	return gc.peers.Try(ctx, s.owner, s.req, min(s.timeout, InlineTimeout))
}

// laneOf returns the lane of a call, or false if the call needs its own request.
// Conditional writes and retries take extra round trips, which would delay the
// other writes. A request made by a loader is exempt from the limits on
// requests in flight, so it must not depend on a shared request that is subject
// to those limits.
func (gc *groupCommit) laneOf(ctx context.Context, s *writeCall) (key laneKey, ok bool) {
	if s.size() > maxSharedCall || peer.ChainFromContext(ctx) != nil {
		return key, false
	}
	if !gc.peers.IsReady(s.owner) {
		// A relayed request may need a deadline extension, which is granted per call.
		return key, false
	}
	key = laneKey{ns: s.ns, owner: s.owner.Incarnation, derived: s.writes[0].DerivesValue()}
	table := gc.local.View.Load().Current
	for _, w := range s.writes {
		if w.Cond || w.Retry {
			return key, false
		}
		for _, i := range table.Owners(ring.ShardOf(s.ns.Keyspace, w.Key)) {
			key.owners |= 1 << (i % 64)
		}
	}
	return key, true
}

// enter adds a call to its lane. It returns the group that the call has joined or
// opened, and the position of the call's first write in that group. The group is
// nil if the call must be sent alone. The caller must call leave.
func (gc *groupCommit) enter(ctx context.Context, key laneKey, s *writeCall) (g *writeGroup, offset int) {
	deadline, _ := ctx.Deadline()
	gc.mu.Lock()
	defer gc.mu.Unlock()
	l := gc.lanes[key]
	if l == nil {
		l = new(lane)
		gc.lanes[key] = l
	}
	if l.calls++; l.open == nil && l.calls <= busyLaneCalls {
		l.leaders++
		return nil, 0
	}
	if l.open == nil || !l.open.accepts(s, deadline) {
		l.open = &writeGroup{
			calls: make([]*writeCall, 0, min(l.calls, 16)), earliest: deadline, latest: deadline,
			tried: make(chan struct{}), progress: make(chan struct{}), done: make(chan struct{}),
		}
		l.open.ctx, l.open.cancel = context.WithCancel(context.WithoutCancel(ctx))
		if l.leaders > 0 {
			l.open.ready = make(chan struct{}, 1)
		}
		l.leaders++
	}
	g = l.open
	for _, other := range g.calls {
		offset += len(other.writes)
	}
	g.waiting.Add(1)
	g.calls, g.size = append(g.calls, s), g.size+s.size()
	g.earliest, g.latest = g.rangeWith(deadline)
	return g, offset
}

// leave removes a call from its lane. leader reports whether the call sent a request.
func (gc *groupCommit) leave(key laneKey, leader bool) {
	gc.mu.Lock()
	defer gc.mu.Unlock()
	l := gc.lanes[key]
	if leader {
		l.leaders--
		if g := l.open; g != nil && len(g.ready) < cap(g.ready) {
			g.ready <- struct{}{}
		}
	}
	if l.calls--; l.calls == 0 {
		delete(gc.lanes, key)
	}
}

// collect gives other calls the time to join g.
func (g *writeGroup) collect(ctx context.Context) {
	if g.ready != nil {
		timer := time.NewTimer(maxGroupDelay)
		defer timer.Stop()
		select {
		case <-g.ready:
		case <-timer.C:
		case <-ctx.Done():
		}
	}
	runtime.Gosched()
}

// seal prevents further calls from joining g.
func (gc *groupCommit) seal(key laneKey, g *writeGroup) {
	gc.mu.Lock()
	defer gc.mu.Unlock()
	if l := gc.lanes[key]; l.open == g {
		l.open = nil
	}
}

// accepts reports whether a call with the given deadline may join g. The deadline
// is zero if the caller has none.
func (g *writeGroup) accepts(s *writeCall, deadline time.Time) bool {
	if g.size+s.size() > maxGroupBytes || deadline.IsZero() != g.earliest.IsZero() {
		return false
	}
	earliest, latest := g.rangeWith(deadline)
	return deadline.IsZero() || latest.Sub(earliest) <= earliest.Sub(s.start)/deadlineTolerance
}

// rangeWith returns the range of the group's deadlines, extended by deadline.
func (g *writeGroup) rangeWith(deadline time.Time) (earliest, latest time.Time) {
	switch {
	case deadline.Before(g.earliest):
		return deadline, g.latest
	case deadline.After(g.latest):
		return g.earliest, deadline
	default:
		return g.earliest, g.latest
	}
}

// send sends the request of a sealed group and waits for the reply.
func (gc *groupCommit) send(g *writeGroup) {
	defer g.cancel()
	ctx := g.ctx
	if !g.earliest.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, g.earliest)
		defer cancel()
	}
	merger := protocol.NewWriteMerger(g.size)
	for _, s := range g.calls {
		merger.Add(s.req.Body, s.req.Tail)
	}
	leader := g.calls[0]
	req := mux.Request{Op: protocol.OpWrite, Body: merger.Body()}
	var rest peer.Response
	if g.reply, rest = gc.peers.Try(ctx, leader.owner, req, min(leader.timeout, InlineTimeout)); rest == nil {
		defer close(g.tried)
	} else {
		close(g.tried)
		defer context.AfterFunc(gc.local.Ctx, g.cancel)()
		noteProgress := sync.OnceFunc(func() { close(g.progress) })
		g.reply, g.err = rest(ctx, peer.Wait{OnProgress: func(r mux.Reply) {
			if r.Code == protocol.ProgressLoading {
				noteProgress()
			}
		}})
	}
	if g.err == nil {
		if outcomes, err := protocol.ReadOutcomes(g.reply.Code, g.reply.Body, merger.Count()); err == nil {
			g.outcomes = outcomes
		}
	}
	close(g.done)
}

// wait blocks until the shared request has finished. It returns false if ctx is
// done first.
func (g *writeGroup) wait(ctx context.Context, onProgress func(mux.Reply)) (finished bool) {
	for progress := g.progress; ; {
		select {
		case <-g.done:
			return true
		case <-progress:
			progress = nil
			onProgress(mux.Reply{Code: protocol.ProgressLoading})
		case <-ctx.Done():
			return false
		}
	}
}

// abandon records that the caller of s has stopped waiting. The request continues for
// the other calls, but only until the deadline of the abandoned writes. From then
// on, their coordinator may write the same keys through another owner, so the primary
// must know that the writes were abandoned (see Write.abandoned). To any remaining
// calls, the cancellation looks like a broken connection: they resend their writes,
// and the primary deduplicates the writes by operation ID.
func (g *writeGroup) abandon(s *writeCall) {
	if remaining := s.timeout - time.Since(s.start); g.waiting.Add(-1) > 0 && remaining > 0 {
		timer := time.AfterFunc(remaining, g.cancel)
		context.AfterFunc(g.ctx, func() { timer.Stop() })
		return
	}
	g.cancel()
}

// replyFor returns one call's part of the shared reply, as if the call had sent
// its own request. The call has count writes, which start at offset in the
// group.
func (g *writeGroup) replyFor(offset, count int) mux.Reply {
	reply := g.reply
	if g.outcomes != nil {
		reply.Body = protocol.EncodeOutcomes(g.outcomes[offset : offset+count])
	}
	return reply
}
