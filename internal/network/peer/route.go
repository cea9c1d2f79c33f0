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
	maxAsked     = 32                    // members that are asked whether they reach another one
	routeTries   = 4                     // ways to a member that one request tries
	linkPatience = 50 * time.Millisecond // how long a ping over a link in doubt has before others are asked
)

// A route is how requests reach a peer. It may be used concurrently.
type route struct {
	through atomic.Pointer[ring.Member] // the member that requests go through; nil: they go directly
	heard   atomic.Int64                // clock.Elapsed when an answer last came that way; 0: never
	left    task.Signal                 // through leads there no more

	mu       sync.Mutex
	checking bool          // guarded by mu; a goroutine looks after the link
	missed   time.Duration // guarded by mu; clock.Elapsed when a look for a way around the link began that found none; 0: the last found one
	refused  time.Time     // guarded by mu; when it was found out what a refusal means
	meaning  int           // guarded by mu; what that was
	asking   chan struct{} // guarded by mu; closed when that has been found out anew; nil: no goroutine is at it
}

// leave gives up the way through another member: followLink looks for another one.
func (t *route) leave(through *ring.Member) {
	if t.through.CompareAndSwap(through, nil) {
		t.left.Fire()
	}
}

// ErrHeard says that a member cannot be connected to but has a connection open.
var ErrHeard = errors.New("peercache: it refuses connections, but is there")

// errGoneThere says that the address of a member refuses the connections of
// another one, to which the member has none open.
var errGoneThere = errors.New("peercache: it refuses another member's connections, too")

// unreachedReply says why a forwarded request was not answered.
func unreachedReply(err error) mux.Reply {
	var remote *mux.RemoteError
	var call *mux.CallError
	u := protocol.Unreached{Kind: protocol.UnreachedSent, Text: err.Error()}
	switch {
	case errors.Is(err, ErrHeard):
		u.Kind = protocol.UnreachedHeard
	case IsGone(err):
		u.Kind = protocol.UnreachedGone
	case errors.As(err, &remote):
		u.Kind, u.Code = protocol.UnreachedRefused, uint8(remote.Code)
	case errors.As(err, &call) && !call.Sent:
		u.Kind = protocol.UnreachedUnsent
	}
	return mux.Reply{Code: protocol.ReplyUnreached, Body: protocol.EncodeUnreached(u)}
}

// errUnreached says that a member that was to forward a request did not reach
// the one it is for.
var errUnreached = errors.New("peercache: not reached through another member either")

// readUnreached is the error that unreachedReply was made of, as the sender of
// the request sees it.
func readUnreached(through ring.Member, reply *mux.Reply) error {
	u := protocol.ReadUnreached(reply.Body)
	err := fmt.Errorf("%w: %s says: %s", errUnreached, through, u.Text)
	switch u.Kind {
	case protocol.UnreachedUnsent:
		return &mux.CallError{Err: err}
	case protocol.UnreachedGone:
		return &mux.CallError{Err: fmt.Errorf("%w: %w", err, errGoneThere)}
	case protocol.UnreachedHeard:
		return &mux.CallError{Err: fmt.Errorf("%w: %w", err, ErrHeard)}
	case protocol.UnreachedRefused:
		return &mux.RemoteError{Code: wire.ErrorCode(u.Code), Text: u.Text}
	default:
		return &mux.CallError{Sent: true, Err: err}
	}
}

// whole is the body of a request in one piece.
func whole(req *mux.Request) []byte {
	if len(req.Tail) == 0 {
		return req.Body
	}
	return slices.Concat(req.Body, req.Tail)
}

// What is known of a member when its address refuses connections.
const (
	refusedGone    = iota // its process is not there
	refusedReached        // its route names a way to it, or it takes connections again
	refusedHeard          // it is there, or may be, and no member knows a way to it
)

// bulkPatience is p.Times.Silence, and silence, where something large is on its way, which holds up
// what comes after it on a slow link.
const bulkPatience = time.Second

// A linkWatch is a request that takes its time.
type linkWatch struct {
	p     *Pool
	m     ring.Member
	every time.Duration // between two checks

	mu    sync.Mutex
	timer *time.Timer // guarded by mu; nil after stop
}

