package replication

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A superseded write is not sent again to a replica whose watermark has rejected it. That
// replica must then receive the replacement, which is the value of the later write. Otherwise
// one crash could lose an acknowledged write:
//
//  1. A second Set replaces a first Set on the primary, and the replica rejects both.
//  2. The second Set has timed out, so it gets no higher version.
//  3. The first Set is acknowledged, and the primary crashes.

var errReplacementMissing = errors.New("a concurrent write has replaced the value, and has not been replicated")

// An unconfirmedWrite is a superseded write whose replacement may not be on all replicas.
type unconfirmedWrite struct {
	localWrite
	replicas []ring.Member // members whose watermarks have rejected the write
}

// requireReplacement adds the superseded write s to x.unconfirmed if a watermark has rejected it.
func (x *execution) requireReplacement(s *localWrite, rejections []Rejection) {
	var replicas []ring.Member
	for _, a := range rejections {
		if a.Reason == protocol.RejectedByWatermark {
			replicas = append(replicas, a.member)
		}
	}
	if len(replicas) > 0 && s.write.Err == nil {
		x.unconfirmed = append(x.unconfirmed, unconfirmedWrite{*s, replicas})
	}
}

// confirmReplacements waits until the replicas have the replacements of the writes in
// x.unconfirmed. A write fails if its replacement is still missing at the deadline until, which
// is in elapsed clock time.
func (x *execution) confirmReplacements(ctx context.Context, until time.Duration) {
	var g errgroup.Group
	g.SetLimit(maxConcurrentRepairs)
	for i := range x.unconfirmed {
		u := &x.unconfirmed[i]
		g.Go(func() error {
			u.write.Err = x.wr.awaitReplacement(ctx, u, until)
			return nil
		})
	}
	_ = g.Wait() // Each write has its own error.
	x.unconfirmed = nil
}

// awaitReplacement implements confirmReplacements for one write, and returns the write's error.
func (wr *Writer) awaitReplacement(ctx context.Context, u *unconfirmedWrite, until time.Duration) error {
	for _, m := range u.replicas {
		for wr.lacksReplacement(ctx, m, &u.item) {
			if wr.local.Clock.Elapsed() > until || ctx.Err() != nil {
				return &protocol.PartialWriteError{Missing: []ring.Member{m}, Err: errReplacementMissing}
			}
			task.Sleep(ctx, deliveryRetryDelay)
		}
	}
	return nil
}

// lacksReplacement reports whether this node stores the replacement of a superseded write, and
// the replica m may not have received any entry that is newer than that write. A tombstone or a
// loaded value need not reach the replica, because a miss would be a correct result too.
func (wr *Writer) lacksReplacement(ctx context.Context, m ring.Member, superseded *Item) bool {
	e, ok := wr.store.Peek(superseded.Namespace, superseded.Key)
	hasWrittenValue := ok && e.Order.IsWrite() && wr.store.IsHit(&e, false)
	if !hasWrittenValue || !wr.local.View.Load().IsWriteReplica(m.Incarnation, superseded.shard()) {
		return false
	}
	lookup := protocol.Get{Mode: protocol.GetLookup, Key: superseded.Key}
	got, err := wr.shards.FetchEntry(ctx, m, superseded.Namespace, lookup, nil)
	switch {
	case err != nil:
		return true
	case got.Found:
		return got.Entry.Order.Compare(superseded.Entry.Order) <= 0
	default:
		return got.Watermark != e.Order.Write // If they are equal, m has evicted the replacement.
	}
}
