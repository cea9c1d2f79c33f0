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
	// silencePerCall is how much longer it may be silent for each request that
	// it owes, and mostSilence how much longer at most: by then the heartbeats
	// have found out whether it lives.
	silencePerCall  = time.Millisecond
	maxExtraSilence = 2 * time.Second

	// leastQuiet is how long a vigil must have heard nothing before a peer may
	// count as stuck.
	minQuiet = 2 * clock.LagInterval
)

// A vigil watches over a peer while a caller waits for an answer of it. A peer is silent when this
// process heard nothing from it although it would have. Time in which this process itself was late
// does not count:
//
//  1. Thousands of callers ask at once. 2. The answers wait in the socket, as
//     the reader of the connection waits for its turn among the callers. 3. The
//     timers of the callers run out.
//
// A peer need not have answered the request that is waited for: any frame is a
// sign of life. One that has nothing to say for a while is asked for a sign.
// The zero vigil is ready.
type livenessMonitor struct {
	quiet       atomic.Int64 // for how long nothing was heard, nanoseconds; 0: no caller watches, or just now
	quietSignal task.Signal  // fired at each look at which that is leastQuiet or more

	mu      sync.Mutex
	watches map[*Watch]struct{} // guarded by mu
	running bool                // guarded by mu: a goroutine keeps it
}

// A Watch is one caller's part in a vigil.
type Watch struct {
	monitor   *livenessMonitor
	onTimeout func(*Watch) // is called once, when the peer is silent
}

// Watch calls silent when a member says nothing for too long, unless the watch
// is stopped before. silent must not block.
func (p *Pool) Watch(m ring.Member, onTimeout func(*Watch)) *Watch {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return &Watch{monitor: new(livenessMonitor), onTimeout: onTimeout} // the request fails for the same reason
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

// Stop ends the watch, if there is one: the peer has said something to the
// caller, or need not.
func (w *Watch) Stop() {
	if w == nil {
		return
	}
	w.monitor.mu.Lock()
	defer w.monitor.mu.Unlock()
	delete(w.monitor.watches, w)
}

// A sign is the last that was heard of a peer.
type activity struct {
	conn      *mux.Conn // for calls; nil: there is none, at is of the last attempt to make one
	at        time.Time
	bulkAt    time.Time // when something last came over its connection for bulk, or in the attempt to make it
	relayedAt int64     // when an answer of it came through another member, by route.heard
}

// lastSign returns the last sign of life. To connect takes several round
// trips, each of which is one.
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

// keepVigil keeps the vigil over a peer for as long as a caller watches.
func (p *Pool) runMonitor(ctx context.Context, r *Peer) {
	v := &r.monitor
	last, a := r.lastActivity(), p.Awake.Clock(clock.LagInterval)
	pinged := false // for a sign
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

// mostQuiet is how long the peer may say nothing. The more requests it was sent
// at once, the more there is to do on both sides before the first answer is read.
func (p *Pool) silenceTimeout(r *Peer) time.Duration {
	_, stallTimeout := r.Health.Timeouts()
	r.monitor.mu.Lock()
	waiting := len(r.monitor.watches) // some of which have yet to send their requests
	r.monitor.mu.Unlock()
	outstanding := time.Duration(max(r.Limiter.InFlight()+r.Limiter.waiters.Load(), int64(waiting)))
	return max(p.Timeouts.SilenceTimeout, stallTimeout) + min(outstanding*silencePerCall, maxExtraSilence)
}

// look tells the callers that watch when the peer is silent, and reports whether the vigil goes on.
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

// askForSign sends a request that a peer answers at once, whatever else it has
// to do.
func (p *Pool) sendKeepalive(r *Peer) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, pingTimeout)
		defer cancel()
		p.Call(ctx, ring.Member{Incarnation: r.Incarnation, Addr: r.addr}, mux.Request{Op: protocol.OpPing}, nil)
	})
}