func (w *linkWatch) check() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil {
		w.p.CheckLink(w.m)
		w.timer.Reset(w.every)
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
func (p *Pool) findThrough(ctx context.Context, m ring.Member, r *Peer) (through *ring.Member, gone bool) {
	ctx, cancel := p.Awake.WithTimeout(ctx, p.Times.Route)
	defer cancel()
	others := slices.DeleteFunc(p.Members(), func(o ring.Member) bool { return o.Incarnation == m.Incarnation })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	others = others[:min(len(others), maxAsked)]
	f := p.newForward(&mux.Request{Op: protocol.OpPing})
	answers := make(chan error, len(others))
	began, asked := time.Now(), 0
	var found atomic.Pointer[ring.Member]
	gone = true
	for _, o := range others {
		other, err := p.get(o.Incarnation, o.Addr)
		switch {
		case err != nil || other.Health.Silent.Load():
			continue
		case other.route.through.Load() != nil:
			gone = false // it may reach the member, but a way through two is found by the first of them
			continue
		}
		asked++
		if !p.Go(func(context.Context) {
			_, err := p.callThrough(ctx, o, f, r, nil, nil)
			if err == nil {
				found.CompareAndSwap(nil, &o)
			} else if context.Cause(ctx) == context.DeadlineExceeded && found.Load() == nil {
				p.Suspect(o)
			}
			if err != nil && other.Calls.refuses(ctx, began) {
				err = errGoneThere // so is that one
			}
			answers <- err
		}) {
			answers <- protocol.ErrClosed
		}
	}
	for range asked {
		err := <-answers
		if through := found.Load(); through != nil {
			return through, false
		}
		gone = gone && errors.Is(err, errGoneThere)
	}
	return nil, gone
}

// lookForRefused finds out what it means that the address of a member refuses
// connections. A process that is gone keeps no connection open, and no other
// member reaches it.
func (p *Pool) lookForRefused(ctx context.Context, m ring.Member, r *Peer) int {
	for {
		r.route.mu.Lock()
		switch {
		case r.route.through.Load() != nil || r.Calls.Live.Load() != nil:
			r.route.mu.Unlock()
			return refusedReached
		case !r.route.refused.Before(r.Calls.lastMade()) && time.Since(r.route.refused) < p.Times.Silence:
			defer r.route.mu.Unlock()
			return r.route.meaning
		case r.route.asking == nil:
			asking := make(chan struct{})
			if !p.Go(func(ctx context.Context) { p.askAboutRefused(ctx, m, r, asking) }) {
				r.route.mu.Unlock()
				return refusedHeard
			}
			r.route.asking = asking
		}
		asking := r.route.asking
		r.route.mu.Unlock()
		select {
		case <-asking:
		case <-ctx.Done():
			return refusedHeard
		}
	}
}

// askAboutRefused finds out what lookForRefused wants to know, and closes asking.
func (p *Pool) askAboutRefused(ctx context.Context, m ring.Member, r *Peer, asking chan struct{}) {
	began := time.Now()
	r.Calls.renew(began)
	r.Calls.want() // while the others are asked
	through, gone := p.look(ctx, m, r)
	meaning := refusedHeard
	own, cancel := p.Awake.WithTimeout(ctx, p.Times.Route)
	defer cancel()
	if gone && r.Calls.refuses(own, began) && !p.Inbound.hears(ctx, m.Incarnation) {
		meaning = refusedGone
	}
	if through != nil {
		p.setThrough(m, r, through)
	}
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	if through == nil {
		r.route.refused, r.route.meaning = time.Now(), meaning
	}
	r.route.asking = nil
	close(asking)
}

// setThrough sends what is for a member through another one, until it is reached
// directly again.
func (p *Pool) setThrough(m ring.Member, r *Peer, through *ring.Member) {
	r.route.mu.Lock()
	first := r.route.through.Swap(through) == nil
	p.followLocked(m, r)
	r.route.mu.Unlock()
	p.searches.Fire()
	if first {
		p.Log.Warn("a member is not reached directly", "peer", m.String(), "through", through.String())
	}
	// What is under way is asked again.
	r.Calls.drop()
	r.group.drop()
	if conn := r.Bulk.Live.Load(); conn == nil || conn.SinceHeard() >= p.Times.Silence {
		r.Bulk.drop()
	}
}

// watchLink has the link to a member checked while a request of some size takes
// longer than silence. The caller ends that with the function returned.
func (p *Pool) watchLink(m ring.Member, size int) (stop func()) {
	patience := p.Times.Silence
	if TravelsAsBulk(size) {
		patience = bulkPatience
	}
	return p.watchLinkFrom(m, patience, 0)
}

// watchLinkFrom is watchLink for a request that may take so long before the link is
// checked, and has taken some of that.
func (p *Pool) watchLinkFrom(m ring.Member, patience, taken time.Duration) (stop func()) {
	w := &linkWatch{p: p, m: m, every: min(patience, p.Times.Silence)}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(patience-taken, w.check)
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
	if r.Calls.Live.Load() != nil && r.route.through.Load() == nil && r.sinceHeard() < p.Times.Silence {
		return
	}
	p.FollowStuck(m, r)
}

// FollowStuck is CheckLink whatever came over the link just now.
func (p *Pool) FollowStuck(m ring.Member, r *Peer) {
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	p.followLocked(m, r)
}

// followLocked sees to it that a goroutine looks after the link to a member.
func (p *Pool) followLocked(m ring.Member, r *Peer) {
	if !r.route.checking {
		r.route.checking = p.Go(func(ctx context.Context) { p.followLink(ctx, m, r) })
	}
}

// followLink runs until a member answers directly or is in the view no more.
func (p *Pool) followLink(ctx context.Context, m ring.Member, r *Peer) {
	defer func() {
		r.route.mu.Lock()
		defer r.route.mu.Unlock()
		r.route.checking = false
		r.route.through.Store(nil)
		p.searches.Fire()
	}()
	for ctx.Err() == nil {
		if _, ok := p.View.Load().Find(m.Incarnation); !ok {
			return
		}
		asked := time.Now()
		answered := make(chan error, 1)
		ping, cancel := context.WithTimeout(ctx, pingTimeout)
		search, enough := context.WithCancel(ctx) // for other ways, until the ping is answered
		if !p.Go(func(context.Context) {
			_, err := p.callDirect(ping, r, mux.Request{Op: protocol.OpPing}, nil)
			if err == nil {
				enough()
			}
			answered <- err
		}) {
			cancel()
			enough()
			return
		}
		ended, err := p.waitError(ctx, answered, linkPatience)
		for waited := linkPatience; ; waited += p.Times.Silence {
			if through := r.route.through.Load(); through != nil && !p.leadsTo(search, *through, r) {
				r.route.leave(through)
			}
			switch {
			case ended && err == nil || r.route.through.Load() != nil:
			case errors.Is(err, syscall.ECONNREFUSED):
				p.lookForRefused(ctx, m, r)
			default:
				if through, _ := p.look(search, m, r); through != nil {
					if !ended { // it is there, and answers a member that has asked it later
						ended, err = p.waitError(ctx, answered, p.patienceWith(r)-waited)
					}
					conn := r.Calls.Live.Load()
					if err != nil || !ended && (conn == nil || r.sinceHeard() >= time.Since(asked)) {
						p.setThrough(m, r, through)
					}
				}
			}
			if ended || ctx.Err() != nil {
				break
			}
			ended, err = p.waitError(ctx, answered, p.Times.Silence)
		}
		cancel()
		enough()
		if ended && err == nil {
			if r.route.through.Load() != nil {
				p.Log.Debug("a member is reached directly again", "peer", m.String())
			}
			return
		}
		left, pause := r.route.left.Next(), p.Times.Route
		if r.route.through.Load() == nil {
			pause = p.Times.Silence
		}
		again := time.NewTimer(task.Jitter(pause))
		select {
		case <-again.C:
		case <-left:
		case <-ctx.Done():
		}
		again.Stop()
	}
}

// patienceWith is how long a ping over a link may stay unanswered that is not cut.
func (p *Pool) patienceWith(r *Peer) time.Duration {
	limit := p.Times.Silence
	if p.Inbound.sinceBulk(r.Incarnation) < p.Times.Silence {
		limit = bulkPatience // its answer lies behind something large
	}
	return max(limit, p.mostQuiet(r))
}

// leadsTo reports whether a member is reached through another one.
func (p *Pool) leadsTo(ctx context.Context, through ring.Member, r *Peer) bool {
	ctx, cancel := context.WithTimeout(ctx, p.Times.Route)
	defer cancel()
	_, err := p.callThrough(ctx, through, p.newForward(&mux.Request{Op: protocol.OpPing}), r, nil, nil)
	return err == nil
}

// waitError waits for an error, for some time in which this process is awake.
func (p *Pool) waitError(ctx context.Context, errs <-chan error, d time.Duration) (came bool, err error) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for a := p.Awake.Clock(min(clock.AwakeBeat, d)); d > 0; d -= a.Look() {
		timer.Reset(a.Beat)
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
func (p *Pool) sendThrough(r *Peer, through *ring.Member, packet []byte) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, p.Times.Timeout/2)
		defer cancel()
		p.callThrough(ctx, *through, p.newForward(&mux.Request{Op: protocol.OpPacket}), r, packet, nil)
	})
}
