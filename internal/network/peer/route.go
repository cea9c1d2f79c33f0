package peer

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	// A relay search contacts all candidates if there are at most
	// allRelayCandidates. Otherwise one search per wideSearchInterval contacts
	// up to maxRelayCandidates, unless the node is overloaded. All other
	// searches contact minRelayCandidates random members, like an indirect
	// probe in SWIM. Without this limit, the cost of a mass failure would grow
	// with the cube of the cluster size for as long as the failed members are
	// in the view. The first diagnosis of a member that refuses connections is
	// exempt; see diagnosisScope.
	minRelayCandidates = 3
	allRelayCandidates = 8
	maxRelayCandidates = 32
	wideSearchInterval = 2 * time.Second
	// maxRouteAttempts limits how many routes, direct or relayed, one request
	// tries in order to reach a member.
	maxRouteAttempts = 4
)

// A route holds the results of the searches for a way to reach a peer.
type route struct {
	heard atomic.Int64 // Clock.Elapsed at the last relayed reply, or 0

	// mu guards the fields below.
	mu sync.Mutex
	// searchFailedAt is the time at which the last relay search ended, as a
	// Clock.Elapsed value. It is 0 unless that search failed.
	searchFailedAt time.Duration
	verdictAt      time.Time // verdictAt is the time at which verdict was determined.
	verdict        int       // verdict is the cached result of diagnoseRefusal.
	// diagnosing is closed when the running refusal diagnosis finishes. It is
	// nil if no diagnosis is running.
	diagnosing chan struct{}
}

// ErrRefusedButAlive means that a member refuses connections but may still be
// running, for example because it has a connection open to this node.
var ErrRefusedButAlive = errors.New("peercache: peer refuses connections but may still be running")

// errRelayRefused means that a member that refuses this node's connections
// refuses connections from the relay too, and has no connection open to the
// relay.
var errRelayRefused = errors.New("peercache: peer refused the relay's connection")

// unreachedReply returns the reply that a relay sends when forwarding a request
// failed with err.
func unreachedReply(err error) mux.Reply {
	var remote *mux.RemoteError
	var call *mux.CallError
	u := protocol.Unreachable{Kind: protocol.UnreachableMaybeSent, Text: err.Error()}
	switch {
	case errors.Is(err, ErrRefusedButAlive):
		u.Kind = protocol.UnreachableAlive
	case errors.Is(err, ErrSilent):
		u.Kind = protocol.UnreachableSilent
	case errors.Is(err, ErrNoReply):
		u.Kind = protocol.UnreachableNoReply
	case IsGone(err):
		u.Kind = protocol.UnreachableGone
	case errors.As(err, &remote):
		u.Kind = protocol.UnreachableRejected
		u.Code = uint8(remote.Code)
	case errors.As(err, &call) && !call.Sent:
		u.Kind = protocol.UnreachableNotSent
	}
	return mux.Reply{Code: protocol.ReplyUnreachable, Body: protocol.EncodeUnreachable(u)}
}

// errRelayFailed means that a relay could not deliver a request to its
// destination.
var errRelayFailed = errors.New("peercache: relay could not reach peer")

// readUnreached decodes a reply built by unreachedReply into an error for the
// original sender of the request.
func readUnreached(via ring.Member, reply *mux.Reply) error {
	u := protocol.ReadUnreachable(reply.Body)
	err := fmt.Errorf("%w: %s reported: %s", errRelayFailed, via, u.Text)
	switch u.Kind {
	case protocol.UnreachableNotSent:
		return &mux.CallError{Err: err}
	case protocol.UnreachableGone:
		return &mux.CallError{Err: fmt.Errorf("%w: %w", err, errRelayRefused)}
	case protocol.UnreachableAlive:
		return &mux.CallError{Err: fmt.Errorf("%w: %w", err, ErrRefusedButAlive)}
	case protocol.UnreachableSilent:
		return &mux.CallError{Sent: true, Err: ErrSilent}
	case protocol.UnreachableNoReply:
		return &mux.CallError{Sent: true, Err: ErrNoReply}
	case protocol.UnreachableRejected:
		return &mux.RemoteError{Code: wire.ErrorCode(u.Code), Text: u.Text}
	default:
		return &mux.CallError{Sent: true, Err: err}
	}
}

