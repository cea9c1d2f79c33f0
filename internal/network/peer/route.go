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
	maxRelayCandidates = 32                    // members that are asked whether they reach another one
	maxRouteAttempts   = 4                     // ways to a member that one request tries
	directPingGrace    = 50 * time.Millisecond // how long a ping over a link in doubt has before others are asked
)

// A route is how requests reach a peer. It may be used concurrently.
type route struct {
	via       atomic.Pointer[ring.Member] // the member that requests go through; nil: they go directly
	heard     atomic.Int64                // clock.Elapsed when an answer last came that way; 0: never
	relayLost task.Signal                 // through leads there no more

	mu             sync.Mutex
	checking       bool          // guarded by mu; a goroutine looks after the link
	searchFailedAt time.Duration // guarded by mu; clock.Elapsed when a look for a way around the link began that found none; 0: the last found one
	verdictAt      time.Time     // guarded by mu; when it was found out what a refusal means
	verdict        int           // guarded by mu; what that was
	diagnosing     chan struct{} // guarded by mu; closed when that has been found out anew; nil: no goroutine is at it
}

// leave gives up the way through another member: followLink looks for another one.
func (t *route) dropRelay(via *ring.Member) {
	if t.via.CompareAndSwap(via, nil) {
		t.relayLost.Fire()
	}
}

// ErrHeard says that a member cannot be connected to but has a connection open.
var ErrRefusedButAlive = errors.New("peercache: it refuses connections, but is there")

// errGoneThere says that the address of a member refuses the connections of
// another one, to which the member has none open.
var errRelayRefused = errors.New("peercache: it refuses another member's connections, too")

// unreachedReply says why a forwarded request was not answered.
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

// errUnreached says that a member that was to forward a request did not reach
// the one it is for.
var errRelayFailed = errors.New("peercache: not reached through another member either")

