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
const restorePartTimeout = time.Minute

// returns are the shards of snapshots that come to this node in parts. The zero value is ready.
type restoreTable struct {
	mu     sync.Mutex // held while a part is taken in: two snapshots do not mix within one
	active map[restoreKey]*restoreProgress
}

type restoreKey struct {
	id    uint64
	shard int
}

// A returned is what has come of a shard.
type restoreProgress struct {
	shardFetch
	behind bool // this node had applied nothing that the snapshot had not, whenever a part came
	next   int  // the part that comes next
	at     time.Duration
}

// errNotHere is the error when this node does not hold all of a shard, or not the parts before.
var errCannotRestore = fmt.Errorf("%w: no owner that holds all of the shard", protocol.ErrUnavailable)

// ServeRestore takes in what a peer read in a snapshot.
func (s *Shards) ServeRestore(req mux.Request) mux.Reply {
	q, err := protocol.ReadRestore(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	a, err := s.Restore(&q)
	switch {
	case err == errCannotRestore:
		return mux.Reply{Code: protocol.ReplyNotOwner}
	case errors.Is(err, wire.ErrMessage):
		return mux.Reply{Code: protocol.ReplyMalformed}
	case err != nil:
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: a.Append(nil)}
}

// SendRestore brings a part of a shard to an owner, which may be this node.
func (s *Shards) SendRestore(ctx context.Context, m ring.Member, q *protocol.Restore) (protocol.RestoreResponse, error) {
	if m.Incarnation == s.local.Incarnation {
		return s.Restore(q)
	}
	reply, err := s.peers.CallWithIdleTimeout(ctx, syncTimeout, m, mux.Request{Op: protocol.OpRestore, Body: q.Append(nil)})
	switch {
	case err != nil:
		return protocol.RestoreResponse{}, err
	case reply.Code == protocol.ReplyNotOwner:
		return protocol.RestoreResponse{}, errCannotRestore
	case reply.Code != protocol.ReplyOK:
		return protocol.RestoreResponse{}, peer.ReplyError(reply)
	}
	return protocol.ReadRestoreResponse(reply.Body)
}

// Restore takes in a part of a shard of a snapshot, if this node is an owner of the shard and holds all of it.
func (s *Shards) Restore(q *protocol.Restore) (a protocol.RestoreResponse, err error) {
	return s.restore(q, false)
}

// Return takes in a part of a shard of the snapshot that an earlier process of this node left, before this one has
// met anybody. It has the shard then as a side of a split has it that meets the others.
func (s *Shards) RestoreOwn(q *protocol.Restore) (a protocol.RestoreResponse, err error) {
	return s.restore(q, true)
}

func (s *Shards) restore(q *protocol.Restore, own bool) (a protocol.RestoreResponse, err error) {
	s.untracked.restores.mu.Lock()
	defer s.untracked.restores.mu.Unlock()
	r, t := wire.NewReader(q.Records), protocol.NewEntryCodec(&s.local.Skew, 0)
	head := t.ReadSyncRecord(&r)
	watermarks := t.ReadSyncRecord(&r)
	if r.Err() != nil || head.Kind != protocol.SyncHead || head.Shard != watermarks.Shard {
		return a, fmt.Errorf("%w: head of a restored shard", wire.ErrMessage)
	}
	if own {
		s.RetainOrphan(head.Shard, false) // the others have to hear of it
	} else if !s.OwnsSynced(head.Shard) {
		return a, errCannotRestore
	}
	f := s.untracked.restores.advance(q, &head, s.local.Clock.Elapsed())
	if f == nil {
		return a, errCannotRestore
	}
	f.ahead = version.Covers(head.VersionVector, s.store.Vectors.VersionVector(head.Shard))
	f.behind = f.behind && f.ahead
	if !q.DryRun && !own {
		s.store.OnModify()
	}
	if !q.DryRun {
		s.applyTail(&watermarks, &f.shardFetch) // first: what was cleared stays away though the rest does not come
	}
	for r.Len() > 0 {
		rec := t.ReadSyncRecord(&r)
		if r.Err() != nil || rec.Kind != protocol.SyncEntry {
			return a, fmt.Errorf("%w: entry of a restored shard", wire.ErrMessage)
		}
		result, err := s.restoreEntry(&rec, f, q.DryRun)
		if err != nil {
			return a, err
		}
		if rec.Entry.IsTombstone() {
			continue
		}
		if a.Counts[result]++; result == protocol.RestoredNew {
			a.Bytes += int64(len(rec.Key) + len(rec.Entry.Value))
		}
	}
	if q.Last {
		delete(s.untracked.restores.active, restoreKey{q.ID, head.Shard})
		if !q.DryRun {
			s.finishRestore(q, f, own)
		}
	}
	return a, nil
}

// part returns what has come of a shard before a part of it, and nil if that is not here.
func (rs *restoreTable) advance(q *protocol.Restore, head *protocol.SyncRecord, now time.Duration) *restoreProgress {
	for k, f := range rs.active {
		if now-f.at > restorePartTimeout {
			delete(rs.active, k)
		}
	}
	key := restoreKey{q.ID, head.Shard}
	f := rs.active[key]
	if q.Part == 0 {
		f = &restoreProgress{shardFetch: shardFetch{shard: head.Shard, source: q.ID, vector: head.VersionVector}, behind: true}
		if !q.Last {
			if rs.active == nil {
				rs.active = make(map[restoreKey]*restoreProgress)
			}
			rs.active[key] = f
		}
	}
	if f == nil || f.next != q.Part {
		return nil
	}
	f.next, f.at = q.Part+1, now
	return f
}

// takeRestored takes in an entry of a snapshot, and returns what became of it.
func (s *Shards) restoreEntry(rec *protocol.SyncRecord, f *restoreProgress, dry bool) (result int, err error) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Namespace(rec.Cache)
	if err != nil {
		return 0, err
	}
	e.Frequency = min(rec.Frequency, bytestore.MaxFrequency)
	for _, until := range []*time.Duration{&e.Expires, &e.MaxExpires} {
		*until -= *until % time.Millisecond // the store rounds up, and nothing lives longer than it had left
	}
	if !dry {
		s.recordReceived(&f.shardFetch, ns, key, &e)
	}
	from := store.FromPeer
	if f.ahead {
		from = store.FromPeerAhead
	}
	for {
		held := s.store.CurrentVersion(ns, key)
		switch {
		case held.HasEntry && held.Order == e.Order:
			return protocol.RestoredPresent, nil
		case held.HasEntry && (held.Order.Compare(e.Order) > 0 || held.Order.Load.Compare(e.Order.Load) > 0):
			// By the order a write is above a load that does not follow it. But what was loaded since
			// is newer than what a file has.
			return protocol.RestoredNewer, nil
		case e.Order.Compare(version.OfWrite(s.store.ClearWatermark(ns, f.shard))) <= 0:
			return protocol.RestoredCleared, nil
		case !held.HasEntry && !f.ahead && e.Order.Compare(held.Order) <= 0:
			return protocol.RestoredBelowWatermark, nil
		case dry:
			return protocol.RestoredNew, nil
		}
		_, applied, err := s.store.CompareAndApply(ns, key, e, from, &held.Order)
		if err != nil {
			s.store.Supersede(ns, key, e.Order) // as good as evicted
			return protocol.RestoredTooLarge, nil
		}
		if applied {
			s.untracked.add(f.shard, f.source)
			f.applied = true
			return protocol.RestoredNew, nil
		}
		if s.store.CurrentVersion(ns, key) == held { // nothing came in between: the store knows better
			return protocol.RestoredNewer, nil
		}
	}
}

