package read

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file sends the claim requests of an ownLoad.

// A claimRoute says where and how a claim request is sent. Keys with the same route share
// a request.
type claimRoute struct {
	mode        load.Mode // Owner for a request to the owners, or the mode of a local request
	primary     uint64    // incarnation of the primary, in Owner mode
	hasFallback bool
}

// routeOf returns the route of the key at index i.
func (o *ownLoad) routeOf(i int) claimRoute {
	route := claimRoute{hasFallback: o.fallbacks[i].Found}
	switch {
	case o.replaces != nil:
		route.mode = load.Reload
	case o.bypassed[i]:
		route.mode = load.Bypass
	default:
		route.mode = load.Owner
		route.primary = o.local.View.Load().Primary(ring.ShardOf(o.ns.Keyspace, o.keys[i]))
	}
	return route
}

// A claimReply holds the results of the request on one route.
type claimReply struct {
	route   claimRoute
	indexes []int
	results []Result // in the order of indexes
}

// takeClaims returns the claims in the reply, and marks their keys as pending.
func (r claimReply) takeClaims() (claims []*heldClaim) {
	for k, i := range r.indexes {
		if claim, ok := errors.AsType[*protocol.Claim](r.results[k].Err); ok {
			claims = append(claims, &heldClaim{owner: claim.Owner, id: claim.First, index: i})
			r.results[k] = Result{Err: protocol.ErrUnclaimed}
		}
	}
	return claims
}

// A claimRound is a set of concurrent claim requests, one for each route.
type claimRound struct {
	*ownLoad
	outstanding map[claimRoute][]int // indexes of the keys whose reply has not been read
	replies     chan claimReply      // has room for all replies
	waiting     *waitNotice
	cancel      context.CancelFunc // cancels the requests
}

// ask sends claim requests for the keys at the given indexes. The returned function waits
// for the replies, records the results, and returns the claims. A key stays pending if ctx
// ends before its reply arrives, or if its owners are bypassed.
func (o *ownLoad) ask(ctx context.Context, indexes []int, mode protocol.ClaimMode) (await func() []*heldClaim) {
	if len(indexes) == 0 || ctx.Err() != nil {
		return func() []*heldClaim { return nil }
	}
	round := &claimRound{ownLoad: o, outstanding: make(map[claimRoute][]int), waiting: o.newWaitNotice()}
	for _, i := range indexes {
		route := o.routeOf(i)
		round.outstanding[route] = append(round.outstanding[route], i)
	}
	round.replies = make(chan claimReply, len(round.outstanding))
	var requestCtx context.Context
	requestCtx, round.cancel = context.WithCancel(ctx)
	request := o.newRequest(mode)
	request.OnWait = round.waiting.receive
	for route, indexes := range round.outstanding {
		if !o.local.Go(func(context.Context) { round.request(requestCtx, route, indexes, request) }) {
			closed := slices.Repeat([]Result{{Err: protocol.ErrClosed}}, len(indexes))
			round.replies <- claimReply{route, indexes, closed}
		}
	}
	return func() []*heldClaim { return round.await(ctx) }
}

// request sends the request of one route, and queues its reply.
func (c *claimRound) request(ctx context.Context, route claimRoute, indexes []int, request *protocol.ClaimRequest) {
	results := c.send(ctx, route, indexes, request)
	isClaimable := func(r Result) bool { return r.Err == protocol.ErrUnclaimed }
	if request.Mode == protocol.WaitOnly && slices.ContainsFunc(results, isClaimable) {
		c.cancel() // Stop waiting for the other primaries.
	}
	c.replies <- claimReply{route, indexes, results}
}

// await reads the replies and returns their claims.
func (c *claimRound) await(ctx context.Context) (claims []*heldClaim) {
	defer c.abandon()
	for len(c.outstanding) > 0 {
		select {
		case reply := <-c.replies:
			if c.unanswered != nil && time.Now().After(c.waiting.until) {
				c.bypassUnclaimed(reply)
			}
			claims = append(claims, reply.takeClaims()...)
			c.record(reply)
		case <-c.unanswered:
			if !c.waiting.received.Load() {
				c.bypassOutstanding()
				return claims
			}
		case <-ctx.Done():
			if len(c.replies) == 0 {
				return claims
			}
		}
	}
	return claims
}

