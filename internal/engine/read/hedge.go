package read

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// An answer is what came of asking one member.
type response struct {
	reply peer.GetResult
	err   error
	mode  uint8
	index int
}

// A hedgedRead requests one key from several members. If a member takes longer
// than usual, the next member is requested as well, and the first reply counts (Dean
// and Barroso, "The Tail at Scale", 2013). It belongs to one goroutine.
type hedgedRead struct {
	rd          *Reader
	ns          *store.Namespace
	key         string
	mode        uint8
	forwarded   bool          // this node asks those before a member by itself
	members     []ring.Member // in the order in which they are asked
	responses   chan response
	progress    chan progressReply
	timedOut    chan *peer.Watch // gets watching when the member is silent
	monitor     *peer.Watch      // over the member that was asked last
	outstanding int              // members that have not answered
	next        int              // the next member to ask
	nextHedge   int              // the next member to ask for what it holds only
	retries     int              // how often members were asked again
	redirected  bool             // another member's owners have been added

	sent      time.Time // when the first member was asked
	calls     []memberCall
	loadTimer loadTimer
	// cancelLoad cancels the load that an owner has delegated to this process.
	cancelLoad context.CancelFunc
}

// loadDelegated starts the load that an owner delegates with an interim reply.
func (q *hedgedRead) loadDelegated(ctx context.Context, t progressReply) {
	r := wire.NewReader(t.reply.Body)
	if flight := r.Uint64(); r.End() == nil {
		q.cancelLoad = q.rd.loadDelegated(ctx, q.ns, q.key, flight, q.members[t.index])
	}
}

// noteLoad notes that a member says that it loads, or has loaded what is large.
func (q *hedgedRead) noteLoad(t progressReply, shard int) {
	switch {
	case q.loadTimer.limit == 0:
		return
	case t.reply.Code == protocol.ProgressBulk:
		q.loadTimer.loadFinished(t.index)
		return
	case t.reply.Code != protocol.ProgressLoading && t.reply.Code != protocol.ProgressDelegate:
		return
	}
	q.loadTimer.loadStarted(t.index, q.rd.peers.LiveConn(q.members[t.index]), t.reply.Code)
	if !q.forwarded { // else it is asked for another process
		q.rd.coalescer.markLoading(shard, fetchKey{flightKey{q.ns, q.key}, true})
	}
}

// asking is a request to one member.
type memberCall struct {
	index       int
	cancel      context.CancelFunc // ends it
	sawProgress bool               // the member said that it is at it
}

// An interim is an interim reply of a member.
type progressReply struct {
	index int
	reply mux.Reply
}

// askThese asks members for a key, the first that can be reached. When one is silent for longer
// than usual, the next one is asked for what it holds (a hedge, if there is one left; when it is
// silent for much longer, in any case). When one stays silent, the next one is asked in its
// place. first, which may be nil, is a request that one of the members got already. The error is
// errNoOwner when no member answered.
func (rd *Reader) readHedged(ctx context.Context, s *query, forwarded bool, members []ring.Member, first *firstAttempt) (r Result) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifetimeCtx(s.ns, s.load && !forwarded), cancel)()
	ns, key := s.ns, s.key
	q := &hedgedRead{rd: rd, ns: ns, key: key, mode: s.mode(), forwarded: forwarded,
		responses: make(chan response, 4*protocol.MaxReplicationFactor), progress: make(chan progressReply, 4), timedOut: make(chan *peer.Watch, 4*protocol.MaxReplicationFactor), sent: time.Now()}
	defer func() {
		q.cancelCalls(ctx)
		if r.Err == nil && q.cancelLoad != nil {
			q.cancelLoad() // it has been delivered, or a write has made it unnecessary
		}
	}()
	if s.load {
		q.loadTimer.limit, q.loadTimer.spent = ns.LoadTimeout(), s.spent
		defer q.loadTimer.stop()
	}
	q.addMembers(members)
	q.start(ctx, first)
	hedgeDelay, unresponsiveAfter := q.delays()
	elapsed := time.Since(q.sent)
	hedge := time.NewTimer(hedgeDelay - elapsed)
	defer hedge.Stop()
	unresponsive := time.NewTimer(unresponsiveAfter - elapsed)
	defer unresponsive.Stop()
	var recheck <-chan struct{}
	q.monitorLatest()
	defer func() { q.monitor.Stop() }()
	for q.outstanding > 0 {
		select {
		case a := <-q.responses:
			q.outstanding--
			before := q.next
			if a.err != nil && a.mode != protocol.GetLookup {
				q.loadTimer.loadFailed(a.index)
			}
			if r, final := q.handleResponse(ctx, a); final {
				return r
			}
			// 1. A hedge is sent. 2. The member says that it loads. 3. The
			// hedge's answer comes: it must not end the patience with the load.
			if q.next > before {
				q.monitorLatest()
			}
		case t := <-q.progress:
			q.markProgress(t.index)
			hedge.Stop() // a member is at it
			unresponsive.Stop()
			recheck = nil
			q.monitor.Stop()
			q.noteLoad(t, s.shard)
			if t.reply.Code == protocol.ProgressDelegate {
				q.loadDelegated(ctx, t)
			}
		case <-hedge.C:
			q.maybeHedge(ctx)
		case <-unresponsive.C:
			recheck = q.checkUnresponsive(ctx)
		case <-recheck:
			recheck = q.checkUnresponsive(ctx)
		case w := <-q.timedOut:
			if w != q.monitor {
				continue // another member has been asked meanwhile
			}
			if q.next == len(q.members) {
				return Result{Err: noOwnerError(ctx), Spent: q.loadTimer.spent}
			}
			for _, m := range q.members[q.next:] {
				rd.peers.CheckLink(m) // should it not answer either, the outcome is known sooner
			}
			q.sendNext(ctx)
			q.monitorLatest()
		case <-q.loadTimer.expired():
			return loadTimedOut(q.members[q.loadTimer.member].Name)
		case <-ctx.Done():
			return Result{Err: q.cancellationError(ctx)}
		}
	}
	return Result{Err: noOwnerError(ctx), Spent: q.loadTimer.spent}
}

