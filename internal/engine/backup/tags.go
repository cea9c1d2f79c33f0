package backup

import (
	"context"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/snapshot"
)

// writeTags writes the changes of the tag table since the previous call. A
// snapshot omits the entries whose tags were deleted. It still needs the table,
// because a restore may merge it with older data that has those entries.
func (w *writeJob) writeTags(ctx context.Context) error {
	if err := w.fetchTags(ctx); err != nil {
		return err
	}
	for more := true; more; {
		page, _ := w.Tags.Changes(protocol.SyncTags{After: w.tagSeq})
		if page.Seq == w.tagSeq {
			break
		}
		w.tagSeq, more = page.Seq, page.More
		if d := selectTags(page.Deletions, w.Caches); !d.IsZero() {
			if err := w.file.WriteTags(&d); err != nil {
				return err
			}
		}
	}
	return nil
}

// fetchTags copies the tag table of a member if this node is a client. A member
// needs no copy, because it keeps its own table up to date.
func (w *writeJob) fetchTags(ctx context.Context) (err error) {
	v := w.Local.View.Load()
	if _, isMember := v.Find(w.Local.Incarnation); isMember || w.Scope != snapshot.Cluster {
		return nil
	}
	for _, m := range v.Current.Members {
		if err = w.Shards.MergeTags(ctx, m); err == nil || ctx.Err() != nil {
			return err
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: no member sent its table of deleted tags: %w", protocol.ErrUnavailable, err)
	}
	return err
}

// selectTags returns the deletions that concern the given caches, or all of them
// if the list is empty. The watermark concerns all caches, so it is left out of a
// selection.
func selectTags(d protocol.TagDeletions, caches []string) protocol.TagDeletions {
	if len(caches) == 0 {
		return d
	}
	return protocol.TagDeletions{Rows: slices.DeleteFunc(d.Rows, func(row protocol.TagRow) bool {
		return !slices.ContainsFunc(caches, func(name string) bool { return row.Tag.MayBelongTo(ring.Keyspace(name)) })
	})}
}

// restoreTags merges a page of the snapshot's tag table.
func (r *restoreJob) restoreTags(ctx context.Context, d protocol.TagDeletions) error {
	if d = selectTags(d, r.Caches); d.IsZero() || r.DryRun {
		return nil
	}
	if err := r.observe(d.Latest()); err != nil {
		return err
	}
	return r.sendTags(ctx, d)
}
