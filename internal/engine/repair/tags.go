package repair

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
)

// A member misses a DeleteTag if it joins later, or if it is paused or cut off
// by a partition at the time. It therefore merges the tag table of a peer:
//
//   - before it counts a shard as synced with that peer, or a key as repaired;
//   - in the background, after its own table or its view has changed, and after
//     the peer has reported a different table.
//
// Each change of a table has a sequence number, so each merge fetches only the
// changes since the previous merge with that peer. A cluster that never deletes
// a tag sends no requests.

// tagSyncFanout is the number of peers whose tag tables are compared in each
// round of anti-entropy.
const tagSyncFanout = 3

// tagSync tracks which changes of its peers' tag tables this node has merged.
type tagSync struct {
	mu    sync.Mutex
	peers map[uint64]*tagPeer // by incarnation
}

// A tagPeer is the state of the merges with one peer.
type tagPeer struct {
	// turn is a semaphore that is held during a merge, so that concurrent callers
	// fetch the changes only once.
	turn chan struct{}
	// merged is the peer's sequence number up to which this node has its changes.
	// It is guarded by tagSync.mu.
	merged uint64
	// compared identifies the state of this node at the last comparison with the
	// peer, or is zero if a comparison is due. It is guarded by tagSync.mu.
	compared tagState
}

// A tagState identifies a state of this node's tag table and view.
type tagState struct{ seq, view uint64 }

// peerLocked returns the state for a peer, creating it if necessary.
func (t *tagSync) peerLocked(incarnation uint64) *tagPeer {
	if t.peers == nil {
		t.peers = make(map[uint64]*tagPeer)
	}
	if t.peers[incarnation] == nil {
		t.peers[incarnation] = &tagPeer{turn: make(chan struct{}, 1)}
	}
	return t.peers[incarnation]
}

// CatchUpTags makes sure that this node has merged the tag table of m up to the
// sequence number seq, which m has reported in a reply.
func (s *Shards) CatchUpTags(ctx context.Context, m ring.Member, seq uint64) error {
	if seq == 0 {
		return nil
	}
	return s.mergeTags(ctx, m, func(merged uint64) bool { return merged < seq })
}

// MergeTags merges the current tag table of m into this node's table.
func (s *Shards) MergeTags(ctx context.Context, m ring.Member) error {
	return s.mergeTags(ctx, m, func(uint64) bool { return true })
}

// mergeTags fetches and merges the changes of m's tag table, unless the function
// needed returns false for the sequence number that has been merged so far.
func (s *Shards) mergeTags(ctx context.Context, m ring.Member, needed func(merged uint64) bool) error {
	s.tags.mu.Lock()
	p := s.tags.peerLocked(m.Incarnation)
	wanted := needed(p.merged)
	s.tags.mu.Unlock()
	if !wanted {
		return nil
	}
	select {
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	s.tags.mu.Lock()
	after := p.merged
	s.tags.mu.Unlock()
	for more, complete := needed(after), true; more; {
		page, err := s.fetchTagPage(ctx, m, after)
		if err != nil {
			return err
		}
		after, more = page.Seq, page.More
		// A page with skipped rows is fetched again by the next merge, when the
		// clocks may have been corrected.
		if complete = s.ApplyTagDeletions(page.Deletions) && complete; complete {
			s.tags.mu.Lock()
			p.merged = after
			s.tags.mu.Unlock()
		}
	}
	return nil
}

func (s *Shards) fetchTagPage(ctx context.Context, m ring.Member, after uint64) (protocol.TagPage, error) {
	q := protocol.SyncTags{After: after, Digest: s.store.Tags.Digest()}
	req := mux.Request{Op: protocol.OpSyncTags, Body: q.Encode()}
	reply, err := s.peers.CallWithIdleTimeout(ctx, s.local.Timeouts.Delivery, m, req)
	switch {
	case err != nil:
		return protocol.TagPage{}, err
	case reply.Code != protocol.ReplyOK:
		return protocol.TagPage{}, peer.ReplyError(reply)
	}
	page, err := protocol.ReadTagPage(reply.Body)
	if err == nil && page.More && page.Seq <= after {
		err = peer.ErrMalformedPage
	}
	return page, err
}

// ApplyTagDeletions advances the clock past the given deletions, so that later
// writes survive them, and adds them to the tag table. It skips timestamps that
// are beyond the maximum clock offset, and returns false if there were any.
func (s *Shards) ApplyTagDeletions(d protocol.TagDeletions) (complete bool) {
	if complete = s.local.HLC.ObserveTimestamp(d.Latest()); !complete {
		if !s.local.HLC.ObserveTimestamp(d.Watermark) {
			d.Watermark = 0
		}
		d.Rows = slices.DeleteFunc(slices.Clone(d.Rows), func(row protocol.TagRow) bool {
			return !s.local.HLC.ObserveTimestamp(row.DeletedAt)
		})
	}
	s.store.Tags.Merge(d)
	return complete
}

// ServeSyncTags handles OpSyncTags. If the requester's table is different, it may
// have deletions that this node lacks, so a merge in the opposite direction is
// scheduled.
func (s *Shards) ServeSyncTags(from mux.Identity, req mux.Request) mux.Reply {
	q, err := protocol.ReadSyncTags(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	page, same := s.store.Tags.Changes(q)
	if _, isMember := s.local.View.Load().Find(from.Incarnation); isMember && !same && q.Digest != 0 {
		s.tags.mu.Lock()
		s.tags.peerLocked(from.Incarnation).compared = tagState{}
		s.tags.mu.Unlock()
	}
	return mux.Reply{Body: page.Encode()}
}

// runTagSync is the anti-entropy loop for the tag table. It returns when ctx
// ends.
func (s *Shards) runTagSync(ctx context.Context) {
	beat := &s.local.Pauses.Beat
	for beat.Sleep(ctx, antiEntropyInterval); ctx.Err() == nil; beat.Sleep(ctx, antiEntropyInterval) {
		if !s.local.HLC.Accepts(s.store.Tags.Latest()) {
			// The local clock was ahead and has been corrected.
			s.store.Tags.Clamp(s.local.HLC.Next().Time)
		}
		for _, m := range s.takeDueTagPeers() {
			s.local.Go(func(ctx context.Context) {
				if s.MergeTags(ctx, m) != nil {
					s.tags.mu.Lock()
					defer s.tags.mu.Unlock()
					s.tags.peerLocked(m.Incarnation).compared = tagState{}
				}
			})
		}
	}
}

// takeDueTagPeers picks the peers to compare tag tables with in this round, and
// optimistically marks them as compared.
func (s *Shards) takeDueTagPeers() (due []ring.Member) {
	v := s.local.View.Load()
	now := tagState{s.store.Tags.Seq(), v.Serial + 1}
	s.tags.mu.Lock()
	defer s.tags.mu.Unlock()
	maps.DeleteFunc(s.tags.peers, func(incarnation uint64, _ *tagPeer) bool {
		_, isMember := v.Find(incarnation)
		return !isMember
	})
	if now.seq == 0 && len(s.tags.peers) == 0 {
		return nil
	}
	for _, i := range rand.Perm(len(v.Members)) {
		m := v.Members[i].Member
		if m.Incarnation == s.local.Incarnation {
			continue
		}
		if p := s.tags.peerLocked(m.Incarnation); p.compared != now && len(p.turn) == 0 && len(due) < tagSyncFanout {
			p.compared, due = now, append(due, m)
		}
	}
	return due
}
