package read

import (
	"context"
	"errors"
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// This file merges the claim requests that the callers in this process make for one key.
// As in a coalescer, the callers that arrive while a request is in flight form a cohort,
// and share the next request. That request is sent when the previous cohort gets its first
// answer, or after queueTime.

// claimQueues holds the queues of a node. The zero value is ready to use.
type claimQueues struct {
	mu    sync.Mutex
	byKey map[claimQueueKey]*claimQueue
}

// A claimQueueKey identifies the callers that can share a claim request.
type claimQueueKey struct {
	reg        *store.Registration
	key        string
	route      claimRoute
	tags       protocol.Tags
	hedgeAfter time.Duration // rounded, so that callers with similar deadlines share
}

// A claimQueue exists while the latest cohort of a key waits for its first answer. It is
// guarded by claimQueues.mu.
type claimQueue struct {
	latest *cohort // cohort whose first request is in flight
	next   *cohort // callers that have arrived since, or nil
}

// A cohort is a set of callers that share their claim requests. No caller joins after the
// first request has been sent, so any result is recent enough for all of them.
type cohort struct {
	key     claimQueueKey
	callID  uint64          // see protocol.ClaimRequest.Call
	ctx     context.Context // has the values of the first caller; ends when no caller is left
	cancel  context.CancelFunc
	waiting *waitNotice

	// The remaining fields are guarded by claimQueues.mu.
	callers []*queuedCaller // oldest first; may include callers that have left
	present int             // number of callers that have not left
}

// A queuedCaller is a caller in a cohort.
type queuedCaller struct {
	*ownLoad
	index  int // of the key
	cohort *cohort

	// The remaining fields are guarded by claimQueues.mu until left is closed.
	hasLeft bool
	left    chan struct{}
	result  Result
	claims  []*heldClaim
}

// sharesRequests reports whether the caller should join a claimQueue for the key at
// index i. A local request needs no queue. The request of a loader must not wait behind
// another request, which may be waiting for that loader.
func (o *ownLoad) sharesRequests(ctx context.Context, i int) bool {
	route := o.routeOf(i)
	return route.mode == load.Owner && route.primary != o.local.Incarnation && peer.ChainFromContext(ctx) == nil
}

// askInQueue is like ask in the mode ClaimOrWait, but shares the request, and waits for
// the reply.
func (o *ownLoad) askInQueue(ctx context.Context, i int) []*heldClaim {
	const significantBits = 3
	rounded := o.hedgeAfter.Truncate(1 << (bits.Len64(uint64(o.hedgeAfter)) - significantBits))
	qs, key := &o.claimQueues, claimQueueKey{o.reg, o.keys[i], o.routeOf(i), o.Tags, rounded}
	c := &queuedCaller{ownLoad: o, index: i, left: make(chan struct{}), result: o.results[i]}
	var overtake <-chan time.Time
	if sent := qs.join(ctx, key, c); !sent {
		overtake = time.After(queueTime(o.timeLeft()))
	}
	for {
		select {
		case <-c.left:
			o.results[i] = c.result
			return c.claims
		case <-overtake:
			if o.peers.HasSpareCalls(key.route.primary) { // See mayOvertake.
				qs.sendIfNext(c.cohort)
			}
		case <-o.unanswered:
			if !c.cohort.waiting.received.Load() {
				qs.leave(c)
				o.bypassed[i] = c.claims == nil
			}
		case <-ctx.Done():
			qs.leave(c)
		}
	}
}

// join adds c to the next cohort for key. If no request is in flight, it sends the
// cohort's request at once, and returns true.
func (qs *claimQueues) join(ctx context.Context, key claimQueueKey, c *queuedCaller) (sent bool) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	if qs.byKey == nil {
		qs.byKey = make(map[claimQueueKey]*claimQueue)
	}
	q := qs.byKey[key]
	if q == nil {
		q = new(claimQueue)
		qs.byKey[key] = q
	}
	if q.next == nil || q.next.present == 0 {
		q.next = &cohort{key: key, callID: rand.Uint64(), waiting: c.newWaitNotice()}
		q.next.ctx, q.next.cancel = context.WithCancel(context.WithoutCancel(ctx))
	}
	c.cohort, c.callID = q.next, q.next.callID
	q.next.callers = append(q.next.callers, c)
	q.next.present++
	if q.latest != nil {
		return false
	}
	qs.sendNextLocked(key)
	return true
}

