package peer

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/model/ring"
)

// reachability is the result of checking whether a member that did not respond
// can be reached.
type reachability uint8

const (
	reachUnknown reachability = iota // the check is still in progress
	reachYes                         // reachable directly or through a relay
	reachNo                          // not reachable directly or through any relay
)

// AwaitReachable waits until one of the given members is found to be reachable,
// directly or through a relay, and returns true. It returns false if all of
// them are unreachable, the view changes, the timeout expires or ctx is done.
// The since argument is a Clock.Elapsed value; older results are ignored.
func (p *Pool) AwaitReachable(ctx context.Context, members []ring.Member, since, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for v := p.View.Load(); ; {
		found := p.routeChanged.Next()
		changed := p.View.Changed()
		if p.View.Load() != v {
			return false // the caller should pick members from the new view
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
		select {
		case <-found:
		case <-changed:
		case <-ctx.Done():
			return false
		case <-p.Ctx.Done():
			return false
		}
	}
}

// checkReachability returns the reachability of m. It ignores results that are
// older than the time given by since. If there is no newer result yet, it
// starts a check of the link to m.
func (p *Pool) checkReachability(ctx context.Context, m ring.Member, since time.Duration) reachability {
	r, err := p.get(m.Incarnation, m.Addr)
	if _, inView := p.View.Load().Find(m.Incarnation); err != nil || !inView || m.Incarnation == p.Incarnation {
		return reachNo // relays are only searched for members of the view
	}
	conn, failed := r.Calls.state()
	switch {
	case r.relay.Load() != nil:
		return reachYes
	case conn != nil && conn.SinceLastRead() < min(p.Clock.Elapsed()-since, p.Timeouts.SilenceTimeout):
		return reachYes
	case conn == nil && sockerr.IsRefused(failed):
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

// searchRelay calls findRelay, records the result and wakes the callers of
// AwaitReachable. A search that is canceled by ctx is not recorded as a
// failure.
func (p *Pool) searchRelay(
	ctx context.Context, m ring.Member, r *Peer, scope searchScope,
) (via *ring.Member, gone bool) {
	via, gone = p.findRelay(ctx, m, r, scope)
	r.route.mu.Lock()
	if via != nil {
		r.route.searchFailedAt = 0
	} else if ctx.Err() == nil {
		r.route.searchFailedAt = max(p.Clock.Elapsed(), 1)
	}
	r.route.mu.Unlock()
	p.routeChanged.Fire()
	return via, gone
}

// UnreachableTTL returns how long the result of a failed relay search remains
// valid after the search has ended. Unless this node is overloaded, the next
// search starts and finishes within that time, so only the first read from an
// unreachable member waits for a search.
func (p *Pool) UnreachableTTL() time.Duration { return p.Timeouts.Route + 2*p.Timeouts.SilenceTimeout }
