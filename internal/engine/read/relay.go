package read

import (
	"context"
	"errors"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
)

// An owner that does not respond may be unreachable from this node only, while
// the rest of the cluster keeps reading and writing its keys:
//
//  1. The links from this node to all owners of a key fail.
//  2. A read tries each owner and gets no response.
//  3. A relay to an owner is found shortly afterwards.
//
// A read therefore falls back to a local load only once it is known that no
// other member can reach the owners either.

// readWithRelay is like readHedged, but if no member responds, it waits for a
// relay to one of the members and tries again. first may be nil. It returns
// errNoOwner if no member responded, either directly or through a relay.
func (rd *Reader) readWithRelay(
	ctx context.Context, s *query, forwarded bool, members []ring.Member, first *firstAttempt,
) Result {
	v, deadline := rd.local.View.Load(), rd.local.Clock.Elapsed()+rd.local.Timeouts.Failure
	for attempt := *s; ; {
		since := rd.local.Clock.Elapsed() - rd.peers.UnreachableTTL()
		r := rd.readHedged(ctx, &attempt, forwarded, members, first)
		if !errors.Is(r.Err, errNoOwner) || rd.local.View.Load() != v {
			return r
		}
		left := deadline - rd.local.Clock.Elapsed()
		if left <= 0 || ctx.Err() != nil || rd.local.Ctx.Err() != nil ||
			!rd.peers.AwaitReachable(ctx, members, since, left) {
			return r
		}
		task.Sleep(ctx, peer.MinBusyBackoff)
		first, attempt.spent = nil, r.Spent
	}
}

// forwardToPrecedingOwners forwards a peer's load request to the owners that
// rank before this node. Those owners may be alive even though the peer cannot
// reach them. Letting them load the key, through a relay if necessary, avoids
// loading it twice. The result is errNoOwner if this node should load the key
// itself.
func (rd *Reader) forwardToPrecedingOwners(ctx context.Context, s *query, preceding []ring.Member) Result {
	since := rd.local.Clock.Elapsed() - rd.peers.UnreachableTTL()
	preceding = slices.DeleteFunc(preceding, func(m ring.Member) bool {
		return rd.peers.IsSilent(m) &&
			!rd.peers.AwaitReachable(ctx, []ring.Member{m}, since, rd.local.Timeouts.Failure)
	})
	return rd.readWithRelay(ctx, s, true, preceding, nil)
}