// sendNextLocked sends the request of the next cohort for key, or removes the key's queue
// if no caller is waiting.
func (qs *claimQueues) sendNextLocked(key claimQueueKey) {
	q := qs.byKey[key]
	co := q.next
	q.latest, q.next = co, nil
	// If the node is closed, the callers' contexts end.
	if co == nil || !co.callers[0].local.Go(func(context.Context) { qs.serve(co) }) {
		delete(qs.byKey, key)
	}
}

// sendIfNext sends the request of co, unless it has already been sent.
func (qs *claimQueues) sendIfNext(co *cohort) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	if q := qs.byKey[co.key]; q != nil && q.next == co {
		qs.sendNextLocked(co.key)
	}
}

// serve sends requests for co until no caller is left.
func (qs *claimQueues) serve(co *cohort) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	for co.present > 0 {
		co.callers = slices.DeleteFunc(co.callers, func(c *queuedCaller) bool { return c.hasLeft })
		oldest := co.callers[0]
		request := oldest.newRequest(protocol.ClaimOrWait)
		request.Callers = min(co.present, protocol.MaxDelegations)
		request.OnWait = co.waiting.receive
		qs.mu.Unlock()
		r := oldest.send(co.ctx, co.key.route, []int{oldest.index}, request)[0]
		qs.mu.Lock()

		if claim, ok := errors.AsType[*protocol.Claim](r.Err); ok {
			co.waiting.received.Store(true) // The remaining callers wait for the holders of the claim.
			if unused := qs.handOutLocked(co, claim); len(unused) > 0 {
				oldest.local.Go(func(context.Context) { oldest.reportResults(unused, false) })
			}
		} else {
			resolveLocked(co.callers, r)
		}
		qs.advanceLocked(co)
	}
	qs.advanceLocked(co)
}

// advanceLocked sends the request of the cohort that is waiting behind co, if any.
func (qs *claimQueues) advanceLocked(co *cohort) {
	if q := qs.byKey[co.key]; q != nil && q.latest == co {
		qs.sendNextLocked(co.key)
	}
}

// handOutLocked gives the attempts of a claim to the callers of co, and returns the attempts
// for which there is no caller. A claim is not a result: its loader starts after the claim
// has arrived, so a caller of the next cohort may use it too.
func (qs *claimQueues) handOutLocked(co *cohort, claim *protocol.Claim) (unused []*heldClaim) {
	callers := slices.Clone(co.callers)
	if q := qs.byKey[co.key]; q != nil && q.next != nil {
		callers = append(callers, q.next.callers...)
	}
	callers = slices.DeleteFunc(callers, func(c *queuedCaller) bool { return c.hasLeft })
	// Give the result directly to the remaining callers. If it is not cached, their next
	// request could arrive too late to get it.
	others := callers[min(claim.Count, len(callers)):]
	share := func(r Result) {
		qs.mu.Lock()
		defer qs.mu.Unlock()
		resolveLocked(others, r)
	}
	for n := range claim.Count {
		held := &heldClaim{owner: claim.Owner, id: claim.First + uint64(n), share: share}
		if n >= len(callers) {
			unused = append(unused, held)
			continue
		}
		c := callers[n]
		held.index, c.claims = c.index, []*heldClaim{held}
		c.leaveLocked()
	}
	return unused
}

// resolveLocked gives r to the callers that have not left.
func resolveLocked(callers []*queuedCaller, r Result) {
	for _, c := range callers {
		if !c.hasLeft {
			c.result = r
			c.leaveLocked()
		}
	}
}

// leave takes c out of its cohort, unless it has already left.
func (qs *claimQueues) leave(c *queuedCaller) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	if !c.hasLeft {
		c.leaveLocked()
	}
}

func (c *queuedCaller) leaveLocked() {
	c.hasLeft = true
	close(c.left)
	c.cohort.present--
	if c.cohort.present == 0 {
		c.cohort.cancel()
	}
}