// fullBody returns req.Body followed by req.Tail as a single slice.
func fullBody(req *mux.Request) []byte {
	if len(req.Tail) == 0 {
		return req.Body
	}
	return slices.Concat(req.Body, req.Tail)
}

// Results of diagnoseRefusal.
const (
	refusedGone       = iota // the member's process has exited
	refusedReachable         // the member is reachable directly or through a relay
	refusedMaybeAlive        // the member may be running, but no route was found
)

// A relayCandidate is a member that may be able to reach another member.
type relayCandidate struct {
	member ring.Member
	peer   *Peer
}

// A searchScope says how many members a relay search contacts in a large cluster.
type searchScope int

const (
	searchLimited searchScope = iota // as many as the rate limit allows
	searchRecheck                    // the same limit, to recheck a known exit
	searchWide                       // all responsive members
)

// relayCandidates returns the members that a search for a relay to m contacts.
// complete is false if a responsive member had to be left out because of the rate
// limit, or because this node reaches it only through a relay. With
// searchRecheck, the rate limit does not affect complete.
func (p *Pool) relayCandidates(m ring.Member, scope searchScope) (candidates []relayCandidate, complete bool) {
	complete = true
	for _, o := range p.Members() {
		switch other, err := p.get(o.Incarnation, o.Addr); {
		case o.Same(m) || err != nil || other.is(silent):
		case other.relay.Load() != nil:
			// Skip o, which this node reaches only through a relay. If o can
			// reach m, that relay finds the route through o by itself.
			complete = false
		default:
			candidates = append(candidates, relayCandidate{o, other})
		}
	}
	if len(candidates) <= allRelayCandidates || scope == searchWide {
		return candidates, complete
	}
	limit := minRelayCandidates
	if p.Slowdown() == 1 && p.wideSearches.Allow(p.Clock, wideSearchInterval) {
		limit = maxRelayCandidates
	}
	if len(candidates) > limit && scope != searchRecheck {
		complete = false
	}
	// Prefer connected members. During a mass failure, members without a
	// connection have probably failed too, and cannot report on m.
	rand.Shuffle(len(candidates), func(i, j int) { candidates[i], candidates[j] = candidates[j], candidates[i] })
	var connected, others []relayCandidate
	for _, c := range candidates {
		if c.peer.Calls.live() != nil {
			connected = append(connected, c)
		} else {
			others = append(others, c)
		}
	}
	return append(connected, others...)[:min(len(candidates), limit)], complete
}

// findRelay pings m through other members and returns the first member through
// which m responds. It returns nil if all pings fail or Timeouts.Route passes. In
// that case, gone reports whether the contacted members agree that m's process has
// exited. Members that were already unresponsive are not consulted.
func (p *Pool) findRelay(
	ctx context.Context, m ring.Member, r *Peer, scope searchScope,
) (via *ring.Member, gone bool) {
	ctx, cancel := p.Lag.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	candidates, complete := p.relayCandidates(m, scope)
	results := make(chan error, len(candidates))
	start := time.Now()
	var found atomic.Pointer[ring.Member]
	gone = complete
	for _, other := range candidates {
		o := other.member
		if !p.Go(func(context.Context) {
			err := p.pingVia(ctx, o, r)
			if err == nil {
				found.CompareAndSwap(nil, &o)
			} else if other.peer.Calls.refusedSince(ctx, start) {
				err = errRelayRefused // the candidate relay has exited as well
			}
			results <- err
		}) {
			results <- protocol.ErrClosed
		}
	}
	for range candidates {
		err := <-results
		if via := found.Load(); via != nil {
			return via, false
		}
		gone = gone && errors.Is(err, errRelayRefused)
	}
	return nil, gone
}

