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
	silencePerCall = time.Millisecond
	mostSilence    = 2 * time.Second

	// leastQuiet is how long a vigil must have heard nothing before a peer may
	// count as stuck.
	leastQuiet = 2 * clock.AwakeBeat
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
type vigil struct {
	quiet  atomic.Int64 // for how long nothing was heard, nanoseconds; 0: no caller watches, or just now
	hushed task.Signal  // fired at each look at which that is leastQuiet or more

	mu      sync.Mutex
	watches map[*Watch]struct{} // guarded by mu
	kept    bool                // guarded by mu: a goroutine keeps it
}

// A Watch is one caller's part in a vigil.
type Watch struct {
	of     *vigil
	silent func(*Watch) // is called once, when the peer is silent
}

// Watch calls silent when a member says nothing for too long, unless the watch
// is stopped before. silent must not block.
func (p *Pool) Watch(m ring.Member, silent func(*Watch)) *Watch {
	r, err := p.get(m.Incarnation, m.Addr)
	if err != nil {
		return &Watch{of: new(vigil), silent: silent} // the request fails for the same reason
	}
	v := &r.vigil
	w := &Watch{of: v, silent: silent}
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.watches == nil {
		v.watches = make(map[*Watch]struct{})
	}
	v.watches[w] = struct{}{}
	if !v.kept {
		v.kept = p.Go(func(ctx context.Context) { p.keepVigil(ctx, r) })
	}
	return w
}

// Stop ends the watch, if there is one: the peer has said something to the
// caller, or need not.
func (w *Watch) Stop() {
	if w == nil {
		return
	}
	w.of.mu.Lock()
	defer w.of.mu.Unlock()
	delete(w.of.watches, w)
}

// A sign is the last that was heard of a peer.
type sign struct {
	conn    *mux.Conn // for calls; nil: there is none, at is of the last attempt to make one
	at      time.Time
	moved   time.Time // when something last came over its connection for bulk, or in the attempt to make it
	through int64     // when an answer of it came through another member, by route.heard
}

// lastSign returns the last sign of life. To connect takes several round
// trips, each of which is one.
func (r *Peer) lastSign() sign {
	s := sign{conn: r.Calls.Live.Load(), through: r.route.heard.Load()}
	if s.conn != nil {
		s.at = s.conn.LastHeard()
	} else {
		s.at = r.Calls.lastStep()
	}
	if bulk := r.Bulk.Live.Load(); bulk != nil {
		s.moved = bulk.LastHeard()
	} else {
		s.moved = r.Bulk.lastStep()
	}
	return s
}

// keepVigil keeps the vigil over a peer for as long as a caller watches.
func (p *Pool) keepVigil(ctx context.Context, r *Peer) {
	v := &r.vigil
	last, a := r.lastSign(), p.Awake.Clock(clock.AwakeBeat)
	asked := false // for a sign
	for {
		quiet := time.Duration(v.quiet.Load()) + a.Wait(ctx)
		if s := r.lastSign(); s != last {
			last, quiet, asked = s, 0, false
		}
		bound := p.mostQuiet(r)
		if !asked && quiet >= bound/3 {
			asked = true
			p.askForSign(r)
		}
		over := quiet >= bound
		if over {
			p.Suspect(ring.Member{Incarnation: r.Incarnation, Addr: r.addr})
			quiet, asked = 0, false
		}
		v.quiet.Store(int64(quiet))
		if !v.look(over, ctx.Err() != nil) {
			return
		}
	}
}

// mostQuiet is how long the peer may say nothing. The more requests it was sent
// at once, the more there is to do on both sides before the first answer is read.
func (p *Pool) mostQuiet(r *Peer) time.Duration {
	_, stuck := r.Health.Bounds()
	r.vigil.mu.Lock()
	waiting := len(r.vigil.watches) // some of which have yet to send their requests
	r.vigil.mu.Unlock()
	owed := time.Duration(max(r.Gate.Inside()+r.Gate.wait.Load(), int64(waiting)))
	return max(p.Times.Silence, stuck) + min(owed*silencePerCall, mostSilence)
}

// look tells the callers that watch when the peer is silent, and reports whether the vigil goes on.
func (v *vigil) look(silent, closed bool) bool {
	if v.quiet.Load() >= int64(leastQuiet) {
		v.hushed.Fire()
	}
	v.mu.Lock()
	var struck []*Watch
	if silent {
		for w := range v.watches {
			struck = append(struck, w)
		}
		clear(v.watches)
	}
	v.kept = len(v.watches) > 0 && !closed
	kept := v.kept
	if !kept {
		v.quiet.Store(0)
	}
	v.mu.Unlock()
	for _, w := range struck {
		w.silent(w)
	}
	return kept
}

// askForSign sends a request that a peer answers at once, whatever else it has
// to do.
func (p *Pool) askForSign(r *Peer) {
	p.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, pingTimeout)
		defer cancel()
		p.Call(ctx, ring.Member{Incarnation: r.Incarnation, Addr: r.addr}, mux.Request{Op: protocol.OpPing}, nil)
	})
}
