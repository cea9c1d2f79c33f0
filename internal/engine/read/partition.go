package read

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// reconcileAfterPartition checks the result r of a read shortly after a network
// partition has healed. It queries the current and previous owners of the key,
// which may have missed the writes made on the other side of the partition, and
// returns the newest result.
func (rd *Reader) reconcileAfterPartition(ctx context.Context, s query, v *cluster.View, r Result) Result {
	if r.Err != nil && !errors.Is(r.Err, errNoOwner) {
		return r
	}
	owners := v.Owners(s.shard)
	for _, f := range v.Previous {
		owners = v.AppendMembers(owners, f.Table, s.shard)
	}
	found, watermark, all := rd.lookupOnMembers(ctx, &s, owners)
	if err := task.Ended(ctx); err != nil && !all {
		return Result{Err: err} // A member that has had no time to respond may have a newer entry.
	}
	usable := rd.store.IsHit(&found.Entry, s.policy.AcceptsStale())
	if order := found.Entry.Order.Compare(r.Entry.Order); order <= 0 {
		// The owners have now applied all tag watermarks, so a dropped row cannot
		// affect an entry that one of them still has.
		mayBeSwept := order < 0 && rd.store.Tags.IsUnverifiable(&r.Entry)
		deleted := mayBeSwept || rd.store.FreshnessOf(&r.Entry) == store.TagDeleted
		found, usable = r, !r.Entry.IsTombstone() && !deleted
	}
	switch {
	case usable && watermark.Compare(found.Entry.Order.Write) <= 0:
		return found
	case !r.Found:
		return r
	case s.load && canLoad(s.ns, s.policy):
		return rd.loadFallback(ctx, &s)
	default:
		return Result{}
	}
}
