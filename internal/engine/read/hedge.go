package read

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// A response is the outcome of a request to one member.
type response struct {
	reply peer.GetResult
	err   error
	mode  uint8
	index int
}

// wasHeldBack reports whether the request could not be sent, for a reason that is more
// useful to the caller than the error of its context.
func (a *response) wasHeldBack() bool {
	return errors.Is(a.err, mux.ErrNotSent) && errors.Is(a.err, protocol.ErrUnavailable)
}

// A hedgedRead requests one key from a list of members. If a member takes
// longer than usual, the request is also sent to the next member, and the first
// useful response wins (Dean and Barroso, "The Tail at Scale", 2013). It is not
// safe for concurrent use.
type hedgedRead struct {
	rd     *Reader
	ns     *store.Namespace
	key    string
	mode   uint8
	policy protocol.ReadPolicy
	// forwarded is set if this node is an owner forwarding a peer's request.
	// The receiving member does not forward the request again.
	forwarded   bool
	members     []ring.Member // candidates, in the order they are tried
	responses   chan *response
	progress    chan progressReply
	stalled     chan int // receives the index of a member that has stalled
	outstanding int      // number of requests awaiting a response
	next        int      // index of the next member to fail over to
	nextHedge   int      // index of the next member to send a hedge to
	retries     int      // number of retries after connection errors
	redirected  bool     // whether a not-owner redirect was followed

	sent      time.Time // time the first request was sent
	calls     []memberCall
	loadTimer loadTimer
	delegated []*delegation // loads that an owner has delegated to this read
}

// loadDelegated starts a load that an owner has delegated to this process in a
// progress reply.
func (q *hedgedRead) loadDelegated(ctx context.Context, t progressReply) {
	request := delegatedRequest{ctx, q.sent, q.members[t.index], q.ns, []string{q.key}, q.policy.Intent}
	q.delegated = append(q.delegated, q.rd.loadDelegated(request, t.body)...)
}

// noteLoad updates the load timer when a progress reply shows that a member has
// started a load, or has finished it and is sending a large value.
func (q *hedgedRead) noteLoad(ctx context.Context, t progressReply, s *query) {
	switch {
	case q.loadTimer.limit == 0:
		return
	case t.code == protocol.ProgressBulk:
		q.loadTimer.loadFinished(t.index)
		return
	case t.code != protocol.ProgressLoading && t.code != protocol.ProgressDelegate:
		return
	}
	q.loadTimer.loadStarted(t.index, q.rd.peers.LiveConn(q.members[t.index]), t.code)
	if !q.forwarded { // Forwarded requests do not go through the coalescer.
		q.rd.coalescer.markLoading(s.shard, q.rd.fetchKey(ctx, s))
	}
}

// A memberCall is a request that a hedgedRead has sent to one member.
type memberCall struct {
	index       int
	cancel      context.CancelFunc // cancels the request
	sawProgress bool               // whether a progress reply has arrived
}

// A progressReply is an interim reply from the member at the given index.
type progressReply struct {
	index int
	code  uint8
	body  []byte
}

