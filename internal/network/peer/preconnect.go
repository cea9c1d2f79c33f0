package peer

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
)

// Every node connects to every member, so that requests do not wait for a dial.
// When many members start together, the handshakes can use up all CPU time and
// delay the gossip that the members need in order to find each other. Optional
// dials, which no request is waiting for, are therefore started at a limited
// rate, and more slowly while the process is overloaded.

const (
	// unpacedPeers is the number of peers in the pool at which the rate limit
	// starts to apply. Broadcasts spread reliably over this many random
	// connections per member.
	unpacedPeers = 8
	// preconnectSpacing is the time between optional dials.
	preconnectSpacing = 20 * time.Millisecond
)

// A preconnector holds the state of a pool's optional dials.
type preconnector struct {
	throttle clock.Throttle

	mu      sync.Mutex
	running bool // whether runPreconnect is running; guarded by mu
}

// MayContact reports whether optional gossip traffic may be sent to the member
// with the given gossip name. It returns true if the member has been dialed
// before, or if the rate limit allows an optional dial now. In the second case,
// the call counts toward the limit.
func (p *Pool) MayContact(name string) bool {
	return p.findByName(name).wasDialed() || p.mayPreconnect()
}

// wasDialed reports whether the calls connection has ever been dialed. r may be
// nil.
func (r *Peer) wasDialed() bool { return r != nil && r.Calls.dialed.Load() }

// mayPreconnect reports whether an optional dial may start now. If so, the dial
// counts toward the rate limit.
func (p *Pool) mayPreconnect() bool {
	return len(*p.known.Load()) < unpacedPeers || p.preconnect.throttle.Allow(p.Clock, p.preconnectDelay())
}

func (p *Pool) preconnectDelay() time.Duration {
	return preconnectSpacing * time.Duration(p.Slowdown())
}

// startPreconnect starts runPreconnect unless it is already running.
func (p *Pool) startPreconnect() {
	p.preconnect.mu.Lock()
	defer p.preconnect.mu.Unlock()
	p.preconnect.running = p.preconnect.running || p.Go(p.runPreconnect)
}

// runPreconnect dials the members that have not been dialed yet, in random order,
// and returns when none is left.
func (p *Pool) runPreconnect(ctx context.Context) {
	// Every other node connects to a new member too. A random delay spreads out
	// the handshakes on that member.
	const delayPerMember = 5 * time.Millisecond
	task.Sleep(ctx, rand.N(time.Duration(len(p.View.Load().Members)+1)*delayPerMember))
	for ctx.Err() == nil {
		m, ok := p.nextPreconnect()
		if !ok {
			return
		}
		if !p.mayPreconnect() {
			task.Sleep(ctx, p.preconnectDelay())
			continue
		}
		r, err := p.get(m.Incarnation, m.Addr)
		if err != nil {
			return // The pool is closed.
		}
		r.Calls.connectAsync()
	}
}

// nextPreconnect returns a random member that has not been dialed yet. If there
// is none, it clears preconnect.running, and runPreconnect must return.
func (p *Pool) nextPreconnect() (m ring.Member, ok bool) {
	p.preconnect.mu.Lock()
	defer p.preconnect.mu.Unlock()
	members := slices.DeleteFunc(p.Members(), func(m ring.Member) bool { return p.Find(m.Incarnation).wasDialed() })
	p.preconnect.running = len(members) > 0
	if !p.preconnect.running {
		return m, false
	}
	return members[rand.N(len(members))], true
}
