package repair

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

// A snapshot is a member that was away: it had applied what its marks tell, it has forgotten what its floors
// stand for, and nothing that happened since has reached it. An owner takes in what comes of it as from such a
// member, by docs/PROTOCOL.md, Snapshots.

// returnTime is how long the next part of a shard may take to come.
const returnTime = time.Minute

// returns are the shards of snapshots that come to this node in parts. The zero value is ready.
type returns struct {
	mu    sync.Mutex // held while a part is taken in: two snapshots do not mix within one
	under map[returning]*returned
}

type returning struct {
	id    uint64
	shard int
}

// A returned is what has come of a shard.
type returned struct {
	shardFetch
	behind bool // this node had applied nothing that the snapshot had not, whenever a part came
	next   int  // the part that comes next
	at     time.Duration
}

// errNotHere is the error when this node does not hold all of a shard, or not the parts before.
var errNotHere = fmt.Errorf("%w: no owner that holds all of the shard", protocol.ErrUnavailable)

// ServeRestore takes in what a peer read in a snapshot.
func (s *Shards) ServeRestore(req mux.Request) mux.Reply {
	q, err := protocol.ReadRestore(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	a, err := s.Restore(&q)
	switch {
	case err == errNotHere:
		return mux.Reply{Code: protocol.ReplyNotOwner}
	case errors.Is(err, wire.ErrMessage):
		return mux.Reply{Code: protocol.ReplyMalformed}
	case err != nil:
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: a.Append(nil)}
}

// SendRestore brings a part of a shard to an owner, which may be this node.
func (s *Shards) SendRestore(ctx context.Context, m ring.Member, q *protocol.Restore) (protocol.Restored, error) {
	if m.Incarnation == s.local.Incarnation {
		return s.Restore(q)
	}
	reply, err := s.peers.CallWithin(ctx, syncTimeout, m, mux.Request{Op: protocol.OpRestore, Body: q.Append(nil)})
	switch {
	case err != nil:
		return protocol.Restored{}, err
	case reply.Code == protocol.ReplyNotOwner:
		return protocol.Restored{}, errNotHere
	case reply.Code != protocol.ReplyOK:
		return protocol.Restored{}, peer.ReplyFailure(reply)
	}
	return protocol.ReadRestored(reply.Body)
}

// Restore takes in a part of a shard of a snapshot, if this node is an owner of the shard and holds all of it.
func (s *Shards) Restore(q *protocol.Restore) (a protocol.Restored, err error) {
	return s.restore(q, false)
}

// Return takes in a part of a shard of the snapshot that an earlier process of this node left, before this one has
// met anybody. It has the shard then as a side of a split has it that meets the others.
func (s *Shards) Return(q *protocol.Restore) (a protocol.Restored, err error) {
	return s.restore(q, true)
}

func (s *Shards) restore(q *protocol.Restore, own bool) (a protocol.Restored, err error) {
	s.unmarked.returns.mu.Lock()
	defer s.unmarked.returns.mu.Unlock()
	r, t := wire.NewReader(q.Records), protocol.NewEntryCodec(&s.local.Skew, 0)
	head := t.ReadSyncRecord(&r)
	floors := t.ReadSyncRecord(&r)
	if r.Err() != nil || head.Kind != protocol.SyncHead || head.Shard != floors.Shard {
		return a, fmt.Errorf("%w: head of a restored shard", wire.ErrMessage)
	}
	if own {
		s.KeepForAWhile(head.Shard, false) // the others have to hear of it
	} else if !s.HoldsAll(head.Shard) {
		return a, errNotHere
	}
	f := s.unmarked.returns.part(q, &head, s.local.Clock.Elapsed())
	if f == nil {
		return a, errNotHere
	}
	f.ahead = version.Covers(head.Marks, s.store.Vectors.Marks(head.Shard))
	f.behind = f.behind && f.ahead
	if !q.Dry && !own {
		s.store.Modified()
	}
	if !q.Dry {
		s.takeTail(&floors, &f.shardFetch) // first: what was cleared stays away though the rest does not come
	}
	for r.Len() > 0 {
		rec := t.ReadSyncRecord(&r)
		if r.Err() != nil || rec.Kind != protocol.SyncEntry {
			return a, fmt.Errorf("%w: entry of a restored shard", wire.ErrMessage)
		}
		fate, err := s.takeRestored(&rec, f, q.Dry)
		if err != nil {
			return a, err
		}
		if rec.Entry.IsTombstone() {
			continue
		}
		if a.Counts[fate]++; fate == protocol.RestoredNew {
			a.Bytes += int64(len(rec.Key) + len(rec.Entry.Value))
		}
	}
	if q.Last {
		delete(s.unmarked.returns.under, returning{q.ID, head.Shard})
		if !q.Dry {
			s.returnedAll(q, f, own)
		}
	}
	return a, nil
}

// part returns what has come of a shard before a part of it, and nil if that is not here.
func (rs *returns) part(q *protocol.Restore, head *protocol.SyncRecord, now time.Duration) *returned {
	for k, f := range rs.under {
		if now-f.at > returnTime {
			delete(rs.under, k)
		}
	}
	key := returning{q.ID, head.Shard}
	f := rs.under[key]
	if q.Part == 0 {
		f = &returned{shardFetch: shardFetch{shard: head.Shard, source: q.ID, marks: head.Marks}, behind: true}
		if !q.Last {
			if rs.under == nil {
				rs.under = make(map[returning]*returned)
			}
			rs.under[key] = f
		}
	}
	if f == nil || f.next != q.Part {
		return nil
	}
	f.next, f.at = q.Part+1, now
	return f
}

// takeRestored takes in an entry of a snapshot, and returns what became of it.
func (s *Shards) takeRestored(rec *protocol.SyncRecord, f *returned, dry bool) (fate int, err error) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Space(rec.Cache)
	if err != nil {
		return 0, err
	}
	e.Heat = min(rec.Heat, bytestore.MaxHeat)
	for _, until := range []*time.Duration{&e.Expires, &e.Last} {
		*until -= *until % time.Millisecond // the store rounds up, and nothing lives longer than it had left
	}
	if !dry {
		s.note(&f.shardFetch, ns, key, &e)
	}
	from := store.FromOther
	if f.ahead {
		from = store.FromAhead
	}
	for {
		held := s.store.Presence(ns, key)
		switch {
		case held.Entry && held.Order == e.Order:
			return protocol.RestoredHeld, nil
		case held.Entry && (held.Order.Compare(e.Order) > 0 || held.Order.Load.Compare(e.Order.Load) > 0):
			// By the order a write is above a load that does not follow it. But what was loaded since
			// is newer than what a file has.
			return protocol.RestoredNewer, nil
		case e.Order.Compare(version.OfWrite(s.store.ClearFloor(ns, f.shard))) <= 0:
			return protocol.RestoredCleared, nil
		case !held.Entry && !f.ahead && e.Order.Compare(held.Order) <= 0:
			return protocol.RestoredForgotten, nil
		case dry:
			return protocol.RestoredNew, nil
		}
		_, applied, err := s.store.ApplyOn(ns, key, e, from, &held.Order)
		if err != nil {
			s.store.Forgo(ns, key, e.Order) // as good as evicted
			return protocol.RestoredTooLarge, nil
		}
		if applied {
			s.unmarked.copied(f.shard, f.source)
			f.took = true
			return protocol.RestoredNew, nil
		}
		if s.store.Presence(ns, key) == held { // nothing came in between: the store knows better
			return protocol.RestoredNewer, nil
		}
	}
}