// readHedged requests a key from members, starting with the first reachable
// member. It returns errNoOwner if no member responds. If first is not nil, it
// is a request that has already been sent to one of the members.
//
// When a member is slower than usual, readHedged sends a hedge to the next
// member, subject to the hedge rate limit. A hedge only reads stored entries
// and never starts a load. When the member stalls, the rate limit is ignored. When
// the member is silent, the read fails over to the next member.
func (rd *Reader) readHedged(
	ctx context.Context, s *query, forwarded bool, members []ring.Member, first *firstAttempt,
) (r Result) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifetimeCtx(s.ns, s.load && !forwarded), cancel)()
	ns, key := s.ns, s.key
	q := &hedgedRead{
		rd:        rd,
		ns:        ns,
		key:       key,
		mode:      s.mode(),
		policy:    s.policy,
		forwarded: forwarded,
		responses: make(chan *response, 4*protocol.MaxReplicationFactor),
		progress:  make(chan progressReply, 4),
		stalled:   make(chan int, 1),
		sent:      time.Now(),
	}
	defer func() {
		q.cancelCalls(ctx)
		if r.Err == nil {
			// The delegated load has been delivered, or a write has made it
			// unnecessary.
			for _, d := range q.delegated {
				d.pending.Cancel()
			}
		}
	}()
	if s.load {
		q.loadTimer.limit, q.loadTimer.spent = loadLimit(ns, s.policy), s.spent
		defer q.loadTimer.stop()
	}
	q.addMembers(members)
	q.start(ctx, first)
	if q.outstanding == 0 {
		return Result{Err: noOwnerError(ctx), Spent: q.loadTimer.spent}
	}
	hedge := time.NewTimer(rd.peers.HedgeDelay(q.members[0]) - time.Since(q.sent))
	defer hedge.Stop()
	for q.outstanding > 0 {
		select {
		case a := <-q.responses:
			q.outstanding--
			if a.err != nil && a.mode != protocol.GetLookup {
				q.loadTimer.loadFailed(a.index)
			}
			if r, final := q.handleResponse(ctx, a); final {
				return r
			}
		case t := <-q.progress:
			hedge.Stop() // A member is working on the request.
			q.markProgress(t.index)
			q.noteLoad(ctx, t, s)
			switch t.code {
			case protocol.ProgressDelegate:
				q.loadDelegated(ctx, t)
			case protocol.ProgressWaiting:
				q.policy.Claim.NotifyWait()
			}
		case <-hedge.C:
			if q.nextHedge < len(q.members) && rd.peers.MayHedge(q.members[0]) {
				q.sendHedge(ctx)
			}
		case index := <-q.stalled:
			if q.nextHedge == q.next {
				q.sendHedge(ctx)
			}
			if q.mode == protocol.GetLoad {
				rd.peers.CheckLink(q.members[index]) // A load may need a relay.
			}
		case <-q.loadTimer.expired():
			return loadTimedOut(q.members[q.loadTimer.member].Name)
		case <-ctx.Done():
			return Result{Err: q.cancellationError(ctx)}
		}
	}
	return Result{Err: noOwnerError(ctx), Spent: q.loadTimer.spent}
}

// noOwnerError returns the error for a hedged read that received no response
// from any member.
func noOwnerError(ctx context.Context) error {
	if task.DeadlinePassed(ctx) {
		return context.DeadlineExceeded
	}
	return errNoOwner
}

// start sends the request to the first member. If an earlier attempt was
// already sent to one of the members, start takes over that attempt instead.
func (q *hedgedRead) start(ctx context.Context, first *firstAttempt) {
	index := -1
	if first != nil {
		index = slices.IndexFunc(q.members, func(m ring.Member) bool { return m.Incarnation == first.owner })
	}
	if index < 0 {
		first.abandon()
		q.sendNext(ctx)
		if q.next > 0 && q.rd.peers.IsStalled(q.members[0]) {
			q.sendHedge(ctx)
		}
		return
	}
	if first.toReplica {
		q.adoptReplicaRead(ctx, index, first)
		return
	}
	c := q.members[index]
	q.members = slices.Insert(slices.Delete(q.members, index, index+1), 0, c)
	q.next, q.nextHedge = 1, 1
	if first.rest == nil {
		q.outstanding++
		q.responses <- &response{first.reply, first.err, q.mode, 0}
		return
	}
	q.sent = first.sent
	q.adopt(ctx, 0, q.mode, first)
}

// adopt waits in the background for the response to a first attempt that is
// still in flight.
func (q *hedgedRead) adopt(ctx context.Context, index int, mode uint8, first *firstAttempt) {
	q.spawn(ctx, index, mode, func(ctx context.Context, wait peer.Wait) (got peer.GetResult, err error) {
		reply, err := first.rest(ctx, wait)
		if err == nil {
			got, err = q.rd.peers.DecodeGetResult(first.owner, &reply)
		}
		first.endSpan(protocol.UnlessClaim(err))
		return got, err
	})
}

