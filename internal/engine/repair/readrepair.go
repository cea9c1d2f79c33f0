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
func (s *Shards) Settle(ctx context.Context, ns *store.Namespace, key string, shard int) bool {
	for !s.Filled(shard) {
		if s.Reunited(ctx); ctx.Err() != nil || s.local.Life.Err() != nil {
			return false
		}
		away := s.wasAway(shard)
		if s.CopyFromCoOwners(ctx, ns, key, away) {
			return true
		}
		if !away || ctx.Err() != nil {
			return false
		}
		task.Sleep(ctx, peer.BusyPause)
	}
	return true
}

// AskCoOwners asks the other owners of a key for what they have of it, and keeps that, if this
// node has not filled the key's shard yet. ok is false when that is nothing.
func (s *Shards) AskCoOwners(ctx context.Context, ns *store.Namespace, key string) (e protocol.Entry, ok bool) {
	if s.Filled(ring.ShardOf(ns.Keyspace, key)) {
		return protocol.Entry{}, false
	}
	s.CopyFromCoOwners(ctx, ns, key, false)
	if e, held := s.store.Peek(ns, key); held && !e.IsTombstone() {
		return e, true
	}
	return protocol.Entry{}, false
}

// takeBackRounds is how often an owner is asked for an entry while other keys of its shard are evicted here.
const takeBackRounds = 8

// TakeBack takes over what another owner holds of a key of which this node has nothing any more, because it
// made room or restarted. Only an owner that has seen all writes that this node has is asked: else the key may have
// been deleted here, and that forgotten. It reports whether the key is held again. Without
// this, each change that is based on what the other owner shows is refused.
func (s *Shards) TakeBack(ctx context.Context, ns *store.Namespace, key string) bool {
	for _, m := range s.local.View.Load().Holders(ring.ShardOf(ns.Keyspace, key)) {
		again := m.Incarnation != s.local.Incarnation && s.peers.Healthy(m)
		for round := 0; again && round < takeBackRounds; round++ {
			var held bool
			if held, again = s.takeBackFrom(ctx, m, ns, key); held {
				return true
			}
		}
	}
	return false
}

// takeBackFrom is TakeBack from one owner. again says that something of the shard was forgotten here before the
// answer came: a later write of the key, or one of another key.
func (s *Shards) takeBackFrom(ctx context.Context, m ring.Member, ns *store.Namespace, key string) (held, again bool) {
	ctx, told, end := peer.Brief(ctx, s.local.Times.Silence)
	defer end()
	before := s.store.Presence(ns, key).Order
	verdicts, err := s.peers.CallCompare(ctx, m, false, []protocol.ShardMarks{s.howFar(ring.ShardOf(ns.Keyspace, key))})
	if err != nil || verdicts[0].Says&(protocol.YouLack|protocol.NotHolder|protocol.AskerUnseen) != 0 {
		return false, false
	}
	got, err := s.peers.CallGet(ctx, m, ns, key, protocol.GetLookup, false, told)
	if err != nil || !got.Held {
		return false, false
	}
	now, applied, err := s.store.ApplyOn(ns, key, got.Entry, store.FromAhead, &before)
	return applied || now.Entry, err == nil && s.store.Presence(ns, key).Order != before
}

// AskBeforeLoad is AskCoOwners for a key that is about to be loaded here. The members that took
// themselves for its primary until a moment ago are asked as well, and waited for while they load it.
func (s *Shards) AskBeforeLoad(ctx context.Context, ns *store.Namespace, key string) (e protocol.Entry, ok bool) {
	shard := ring.ShardOf(ns.Keyspace, key)
	var asked []ring.Member
	if !s.Filled(shard) {
		asked = s.sources(shard)
	}
	v := s.local.View.Load()
	for _, m := range v.MayLoad(shard, s.local.Clock.Now()) {
		if m.Incarnation == s.local.Incarnation || ring.Contains(asked, m.Incarnation) {
			continue
		}
		if _, is := v.Find(m.Incarnation); is || s.peers.IsConnected(m) { // one that left answers for a moment only
			asked = append(asked, m)
		}
	}
	if len(asked) == 0 {
		return protocol.Entry{}, false
	}
	copies := s.copyFromEach(ctx, asked, ns, key, protocol.GetBeforeLoad, false)
	if e, ok = s.store.Peek(ns, key); ok {
		return e, !e.IsTombstone()
	}
	for _, c := range copies {
		if e := c.taken; e != nil && !e.IsTombstone() && e.Expires != 0 && e.Expires <= s.local.Clock.Elapsed() {
			return *e, true // a load that is not to be kept
		}
	}
	return protocol.Entry{}, false
}

