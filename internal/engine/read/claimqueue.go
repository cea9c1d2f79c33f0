package read

import (
	"container/list"
	"context"
	"errors"
	"math/bits"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// claimQueues holds the queues of a node. The zero value is ready to use.
type claimQueues struct {
	mu    sync.Mutex
	byKey map[claimQueueKey]*claimQueue
}

// A claimQueueKey identifies the callers that can share a claim request.
type claimQueueKey struct {
	reg         *store.Registration
	key         string
	tags        protocol.Tags
	hasFallback bool
	hedgeAfter  time.Duration // rounded, so that callers with similar deadlines share
	// tagDeletedAt keeps a caller from queuing behind a request that waits for a load from
	// before a DeleteTag.
	tagDeletedAt uint64
}

// A claimQueue merges the claim requests that the callers in this process make for one
// key. It keeps one request at the primary for as long as any caller waits. A claim may
// go to any caller. As in a coalescer, a result goes only to the callers that arrived
// before its request was sent. A claimQueue is guarded by claimQueues.mu.
type claimQueue struct {
	callers list.List // of *queuedCaller, oldest first
	arrived int       // number of callers that have ever joined
	close   func()    // removes the queue and cancels its request
}

// A queuedCaller is a caller in a claimQueue.
type queuedCaller struct {
	*ownLoad
	index    int           // of the key
	position int           // value of claimQueue.arrived after the caller joined
	element  *list.Element // nil once the caller has left the queue

	left   chan struct{} // closed when the caller leaves the queue, with a result or a claim
	result Result
	claims []*heldClaim
}

// sharesRequests reports whether the caller should join a claimQueue for the key at
// index i. A local request needs no queue. The request of a loader must not wait behind
// another request, which may be waiting for that loader.
func (o *ownLoad) sharesRequests(ctx context.Context, i int) bool {
	return o.replaces == nil && peer.ChainFromContext(ctx) == nil &&
		o.local.View.Load().Primary(ring.ShardOf(o.ns.Keyspace, o.keys[i])) != o.local.Incarnation
}

// askInQueue is like ask in the mode ClaimOrWait, but shares the request, and waits for
// the reply.
func (o *ownLoad) askInQueue(ctx context.Context, i int) []*heldClaim {
	const significantBits = 3
	rounded := o.hedgeAfter.Truncate(1 << (bits.Len64(uint64(o.hedgeAfter)) - significantBits))
	key := claimQueueKey{o.reg, o.keys[i], o.Tags, o.fallbacks[i].Found, rounded, o.store.Tags.Latest()}
	c := &queuedCaller{ownLoad: o, index: i, left: make(chan struct{}), result: o.results[i]}
	q := o.claimQueues.join(ctx, key, c)
	select {
	case <-c.left:
	case <-ctx.Done():
		o.claimQueues.mu.Lock()
		q.remove(c)
		o.claimQueues.mu.Unlock()
	}
	o.results[i] = c.result
	return c.claims
}

// join adds c to the queue for key, which it starts if necessary.
func (qs *claimQueues) join(ctx context.Context, key claimQueueKey, c *queuedCaller) *claimQueue {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	q := qs.byKey[key]
	if q == nil {
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		q = &claimQueue{close: func() {
			delete(qs.byKey, key)
			cancel()
		}}
		if qs.byKey == nil {
			qs.byKey = make(map[claimQueueKey]*claimQueue)
		}
		qs.byKey[key] = q
		// If the node is closed, the callers' contexts end instead.
		c.local.Go(func(context.Context) { qs.serve(ctx, q) })
	}
	q.arrived++
	c.position, c.element = q.arrived, q.callers.PushBack(c)
	return q
}

// serve sends requests for q until it is empty.
func (qs *claimQueues) serve(ctx context.Context, q *claimQueue) {
	for {
		qs.mu.Lock()
		if q.callers.Len() == 0 {
			qs.mu.Unlock()
			return
		}
		oldest, newest := q.callers.Front().Value.(*queuedCaller), q.callers.Back().Value.(*queuedCaller)
		request := oldest.newRequest(protocol.ClaimOrWait)
		request.Callers = min(q.callers.Len(), protocol.MaxDelegations)
		qs.mu.Unlock()

		r := oldest.send(ctx, []int{oldest.index}, request)[0]
		if claim, ok := errors.AsType[*protocol.Claim](r.Err); ok {
			oldest.reportResults(qs.handOut(q, claim, claim.Count < request.Callers), false)
		} else {
			qs.resolve(q, newest.position, r)
		}
	}
}

// handOut gives the attempts of a claim to the callers, and returns the attempts for which
// there is no caller. scarce reports whether the request has asked for more attempts.
func (qs *claimQueues) handOut(q *claimQueue, claim *protocol.Claim, scarce bool) (unused []*heldClaim) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	arrived := q.arrived
	for n := range claim.Count {
		held := &heldClaim{owner: claim.Owner, id: claim.First + uint64(n)}
		if q.callers.Len() == 0 {
			unused = append(unused, held)
			continue
		}
		c := q.callers.Front().Value.(*queuedCaller)
		if scarce && load.IsBacklogged(time.Since(c.began), c.timeLeft()) {
			c = q.callers.Back().Value.(*queuedCaller)
		}
		// The result may reach the primary before the next request, and may not be cached.
		held.index, held.share = c.index, func(r Result) { qs.resolve(q, arrived, r) }
		c.claims = []*heldClaim{held}
		q.remove(c)
	}
	return unused
}

// resolve gives r to the callers up to the given position.
func (qs *claimQueues) resolve(q *claimQueue, position int, r Result) {
	qs.mu.Lock()
	defer qs.mu.Unlock()
	for q.callers.Len() > 0 {
		c := q.callers.Front().Value.(*queuedCaller)
		if c.position > position {
			return
		}
		c.result = r
		q.remove(c)
	}
}

// remove takes c out of the queue, unless it has already left.
func (q *claimQueue) remove(c *queuedCaller) {
	if c.element == nil {
		return
	}
	q.callers.Remove(c.element)
	c.element = nil
	if close(c.left); q.callers.Len() == 0 {
		q.close()
	}
}
