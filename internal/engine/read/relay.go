package read

import (
	"context"
	"errors"
	"slices"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
)

// An owner that does not answer may be out of reach for this node alone, while
// all others read and write what it holds.
//
//  1. The links to all owners of a key are cut. 2. A caller asks them, and none
//     answers. 3. The search for a way around the links takes a little longer.
//
// So nothing is loaded in the place of owners before it is known that no other
// member reaches them either.

// askReached is askThese for owners that some other member may reach when this node does not:
// they are asked again when a way to one of them is found. first may be nil. The error is
// errNoOwner when no owner answered and no member reaches them.
func (rd *Reader) readWithRelay(ctx context.Context, s *query, forwarded bool, members []ring.Member, first *firstAttempt) Result {
	v, deadline := rd.local.View.Load(), rd.local.Clock.Elapsed()+rd.local.Timeouts.Failure
	for attempt := *s; ; {
		recently := rd.local.Clock.Elapsed() - rd.peers.UnreachableTTL()
		r := rd.readHedged(ctx, &attempt, forwarded, members, first)
		if !errors.Is(r.Err, errNoOwner) || rd.local.View.Load() != v {
			return r
		}
		left := deadline - rd.local.Clock.Elapsed()
		if left <= 0 || ctx.Err() != nil || rd.local.Ctx.Err() != nil || !rd.peers.AwaitReachable(ctx, members, recently, left) {
			return r
		}
		task.Sleep(ctx, peer.MinBusyBackoff)
		first, attempt.spent = nil, r.Spent
	}
}

// askBefore asks the owners of a key that come before this one. To wait for their load is better
// than to repeat it: the asker may just not reach them, and this node may reach them only through
// others. The error is errNoOwner when this node is to load the key in their place.
func (rd *Reader) forwardToPrecedingOwners(ctx context.Context, s *query, preceding []ring.Member) Result {
	recently := rd.local.Clock.Elapsed() - rd.peers.UnreachableTTL()
	preceding = slices.DeleteFunc(preceding, func(m ring.Member) bool {
		return rd.peers.IsUnresponsive(m) && !rd.peers.AwaitReachable(ctx, []ring.Member{m}, recently, rd.local.Timeouts.Failure)
	})
	return rd.readWithRelay(ctx, s, true, preceding, nil)
}
