package peer

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/local"
)

// A monitor drives the state machines of liveness.go. One goroutine ticks for all
// peers, and only while a call is waiting or a peer is being probed.
type monitor struct {
	// mu guards the fields below, and the monitored state of every Peer.
	mu      sync.Mutex
	active  map[*Peer]struct{} // peers with a waiting call or a probe
	timer   *time.Timer        // starts runMonitor one tick after a peer becomes active
	running bool               // whether the timer or runMonitor is running
}

// monitored is the part of a Peer that is guarded by monitor.mu.
type monitored struct {
	state        liveness
	waiters      map[*waiter]struct{}
	heardAt      time.Time // result of lastHeard at the previous tick
	cancelSearch func()    // cancels the running search for a relay, or is nil
}

// A waiter is a call that is registered with the monitor. Its mutable fields are
// guarded by monitor.mu.
type waiter struct {
	waitState
	p      *Pool
	r      *Peer
	link   *connector // carries the call
	start  time.Time
	cancel context.CancelCauseFunc
	err    error // why the monitor ended the call
}

// watch enforces wait for a call to r. The call must use the returned context and
// the waiter's onProgress, and must pass its error to the waiter's finish.
func (p *Pool) watch(ctx context.Context, r *Peer, link *connector, wait Wait) (context.Context, *waiter) {
	w := &waiter{Wait: wait, p: p, r: r, link: link, start: time.Now()}
	if wait.Silence != 0 || wait.Limit != 0 || wait.Obsolete != nil {
		ctx, w.cancel = context.WithCancelCause(ctx)
	}
	if link.live() == nil {
		w.OnStall = nil // Waiting for a dial does not count as a stall.
	}
	p.monitor.mu.Lock()
	defer p.monitor.mu.Unlock()
	r.waiters[w] = struct{}{}
	p.scheduleLocked(r)
	return ctx, w
}

func (w *waiter) onProgress(progress mux.Reply) {
	w.p.monitor.mu.Lock()
	switch {
	case progress.Code == protocol.ProgressBulk:
		w.link = &w.r.Bulk
		if w.Silence != 0 {
			w.Limit = bulkReplyLimit
			w.waited = 0
		}
	case w.Silence != 0:
		delete(w.r.waiters, w) // If the peer falls silent, the keepalive ends the call.
	}
	w.OnStall = nil
	w.p.monitor.mu.Unlock()
	if w.OnProgress != nil {
		w.OnProgress(progress)
	}
}

// finish unregisters the call and returns its error. If the monitor has ended the
// call, the error gives the reason.
func (w *waiter) finish(err error) error {
	if w.cancel != nil {
		w.cancel(nil)
	}
	w.p.monitor.mu.Lock()
	defer w.p.monitor.mu.Unlock()
	delete(w.r.waiters, w)
	w.p.scheduleLocked(w.r)
	if call, ok := errors.AsType[*mux.CallError](err); ok && w.err != nil {
		return &mux.CallError{Sent: call.Sent, Err: w.err}
	}
	return err
}

// scheduleLocked starts or stops the ticks for r as needed.
func (p *Pool) scheduleLocked(r *Peer) {
	m := &p.monitor
	if len(r.waiters) == 0 && r.state.probe == probeNone {
		delete(m.active, r)
		if len(m.active) == 0 && m.running && m.timer.Stop() {
			m.running = false
		}
		return
	}
	m.active[r] = struct{}{}
	if m.timer == nil {
		m.timer = time.AfterFunc(clock.LagInterval, func() { p.Go(p.runMonitor) })
	} else if !m.running {
		m.timer.Reset(clock.LagInterval)
	}
	m.running = true
}

// runMonitor ticks until no peer is active.
func (p *Pool) runMonitor(ctx context.Context) {
	var active []*Peer
	for c, ran := p.Lag.Clock(clock.LagInterval), clock.LagInterval; ctx.Err() == nil; ran = c.Wait(ctx) {
		p.monitor.mu.Lock()
		active = slices.AppendSeq(active[:0], maps.Keys(p.monitor.active))
		p.monitor.running = len(active) > 0
		p.monitor.mu.Unlock()
		if len(active) == 0 {
			return
		}
		// Cap a late tick, so that a ping can be answered before a call times out.
		ran = min(ran, 2*clock.LagInterval)
		for _, r := range active {
			p.update(r, func(_ *liveness, t *thresholds) { r.tickLocked(ran, t) })
		}
	}
}

// tickLocked advances the state of r and of the calls that wait for r.
func (r *Peer) tickLocked(ran time.Duration, t *thresholds) {
	heardAt := r.lastHeard()
	now := time.Now()
	heard := heardAt.After(r.heardAt)
	quiet := min(ran, now.Sub(heardAt))
	r.heardAt = heardAt
	r.state.advance(tick{ran: ran, quiet: quiet, heard: heard})
	for w := range r.waiters {
		age := now.Sub(w.start)
		w.err = w.advance(&r.state, tick{
			ran:          min(ran, age),
			quiet:        min(quiet, age),
			heard:        heard && heardAt.After(w.start),
			transferring: w.link.sinceProgress() < t.silence,
		}, t)
		if w.err != nil {
			w.cancel(w.err)
			delete(r.waiters, w)
		}
	}
}

// lastHeard returns when the peer's silence began. The peer's own requests do not
// count, because a link can fail in one direction. The exception is a request that
// arrives so slowly that replies are probably queued behind it.
func (r *Peer) lastHeard() (at time.Time) {
	if slow := r.slowRequestAt.Load(); slow != nil {
		at = *slow
	}
	return slices.MaxFunc([]time.Time{at, r.Calls.lastHeard(), r.Bulk.lastHeard()}, time.Time.Compare)
}