// adoptReplicaRead takes over a slow first attempt that was sent to a replica,
// and also sends the request to the first member in q.members. If the hedge
// rate limit has been reached, this second request is delayed until the replica
// either responds or is considered stalled.
func (q *hedgedRead) adoptReplicaRead(ctx context.Context, index int, first *firstAttempt) {
	q.adopt(ctx, index, protocol.GetLookup, first)
	if remaining := q.rd.peers.TimeUntilHedge(q.members[index], first.sent); remaining > 0 {
		timer := time.NewTimer(remaining)
		defer timer.Stop()
		select {
		case a := <-q.responses:
			q.responses <- a // Put the response back for readHedged to handle.
			if a.err == nil && a.reply.Found {
				return
			}
		case <-timer.C:
		case <-ctx.Done():
			return
		}
	}
	q.sent = time.Now()
	q.sendNext(ctx)
	q.nextHedge = len(q.members)
}

// shouldRetry reports whether a failed load request should be sent to the same
// member again instead of failing over. A broken connection does not prove that
// the member is dead, and if the member is already loading the key, failing
// over would load it twice. A dead member will refuse the next connection or
// time out.
func (q *hedgedRead) shouldRetry(ctx context.Context, a *response) bool {
	var call *mux.CallError
	m := q.members[a.index]
	if a.mode != protocol.GetLoad || a.index != q.next-1 || q.retries == maxRetries {
		return false
	}
	onlyConnFailed := errors.As(a.err, &call) && !peer.IsGone(a.err) && !errors.Is(a.err, peer.ErrRefusedButAlive)
	if ctx.Err() != nil || !onlyConnFailed || q.rd.peers.IsSilent(m) {
		return false
	}
	_, isMember := q.rd.local.View.Load().Find(m.Incarnation)
	return isMember
}

// maxRetries is the maximum number of retries after connection errors in one
// hedged read.
const maxRetries = 8

func (q *hedgedRead) retry(ctx context.Context, index int) {
	q.retries++
	m, first := q.members[index], q.retries == 1
	q.spawn(ctx, index, q.mode, func(ctx context.Context, wait peer.Wait) (peer.GetResult, error) {
		if !first {
			task.Sleep(ctx, peer.DialBackoff)
		}
		return q.rd.peers.CallGet(ctx, m, q.ns, q.request(q.mode), wait)
	})
}

// request returns the body of a request in the given mode. It reads only
// immutable fields.
func (q *hedgedRead) request(mode uint8) protocol.Get {
	return protocol.Get{Mode: mode, FromOwner: q.forwarded, Policy: q.policy, Key: q.key}
}

// addMembers appends members to the list of candidates, placing members that
// appear to be unreachable last.
func (q *hedgedRead) addMembers(members []ring.Member) {
	first := len(q.members)
	q.members = append(q.members, members...)
	slices.SortStableFunc(q.members[first:], func(a, b ring.Member) int {
		return cmp.Compare(q.rd.peers.Rank(a), q.rd.peers.Rank(b))
	})
}

func (q *hedgedRead) sendNext(ctx context.Context) {
	if q.next < len(q.members) {
		q.send(ctx, q.next, q.mode)
		q.next++
		q.nextHedge = q.next
	}
}

// sendHedge asks the next member for its stored entry. A refresh is never hedged,
// because no stored entry can answer it.
func (q *hedgedRead) sendHedge(ctx context.Context) {
	if q.nextHedge < len(q.members) && !q.policy.Intent.IsRefresh() {
		q.send(ctx, q.nextHedge, protocol.GetLookup)
		q.nextHedge++
	}
}

