package peer

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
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
	// directPingGrace is how long a link check waits for a direct ping before
	// it searches for a relay.
	directPingGrace = 50 * time.Millisecond
)

// A route records whether requests reach a peer directly or through a relay. It
// is safe for concurrent use.
type route struct {
	via       atomic.Pointer[ring.Member] // current relay, or nil for the direct link
	heard     atomic.Int64                // Clock.Elapsed at the last relayed reply, or 0
	relayLost task.Signal                 // fired when the relay is dropped

	// mu guards the fields below.
	mu       sync.Mutex
	checking bool // checking reports whether a runLinkCheck goroutine is running.
	// searchFailedAt is the start time of the last relay search, as a
	// Clock.Elapsed value. It is 0 unless that search failed.
	searchFailedAt time.Duration
	verdictAt      time.Time // verdictAt is the time at which verdict was determined.
	verdict        int       // verdict is the cached result of diagnoseRefusal.
	// diagnosing is closed when the running refusal diagnosis finishes. It is
	// nil if no diagnosis is running.
	diagnosing chan struct{}
}

// dropRelay stops using the given relay if it is still the current one.
// runLinkCheck then searches for a replacement.
func (t *route) dropRelay(via *ring.Member) {
	if t.via.CompareAndSwap(via, nil) {
		t.relayLost.Fire()
	}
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
	case IsGone(err):
		u.Kind = protocol.UnreachableGone
	case errors.As(err, &remote):
		u.Kind, u.Code = protocol.UnreachableRejected, uint8(remote.Code)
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

// bulkLinkTimeout is the timeout for link checks during a large transfer. It is
// used instead of Timeouts.SilenceTimeout because, on a slow link, the transfer
// delays the traffic behind it.
const bulkLinkTimeout = time.Second

// A linkWatch periodically checks the link to a member while a slow request is
// in flight.
type linkWatch struct {
	p        *Pool
	m        ring.Member
	interval time.Duration // time between checks

	mu    sync.Mutex
	timer *time.Timer // guarded by mu; nil after stop
}

func (w *linkWatch) check() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil {
		w.p.CheckLink(w.m)
		w.timer.Reset(w.interval)
	}
}

