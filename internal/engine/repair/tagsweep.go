package repair

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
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
	var swept, failed uint64 // sequence numbers at the last sweep and failed exchange
	var pause <-chan time.Time
	sweep := func() {
		start := s.local.Clock.Elapsed()
		swept = s.store.Tags.Seq()
		s.store.SweepTags()
		pause = time.After(max(minSweepPause, sweepPauseFactor*(s.local.Clock.Elapsed()-start)))
	}
	for ctx.Err() == nil {
		changed := s.store.Tags.Changed.Next()
		if seq := s.store.Tags.Seq(); s.store.Tags.IsCrowded() && (seq != failed || s.tags.waiters.Load() > 0) {
			if !s.exchangeTags(ctx, seq) && failed == 0 {
				// This node may have been cut off, and its watermark would then cost the
				// other members their entries. Go on only if more deletions arrive.
				failed = s.store.Tags.Seq()
			} else {
				failed = 0
				if ctx.Err() == nil {
					s.dropTagRows(ctx, seq, sweep)
				}
			}
			continue
		}
		if pause == nil && s.store.Tags.Seq() != swept {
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

// exchangeTags makes all other members merge this node's table up to the given
// sequence number. It returns false if a member has left the view instead, or if
// the failover timeout has ended.
func (s *Shards) exchangeTags(ctx context.Context, seq uint64) bool {
	// A node that is starting or resuming does not know the members yet.
	s.local.View.Await(ctx, func(v *cluster.View) bool { return len(v.Current.Members) > 0 })
	s.WaitRejoined(ctx)
	ctx, cancel := context.WithTimeout(ctx, s.local.Timeouts.Failover)
	defer cancel()
	first := s.local.View.Load()
	for ; ctx.Err() == nil; task.Sleep(ctx, peer.DialBackoff) {
		v := s.local.View.Load()
		var failed atomic.Bool
		s.forEachPeer(v, func(m ring.Member) {
			// Merge in the opposite direction too, because a later merge would bring the
			// dropped rows back.
			if !s.pushTags(ctx, v, m, seq) || s.mergeTags(ctx, m) != nil {
				failed.Store(true)
			}
		})
		if !failed.Load() {
			return !slices.ContainsFunc(first.Members, func(m protocol.NodeMeta) bool {
				_, reached := v.Find(m.Incarnation)
				return !reached
			})
		}
	}
	return false
}

// dropTagRows drops old rows up to the given sequence number, and announces their
// watermarks. Anti-entropy makes up for a failed announcement.
func (s *Shards) dropTagRows(ctx context.Context, seq uint64, sweep func()) {
	s.store.Tags.Shrink(s.local.Incarnation, seq, sweep)
	s.forEachPeer(s.local.View.Load(), func(m ring.Member) { s.ShareTagWatermarks(ctx, m) })
}

// forEachPeer calls f concurrently for the other members of v that have not stepped
// aside. On a client, whose tag table is private, it does nothing.
func (s *Shards) forEachPeer(v *cluster.View, f func(ring.Member)) {
	var wg sync.WaitGroup
	for _, m := range v.Members {
		if m.Incarnation != s.local.Incarnation && !m.Aside && s.isMember() {
			wg.Go(func() { f(m.Member) })
		}
	}
	wg.Wait()
}

func (s *Shards) isMember() bool {
	_, ok := s.local.View.Load().Find(s.local.Incarnation)
	return ok
}

// pushTags makes m merge this node's tag table up to the given sequence number, and
// reports whether it succeeded. It sends no rows unless m has the view v. While a
// partition heals, either node could otherwise drop rows before it knows all members.
func (s *Shards) pushTags(ctx context.Context, v *cluster.View, m ring.Member, seq uint64) bool {
	var page protocol.TagPage // The first page is empty, and only asks where to start.
	for {
		reply, err := s.pushTagPage(ctx, m, &page)
		if err != nil || reply.Fields.Digest != v.Digest {
			return false
		}
		next, err := protocol.ReadSyncTags(reply.Body)
		if err != nil || next.After >= seq {
			return err == nil
		}
		page, _ = s.store.Tags.Changes(next)
	}
}

func (s *Shards) pushTagPage(ctx context.Context, m ring.Member, page *protocol.TagPage) (mux.Reply, error) {
	req := mux.Request{Op: protocol.OpPushTags, Body: page.Encode()}
	reply, err := s.peers.Call(ctx, m, req, s.peers.Brief())
	if err == nil && reply.Code != protocol.ReplyOK {
		err = peer.ReplyError(reply)
	}
	return reply, err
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
	reply := mux.Reply{Body: next.Encode()}
	reply.Fields.Digest = s.local.View.Load().Digest
	return reply
}

// ShareTagWatermarks makes m apply the watermarks of this node's tag table. It
// returns the epoch in which the entries that m sends from now on are valid. If m
// does not respond, that is an earlier epoch.
func (s *Shards) ShareTagWatermarks(ctx context.Context, m ring.Member) (epoch uint64) {
	if s.store.Tags.Epoch() == 0 || !s.isMember() {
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

// shareTagWatermarksFor is like ShareTagWatermarks, for a request about the keys of one
// cache. If this node knows of no deleted tag in that cache, no tag watermark applies to
// the keys, so shareTagWatermarksFor sends nothing and returns epoch 0.
func (s *Shards) shareTagWatermarksFor(ctx context.Context, m ring.Member, ns *store.Namespace) (epoch uint64) {
	if s.store.Tags.SeqOf(ns.Keyspace) == 0 {
		return 0
	}
	return s.ShareTagWatermarks(ctx, m)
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
	v := s.local.View.Load()
	lost := false
	for shard := range ring.Shards {
		if !s.store.DropTagged(shard, missed) {
			continue
		}
		lost = true
		s.tags.lostEntries[shard].Store(true)
		for _, id := range v.WriteReplicaIncarnations(shard) {
			if m, ok := v.Find(id); ok && id != s.local.Incarnation && s.Holds(shard) {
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
// faster than rows can be dropped.
func (s *Shards) AwaitTagRoom(ctx context.Context) error {
	tags := s.store.Tags
	if !tags.IsFull() {
		return nil
	}
	s.tags.waiters.Add(1)
	defer s.tags.waiters.Add(-1)
	tags.Changed.Fire() // wakes runTagSweep
	for changed := tags.Changed.Next(); tags.IsFull(); changed = tags.Changed.Next() {
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		case <-s.local.Ctx.Done():
			return protocol.ErrClosed
		}
	}
	return nil
}