// CopyFromCoOwners takes over what the other owners hold of a key, the former owners included
// while the shard is being filled. Owners that do not answer soon are left out. away says that
// this node was paused: then the owners that seem to be out of reach are asked as well, and what
// is in doubt does not count as an answer. It reports whether all answered.
func (s *Shards) CopyFromCoOwners(ctx context.Context, ns *store.Namespace, key string, away bool) bool {
	shard := ring.ShardOf(ns.Keyspace, key)
	v, sources := s.local.View.Load(), s.sources(shard)
	copies := s.copyFromEach(ctx, sources, ns, key, protocol.GetLookup, away)
	all, held, floor := true, false, version.Version{}
	for i, c := range copies {
		all, held = all && c.answered, held || c.held
		if v.Holds(sources[i].Incarnation, shard) { // another one may have forgotten what it had to
			floor = version.Later(floor, c.floor)
		}
	}
	if !held && (all || !away) {
		// What is held here, and nowhere else, may have been deleted elsewhere
		// meanwhile, and the deletion forgotten. After a pause nothing is served before all have
		// answered: one that has not may hold what was before that.
		s.store.DropUnder(ns, key, floor)
	}
	return all && !(away && held && s.doubtful(ns, key, floor))
}

// doubtful reports whether what is held here of a key may have been deleted by
// an owner that has nothing of it, though another one has.
//
//  1. Two owners of three are stopped. 2. The third deletes the key and forgets
//     that, or clears the cache. 3. The two go on, and each finds at the other
//     what it holds itself.
//
// Which of the owners has seen all, only the filling of the shard tells.
func (s *Shards) doubtful(ns *store.Namespace, key string, floor version.Version) bool {
	e, ok := s.store.Peek(ns, key)
	return ok && e.Order.Under(floor)
}

// copyFromEach takes over what members hold of a key, and returns what came of each. Those that seem to be out of
// reach are asked only if all is set.
func (s *Shards) copyFromEach(ctx context.Context, members []ring.Member, ns *store.Namespace, key string, mode uint8, all bool) []copied {
	copies := make([]copied, len(members))
	var wait sync.WaitGroup
	for i, m := range members {
		if all || s.peers.Healthy(m) {
			wait.Go(func() {
				ctx, told, end := peer.Brief(ctx, s.local.Times.Silence)
				defer end()
				copies[i] = s.copyFrom(ctx, m, ns, key, mode, told)
			})
		}
	}
	wait.Wait()
	return copies
}

// copied says what came of copying a key from one member.
type copied struct {
	answered bool            // or the member is gone
	held     bool            // it holds something of the key
	floor    version.Version // else: what stands for what it forgot
	taken    *protocol.Entry // what was new here
}

// copyFrom takes over what one member holds of a key. A connection that broke
// is made again: after a pause of this node all do. told hears that the answer is
// large.
func (s *Shards) copyFrom(ctx context.Context, m ring.Member, ns *store.Namespace, key string, mode uint8, told func(mux.Reply)) copied {
	var taken *protocol.Entry
	shard := ring.ShardOf(ns.Keyspace, key)
	for ctx.Err() == nil {
		got, err := s.peers.CallGet(ctx, m, ns, key, mode, false, told)
		if err == nil && got.Held {
			if _, applied, _ := s.store.Apply(ns, key, got.Entry, store.FromOther); applied {
				s.unmarked.copied(shard, m.Incarnation)
				taken = &got.Entry
			}
		}
		if err == nil && got.Cleared.Compare(s.store.ClearFloor(ns, shard)) > 0 && s.local.HLC.ObserveStamp(got.Cleared.Time) {
			// 1. A member that sees a later table asks an owner to clear a cache. 2. The owner
			// does, together with the owners that it sees, and this node is none of them.
			s.ClearHere(ns, got.Cleared, []int{shard})
		}
		if err == nil || peer.IsGone(err) {
			return copied{answered: true, held: got.Held, floor: got.Floor, taken: taken}
		}
		if mode == protocol.GetBeforeLoad {
			return copied{} // it may have waited for long
		}
		if peer.IsFinal(err) {
			return copied{answered: peer.IsTooLarge(err)} // what cannot come here is as good as evicted
		}
		task.Sleep(ctx, peer.BusyPause)
	}
	return copied{}
}

// ClearHere applies a floor in shards, drops what was derived from the values before,
// and returns the shards in which it is new.
func (s *Shards) ClearHere(ns *store.Namespace, floor version.Version, shards []int) (news []int) {
	cleared := make(map[int]bool, len(shards))
	for _, shard := range shards {
		if s.store.Clear(ns, shard, floor) {
			cleared[shard], news = true, append(news, shard)
			s.store.Vectors.Touch(shard)
		}
	}
	if len(cleared) == 0 {
		return nil
	}
	if f := ns.Registration.Load(); f != nil {
		f.ForgetAll()
	}
	s.Hooks.Cleared(ns, func(key string) bool { return cleared[ring.ShardOf(ns.Keyspace, key)] })
	return news
}