// nobody returns the error of a hedged read that no member answered.
func noOwnerError(ctx context.Context) error {
	if task.DeadlinePassed(ctx) {
		return context.DeadlineExceeded
	}
	return errNoOwner
}

// begin asks the first member, or goes on with the request that it got.
func (q *hedgedRead) start(ctx context.Context, first *firstAttempt) {
	index := -1
	if first != nil && first.peer != nil {
		index = slices.IndexFunc(q.members, func(m ring.Member) bool { return m.Incarnation == first.peer.Incarnation })
	}
	if index < 0 {
		first.abandon(q.rd)
		q.sendNext(ctx)
		if q.next > 0 {
			if r := q.rd.peers.Find(q.members[0].Incarnation); r != nil && r.IsStalled() {
				q.sendHedge(ctx)
			}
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
	if first.pending.IsZero() {
		q.outstanding++
		q.responses <- response{first.reply, first.err, q.mode, 0}
		return
	}
	q.sent = first.pending.StartTime()
	q.adopt(ctx, 0, q.mode, first)
}

// goOn waits for the answer to a request that a member got already.
func (q *hedgedRead) adopt(ctx context.Context, index int, mode uint8, first *firstAttempt) {
	q.spawn(ctx, index, mode, func(ctx context.Context, onProgress func(mux.Reply)) (got peer.GetResult, err error) {
		defer q.rd.peers.Release(first.peer)
		defer func() { first.endSpan(err) }()
		reply, err := first.pending.Wait(ctx, onProgress)
		q.rd.peers.CountResult(ctx, first.peer, err)
		if err != nil {
			return peer.GetResult{}, err
		}
		q.rd.peers.ObserveReply(first.peer, protocol.OpGet, &reply)
		return q.rd.readGetReply(ctx, first.peer, first.get, &reply, onProgress)
	})
}

// goOnBeside asks the first member while another one, which was asked only for
// what it holds, takes longer than usual. Where there is no hedge left it is
// given some more time.
func (q *hedgedRead) adoptReplicaRead(ctx context.Context, index int, first *firstAttempt) {
	r := first.peer
	_, unresponsiveAfter := r.Health.Timeouts()
	remaining := unresponsiveAfter - time.Since(first.pending.StartTime())
	q.adopt(ctx, index, protocol.GetLookup, first)
	if r.Health.MayHedge() {
		q.rd.peers.Hedges.Add(1)
	} else {
		timer := time.NewTimer(remaining)
		defer timer.Stop()
		select {
		case a := <-q.responses:
			q.responses <- a // for askThese
			if a.err == nil && a.reply.Found {
				return
			}
		case <-timer.C:
			r.CheckStalled(first.pending.StartTime())
		case <-ctx.Done():
			return
		}
	}
	q.sent = time.Now()
	q.sendNext(ctx)
	q.nextHedge = len(q.members)
}

// patience is how long the first member may take before it is slower than
// usual, and before it is much slower.
func (q *hedgedRead) delays() (hedgeDelay, unresponsive time.Duration) {
	if q.next == 0 {
		return q.rd.local.Timeouts.SilenceTimeout, q.rd.local.Timeouts.SilenceTimeout
	}
	if r := q.rd.peers.Find(q.members[0].Incarnation); r != nil {
		return r.Health.Timeouts()
	}
	return peer.DefaultHedgeDelay, peer.MinStallTimeout
}

// hedge asks another member for what it holds because the first takes longer
// than usual, if that is not so too often.
func (q *hedgedRead) maybeHedge(ctx context.Context) {
	r := q.rd.peers.Find(q.members[0].Incarnation)
	if r == nil || q.nextHedge == len(q.members) {
		return
	}
	if r.Health.MayHedge() {
		q.rd.peers.Hedges.Add(1)
		q.sendHedge(ctx)
	}
}

// doubt does so in any case when nothing at all comes from the first member. While that is not
// known yet, later is closed when it is time to doubt again.
func (q *hedgedRead) checkUnresponsive(ctx context.Context) (recheck <-chan struct{}) {
	r := q.rd.peers.Find(q.members[0].Incarnation)
	if r == nil {
		return nil
	}
	unresponsive, recheck := r.CheckStalled(q.sent)
	if unresponsive && q.nextHedge == q.next {
		q.sendHedge(ctx)
	}
	if unresponsive && q.mode == protocol.GetLoad {
		q.rd.peers.ForceCheckLink(q.members[0], r) // so that it is known soon whether others reach it
	}
	return recheck
}

// watch watches over the member that was asked last, and over no other.
func (q *hedgedRead) monitorLatest() {
	q.monitor.Stop()
	if q.next == 0 {
		return // no member was asked
	}
	q.monitor = q.rd.peers.Watch(q.members[q.next-1], func(w *peer.Watch) {
		select {
		case q.timedOut <- w:
		default: // it has room for one of each member
		}
	})
}

// mayAskAgain reports whether a member that did not answer is to be asked again: the connection
// failed, which proves nothing, and the member is to load what no member holds. If it loads that
// already another load would be one too many. A member that died refuses the next connection, or
// is silent.
func (q *hedgedRead) shouldRetry(ctx context.Context, a response) bool {
	var call *mux.CallError
	m := q.members[a.index]
	if a.mode != protocol.GetLoad || a.index != q.next-1 || q.retries == maxRetries || ctx.Err() != nil ||
		!errors.As(a.err, &call) || peer.IsGone(a.err) || errors.Is(a.err, peer.ErrRefusedButAlive) || q.rd.peers.IsUnresponsive(m) {
		return false
	}
	_, isMember := q.rd.local.View.Load().Find(m.Incarnation)
	return isMember
}

// mostAgain bounds how often a hedged read asks members again.
const maxRetries = 8

func (q *hedgedRead) retry(ctx context.Context, index int) {
	q.retries++
	m, first := q.members[index], q.retries == 1
	q.spawn(ctx, index, q.mode, func(ctx context.Context, onProgress func(mux.Reply)) (peer.GetResult, error) {
		if !first {
			task.Sleep(ctx, peer.DialBackoff)
		}
		return q.rd.peers.CallGet(ctx, m, q.ns, q.key, q.mode, q.forwarded, onProgress)
	})
}

// add appends members to ask, those that seem to be out of reach last.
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

func (q *hedgedRead) sendHedge(ctx context.Context) {
	if q.nextHedge < len(q.members) {
		q.send(ctx, q.nextHedge, protocol.GetLookup)
		q.nextHedge++
	}
}

func (q *hedgedRead) send(ctx context.Context, index int, mode uint8) {
	m, forwarded := q.members[index], q.forwarded
	wireMode := max(mode, protocol.GetStored) // not GetLookup: what it answers is served
	q.spawn(ctx, index, mode, func(ctx context.Context, onProgress func(mux.Reply)) (peer.GetResult, error) {
		q.ns.Count.PeerLoads.Add(1)
		return q.rd.peers.CallGet(ctx, m, q.ns, q.key, wireMode, forwarded, onProgress)
	})
}

// spawn runs a request to a member. It ends with the hedged read, or soon after.
func (q *hedgedRead) spawn(ctx context.Context, index int, mode uint8, run func(ctx context.Context, onProgress func(mux.Reply)) (peer.GetResult, error)) {
	request, cancel := task.Detached(ctx)
	var onProgress func(mux.Reply)
	if mode != protocol.GetLookup {
		onProgress = func(r mux.Reply) {
			select {
			case q.progress <- progressReply{index, r}:
			default:
			}
		}
	}
	q.outstanding++
	q.calls = append(q.calls, memberCall{index: index, cancel: cancel})
	if !q.rd.local.Go(func(context.Context) {
		defer cancel()
		got, err := run(request, onProgress)
		if err != nil && ctx.Err() == nil {
			q.ns.Count.PeerErrors.Add(1)
		}
		q.responses <- response{got, err, mode, index}
	}) {
		cancel()
		q.responses <- response{err: protocol.ErrClosed, mode: mode, index: index}
	}
}

// works notes that a member said that it is at it.
func (q *hedgedRead) markProgress(index int) {
	for i := range q.calls {
		if q.calls[i].index == index {
			q.calls[i].sawProgress = true
		}
	}
}

// leave ends the requests under way: at once when the asker left, when a member works on the
// request, or when no answer is to be expected; else a little later.
func (q *hedgedRead) cancelCalls(ctx context.Context) {
	for _, a := range q.calls {
		r := q.rd.peers.Find(q.members[a.index].Incarnation)
		if ctx.Err() != nil || a.sawProgress || r == nil || r.IsStalled() && r.Limiter.InFlight() > peer.ReservedCallsPerPeer {
			a.cancel()
		} else {
			time.AfterFunc(lateResponseGrace, a.cancel)
		}
	}
}

// whyEnded returns the error of a hedged read that its asker leaves: ctx's, or what kept a request
// from being sent.
func (q *hedgedRead) cancellationError(ctx context.Context) error {
	q.cancelCalls(ctx)
	cause := ctx.Err()
	for ; q.outstanding > 0; q.outstanding-- {
		if a := <-q.responses; errors.Is(a.err, mux.ErrNotSent) && errors.Is(a.err, protocol.ErrUnavailable) {
			cause = a.err
		}
	}
	return cause
}

// judge decides what an answer means. final is false when others have to be
// heard.
func (q *hedgedRead) handleResponse(ctx context.Context, a response) (r Result, final bool) {
	remoteErr := protocol.DefinitiveError(a.err)
	switch {
	case remoteErr != nil && a.mode != protocol.GetLookup:
		if task.DeadlinePassed(ctx) {
			return Result{Err: context.DeadlineExceeded}, true // which is what it says, too
		}
		return Result{Err: remoteErr}, true
	case peer.IsTooLarge(a.err):
		return Result{Err: peer.PermanentError(q.members[a.index], a.err)}, true // and so it is at every owner
	case errors.Is(a.err, peer.ErrQueueRejected) && a.mode != protocol.GetLookup && q.rd.peers.Rank(q.members[a.index]) == 0:
		// Other requests waited long for this member. Another member may tell what it holds; only
		// this one is to load what no member holds.
		q.sendHedge(ctx)
		q.send(ctx, a.index, a.mode)
	case q.shouldRetry(ctx, a):
		q.rd.peers.CheckLink(q.members[a.index]) // another member may reach it
		q.sendHedge(ctx)
		q.retry(ctx, a.index)
	case a.err != nil:
		if a.mode != protocol.GetLookup && a.index == q.next-1 {
			q.sendNext(ctx)
		}
	case a.reply.Found && a.reply.Entry.IsValue():
		return resultOfReply(&a.reply), true
	case a.mode == protocol.GetLookup:
		// A hedge that found nothing proves nothing.
	case ring.Contains(a.reply.NotOwner, q.rd.local.Incarnation):
		return q.readLocal(ctx, a.reply.NotOwner)
	case a.reply.NotOwner != nil:
		q.followRedirect(ctx, a.reply.NotOwner)
	default:
		return Result{Entry: a.reply.Entry, Loaded: a.reply.Loaded}, true
	}
	return Result{}, false
}

// answerSelf looks into the store of this node: another member, which left or sees a later view,
// says that this node is an owner already. final is false when this node does not hold the key,
// and others have to be heard.
func (q *hedgedRead) readLocal(ctx context.Context, owners []ring.Member) (r Result, final bool) {
	if shard := ring.ShardOf(q.ns.Keyspace, q.key); q.rd.local.View.Load().IsWriteReplica(q.rd.local.Incarnation, shard) && q.rd.shards.Synced(shard) {
		if e, ok := q.rd.store.Lookup(q.ns, q.key); ok {
			return resultOf(e), true
		}
		if owners[0].Incarnation == q.rd.local.Incarnation {
			return q.rd.withLoadTimeout(ctx, q.ns, q.loadTimer.spent, func(ctx context.Context) Result {
				return q.rd.findAsPrimary(ctx, q.ns, q.key, q.mode == protocol.GetLoad && q.ns.CanLoad())
			}), true
		}
	}
	q.followRedirect(ctx, owners)
	return Result{}, false
}

// follow asks the owners that another member named, once: views that differ
// cost one more hop.
func (q *hedgedRead) followRedirect(ctx context.Context, owners []ring.Member) {
	if q.redirected {
		q.sendNext(ctx)
		return
	}
	q.redirected = true
	owners = slices.DeleteFunc(owners, func(m ring.Member) bool {
		return m.Incarnation == q.rd.local.Incarnation ||
			slices.ContainsFunc(q.members, func(known ring.Member) bool { return known.Incarnation == m.Incarnation })
	})
	// They go before the members that come after the one that named them.
	rest := slices.Clone(q.members[q.next:])
	q.members = q.members[:q.next]
	q.addMembers(owners)
	q.members = append(q.members, rest...)
	q.sendNext(ctx)
}