// returnedAll is called when all of a shard has come. If this node had applied nothing that the snapshot had not, it
// is now as far as that was, and what the snapshot had forgotten stays away. Else it lacks only
// what it did not take, and what it holds itself is none of the snapshot's. own says that the snapshot is this
// node's: another holder that was as far has forgotten nothing that it was not to forget.
func (s *Shards) finishRestore(q *protocol.Restore, f *restoreProgress, own bool) {
	if !f.behind || q.Partial {
		s.coverUntracked(f.shard, nil)
		return
	}
	s.finishSync(f.shard, []*shardFetch{&f.shardFetch})
	if f.applied && !own {
		s.store.Vectors.NextSeq(f.shard) // the other holders may be as far as the snapshot was, and have forgotten what it has
	}
}

// anyHas lets a snapshot have all that is here.
func includeAll(uint64, int) bool { return true }

// A CopiedPage is a part of what an owner holds of some shards.
type CopiedPage struct {
	Done    int    // how many of the shards are complete with it
	After   uint64 // of the next one, where to go on
	Records []byte // those of a sync
}

// CopyPage copies a page of shards from an owner of them, or from what this node has. ok is false when the owner
// does not hold all of them.
func (s *Shards) CopyPage(ctx context.Context, m ring.Member, shards []int, after uint64) (p CopiedPage, ok bool, err error) {
	q := protocol.Sync{Shards: make([]protocol.ShardInventory, min(len(shards), protocol.MaxSyncShards)), After: after}
	for i := range q.Shards {
		q.Shards[i].Shard = shards[i]
	}
	var body []byte
	if m.Incarnation == s.local.Incarnation {
		body = s.buildPage(&q, &m, includeAll)
	} else {
		reply, err := s.peers.CallWithIdleTimeout(ctx, syncTimeout, m, mux.Request{Op: protocol.OpSnapshot, Body: q.Append(nil)})
		switch {
		case err != nil:
			return p, false, err
		case reply.Code == protocol.ReplyNotOwner:
			return p, false, nil
		case reply.Code != protocol.ReplyOK:
			return p, false, peer.ReplyError(reply)
		}
		if body, err = inflate(reply.Body, s.Hooks.MaxBody()); err != nil {
			return p, false, err
		}
	}
	r := wire.NewReader(body)
	p = CopiedPage{Done: int(min(r.Uvarint(), uint64(len(q.Shards)+1))), After: r.Uint64(), Records: r.Rest()}
	if r.End() != nil || p.Done > len(q.Shards) || p.Done == 0 && p.After <= after {
		return p, false, peer.ErrMalformedPage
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
		if !s.OwnsSynced(q.Shards[i].Shard) {
			return mux.Reply{Code: protocol.ReplyNotOwner}
		}
	}
	return s.servePage(ctx, req, progress, func() []byte {
		return s.buildPage(&q, new(ring.Member), includeAll)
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
