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
func (rd *Reader) askReached(ctx context.Context, s *search, asked bool, members []ring.Member, first *firstAttempt) Result {
	v, end := rd.local.View.Load(), rd.local.Clock.Elapsed()+rd.local.Times.Timeout
	for again := *s; ; {
		recently := rd.local.Clock.Elapsed() - rd.peers.ReachHolds()
		r := rd.askThese(ctx, &again, asked, members, first)
		if !errors.Is(r.Err, errNoOwner) || rd.local.View.Load() != v {
			return r
		}
		left := end - rd.local.Clock.Elapsed()
		if left <= 0 || ctx.Err() != nil || rd.local.Life.Err() != nil || !rd.peers.AwaitReach(ctx, members, recently, left) {
			return r
		}
		task.Sleep(ctx, peer.BusyPause)
		first, again.spent = nil, r.Spent
	}
}

// askBefore asks the owners of a key that come before this one. To wait for their load is better
// than to repeat it: the asker may just not reach them, and this node may reach them only through
// others. The error is errNoOwner when this node is to load the key in their place.
func (rd *Reader) askBefore(ctx context.Context, s *search, before []ring.Member) Result {
	recently := rd.local.Clock.Elapsed() - rd.peers.ReachHolds()
	before = slices.DeleteFunc(before, func(m ring.Member) bool {
		return rd.peers.IsSilent(m) && !rd.peers.AwaitReach(ctx, []ring.Member{m}, recently, rd.local.Times.Timeout)
	})
	return rd.askReached(ctx, s, true, before, nil)
}