func (q *hedgedRead) send(ctx context.Context, index int, mode uint8) {
	m := q.members[index]
	// The GetLookup mode is used only locally, to mark a request as a hedge. On
	// the wire it is replaced by GetStored, because the response is returned to
	// the caller and must therefore come from an owner.
	wireMode := max(mode, protocol.GetStored)
	q.spawn(ctx, index, mode, func(ctx context.Context, wait peer.Wait) (peer.GetResult, error) {
		q.ns.Count.PeerGets.Add(1)
		return q.rd.peers.CallGet(ctx, m, q.ns, q.request(wireMode), wait)
	})
}

// spawn runs a request to a member in a new goroutine. The request is cancelled
// when the hedged read ends, or shortly afterwards; see cancelCalls.
func (q *hedgedRead) spawn(
	ctx context.Context,
	index int,
	mode uint8,
	run func(ctx context.Context, wait peer.Wait) (peer.GetResult, error),
) {
	request, cancel := task.Detached(ctx)
	wait := q.rd.wait()
	if len(q.calls) == 0 {
		wait.OnStall = sync.OnceFunc(func() { q.stalled <- index })
	}
	if mode != protocol.GetLookup {
		wait.OnProgress = func(r mux.Reply) {
			select {
			case q.progress <- progressReply{index, r.Code, r.Body}:
			default:
			}
		}
	}
	q.outstanding++
	q.calls = append(q.calls, memberCall{index: index, cancel: cancel})
	if !q.rd.local.Go(func(context.Context) {
		defer cancel()
		got, err := run(request, wait)
		if protocol.UnlessClaim(err) != nil && ctx.Err() == nil {
			q.ns.Count.PeerErrors.Add(1)
		}
		q.responses <- &response{got, err, mode, index}
	}) {
		cancel()
		q.responses <- &response{err: protocol.ErrClosed, mode: mode, index: index}
	}
}

// markProgress records that the member at index has sent a progress reply.
func (q *hedgedRead) markProgress(index int) {
	for i := range q.calls {
		if q.calls[i].index == index {
			q.calls[i].sawProgress = true
		}
	}
}

// cancelCalls cancels the requests in flight. A request is cancelled
// immediately if ctx is done, if the member is still working on it, or if no
// response is expected. The other requests are given lateResponseGrace to
// finish.
func (q *hedgedRead) cancelCalls(ctx context.Context) {
	if q.outstanding == 0 {
		return
	}
	for _, a := range q.calls {
		if ctx.Err() != nil || a.sawProgress || q.rd.peers.IsBacklogged(q.members[a.index]) {
			a.cancel()
		} else {
			time.AfterFunc(lateResponseGrace, a.cancel)
		}
	}
}

// cancellationError cancels the requests in flight after ctx is done, and
// returns the error for the caller. This is ctx.Err(), unless a request could
// not be sent and has a more specific error.
func (q *hedgedRead) cancellationError(ctx context.Context) error {
	if !task.DeadlinePassed(ctx) { // Otherwise the requests end with the same deadline.
		q.cancelCalls(ctx)
	}
	cause := ctx.Err()
	for ; q.outstanding > 0; q.outstanding-- {
		if a := <-q.responses; a.wasHeldBack() {
			cause = a.err
		}
	}
	return cause
}

