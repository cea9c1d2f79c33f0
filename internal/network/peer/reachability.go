package peer

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/peercache/peercache/internal/model/ring"
)

// A reach says how a member that has not answered is reached.
type reachability uint8

const (
	reachUnknown reachability = iota // that is still to be found out
	reachYes                         // directly again, or through another member
	reachNo                          // by no member, as far as the others know
)

// AwaitReach waits, for a while, until it is known of members whether they are
// reached, and reports whether one of them is. What was found out before since does
// not count.
func (p *Pool) AwaitReachable(ctx context.Context, members []ring.Member, since, timeout time.Duration) bool {
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	for v := p.View.Load(); ; {
		found, changed := p.searchDone.Next(), p.View.Changed()
		if p.View.Load() != v {
			return false // others may be to be asked
		}
		undecided := false
		for _, m := range members {
			switch p.checkReachability(ctx, m, since) {
			case reachYes:
				return true
			case reachUnknown:
				undecided = true
			}
		}
		if !undecided {
			return false
		}
		retry := time.NewTimer(directPingGrace) // a member may answer directly
		select {
		case <-found:
		case <-changed:
		case <-retry.C:
		case <-deadline.C:
			timeout = 0
		case <-ctx.Done():
			timeout = 0
		case <-p.Ctx.Done():
			timeout = 0
		}
		retry.Stop()
		if timeout == 0 {
			return false
		}
	}
}

// reachOf says how a member is reached, and sees to it that what is not known is
// found out.
func (p *Pool) checkReachability(ctx context.Context, m ring.Member, since time.Duration) reachability {
	r, err := p.get(m.Incarnation, m.Addr)
	if _, inView := p.View.Load().Find(m.Incarnation); err != nil || !inView || m.Incarnation == p.Incarnation {
		return reachNo // no way is looked for to one that is lost
	}
	conn, failed := r.Calls.state()
	switch {
	case r.route.via.Load() != nil:
		return reachYes
	case conn != nil && conn.SinceLastRead() < min(p.Clock.Elapsed()-since, p.Timeouts.SilenceTimeout):
		return reachYes
	case conn == nil && errors.Is(failed, syscall.ECONNREFUSED):
		if p.diagnoseRefusal(ctx, m, r) == refusedReachable {
			return reachYes
		}
		return reachNo
	case conn == nil && IsGone(failed):
		return reachNo
	}
	p.CheckLink(m)
	r.route.mu.Lock()
	defer r.route.mu.Unlock()
	if at := r.route.searchFailedAt; at != 0 && at >= since {
		return reachNo
	}
	return reachUnknown
}

// look looks for a way to a member around the link to it, notes when there is none, and tells the
// callers that wait for the outcome. A look that ctx ends has none.
func (p *Pool) searchRelay(ctx context.Context, m ring.Member, r *Peer) (via *ring.Member, gone bool) {
	start := max(p.Clock.Elapsed(), 1)
	via, gone = p.findRelay(ctx, m, r)
	r.route.mu.Lock()
	if via != nil {
		r.route.searchFailedAt = 0
	} else if ctx.Err() == nil {
		r.route.searchFailedAt = start
	}
	r.route.mu.Unlock()
	p.searchDone.Fire()
	return via, gone
}

// ReachHolds is how long it is gone by that a search found no way to a member. The
// next one has ended by then.
func (p *Pool) UnreachableTTL() time.Duration { return p.Timeouts.Route + 2*p.Timeouts.SilenceTimeout }