// readUnreached is the error that unreachedReply was made of, as the sender of
// the request sees it.
func readUnreached(via ring.Member, reply *mux.Reply) error {
	u := protocol.ReadUnreachable(reply.Body)
	err := fmt.Errorf("%w: %s says: %s", errRelayFailed, via, u.Text)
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

// whole is the body of a request in one piece.
func fullBody(req *mux.Request) []byte {
	if len(req.Tail) == 0 {
		return req.Body
	}
	return slices.Concat(req.Body, req.Tail)
}

// What is known of a member when its address refuses connections.
const (
	refusedGone       = iota // its process is not there
	refusedReachable         // its route names a way to it, or it takes connections again
	refusedMaybeAlive        // it is there, or may be, and no member knows a way to it
)

// bulkPatience is p.Times.Silence, and silence, where something large is on its way, which holds up
// what comes after it on a slow link.
const bulkLinkTimeout = time.Second

// A linkWatch is a request that takes its time.
type linkWatch struct {
	p        *Pool
	m        ring.Member
	interval time.Duration // between two checks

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

// findThrough asks the other members whether they reach one. It returns the first
// that does, or nil when all have said no or Times.Route is over. gone says then
// that as far as the others know the member's process is not there; those that were
// silent before have no say.
func (p *Pool) findRelay(ctx context.Context, m ring.Member, r *Peer) (via *ring.Member, gone bool) {
	ctx, cancel := p.Awake.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	others := slices.DeleteFunc(p.Members(), func(o ring.Member) bool { return o.Incarnation == m.Incarnation })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	others = others[:min(len(others), maxRelayCandidates)]
	f := p.newForward(&mux.Request{Op: protocol.OpPing})
	results := make(chan error, len(others))
	start, pending := time.Now(), 0
	var found atomic.Pointer[ring.Member]
	gone = true
	for _, o := range others {
		other, err := p.get(o.Incarnation, o.Addr)
		switch {
		case err != nil || other.Health.Unresponsive.Load():
			continue
		case other.route.via.Load() != nil:
			gone = false // it may reach the member, but a way through two is found by the first of them
			continue
		}
		pending++
		if !p.Go(func(context.Context) {
			_, err := p.callVia(ctx, o, f, r, nil, nil)
			if err == nil {
				found.CompareAndSwap(nil, &o)
			} else if context.Cause(ctx) == context.DeadlineExceeded && found.Load() == nil {
				p.Suspect(o)
			}
			if err != nil && other.Calls.refusedSince(ctx, start) {
				err = errRelayRefused // so is that one
			}
			results <- err
		}) {
			results <- protocol.ErrClosed
		}
	}
	for range pending {
		err := <-results
		if via := found.Load(); via != nil {
			return via, false
		}
		gone = gone && errors.Is(err, errRelayRefused)
	}
	return nil, gone
}

// lookForRefused finds out what it means that the address of a member refuses
// connections. A process that is gone keeps no connection open, and no other
// member reaches it.
func (p *Pool) diagnoseRefusal(ctx context.Context, m ring.Member, r *Peer) int {
	for {
		r.route.mu.Lock()
		switch {
		case r.route.via.Load() != nil || r.Calls.Live.Load() != nil:
			r.route.mu.Unlock()
			return refusedReachable
		case !r.route.verdictAt.Before(r.Calls.lastConnected()) && time.Since(r.route.verdictAt) < p.Timeouts.SilenceTimeout:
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

// askAboutRefused finds out what lookForRefused wants to know, and closes asking.
func (p *Pool) runRefusalDiagnosis(ctx context.Context, m ring.Member, r *Peer, done chan struct{}) {
	start := time.Now()
	r.Calls.resetBackoff(start)
	r.Calls.connectAsync() // while the others are asked
	via, gone := p.searchRelay(ctx, m, r)
	verdict := refusedMaybeAlive
	dialCtx, cancel := p.Awake.WithTimeout(ctx, p.Timeouts.Route)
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

// setThrough sends what is for a member through another one, until it is reached
// directly again.
func (p *Pool) setRelay(m ring.Member, r *Peer, via *ring.Member) {
	r.route.mu.Lock()
	first := r.route.via.Swap(via) == nil
	p.startLinkCheckLocked(m, r)
	r.route.mu.Unlock()
	p.searchDone.Fire()
	if first {
		p.Log.Warn("a member is not reached directly", "peer", m.String(), "through", via.String())
	}
	// What is under way is asked again.
	r.Calls.drop()
	r.group.drop()
	if conn := r.Bulk.Live.Load(); conn == nil || conn.SinceLastRead() >= p.Timeouts.SilenceTimeout {
		r.Bulk.drop()
	}
}

// watchLink has the link to a member checked while a request of some size takes
// longer than silence. The caller ends that with the function returned.
func (p *Pool) watchLink(m ring.Member, size int) (stop func()) {
	timeout := p.Timeouts.SilenceTimeout
	if IsBulk(size) {
		timeout = bulkLinkTimeout
	}
	return p.watchLinkAfter(m, timeout, 0)
}

// watchLinkFrom is watchLink for a request that may take so long before the link is
// checked, and has taken some of that.
func (p *Pool) watchLinkAfter(m ring.Member, timeout, elapsed time.Duration) (stop func()) {
	w := &linkWatch{p: p, m: m, interval: min(timeout, p.Timeouts.SilenceTimeout)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(timeout-elapsed, w.check)
	return w.stop
}

// Suspected starts a check of the link to the member with the given name in gossip.
func (p *Pool) Suspected(name string) {
	if incarnation, err := local.ParseIncarnation(name); err == nil {
		if m, ok := p.View.Load().Find(incarnation); ok {
			p.CheckLink(m.Member)
		}
	}
}

// CheckLink finds out in the background whether the link to a member is cut,
// unless something came over it just now. While it is, another member through
// which the member is reached is looked for, and the link is tried again.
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

// FollowStuck is CheckLink whatever came over the link just now.
func (p *Pool) ForceCheckLink(m ring.Member, r *Peer) {
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	p.startLinkCheckLocked(m, r)
}

// followLocked sees to it that a goroutine looks after the link to a member.
func (p *Pool) startLinkCheckLocked(m ring.Member, r *Peer) {
	if !r.route.checking {
		r.route.checking = p.Go(func(ctx context.Context) { p.runLinkCheck(ctx, m, r) })
	}
}

// followLink runs until a member answers directly or is in the view no more.
func (p *Pool) runLinkCheck(ctx context.Context, m ring.Member, r *Peer) {
	defer func() {
		r.route.mu.Lock()
		defer r.route.mu.Unlock()
		r.route.checking = false
		r.route.via.Store(nil)
		p.searchDone.Fire()
	}()
	for ctx.Err() == nil {
		if _, ok := p.View.Load().Find(m.Incarnation); !ok {
			return
		}
		sent := time.Now()
		pingResult := make(chan error, 1)
		ping, cancel := context.WithTimeout(ctx, pingTimeout)
		search, stopSearch := context.WithCancel(ctx) // for other ways, until the ping is answered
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
		ended, err := p.waitError(ctx, pingResult, directPingGrace)
		for waited := directPingGrace; ; waited += p.Timeouts.SilenceTimeout {
			if via := r.route.via.Load(); via != nil && !p.reachableVia(search, *via, r) {
				r.route.dropRelay(via)
			}
			switch {
			case ended && err == nil || r.route.via.Load() != nil:
			case errors.Is(err, syscall.ECONNREFUSED):
				p.diagnoseRefusal(ctx, m, r)
			default:
				if via, _ := p.searchRelay(search, m, r); via != nil {
					if !ended { // it is there, and answers a member that has asked it later
						ended, err = p.waitError(ctx, pingResult, p.linkTimeout(r)-waited)
					}
					conn := r.Calls.Live.Load()
					if err != nil || !ended && (conn == nil || r.sinceHeard() >= time.Since(sent)) {
						p.setRelay(m, r, via)
					}
				}
			}
			if ended || ctx.Err() != nil {
				break
			}
			ended, err = p.waitError(ctx, pingResult, p.Timeouts.SilenceTimeout)
		}
		cancel()
		stopSearch()
		if ended && err == nil {
			if r.route.via.Load() != nil {
				p.Log.Debug("a member is reached directly again", "peer", m.String())
			}
			return
		}
		relayLost, backoff := r.route.relayLost.Next(), p.Timeouts.Route
		if r.route.via.Load() == nil {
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

// patienceWith is how long a ping over a link may stay unanswered that is not cut.
func (p *Pool) linkTimeout(r *Peer) time.Duration {
	limit := p.Timeouts.SilenceTimeout
	if p.Inbound.sinceBulk(r.Incarnation) < p.Timeouts.SilenceTimeout {
		limit = bulkLinkTimeout // its answer lies behind something large
	}
	return max(limit, p.silenceTimeout(r))
}

// leadsTo reports whether a member is reached through another one.
func (p *Pool) reachableVia(ctx context.Context, via ring.Member, r *Peer) bool {
	ctx, cancel := context.WithTimeout(ctx, p.Timeouts.Route)
	defer cancel()
	_, err := p.callVia(ctx, via, p.newForward(&mux.Request{Op: protocol.OpPing}), r, nil, nil)
	return err == nil
}

// waitError waits for an error, for some time in which this process is awake.
func (p *Pool) waitError(ctx context.Context, errs <-chan error, d time.Duration) (received bool, err error) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for a := p.Awake.Clock(min(clock.LagInterval, d)); d > 0; d -= a.Tick() {
		timer.Reset(a.Interval)
		select {
		case err := <-errs:
			return true, err
		case <-timer.C:
		case <-ctx.Done():
			return false, nil
		}
	}
	select { // it may have come while this process was late
	case err := <-errs:
		return true, err
	default:
		return false, nil
	}
}

// sendThrough sends a packet of gossip through another member, as well as it can.
func (p *Pool) sendVia(r *Peer, via *ring.Member, packet []byte) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, p.Timeouts.Failure/2)
		defer cancel()
		p.callVia(ctx, *via, p.newForward(&mux.Request{Op: protocol.OpPacket}), r, packet, nil)
	})
}