// diagnoseRefusal determines why m refuses connections and returns refusedGone,
// refusedReachable or refusedMaybeAlive. The process is considered gone only if
// it has no connection open to this node and none of the members in a relay
// search can reach it. Concurrent callers share a single diagnosis, and its
// result is cached briefly.
func (p *Pool) diagnoseRefusal(ctx context.Context, m ring.Member, r *Peer) int {
	for {
		r.route.mu.Lock()
		switch {
		case r.relay.Load() != nil || r.Calls.Live.Load() != nil:
			r.route.mu.Unlock()
			return refusedReachable
		case !r.route.verdictAt.Before(r.Calls.lastConnected()) &&
			time.Since(r.route.verdictAt) < p.Timeouts.SilenceTimeout:
			defer r.route.mu.Unlock()
			return r.route.verdict
		case r.route.diagnosing == nil:
			done := make(chan struct{})
			if !p.Go(func(ctx context.Context) { p.runRefusalDiagnosis(ctx, m, r, done) }) {
				r.route.mu.Unlock()
				return refusedMaybeAlive
			}
			r.route.diagnosing = done
		}
		done := r.route.diagnosing
		r.route.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
			return refusedMaybeAlive
		}
	}
}

// diagnosisScope returns the scope of the next refusal diagnosis for r. A few
// random members cannot show that a process has exited:
//
//  1. A firewall resets all connections between two sets of members, and only
//     one member still reaches both sets.
//  2. A primary's search misses that member. The primary concludes that a replica
//     in the other set has exited, and acknowledges a write without it.
//  3. The replica serves the previous value.
//
// The first diagnosis after the last contact with r therefore contacts all
// responsive members. A later search that leaves members out can confirm a known
// exit, but cannot establish a new exit.
func (r *Peer) diagnosisScope() searchScope {
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	switch {
	case r.route.verdictAt.IsZero() || r.route.verdictAt.Before(r.Calls.lastConnected()):
		return searchWide
	case r.route.verdict == refusedGone:
		return searchRecheck
	default:
		return searchLimited
	}
}

// runRefusalDiagnosis performs the diagnosis for diagnoseRefusal, stores the
// result in r.route and closes done.
func (p *Pool) runRefusalDiagnosis(ctx context.Context, m ring.Member, r *Peer, done chan struct{}) {
	start := time.Now()
	r.Calls.resetBackoff(start)
	r.Calls.connectAsync() // redial concurrently with the relay search
	via, gone := p.searchRelay(ctx, m, r, r.diagnosisScope())
	verdict := refusedMaybeAlive
	dialCtx, cancel := p.Lag.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	if gone && r.Calls.refusedSince(dialCtx, start) && !p.Inbound.hasConnFrom(ctx, m.Incarnation) {
		verdict = refusedGone
	}
	if via != nil {
		p.update(r, func(l *liveness, _ *thresholds) { l.useRelay(via) })
	}
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	if via == nil {
		r.route.verdictAt = time.Now()
		r.route.verdict = verdict
	}
	r.route.diagnosing = nil
	close(done)
}

// switchToRelay fails the calls in flight on the direct link, so that they are retried
// through the relay. It spares a large transfer that is still making progress.
func (r *Peer) switchToRelay(silence time.Duration) {
	r.route.mu.Lock()
	r.route.verdictAt = time.Time{}
	r.route.mu.Unlock()
	r.Calls.drop()
	r.consensus.drop()
	if conn := r.Bulk.Live.Load(); conn == nil || conn.SinceLastRead() >= silence {
		r.Bulk.drop()
	}
}

// pingVia pings r through the given relay. The Route timeout leaves the relay time to
// find a second relay.
func (p *Pool) pingVia(ctx context.Context, via ring.Member, r *Peer) error {
	wait := Wait{Silence: p.Timeouts.Route, Limit: p.Timeouts.Route}
	_, err := p.callVia(ctx, via, p.newForward(&mux.Request{Op: protocol.OpPing}), r, nil, wait)
	return err
}

// sendVia sends a gossip packet to r through the given relay. Delivery is
// asynchronous and best effort.
func (p *Pool) sendVia(r *Peer, via *ring.Member, packet []byte) {
	p.Go(func(ctx context.Context) {
		f := p.newForward(&mux.Request{Op: protocol.OpPacket})
		p.callVia(ctx, *via, f, r, packet, Wait{Limit: p.Timeouts.Route})
	})
}
