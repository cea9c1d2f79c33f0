package repair

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
)

// This file frees the entries whose tags were deleted, and keeps the tag table
// within its capacity. A member drops old rows in three steps:
//
//  1. It exchanges its changes with every member, so that they all have the rows.
//  2. It applies the rows to its store, and replaces them with a watermark.
//  3. It sends the watermark to every member.
//
// The watermark has no effect on a member that took part in step 1. Any other
// member removes its older tagged entries of the cache, and copies the valid
// entries from the other replicas again.

const (
	// minSweepPause is the minimum time between two sweeps.
	minSweepPause = 100 * time.Millisecond
	// sweepPauseFactor is the minimum ratio of that time to the duration of a sweep.
	sweepPauseFactor = 50
)

// runTagSweep sweeps the store after tags have been deleted, until ctx ends.
func (s *Shards) runTagSweep(ctx context.Context) {
	var swept uint64
	var pause <-chan time.Time
	sweep := func() {
		start := s.local.Clock.Elapsed()
		swept = s.store.Tags.Seq()
		s.store.SweepTags()
		pause = time.After(max(minSweepPause, sweepPauseFactor*(s.local.Clock.Elapsed()-start)))
	}
	for ctx.Err() == nil {
		changed := s.store.Tags.Changed.Next()
		if s.store.Tags.IsCrowded() {
			s.shrinkTags(ctx, sweep)
		} else if pause == nil && s.store.Tags.Seq() != swept {
			sweep()
		}
		select {
		case <-changed:
		case <-pause:
			pause = nil
		case <-ctx.Done():
		}
	}
}

// shrinkTags drops old rows from the tag table.
func (s *Shards) shrinkTags(ctx context.Context, sweep func()) {
	// A node that is starting or resuming does not know the members yet.
	s.local.View.Await(ctx, func(v *cluster.View) bool { return len(v.Current.Members) > 0 })
	s.WaitRejoined(ctx)
	seq := s.store.Tags.Seq()
	s.withEachMember(ctx, func(ctx context.Context, m ring.Member) bool {
		// Also merge in the opposite direction. A later merge would otherwise bring
		// the dropped rows back.
		return s.pushTags(ctx, m, seq) == nil && s.mergeTags(ctx, m) == nil
	})
	if ctx.Err() != nil {
		return
	}
	s.store.Tags.Shrink(s.local.Incarnation, seq, sweep)
	s.withEachMember(ctx, func(ctx context.Context, m ring.Member) bool {
		s.ShareTagWatermarks(ctx, m)
		return true // Anti-entropy makes up for a failure.
	})
}

// withEachMember calls try concurrently for the other members. It retries until
// try succeeds, the member leaves the view, or the failover timeout ends. On a
// client, whose tag table is private, it does nothing.
func (s *Shards) withEachMember(ctx context.Context, try func(context.Context, ring.Member) bool) {
	ctx, cancel := context.WithTimeout(ctx, s.local.Timeouts.Failover)
	defer cancel()
	var wg sync.WaitGroup
	for _, m := range s.local.View.Load().Members {
		if m.Incarnation != s.local.Incarnation && s.isMember(s.local.Incarnation) {
			wg.Go(func() {
				for ctx.Err() == nil && s.isMember(m.Incarnation) && !try(ctx, m.Member) {
					task.Sleep(ctx, peer.DialBackoff)
				}
			})
		}
	}
	wg.Wait()
}

func (s *Shards) isMember(incarnation uint64) bool {
	_, ok := s.local.View.Load().Find(incarnation)
	return ok
}

// pushTags makes m merge this node's tag table up to the given sequence number.
func (s *Shards) pushTags(ctx context.Context, m ring.Member, seq uint64) error {
	var page protocol.TagPage // The first page is empty, and only asks where to start.
	for {
		next, err := s.pushTagPage(ctx, m, &page)
		if err != nil || next.After >= seq {
			return err
		}
		page, _ = s.store.Tags.Changes(next)
	}
}

func (s *Shards) pushTagPage(ctx context.Context, m ring.Member, page *protocol.TagPage) (protocol.SyncTags, error) {
	req := mux.Request{Op: protocol.OpPushTags, Body: page.Encode()}
	reply, err := s.peers.CallWithIdleTimeout(ctx, s.local.Timeouts.Delivery, m, req)
	switch {
	case err != nil:
		return protocol.SyncTags{}, err
	case reply.Code != protocol.ReplyOK:
		return protocol.SyncTags{}, peer.ReplyError(reply)
	}
	return protocol.ReadSyncTags(reply.Body)
}

// ServePushTags handles OpPushTags.
func (s *Shards) ServePushTags(from mux.Identity, req mux.Request) mux.Reply {
	page, err := protocol.ReadTagPage(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	if !s.applyTagPage(from.Incarnation, &page) {
		return peer.ErrorReply(protocol.ErrClockSkew)
	}
	next := protocol.SyncTags{After: s.tags.mergedFrom(from.Incarnation), Digest: s.store.Tags.Digest()}
	return mux.Reply{Body: next.Encode()}
}

// ShareTagWatermarks makes m apply the watermarks of this node's tag table. It
// returns the epoch in which the entries that m sends from now on are valid. If m
// does not respond, that is an earlier epoch.
func (s *Shards) ShareTagWatermarks(ctx context.Context, m ring.Member) (epoch uint64) {
	if s.store.Tags.Epoch() == 0 || !s.isMember(s.local.Incarnation) {
		return 0
	}
	shared := &s.tags.peer(m.Incarnation).sharedEpoch
	if shared.Load() != s.store.Tags.Epoch() {
		var page protocol.TagPage
		page.Deletions.Watermarks, epoch = s.store.Tags.Watermarks()
		if _, err := s.pushTagPage(ctx, m, &page); err == nil {
			shared.Store(epoch)
		}
	}
	return shared.Load()
}

// applyTagWatermarks merges the watermarks of another table. If this node has
// missed the rows of a watermark, it removes every entry that the rows may have
// deleted, and starts to repair the affected shards.
func (s *Shards) applyTagWatermarks(watermarks []protocol.TagWatermark) {
	s.tags.applying.Lock()
	defer s.tags.applying.Unlock()
	s.tags.mu.Lock()
	merged := maps.Clone(s.tags.merged)
	s.tags.mu.Unlock()
	missed := s.store.Tags.MergeWatermarks(watermarks, merged)
	if len(missed) == 0 {
		return
	}
	v, lost := s.local.View.Load(), false
	for shard := range ring.Shards {
		if !s.store.DropTagged(shard, missed) {
			continue
		}
		lost = true
		s.tags.lostEntries[shard].Store(true)
		for _, id := range v.WriteReplicaIncarnations(shard) {
			if m, ok := v.Find(id); ok && id != s.local.Incarnation && s.holds(shard) {
				s.markBehind(&m, []int{shard})
			}
		}
	}
	if lost {
		s.tags.overflows.Add(1)
	}
}

// TagOverflows returns the number of times that this node has removed entries
// because it had missed deletions that another member no longer remembered.
func (s *Shards) TagOverflows() int64 { return s.tags.overflows.Load() }

// AwaitTagRoom blocks while the tag table is full, so that tags are not deleted
// faster than rows can be dropped. It returns early if ctx ends.
func (s *Shards) AwaitTagRoom(ctx context.Context) {
	for changed := s.store.Tags.Changed.Next(); s.store.Tags.IsFull(); changed = s.store.Tags.Changed.Next() {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		case <-s.local.Ctx.Done():
			return
		}
	}
}
