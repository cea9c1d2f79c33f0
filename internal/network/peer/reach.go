package peer

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
)

// A reach says how a member that has not answered is reached.
type reach uint8

const (
	reachOpen   reach = iota // that is still to be found out
	reachGiven               // directly again, or through another member
	reachDenied              // by no member, as far as the others know
)

// AwaitReach waits, for a while, until it is known of members whether they are
// reached, and reports whether one of them is. What was found out before since does
// not count.
func (p *Pool) AwaitReach(ctx context.Context, members []ring.Member, since, most time.Duration) bool {
	enough := time.NewTimer(most)
	defer enough.Stop()
	for v := p.View.Load(); ; {
		found, changed := p.searches.Next(), p.View.Changed()
		if p.View.Load() != v {
			return false // others may be to be asked
		}
		open := false
		for _, m := range members {
			switch p.reachOf(ctx, m, since) {
			case reachGiven:
				return true
			case reachOpen:
				open = true
			}
		}
		if !open {
			return false
		}
		again := time.NewTimer(linkPatience) // a member may answer directly
		select {
		case <-found:
		case <-changed:
		case <-again.C:
		case <-enough.C:
			most = 0
		case <-ctx.Done():
			most = 0
		case <-p.Life.Done():
			most = 0
		}
		again.Stop()
		if most == 0 {
			return false
		}
	}
}

// reachOf says how a member is reached, and sees to it that what is not known is
// found out.
func (p *Pool) reachOf(ctx context.Context, m ring.Member, since time.Duration) reach {
	r, err := p.get(m.Incarnation, m.Addr)
	if _, living := p.View.Load().Find(m.Incarnation); err != nil || !living || m.Incarnation == p.Incarnation {
		return reachDenied // no way is looked for to one that is lost
	}
	conn, failed := r.Calls.state()
	switch {
	case r.route.through.Load() != nil:
		return reachGiven
	case conn != nil && conn.SinceHeard() < min(p.Clock.Elapsed()-since, p.Times.Silence):
		return reachGiven
	case conn == nil && errors.Is(failed, syscall.ECONNREFUSED):
		if p.lookForRefused(ctx, m, r) == refusedReached {
			return reachGiven
		}
		return reachDenied
	case conn == nil && IsGone(failed):
		return reachDenied
	}
	p.CheckLink(m)
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	if at := r.route.missed; at != 0 && at >= since {
		return reachDenied
	}
	return reachOpen
}

// look looks for a way to a member around the link to it, notes when there is none, and tells the
// callers that wait for the outcome. A look that ctx ends has none.
func (p *Pool) look(ctx context.Context, m ring.Member, r *Peer) (through *ring.Member, gone bool) {
	began := max(p.Clock.Elapsed(), 1)
	through, gone = p.findThrough(ctx, m, r)
	r.route.mu.Lock()
	if through != nil {
		r.route.missed = 0
	} else if ctx.Err() == nil {
		r.route.missed = began
	}
	r.route.mu.Unlock()
	p.searches.Fire()
	return through, gone
}

// ReachHolds is how long it is gone by that a search found no way to a member. The
// next one has ended by then.
func (p *Pool) ReachHolds() time.Duration { return p.Times.Route + 2*p.Times.Silence }
