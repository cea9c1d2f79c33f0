package read

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/state/cluster"
)

// latest returns an answer of the present owners of a key, unless they or the members that owned
// it before two sides met hold something later: those members are not told of what is written
// through the other side.
func (rd *Reader) latest(ctx context.Context, s search, v *cluster.View, r Result) Result {
	if r.Err != nil && !errors.Is(r.Err, errNoOwner) {
		return r
	}
	owners := v.Owners(s.shard)
	for _, f := range v.Former {
		owners = v.AppendMembers(owners, f.Table, s.shard)
	}
	found, floor, _ := rd.lookAt(ctx, &s, owners)
	if found.Entry.Order.Compare(r.Entry.Order) <= 0 {
		found = r
	}
	switch gone := floor.Compare(found.Entry.Order.Write) > 0 || found.Entry.IsTombstone(); {
	case !gone:
		return found
	case !r.Found:
		return r
	case s.load && s.sp.CanLoad():
		return rd.loadAlone(ctx, &s)
	default:
		return Result{}
	}
}
