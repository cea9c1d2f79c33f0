package peer

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
)

// initialDigestPings is the number of members that CompareDigests pings at first.
const initialDigestPings = 8

// DigestPollDelay returns how long a node should wait before it calls
// CompareDigests for a new view, which is also the minimum delay between two
// calls. Every member polls every other member, so the delay grows with the
// cluster size to avoid polling for each view in a burst of changes.
func (p *Pool) DigestPollDelay() time.Duration {
	const perMember = 5 * time.Millisecond
	return min(time.Duration(len(p.View.Load().Members)*p.Slowdown())*perMember, p.Timeouts.Failure)
}

// CompareDigests pings members to find out whether their routing tables have
// the given digest. It calls onResult on the calling goroutine for each ping,
// and returns when no ping is in flight. same is false if err is not nil.
//
// CompareDigests starts with a few random members, and pings two more for each
// member that agrees, like TCP's slow start. It sends no further pings once a
// member has a different digest, because the caller then has to poll again
// anyway. Polling a large cluster that has not converged is therefore cheap.
func (p *Pool) CompareDigests(
	ctx context.Context, members []ring.Member, digest uint64, wait Wait,
	onResult func(m ring.Member, same bool, err error),
) {
	type result struct {
		member ring.Member
		same   bool
		err    error
	}
	waiting := slices.Clone(members)
	rand.Shuffle(len(waiting), func(i, j int) { waiting[i], waiting[j] = waiting[j], waiting[i] })
	// Start with members that need no dial.
	slices.SortStableFunc(waiting, func(a, b ring.Member) int { return cmp.Compare(p.dialsTo(a), p.dialsTo(b)) })
	results := make(chan result)
	inFlight := 0
	ping := func(count int) {
		for ; count > 0 && len(waiting) > 0; count-- {
			m := waiting[0]
			waiting = waiting[1:]
			inFlight++
			go func() {
				reply, err := p.Call(ctx, m, mux.Request{Op: protocol.OpPing}, wait)
				results <- result{m, err == nil && reply.Fields.Digest == digest, err}
			}()
		}
	}
	for ping(initialDigestPings); inFlight > 0; inFlight-- {
		r := <-results
		onResult(r.member, r.same, r.err)
		switch {
		case r.same:
			ping(2)
		case r.err != nil && !GaveUp(r.err) && ctx.Err() == nil:
			ping(1)
		default:
			waiting = nil
		}
	}
}

// dialsTo returns the number of dials that a call to m needs, which is 0 or 1.
func (p *Pool) dialsTo(m ring.Member) int {
	if p.IsConnected(m) {
		return 0
	}
	return 1
}