func (w *linkWatch) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer.Stop()
	w.timer = nil
}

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
		case o.Same(m) || err != nil || other.Health.Unresponsive.Load():
		case other.route.via.Load() != nil:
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
// which m responds. It returns nil if all pings fail or Timeouts.Route passes.
// In that case, gone reports whether the contacted members agree that m's
// process has exited. Members that were already unresponsive are not consulted.
func (p *Pool) findRelay(
	ctx context.Context, m ring.Member, r *Peer, scope searchScope,
) (via *ring.Member, gone bool) {
	ctx, cancel := p.Lag.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	candidates, complete := p.relayCandidates(m, scope)
	f := p.newForward(&mux.Request{Op: protocol.OpPing})
	results := make(chan error, len(candidates))
	start := time.Now()
	var found atomic.Pointer[ring.Member]
	gone = complete
	for _, other := range candidates {
		o := other.member
		if !p.Go(func(context.Context) {
			_, err := p.callVia(ctx, o, f, r, nil, nil)
			if err == nil {
				found.CompareAndSwap(nil, &o)
			} else if context.Cause(ctx) == context.DeadlineExceeded && found.Load() == nil {
				p.Suspect(o)
			}
			if err != nil && other.peer.Calls.refusedSince(ctx, start) {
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
		case r.route.via.Load() != nil || r.Calls.Live.Load() != nil:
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
//  1. A firewall resets all connections between two groups of members, and only
//     one member still reaches both groups.
//  2. A primary's search misses that member. The primary concludes that a replica
//     in the other group has exited, and acknowledges a write without it.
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
		p.setRelay(m, r, via)
	}
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	if via == nil {
		r.route.verdictAt, r.route.verdict = time.Now(), verdict
	}
	r.route.diagnosing = nil
	close(done)
}

// setRelay routes traffic for m through the given relay until the direct link
// recovers.
func (p *Pool) setRelay(m ring.Member, r *Peer, via *ring.Member) {
	r.route.mu.Lock()
	first := r.route.via.Swap(via) == nil
	r.route.verdictAt = time.Time{}
	p.startLinkCheckLocked(m, r)
	r.route.mu.Unlock()
	p.searchDone.Fire()
	if first {
		p.Log.Warn("peer unreachable directly; using a relay", "peer", m.String(), "through", via.String())
	}
	// Fail the calls in flight on the direct link so that they are retried
	// through the relay.
	r.Calls.drop()
	r.group.drop()
	if conn := r.Bulk.Live.Load(); conn == nil || conn.SinceLastRead() >= p.Timeouts.SilenceTimeout {
		r.Bulk.drop()
	}
}

// watchLink monitors a request to m. Once the request has been in flight for
// longer than the silence timeout, watchLink periodically checks the link to m.
// The size argument is the request's size in bytes. The caller must call stop
// when the request finishes.
func (p *Pool) watchLink(m ring.Member, size int) (stop func()) {
	timeout := p.Timeouts.SilenceTimeout
	if IsBulk(size) {
		timeout = bulkLinkTimeout
	}
	return p.watchLinkAfter(m, timeout, 0)
}

// watchLinkAfter is like watchLink, but takes an explicit timeout and the time
// for which the request has already been in flight.
func (p *Pool) watchLinkAfter(m ring.Member, timeout, elapsed time.Duration) (stop func()) {
	w := &linkWatch{p: p, m: m, interval: min(timeout, p.Timeouts.SilenceTimeout)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(timeout-elapsed, w.check)
	return w.stop
}

// Suspected starts a link check for the member with the given gossip name.
func (p *Pool) Suspected(name string) {
	if incarnation, err := local.ParseIncarnation(name); err == nil {
		if m, ok := p.View.Load().Find(incarnation); ok {
			p.CheckLink(m.Member)
		}
	}
}

// CheckLink starts a background check of the direct link to m, unless data has
// recently arrived on it. While the link is down, the check searches for a
// relay and keeps retrying the link.
func (p *Pool) CheckLink(m ring.Member) {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return
	}
	if r.Calls.Live.Load() != nil && r.route.via.Load() == nil && r.sinceHeard() < p.Timeouts.SilenceTimeout {
		return
	}
	p.ForceCheckLink(m, r)
}

// ForceCheckLink is like CheckLink, but starts the check even if data has
// recently arrived on the link.
func (p *Pool) ForceCheckLink(m ring.Member, r *Peer) {
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	p.startLinkCheckLocked(m, r)
}

// startLinkCheckLocked starts runLinkCheck for m unless it is already running.
// r.route.mu must be held.
func (p *Pool) startLinkCheckLocked(m ring.Member, r *Peer) {
	if !r.route.checking {
		r.route.checking = p.Go(func(ctx context.Context) { p.runLinkCheck(ctx, m, r) })
	}
}

// runLinkCheck pings m over the direct link until m responds or leaves the
// view. While the pings fail, it maintains a relay for m.
func (p *Pool) runLinkCheck(ctx context.Context, m ring.Member, r *Peer) {
	defer func() {
		r.route.mu.Lock()
		defer r.route.mu.Unlock()
		r.route.checking = false
		r.route.via.Store(nil)
		p.searchDone.Fire()
	}()
	for round := 0; ctx.Err() == nil; round++ {
		if _, ok := p.View.Load().Find(m.Incarnation); !ok {
			return
		}
		sent := time.Now()
		pingResult := make(chan error, 1)
		// The link of an overloaded process is more likely slow than down, and a
		// relay would add to the load.
		slowdown := time.Duration(p.Slowdown())
		ping, cancel := p.Lag.WithTimeout(ctx, pingTimeout*slowdown)
		// The relay search is canceled as soon as the direct ping succeeds.
		search, stopSearch := context.WithCancel(ctx)
		if !p.Go(func(context.Context) {
			_, err := p.callDirect(ping, r, mux.Request{Op: protocol.OpPing}, nil)
			if err == nil {
				stopSearch()
			}
			pingResult <- err
		}) {
			cancel()
			stopSearch()
			return
		}
		ended, err := p.waitError(ctx, pingResult, directPingGrace*slowdown)
		gone := false
		for waited := directPingGrace * slowdown; ; waited += p.Timeouts.SilenceTimeout {
			if via := r.route.via.Load(); via != nil && !p.reachableVia(search, *via, r) {
				r.route.dropRelay(via)
			}
			switch {
			case ended && err == nil || r.route.via.Load() != nil:
			case errors.Is(err, syscall.ECONNREFUSED):
				gone = p.diagnoseRefusal(ctx, m, r) == refusedGone
			default:
				if via, _ := p.searchRelay(search, m, r, searchLimited); via != nil {
					// m responded through the relay. Before switching to the relay,
					// wait for the earlier direct ping until its timeout expires.
					if !ended {
						ended, err = p.waitError(ctx, pingResult, p.linkTimeout(r)*slowdown-waited)
					}
					// A single reset does not show that the link is down, because
					// the redial may be succeeding.
					broken := err != nil && context.Cause(ping) != context.DeadlineExceeded
					if (!ended || err != nil) && p.isSilent(r, sent) || broken && (round > 0 || r.Calls.failing()) {
						p.setRelay(m, r, via)
					}
				}
			}
			if ended || ctx.Err() != nil {
				break
			}
			ended, err = p.waitError(ctx, pingResult, p.Timeouts.SilenceTimeout*slowdown)
		}
		cancel()
		stopSearch()
		if ended && err == nil {
			if r.route.via.Load() != nil {
				p.Log.Debug("direct link to peer restored", "peer", m.String())
			}
			return
		}
		relayLost, backoff := r.route.relayLost.Next(), p.Timeouts.Route
		if gone {
			backoff = p.Timeouts.Failure // m will be removed from the view by then.
		} else if r.route.via.Load() == nil {
			backoff = p.Timeouts.SilenceTimeout
		}
		retry := time.NewTimer(task.Jitter(backoff))
		select {
		case <-retry.C:
		case <-relayLost:
		case <-ctx.Done():
		}
		retry.Stop()
	}
}

// isSilent reports whether the direct link to r has had no activity since a
// ping was sent at the given time, or for at least pingTimeout (linkTimeout if
// there is no connection). A dial takes several round trips, so each step of a
// dial counts as activity.
func (p *Pool) isSilent(r *Peer, sent time.Time) bool {
	if r.Calls.Live.Load() == nil {
		return r.Calls.sinceProgress() >= min(time.Since(sent), p.linkTimeout(r))
	}
	return r.sinceHeard() >= min(time.Since(sent), pingTimeout)
}

// linkTimeout returns how long a direct ping to r may take before the link is
// considered down.
func (p *Pool) linkTimeout(r *Peer) time.Duration {
	limit := p.Timeouts.SilenceTimeout
	if p.Inbound.sinceBulk(r.Incarnation) < p.Timeouts.SilenceTimeout {
		limit = bulkLinkTimeout // the reply may be queued behind a large transfer
	}
	return max(limit, p.silenceTimeout(r))
}

// reachableVia reports whether r responds to a ping sent through the given
// relay.
func (p *Pool) reachableVia(ctx context.Context, via ring.Member, r *Peer) bool {
	ctx, cancel := context.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	_, err := p.callVia(ctx, via, p.newForward(&mux.Request{Op: protocol.OpPing}), r, nil, nil)
	return err == nil
}

// waitError waits to receive a value from errs and reports whether it received
// one. It gives up after d, not counting this process's scheduler lag.
func (p *Pool) waitError(ctx context.Context, errs <-chan error, d time.Duration) (received bool, err error) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for a := p.Lag.Clock(min(clock.LagInterval, d)); d > 0; d -= a.Tick() {
		timer.Reset(a.Interval)
		select {
		case err := <-errs:
			return true, err
		case <-timer.C:
		case <-ctx.Done():
			return false, nil
		}
	}
	select { // The result may have arrived while this goroutine was not scheduled.
	case err := <-errs:
		return true, err
	default:
		return false, nil
	}
}

// sendVia sends a gossip packet to r through the given relay. Delivery is
// asynchronous and best effort.
func (p *Pool) sendVia(r *Peer, via *ring.Member, packet []byte) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, p.Timeouts.Failure/2)
		defer cancel()
		p.callVia(ctx, *via, p.newForward(&mux.Request{Op: protocol.OpPacket}), r, packet, nil)
	})
}
