package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
)

// writeTags writes the changes of the tag table since the previous call. A
// snapshot omits the entries whose tags were deleted. It still needs the table,
// because a restore may merge it with older data that has those entries.
//
// A member writes its own table, and a client writes the table of a member.
func (w *writeJob) writeTags(ctx context.Context) (err error) {
	sources := []ring.Member{w.Local.Self()}
	if w.Client {
		sources = w.Local.View.Load().Current.Members
	}
	for len(sources) > 0 && ctx.Err() == nil {
		var page protocol.TagPage
		m := sources[0]
		q := protocol.SyncTags{After: w.tagSeqs[m.Incarnation]}
		if page, err = w.Shards.FetchTagPage(ctx, m, q, peer.Wait{Limit: w.Local.Timeouts.Delivery}); err != nil {
			sources = sources[1:]
			continue
		}
		w.tagSeqs[m.Incarnation] = page.Seq
		err = w.writeTagPage(selectTags(page.Deletions, w.Caches))
		if err != nil || !page.More {
			return err
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: no member sent its table of deleted tags: %w", protocol.ErrUnavailable, err)
	}
	return cmp.Or(ctx.Err(), err)
}

// writeTagPage writes d in parts of at most MaxTagRows rows, so that a restore can send
// each part in one OpDeleteTags. The watermarks are in the first part.
func (w *writeJob) writeTagPage(d protocol.TagDeletions) error {
	for !d.IsZero() {
		n := min(len(d.Rows), protocol.MaxTagRows)
		if err := w.file.WriteTags(&protocol.TagDeletions{Watermarks: d.Watermarks, Rows: d.Rows[:n]}); err != nil {
			return err
		}
		d = protocol.TagDeletions{Rows: d.Rows[n:]}
	}
	return nil
}

// selectTags returns the deletions that concern the given caches, or all of them
// if the list is empty.
func selectTags(d protocol.TagDeletions, caches []string) protocol.TagDeletions {
	return d.Select(func(cache protocol.Tag, _ uint64) bool {
		return len(caches) == 0 ||
			slices.ContainsFunc(caches, func(name string) bool { return protocol.AnyTag(ring.Keyspace(name)) == cache })
	})
}

// restoreTags merges a page of the snapshot's tag table.
func (r *restoreJob) restoreTags(ctx context.Context, d protocol.TagDeletions) error {
	d = selectTags(d, r.Caches)
	if d.IsZero() || r.DryRun {
		return nil
	}
	if err := r.observe(d.Latest()); err != nil {
		return err
	}
	return r.sendTags(ctx, d)
}