// returnedAll is called when all of a shard has come. If this node had applied nothing that the snapshot had not, it
// is now as far as that was, and what the snapshot had forgotten stays away. Else it lacks only
// what it did not take, and what it holds itself is none of the snapshot's. own says that the snapshot is this
// node's: another holder that was as far has forgotten nothing that it was not to forget.
func (s *Shards) returnedAll(q *protocol.Restore, f *returned, own bool) {
	if !f.behind || q.Some {
		s.settleUnmarked(f.shard, nil)
		return
	}
	s.adoptShard(f.shard, []*shardFetch{&f.shardFetch})
	if f.took && !own {
		s.store.Vectors.Number(f.shard) // the other holders may be as far as the snapshot was, and have forgotten what it has
	}
}

// anyHas lets a snapshot have all that is here.
func anyHas(uint64, int) bool { return true }

// A CopiedPage is a part of what an owner holds of some shards.
type CopiedPage struct {
	Done    int    // how many of the shards are complete with it
	After   uint64 // of the next one, where to go on
	Records []byte // those of a sync
}

// CopyPage copies a page of shards from an owner of them, or from what this node has. ok is false when the owner
// does not hold all of them.
func (s *Shards) CopyPage(ctx context.Context, m ring.Member, shards []int, after uint64) (p CopiedPage, ok bool, err error) {
	q := protocol.Sync{Shards: make([]protocol.ShardHave, min(len(shards), protocol.SyncShards)), After: after}
	for i := range q.Shards {
		q.Shards[i].Shard = shards[i]
	}
	var body []byte
	if m.Incarnation == s.local.Incarnation {
		body = s.page(&q, &m, anyHas)
	} else {
		reply, err := s.peers.CallWithin(ctx, syncTimeout, m, mux.Request{Op: protocol.OpCopy, Body: q.Append(nil)})
		switch {
		case err != nil:
			return p, false, err
		case reply.Code == protocol.ReplyNotOwner:
			return p, false, nil
		case reply.Code != protocol.ReplyOK:
			return p, false, peer.ReplyFailure(reply)
		}
		if body, err = inflate(reply.Body, s.Hooks.MaxBody()); err != nil {
			return p, false, err
		}
	}
	r := wire.NewReader(body)
	p = CopiedPage{Done: int(min(r.Uvarint(), uint64(len(q.Shards)+1))), After: r.Uint64(), Records: r.Rest()}
	if r.End() != nil || p.Done > len(q.Shards) || p.Done == 0 && p.After <= after {
		return p, false, peer.ErrSyncPage
	}
	return p, true, nil
}

// ServeCopy gives a node that writes a snapshot what this one holds of shards that it owns.
func (s *Shards) ServeCopy(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadSync(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for i := range q.Shards {
		if !s.HoldsAll(q.Shards[i].Shard) {
			return mux.Reply{Code: protocol.ReplyNotOwner}
		}
	}
	return s.servePage(ctx, req, progress, func() []byte {
		return s.page(&q, new(ring.Member), anyHas)
	})
}

// Held lists the shards that this node holds, be it not all of them wholly.
func (s *Shards) Held() (held []int) {
	for shard := range ring.Shards {
		if s.holds(shard) {
			held = append(held, shard)
		}
	}
	return held
}