func (c *claimRound) record(reply claimReply) {
	delete(c.outstanding, reply.route)
	for k, i := range reply.indexes {
		if c.results[i].Err == protocol.ErrUnclaimed {
			c.results[i] = reply.results[k]
		}
	}
}

// bypassOutstanding gives up on the owners that have not replied.
func (c *claimRound) bypassOutstanding() {
	for _, indexes := range c.outstanding {
		for _, i := range indexes {
			c.bypassed[i] = true
		}
	}
}

// bypassUnclaimed gives up on waiting for the keys that other callers have claimed.
func (c *claimRound) bypassUnclaimed(reply claimReply) {
	for k, i := range reply.indexes {
		if reply.results[k].Err == protocol.ErrUnclaimed {
			c.bypassed[i] = true
		}
	}
}

// abandon cancels the outstanding requests, and releases the claims in their replies.
func (c *claimRound) abandon() {
	c.cancel()
	for range len(c.outstanding) {
		c.local.Go(func(context.Context) { c.reportResults((<-c.replies).takeClaims(), false) })
	}
}

func (o *ownLoad) newRequest(mode protocol.ClaimMode) *protocol.ClaimRequest {
	return &protocol.ClaimRequest{
		Mode: mode, ID: rand.Uint64(), Call: o.callID, Node: o.local.Incarnation, Callers: 1,
		HedgeAfter: o.hedgeAfter, Waited: o.waited(), TimeLeft: o.timeLeft(),
		Tags: o.Tags, MoreTags: o.MoreTags,
	}
}

func (o *ownLoad) waited() time.Duration { return o.local.Clock.Elapsed() - o.Began }

func (o *ownLoad) timeLeft() time.Duration { return max(time.Until(o.deadline), 0) }

// send reads the keys at the given indexes with a claim request. The result of a key is
// ErrUnclaimed if the request is canceled.
//
// A request that may get claims outlives caller for a moment. A claim that is already in
// flight can then be released at once, instead of blocking other callers until its
// keepalives are missed.
func (o *ownLoad) send(
	caller context.Context, route claimRoute, indexes []int, request *protocol.ClaimRequest,
) (results []Result) {
	var grace time.Duration
	if request.Mode.MayClaim() {
		grace = load.KeepaliveInterval
	}
	ctx, cancel := context.WithCancel(task.WithValuesOf(o.reg.Ctx, caller))
	defer cancel()
	defer context.AfterFunc(caller, func() { time.AfterFunc(grace, cancel) })()

	keys, policy := pick(o.keys, indexes), protocol.ReadPolicy{Claim: request}
	if route.hasFallback {
		policy.Intent, policy.StaleTimeout = protocol.HaveFallback, o.reg.StaleTimeout
	}
	switch {
	case route.mode == load.Reload:
		req := load.Request{Mode: load.Reload, Reloader: o.reg, Replaces: pick(o.replaces, indexes), Policy: policy}
		results = o.loadLocally(ctx, o.ns, keys, req)
	case route.mode == load.Bypass:
		results = o.loadLocally(ctx, o.ns, keys, load.Request{Mode: load.Bypass, Policy: policy})
	case len(keys) == 1:
		results = []Result{o.find(ctx, o.ns, keys[0], Options{Load: true, policy: policy}, 0)}
	default:
		results = o.findMany(ctx, o.ns, keys, Options{Load: true, policy: policy})
	}
	for k := range results {
		err := protocol.UnlessClaim(results[k].Err)
		if err != nil && !errors.Is(err, protocol.ErrLoad) && ctx.Err() != nil {
			results[k].Err = protocol.ErrUnclaimed
		}
	}
	return results
}