// handleResponse processes the response of one member, sending further requests
// if necessary. final reports whether r is the result of the read.
func (q *hedgedRead) handleResponse(ctx context.Context, a *response) (r Result, final bool) {
	remoteErr := protocol.DefinitiveError(a.err)
	isHedge := a.mode == protocol.GetLookup
	// Only the failure of the member that was tried last causes a failover.
	mayFailOver := !isHedge && a.index == q.next-1
	switch {
	case remoteErr != nil && !isHedge:
		if task.DeadlinePassed(ctx) {
			// The member's error is most likely caused by the same deadline.
			return Result{Err: context.DeadlineExceeded}, true
		}
		return Result{Err: remoteErr}, true
	case a.wasHeldBack() && task.DeadlinePassed(ctx):
		return Result{Err: a.err}, true
	case peer.IsTooLarge(a.err):
		// Every other owner would return the same error.
		return Result{Err: peer.PermanentError(q.members[a.index], a.err)}, true
	case errors.Is(a.err, peer.ErrQueueRejected) && !isHedge && q.rd.peers.Rank(q.members[a.index]) == 0:
		// The request was rejected because the queue for this member is too
		// slow. Send a hedge, since another member may have the value stored.
		// Also retry this member, since no other member should load the key.
		q.sendHedge(ctx)
		q.send(ctx, a.index, a.mode)
	case errors.Is(a.err, peer.ErrSilent) && mayFailOver:
		if q.next == len(q.members) {
			return Result{Err: noOwnerError(ctx), Spent: q.loadTimer.spent}, true
		}
		for _, m := range q.members[q.next:] {
			q.rd.peers.CheckLink(m) // The read fails sooner if m is unreachable too.
		}
		q.sendNext(ctx)
	case q.shouldRetry(ctx, a):
		// The member may still be reachable through a relay.
		q.rd.peers.CheckLink(q.members[a.index])
		q.sendHedge(ctx)
		q.retry(ctx, a.index)
	case a.err != nil:
		if mayFailOver {
			q.sendNext(ctx)
		}
	case a.reply.Found && a.reply.Entry.IsValue():
		return resultOfReply(&a.reply), true
	case isHedge:
		// A miss on a hedge does not prove that the key is absent, so keep
		// waiting.
	case ring.Contains(a.reply.NotOwner, q.rd.local.Incarnation):
		return q.readLocal(ctx, a.reply.NotOwner)
	case a.reply.NotOwner != nil:
		q.followRedirect(ctx, a.reply.NotOwner)
	default:
		return resultOfReply(&a.reply), true
	}
	return Result{}, false
}

// readLocal handles a redirect that names this node as an owner, which happens
// when the responding member has left or has a newer view. It tries the local
// store, and resolves the key if this node is the new primary. Otherwise it
// follows the redirect, and final is false.
func (q *hedgedRead) readLocal(ctx context.Context, owners []ring.Member) (r Result, final bool) {
	shard := ring.ShardOf(q.ns.Keyspace, q.key)
	if q.rd.local.View.Load().IsWriteReplica(q.rd.local.Incarnation, shard) &&
		q.rd.shards.Synced(shard) {
		if e, ok := q.rd.store.Lookup(q.ns, q.key, q.policy.AcceptsStale()); ok && !q.policy.Intent.IsRefresh() {
			return resultOf(e), true
		}
		if owners[0].Incarnation == q.rd.local.Incarnation {
			return q.rd.withLoadTimeout(ctx, q.ns, q.loadTimer.spent, func(ctx context.Context) Result {
				load := q.mode == protocol.GetLoad && canLoad(q.ns, q.policy)
				return q.rd.findAsPrimary(ctx, q.ns, q.key, load, q.policy)
			}), true
		}
	}
	q.followRedirect(ctx, owners)
	return Result{}, false
}

// followRedirect sends the request to the owners listed in a not-owner reply.
// Only the first redirect is followed, so a difference between views costs at
// most one extra hop.
func (q *hedgedRead) followRedirect(ctx context.Context, owners []ring.Member) {
	if q.redirected {
		q.sendNext(ctx)
		return
	}
	q.redirected = true
	owners = slices.DeleteFunc(owners, func(m ring.Member) bool {
		return m.Incarnation == q.rd.local.Incarnation ||
			slices.ContainsFunc(q.members, func(known ring.Member) bool {
				return known.Incarnation == m.Incarnation
			})
	})
	// Try the new owners before the remaining candidates.
	rest := slices.Clone(q.members[q.next:])
	q.members = q.members[:q.next]
	q.addMembers(owners)
	q.members = append(q.members, rest...)
	q.sendNext(ctx)
}
