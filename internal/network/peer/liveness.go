package peer

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	// silencePerCall is added to a peer's silence timeout for each outstanding
	// request. maxExtraSilence caps the total added. Waiting longer is
	// pointless, because the failure detector will have determined by then
	// whether the peer is alive.
	silencePerCall  = time.Millisecond
	maxExtraSilence = 2 * time.Second

	// minQuiet is how long the liveness monitor must observe silence before a
	// peer can be considered stalled.
	minQuiet = 2 * clock.LagInterval
)

// A livenessMonitor detects that a peer has gone silent while callers are
// waiting for its responses. It does not count this process's own scheduler lag
// as silence, which prevents this false positive:
//
//  1. Thousands of callers send requests at once.
//  2. The responses sit in the socket buffer, because the connection's reader
//     goroutine is competing with the callers for CPU time.
//  3. The callers' timers expire, although the peer responded promptly.
//
// Any frame from the peer counts as activity, not only the awaited response.
// The monitor pings a peer that has been quiet for a while. The zero value is
// ready to use.
type livenessMonitor struct {
	// quiet is how long the peer has been observed to be silent, in
	// nanoseconds. It is 0 if no Watch is active or the peer has just sent
	// data.
	quiet atomic.Int64
	// quietSignal fires on every tick of the monitor once the peer has been
	// silent for minQuiet.
	quietSignal task.Signal

	mu      sync.Mutex
	watches map[*Watch]struct{} // guarded by mu
	running bool                // whether runMonitor is running; guarded by mu
}

// A Watch is a caller's subscription to a peer's liveness monitor.
type Watch struct {
	monitor   *livenessMonitor
	onTimeout func(*Watch) // called at most once, when the peer times out
}

// Watch calls onTimeout if m stays silent for longer than its silence timeout,
// unless the watch is stopped first. onTimeout must not block.
func (p *Pool) Watch(m ring.Member, onTimeout func(*Watch)) *Watch {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		// The caller's request will fail with this same error, so there is
		// nothing to monitor. Return a Watch that never fires.
		return &Watch{monitor: new(livenessMonitor), onTimeout: onTimeout}
	}
	v := &r.monitor
	w := &Watch{monitor: v, onTimeout: onTimeout}
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.watches == nil {
		v.watches = make(map[*Watch]struct{})
	}
	v.watches[w] = struct{}{}
	if !v.running {
		v.running = p.Go(func(ctx context.Context) { p.runMonitor(ctx, r) })
	}
	return w
}

// Stop cancels the watch. It does nothing if w is nil.
func (w *Watch) Stop() {
	if w == nil {
		return
	}
	w.monitor.mu.Lock()
	defer w.monitor.mu.Unlock()
	delete(w.monitor.watches, w)
}

// activity is a snapshot of when data was last received from a peer. Any
// difference between two snapshots shows that the peer is alive.
type activity struct {
	conn      *mux.Conn // calls connection, or nil if not connected
	at        time.Time // last read or dial progress on the calls connection
	bulkAt    time.Time // last read or dial progress on the bulk connection
	relayedAt int64     // time of the last relayed reply (route.heard)
}

// lastActivity returns a snapshot of the peer's latest activity. Each round
// trip of a dial counts as activity.
func (r *Peer) lastActivity() activity {
	s := activity{conn: r.Calls.Live.Load(), relayedAt: r.route.heard.Load()}
	if s.conn != nil {
		s.at = s.conn.LastRead()
	} else {
		s.at = r.Calls.lastProgress()
	}
	if bulk := r.Bulk.Live.Load(); bulk != nil {
		s.bulkAt = bulk.LastRead()
	} else {
		s.bulkAt = r.Bulk.lastProgress()
	}
	return s
}

// runMonitor runs the liveness monitor for r until no watches remain.
func (p *Pool) runMonitor(ctx context.Context, r *Peer) {
	v := &r.monitor
	last, a := r.lastActivity(), p.Lag.Clock(clock.LagInterval)
	pinged := false // whether a keepalive was sent during this silence
	for {
		quiet := time.Duration(v.quiet.Load()) + a.Wait(ctx)
		if s := r.lastActivity(); s != last {
			last, quiet, pinged = s, 0, false
		}
		timeout := p.silenceTimeout(r)
		if !pinged && quiet >= timeout/3 {
			pinged = true
			p.sendKeepalive(r)
		}
		timedOut := quiet >= timeout
		if timedOut {
			p.Suspect(ring.Member{Incarnation: r.Incarnation, Addr: r.addr})
			quiet, pinged = 0, false
		}
		v.quiet.Store(int64(quiet))
		if !v.notify(timedOut, ctx.Err() != nil) {
			return
		}
	}
}

// silenceTimeout returns how long r may stay silent before it is considered
// unresponsive. The timeout grows with the number of outstanding requests,
// because a burst delays the first response on both nodes.
func (p *Pool) silenceTimeout(r *Peer) time.Duration {
	_, stallTimeout := r.Health.Timeouts()
	r.monitor.mu.Lock()
	waiting := len(r.monitor.watches) // includes callers that have not yet sent a request
	r.monitor.mu.Unlock()
	outstanding := time.Duration(max(r.Limiter.InFlight()+r.Limiter.waiters.Load(), int64(waiting)))
	return max(p.Timeouts.SilenceTimeout, stallTimeout) + min(outstanding*silencePerCall, maxExtraSilence)
}

// notify fires quietSignal if the peer has been quiet for minQuiet. If timedOut
// is true, it also removes all watches and runs their callbacks. It reports
// whether the monitor should keep running.
func (v *livenessMonitor) notify(timedOut, closed bool) bool {
	if v.quiet.Load() >= int64(minQuiet) {
		v.quietSignal.Fire()
	}
	v.mu.Lock()
	var expired []*Watch
	if timedOut {
		for w := range v.watches {
			expired = append(expired, w)
		}
		clear(v.watches)
	}
	v.running = len(v.watches) > 0 && !closed
	running := v.running
	if !running {
		v.quiet.Store(0)
	}
	v.mu.Unlock()
	for _, w := range expired {
		w.onTimeout(w)
	}
	return running
}

// sendKeepalive pings r in the background. A peer responds to pings
// immediately, even when it is busy.
func (p *Pool) sendKeepalive(r *Peer) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, pingTimeout)
		defer cancel()
		p.Call(ctx, ring.Member{Incarnation: r.Incarnation, Addr: r.addr}, mux.Request{Op: protocol.OpPing}, nil)
	})
}