// update applies an event to the state of r, and carries out the resulting decisions.
func (p *Pool) update(r *Peer, event func(*liveness, *thresholds)) {
	t := p.thresholds(r)
	m, inView := p.View.Load().Find(r.Incarnation)

	p.monitor.mu.Lock()
	l := &r.state
	before := r.state
	event(l, &t)
	if !inView && len(r.waiters) == 0 {
		l.reset()
	}
	ping, search := l.decide(&t)
	if ping {
		p.Go(func(ctx context.Context) { p.ping(ctx, r) })
	}
	if r.cancelSearch != nil && (search || l.probe != probeLink) {
		r.cancelSearch()
	}
	if search {
		ctx, cancel := context.WithCancel(p.Ctx)
		r.cancelSearch = cancel
		p.Go(func(context.Context) { p.search(ctx, r) })
	}
	after := *l
	r.status.Store(uint32(l.status))
	r.relay.Store(l.relay)
	p.scheduleLocked(r)
	p.monitor.mu.Unlock()

	if after.status > before.status {
		r.limiter.rejectWaiters()
		if before.status == responsive {
			r.stats.stalls.Add(1)
		}
	}
	if before.relay == nil && after.relay != nil {
		p.Log.Warn("peer unreachable directly; using a relay", "peer", m.String(), "via", after.relay.String())
		r.switchToRelay(t.silence)
	}
	if after.relay != before.relay || after.probe < before.probe {
		p.routeChanged.Fire()
	}
}

func (p *Pool) thresholds(r *Peer) thresholds {
	return thresholds{
		silence: p.Timeouts.SilenceTimeout, route: p.Timeouts.Route, slowdown: p.Slowdown(),
		latency: time.Duration(r.stats.latency.Load()), hedgeDelay: r.stats.hedgeDelay(),
		calls: r.limiter.inFlight() + r.limiter.waiters.Load(),
	}
}

// ping pings r over the direct link. It needs no timeout of its own, because the
// dial and the connection's keepalive have timeouts.
func (p *Pool) ping(ctx context.Context, r *Peer) {
	_, err := p.send(ctx, r, &r.Calls, mux.Request{Op: protocol.OpPing}, nil)
	p.countResult(ctx, r, err)
	_, dialErr := r.Calls.state()
	p.update(r, func(l *liveness, t *thresholds) {
		if err == nil || IsPermanent(err) { // A rejection also shows that r is alive.
			l.pingAnswered()
		} else {
			l.pingFailed(dialErr != nil, t)
		}
	})
}

// search verifies the relay of r, and searches for a relay if r has no working relay.
func (p *Pool) search(ctx context.Context, r *Peer) {
	if relay := r.relay.Load(); relay != nil && p.pingVia(ctx, *relay, r) != nil {
		p.update(r, func(l *liveness, _ *thresholds) { l.relayFailed(relay) })
	}
	var found *ring.Member
	delay := p.Timeouts.SilenceTimeout * time.Duration(p.Slowdown())
	m, inView := p.View.Load().Find(r.Incarnation)
	switch _, dialErr := r.Calls.state(); {
	case !inView || r.relay.Load() != nil || ctx.Err() != nil:
	case !sockerr.IsRefused(dialErr):
		found, _ = p.searchRelay(ctx, m.Member, r, searchLimited)
	case p.diagnoseRefusal(ctx, m.Member, r) == refusedGone:
		delay = p.Timeouts.Failure // The member will have left the view by then.
	}
	p.update(r, func(l *liveness, _ *thresholds) { l.searchEnded(found, task.Jitter(delay)) })
}

// CheckLink starts a check of the link to m, for a caller that expects to need a
// relay soon. It does not block.
func (p *Pool) CheckLink(m ring.Member) {
	if r, err := p.peer(m); err == nil {
		p.update(r, func(l *liveness, _ *thresholds) { l.mark(responsive, probeLink) })
	}
}

// Suspected checks the link to the member with the given gossip name, unless data
// has recently arrived from the member.
func (p *Pool) Suspected(name string) {
	if incarnation, err := local.ParseIncarnation(name); err == nil {
		p.checkQuietLink(incarnation)
	}
}

func (p *Pool) checkQuietLink(incarnation uint64) {
	if m, ok := p.View.Load().Find(incarnation); ok {
		if conn := p.LiveConn(m.Member); conn == nil || conn.SinceLastRead() >= p.Timeouts.SilenceTimeout {
			p.CheckLink(m.Member)
		}
	}
}

// is reports whether r has the given status. r may be nil.
func (r *Peer) is(s status) bool { return r != nil && status(r.status.Load()) == s }

// IsSilent reports whether requests should avoid m until it answers a ping.
func (p *Pool) IsSilent(m ring.Member) bool { return p.Find(m.Incarnation).is(silent) }

// IsStalled reports whether reads from m should be hedged at once.
func (p *Pool) IsStalled(m ring.Member) bool {
	return p.Find(m.Incarnation).is(stalled) || p.IsSilent(m)
}

// Healthy reports whether m appears to be reachable, that is, whether its Rank is 0.
func (p *Pool) Healthy(m ring.Member) bool { return p.Rank(m) == 0 }

// Rank orders members by how likely they are to respond. It returns 0 if m appears
// to be reachable, 1 if m is silent, and 2 if the last dial to m failed.
func (p *Pool) Rank(m ring.Member) int {
	switch r, err := p.get(m.Incarnation, m.Addr); {
	case err != nil || (r.relay.Load() == nil && r.Calls.failing()):
		return 2
	case r.is(silent):
		return 1
	}
	return 0
}
