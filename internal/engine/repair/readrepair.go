package repair

import (
	"context"
	"sync"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// Settle makes what this node holds of a key good to be served. A shard that
// may have missed writes is compared with the other owners' first, and so is
// one that is being filled: what it holds may have been copied from an owner
// that did not know yet that later writes have to come here. It reports whether
// all of them answered.
//
// After a pause nothing is served before the others have answered, for as long
// as it takes them to be found or to leave the table.
func (s *Shards) ReadRepair(ctx context.Context, ns *store.Namespace, key string, shard int) bool {
	for !s.Synced(shard) {
		if s.WaitRejoined(ctx); ctx.Err() != nil || s.local.Ctx.Err() != nil {
			return false
		}
		afterPause := s.syncingAfterPause(shard)
		if s.CopyFromCoOwners(ctx, ns, key, afterPause) {
			return true
		}
		if !afterPause || ctx.Err() != nil {
			return false
		}
		task.Sleep(ctx, peer.MinBusyBackoff)
	}
	return true
}

// AskCoOwners asks the other owners of a key for what they have of it, and keeps that, if this
// node has not filled the key's shard yet. ok is false when that is nothing.
func (s *Shards) FetchIfSyncing(ctx context.Context, ns *store.Namespace, key string) (e protocol.Entry, ok bool) {
	if s.Synced(ring.ShardOf(ns.Keyspace, key)) {
		return protocol.Entry{}, false
	}
	s.CopyFromCoOwners(ctx, ns, key, false)
	if e, held := s.store.Peek(ns, key); held && !e.IsTombstone() {
		return e, true
	}
	return protocol.Entry{}, false
}

// takeBackRounds is how often an owner is asked for an entry while other keys of its shard are evicted here.
const maxRecoverAttempts = 8

// TakeBack takes over what another owner holds of a key of which this node has nothing any more, because it
// made room or restarted. Only an owner that has seen all writes that this node has is asked: else the key may have
// been deleted here, and that forgotten. It reports whether the key is held again. Without
// this, each change that is based on what the other owner shows is refused.
func (s *Shards) RecoverKey(ctx context.Context, ns *store.Namespace, key string) bool {
	for _, m := range s.local.View.Load().WriteReplicas(ring.ShardOf(ns.Keyspace, key)) {
		retry := m.Incarnation != s.local.Incarnation && s.peers.Healthy(m)
		for round := 0; retry && round < maxRecoverAttempts; round++ {
			var held bool
			if held, retry = s.recoverKeyFrom(ctx, m, ns, key); held {
				return true
			}
		}
	}
	return false
}

// takeBackFrom is TakeBack from one owner. again says that something of the shard was forgotten here before the
// answer came: a later write of the key, or one of another key.
func (s *Shards) recoverKeyFrom(ctx context.Context, m ring.Member, ns *store.Namespace, key string) (held, retry bool) {
	ctx, onProgress, end := peer.WithResponseTimeout(ctx, s.local.Timeouts.SilenceTimeout)
	defer end()
	before := s.store.CurrentVersion(ns, key).Order
	verdicts, err := s.peers.CallCompare(ctx, m, false, []protocol.ShardVector{s.shardVector(ring.ShardOf(ns.Keyspace, key))})
	if err != nil || verdicts[0].Flags&(protocol.ResponderBehind|protocol.NotReplica|protocol.RequesterUnknown) != 0 {
		return false, false
	}
	got, err := s.peers.CallGet(ctx, m, ns, key, protocol.GetLookup, false, onProgress)
	if err != nil || !got.Found {
		return false, false
	}
	now, applied, err := s.store.CompareAndApply(ns, key, got.Entry, store.FromPeerAhead, &before)
	return applied || now.HasEntry, err == nil && s.store.CurrentVersion(ns, key).Order != before
}

// AskBeforeLoad is AskCoOwners for a key that is about to be loaded here. The members that took
// themselves for its primary until a moment ago are asked as well, and waited for while they load it.
func (s *Shards) FindBeforeLoad(ctx context.Context, ns *store.Namespace, key string) (e protocol.Entry, ok bool) {
	shard := ring.ShardOf(ns.Keyspace, key)
	var sources []ring.Member
	if !s.Synced(shard) {
		sources = s.sources(shard)
	}
	v := s.local.View.Load()
	for _, m := range v.PossibleLoaders(shard, s.local.Clock.Now()) {
		if m.Incarnation == s.local.Incarnation || ring.Contains(sources, m.Incarnation) {
			continue
		}
		if _, is := v.Find(m.Incarnation); is || s.peers.IsConnected(m) { // one that left answers for a moment only
			sources = append(sources, m)
		}
	}
	if len(sources) == 0 {
		return protocol.Entry{}, false
	}
	copies := s.copyFromEach(ctx, sources, ns, key, protocol.GetBeforeLoad, false)
	if e, ok = s.store.Peek(ns, key); ok {
		return e, !e.IsTombstone()
	}
	for _, c := range copies {
		if e := c.applied; e != nil && !e.IsTombstone() && e.Expires != 0 && e.Expires <= s.local.Clock.Elapsed() {
			return *e, true // a load that is not to be kept
		}
	}
	return protocol.Entry{}, false
}

// CopyFromCoOwners takes over what the other owners hold of a key, the former owners included
// while the shard is being filled. Owners that do not answer soon are left out. away says that
// this node was paused: then the owners that seem to be out of reach are asked as well, and what
// is in doubt does not count as an answer. It reports whether all answered.
func (s *Shards) CopyFromCoOwners(ctx context.Context, ns *store.Namespace, key string, afterPause bool) bool {
	shard := ring.ShardOf(ns.Keyspace, key)
	v, sources := s.local.View.Load(), s.sources(shard)
	copies := s.copyFromEach(ctx, sources, ns, key, protocol.GetLookup, afterPause)
	all, held, watermark := true, false, version.Version{}
	for i, c := range copies {
		all, held = all && c.responded, held || c.held
		if v.IsWriteReplica(sources[i].Incarnation, shard) { // another one may have forgotten what it had to
			watermark = version.Later(watermark, c.watermark)
		}
	}
	if !held && (all || !afterPause) {
		// What is held here, and nowhere else, may have been deleted elsewhere
		// meanwhile, and the deletion forgotten. After a pause nothing is served before all have
		// answered: one that has not may hold what was before that.
		s.store.DropAtOrBelow(ns, key, watermark)
	}
	return all && !(afterPause && held && s.possiblyDeleted(ns, key, watermark))
}

// doubtful reports whether what is held here of a key may have been deleted by
// an owner that has nothing of it, though another one has.
//
//  1. Two owners of three are stopped. 2. The third deletes the key and forgets
//     that, or clears the cache. 3. The two go on, and each finds at the other
//     what it holds itself.
//
// Which of the owners has seen all, only the filling of the shard tells.
func (s *Shards) possiblyDeleted(ns *store.Namespace, key string, watermark version.Version) bool {
	e, ok := s.store.Peek(ns, key)
	return ok && e.Order.CoveredBy(watermark)
}

// copyFromEach takes over what members hold of a key, and returns what came of each. Those that seem to be out of
// reach are asked only if all is set.
func (s *Shards) copyFromEach(ctx context.Context, members []ring.Member, ns *store.Namespace, key string, mode uint8, all bool) []copyResult {
	copies := make([]copyResult, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if all || s.peers.Healthy(m) {
			wg.Go(func() {
				ctx, onProgress, end := peer.WithResponseTimeout(ctx, s.local.Timeouts.SilenceTimeout)
				defer end()
				copies[i] = s.copyFrom(ctx, m, ns, key, mode, onProgress)
			})
		}
	}
	wg.Wait()
	return copies
}

// copied says what came of copying a key from one member.
type copyResult struct {
	responded bool            // or the member is gone
	held      bool            // it holds something of the key
	watermark version.Version // else: what stands for what it forgot
	applied   *protocol.Entry // what was new here
}

// copyFrom takes over what one member holds of a key. A connection that broke
// is made again: after a pause of this node all do. told hears that the answer is
// large.
func (s *Shards) copyFrom(ctx context.Context, m ring.Member, ns *store.Namespace, key string, mode uint8, onProgress func(mux.Reply)) copyResult {
	var accepted *protocol.Entry
	shard := ring.ShardOf(ns.Keyspace, key)
	for ctx.Err() == nil {
		got, err := s.peers.CallGet(ctx, m, ns, key, mode, false, onProgress)
		if err == nil && got.Found {
			if _, applied, _ := s.store.Apply(ns, key, got.Entry, store.FromPeer); applied {
				s.untracked.add(shard, m.Incarnation)
				accepted = &got.Entry
			}
		}
		if err == nil && got.ClearWatermark.Compare(s.store.ClearWatermark(ns, shard)) > 0 && s.local.HLC.ObserveTimestamp(got.ClearWatermark.Time) {
			// 1. A member that sees a later table asks an owner to clear a cache. 2. The owner
			// does, together with the owners that it sees, and this node is none of them.
			s.ApplyClear(ns, got.ClearWatermark, []int{shard})
		}
		if err == nil || peer.IsGone(err) {
			return copyResult{responded: true, held: got.Found, watermark: got.Watermark, applied: accepted}
		}
		if mode == protocol.GetBeforeLoad {
			return copyResult{} // it may have waited for long
		}
		if peer.IsPermanent(err) {
			return copyResult{responded: peer.IsTooLarge(err)} // what cannot come here is as good as evicted
		}
		task.Sleep(ctx, peer.MinBusyBackoff)
	}
	return copyResult{}
}

// ClearHere applies a floor in shards, drops what was derived from the values before,
// and returns the shards in which it is new.
func (s *Shards) ApplyClear(ns *store.Namespace, watermark version.Version, shards []int) (changed []int) {
	cleared := make(map[int]bool, len(shards))
	for _, shard := range shards {
		if s.store.Clear(ns, shard, watermark) {
			cleared[shard], changed = true, append(changed, shard)
			s.store.Vectors.Touch(shard)
		}
	}
	if len(cleared) == 0 {
		return nil
	}
	if f := ns.Registration.Load(); f != nil {
		f.InvalidateAll()
	}
	s.Hooks.Cleared(ns, func(key string) bool { return cleared[ring.ShardOf(ns.Keyspace, key)] })
	return changed
}
