package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	syncHave    = 1 << 15  // fingerprints in one request, unless one shard has more: a small part of what a page brings
	maxSyncRest = 64 << 20 // in one reply beside two values
)

// note notes an entry that the source sent.
func (s *Shards) note(f *shardFetch, ns *store.Namespace, key string, e *protocol.Entry) {
	f.sent = append(f.sent, store.Fingerprint(&bytestore.Entry{Key: ns.Key(key), Meta: store.MetaOf(e)}))
	if len(f.had) > 0 { // else there is nothing to compare it with
		if f.keys == nil {
			f.keys = make(map[uint64]struct{})
		}
		f.keys[s.store.NameOf(ns.ID, []byte(key))] = struct{}{}
	}
}

// A shardFetch is what came of one shard from one source.
type shardFetch struct {
	shard  int
	source uint64 // its incarnation
	took   bool   // something of it was applied
	barred bool   // something was not: it may have been deleted here, and that forgotten

	marks []version.Mark      // how far the source was before it sent anything
	ahead bool                // the source had applied all that this node has
	gc    version.Floors      // the source's floors, after it sent everything
	had   []uint64            // fingerprints of what this node had when it asked
	lacks []uint64            // of that, what the source did not have
	waits []uint64            // members that the source had yet to hear itself
	sent  []uint64            // what the source sent
	keys  map[uint64]struct{} // names of the keys of that
}

// dropped reports whether the source, which is as far as marks say now, has dropped what it had when it began. It may
// have forgotten single stampers since.
func (f *shardFetch) dropped(marks []version.Mark) bool {
	return len(f.marks) > 0 && !slices.ContainsFunc(f.marks, func(m version.Mark) bool { return version.Covers(marks, []version.Mark{m}) })
}

// holds returns the fingerprints of all that the source has.
func (f *shardFetch) holds() map[uint64]bool {
	holds := make(map[uint64]bool, len(f.had)+len(f.sent))
	for _, h := range f.had {
		holds[h] = true
	}
	for _, l := range f.lacks {
		delete(holds, l)
	}
	for _, s := range f.sent {
		holds[s] = true
	}
	return holds
}

// fetchFrom copies shards from one source, the hot entries of all first, and
// calls given for each that the source has given wholly, or cannot give.
func (s *Shards) fetchFrom(ctx context.Context, source ring.Member, shards []int, given func(int, *shardFetch)) {
	for _, hot := range []bool{true, false} {
		for rest := shards; len(rest) > 0; {
			under, done, err := s.fetchBatch(ctx, source, rest, hot)
			if err != nil || done == 0 {
				return // with no error the source sees another table yet
			}
			if !hot {
				for _, shard := range rest[:done] {
					if f, bad := s.faults.of(source.Incarnation, shard); !bad || f.final {
						given(shard, under[shard])
					}
				}
			}
			rest = rest[done:]
		}
	}
}

// compared tells a member how far this node is with shards, and returns those of which the member has
// something that this node lacks. One that does not see yet that this node holds a shard says nothing about
// what comes next.
func (s *Shards) compared(ctx context.Context, m ring.Member, shards []int, asked request) (ahead []int) {
	for part := range slices.Chunk(shards, protocol.MaxCompared) {
		how := make([]protocol.ShardMarks, len(part))
		for i, shard := range part {
			how[i] = s.howFar(shard)
		}
		verdicts, err := s.peers.CallCompare(ctx, m, false, how)
		if err != nil {
			break
		}
		for i, v := range verdicts {
			if v.Says&protocol.AskerUnseen != 0 {
				continue
			}
			if v.Says&protocol.ILack != 0 {
				ahead = append(ahead, part[i])
				continue
			}
			s.told(asked.answer(part[i], v.Waits), nil)
		}
	}
	return ahead
}

// fetchBatch copies the first of some shards, and returns what came of those
// that have begun and how many of them are complete or cannot be had. A page
// that fails for what is on it is asked for again with its first shard alone, so
// that no shard holds up the others.
func (s *Shards) fetchBatch(ctx context.Context, source ring.Member, shards []int, hot bool) (under map[int]*shardFetch, done int, err error) {
	var after uint64
	most := min(len(shards), protocol.SyncShards)
	under = make(map[int]*shardFetch, most)
	for done < most {
		part := shards[done:most]
		if bad := slices.IndexFunc(part, func(shard int) bool { _, bad := s.faults.of(source.Incarnation, shard); return bad }); bad == 0 {
			delete(under, part[0])
			done++
			continue
		} else if bad > 0 {
			part = part[:bad]
		}
		page, err := s.fetchPage(ctx, source, part, after, hot, under)
		if len(part) > 1 && (peer.IsTooLarge(err) || peer.IsBroken(err)) {
			for i, shard := range part {
				if i > 0 || after == 0 {
					delete(under, shard) // it begins anew
				}
			}
			part = part[:1]
			page, err = s.fetchPage(ctx, source, part, after, hot, under)
		}
		if peer.IsTooLarge(err) || peer.IsBroken(err) {
			s.faults.failed(source, part[0], err)
			delete(under, part[0])
			done++
			after = 0
			continue
		}
		if err != nil || page.refused {
			return under, done, err
		}
		done += page.done
		after = page.after
	}
	return under, done, nil
}

// A syncPage is a part of what a source holds of some shards.
type syncPage struct {
	refused bool   // the source does not see this node as an owner yet
	done    int    // how many of the shards are complete with this page
	after   uint64 // of the next shard, the hash where to go on
}

func (s *Shards) fetchPage(ctx context.Context, source ring.Member, shards []int, after uint64, hot bool, under map[int]*shardFetch) (p syncPage, err error) {
	var asked []protocol.ShardHave
	for size := 0; len(asked) < len(shards) && size < syncHave; {
		shard := shards[len(asked)]
		asked = append(asked, protocol.ShardHave{Shard: shard, Have: s.store.Fingerprints(shard), Cleared: s.store.ClearsByName(shard)})
		size += len(asked[len(asked)-1].Have) + 4*len(asked[len(asked)-1].Cleared)
	}
	q := protocol.Sync{Term: s.local.Term.Load(), Shards: asked, After: after, Hot: hot}
	reply, err := s.peers.CallWithin(ctx, syncTimeout, source, mux.Request{Op: protocol.OpSync, Body: q.Append(nil)})
	if err != nil {
		return p, err
	}
	if reply.Code == protocol.ReplyNotOwner {
		return syncPage{refused: true}, nil
	}
	if reply.Code == protocol.ReplyMalformed {
		return p, fmt.Errorf("%w: peer answers: %s", peer.ErrSyncPage, protocol.ReplyText(reply.Code))
	}
	if reply.Code != protocol.ReplyOK {
		return p, peer.ReplyFailure(reply)
	}
	s.traffic.received.Add(int64(len(reply.Body)))
	body, err := inflate(reply.Body, s.Hooks.MaxBody())
	if err != nil {
		return p, err
	}
	if p, err = s.readSync(body, source.Incarnation, asked, under); err == nil && p.done == 0 && p.after <= after {
		err = fmt.Errorf("%w: it does not go on", peer.ErrSyncPage)
	}
	return p, err
}

// ServeSync gives a peer what it lacks of shards that it owns, tombstones and
// floors included. The peer must be an owner in this node's view: from then on
// what is written here is sent to it as well, so that nothing falls between the
// copy and the writes.
func (s *Shards) ServeSync(ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	q, err := protocol.ReadSync(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	v := s.local.View.Load()
	to, _ := v.Find(from.Incarnation)
	for _, want := range q.Shards {
		if to.Term != q.Term || !v.Holds(from.Incarnation, want.Shard) {
			return mux.Reply{Code: protocol.ReplyNotOwner}
		}
	}
	for _, want := range q.Shards {
		s.takeCleared(want.Shard, want.Cleared)
	}
	return s.servePage(ctx, req, progress, func() []byte { return s.page(&q, &to.Member, s.HasFor) })
}

// servePage answers with a page of entries when its turn has come.
func (s *Shards) servePage(ctx context.Context, req mux.Request, progress func(mux.Reply) bool, page func() []byte) mux.Reply {
	if err := peer.MakeRoom(ctx, &req, 2*store.SyncBytes, progress); err != nil {
		return peer.ErrorReply(err)
	}
	body := deflate(page())
	s.traffic.sent.Add(int64(len(body)))
	s.traffic.sending.Add(1)
	s.pace(ctx, len(body), 1, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) })
	return mux.Reply{Body: body, Free: func() { s.traffic.sending.Add(-1) }}
}

// snapshotPatience is how much longer than a copy for another member a snapshot takes while the node is busy:
// nobody waits for it.
const snapshotPatience = 4

// PaceSnapshot waits until so many more bytes of entries may go into a snapshot.
func (s *Shards) PaceSnapshot(ctx context.Context, size int) {
	s.pace(ctx, size, snapshotPatience, func() {})
}

// pace waits until so many bytes of entries may be copied, so that the node's callers do not feel it: while it is
// busy, as long as for so many times as many. Now and then it calls sign.
func (s *Shards) pace(ctx context.Context, size, patience int, sign func()) {
	busy := s.traffic.pace.busy(s.Hooks.Serving(), s.store.Spaces.Requests())
	if busy {
		size *= patience
	}
	s.traffic.pace.wait(ctx, size, busy, sign)
}

// page makes a page of what this node has of shards and the asker has not: how many of them are complete
// with it, where to go on in the next one, and the records. A shard for which
// has returns false gets no record, unless the asker has begun to copy it.
func (s *Shards) page(q *protocol.Sync, to *ring.Member, has func(member uint64, shard int) bool) []byte {
	done, next, after := 0, uint64(0), q.After
	t := protocol.NewEntryCodec(&s.local.Skew, 0)
	var records []byte
	for _, want := range q.Shards {
		if after == 0 && !has(to.Incarnation, want.Shard) {
			done++
			continue
		}
		var fits bool
		if records, next, fits = s.appendShard(records, t, &want, after, q.Hot, to); next != 0 || !fits {
			break
		}
		after = 0
		if done++; len(records) >= store.SyncBytes {
			break
		}
	}
	head := wire.AppendUvarint(nil, uint64(done))
	return append(wire.AppendUint64(head, next), records...)
}

// isBare reports whether nothing was ever written to a shard, as far as this node knows. Not all that it has need
// have marks.
func (s *Shards) isBare(shard int) bool {
	if !s.store.Vectors.IsBare(shard) {
		return false
	}
	s.store.Purge(shard, nil)
	if entries := s.store.Iterate(shard); entries.Next() {
		return false
	}
	return s.store.GCFloors(shard).IsZero() // last: what leaves raises them
}

// readSync takes a page in.
func (s *Shards) readSync(body []byte, source uint64, asked []protocol.ShardHave, under map[int]*shardFetch) (p syncPage, err error) {
	r := wire.NewReader(body)
	p.done, p.after = int(r.Uvarint()), r.Uint64()
	if p.done > len(asked) || p.done == 0 && p.after == 0 {
		r.Fail("page of a sync")
	}
	t := protocol.NewEntryCodec(&s.local.Skew, source)
	var now *shardFetch
	at := 0 // in asked: shards come in that order
	for r.Err() == nil && r.Len() > 0 {
		switch rec := t.ReadSyncRecord(&r); {
		case r.Err() != nil:
		case rec.Kind == protocol.SyncHead:
			if i := slices.IndexFunc(asked[at:], func(a protocol.ShardHave) bool { return a.Shard == rec.Shard }); i >= 0 {
				at += i
				if now = s.beginFetch(under, asked[at], source, rec.Marks); now.dropped(rec.Marks) {
					r.Fail("page of a shard that was dropped since the last one")
				}
			}
		case now == nil:
			r.Fail("record of a shard that has not begun")
		case rec.Kind == protocol.SyncWaits:
			now.waits = append(now.waits, rec.Waits...)
		case rec.Kind == protocol.SyncEntry:
			s.takeSynced(&rec, now)
		case rec.Kind == protocol.SyncOmitted:
			s.takeOmitted(&rec, now)
		case rec.Kind == protocol.SyncExpiry:
			if ns := s.store.Known([]byte(rec.Cache)); ns != nil {
				s.store.Extend(ns, rec.Key, &rec.Entry)
			}
		case under[rec.Shard] == nil:
			r.Fail("end of a shard that has not begun")
		default:
			s.takeTail(&rec, under[rec.Shard])
		}
	}
	if r.Err() != nil {
		return p, fmt.Errorf("%w: %w", peer.ErrSyncPage, r.Err())
	}
	return p, nil
}

// beginFetch notes how far a source was when it began to send a shard.
func (s *Shards) beginFetch(under map[int]*shardFetch, asked protocol.ShardHave, source uint64, marks []version.Mark) *shardFetch {
	f := under[asked.Shard]
	if f == nil {
		f = &shardFetch{shard: asked.Shard, source: source, marks: marks, had: asked.Have}
		under[asked.Shard] = f
	}
	f.ahead = version.Covers(marks, s.store.Vectors.Marks(asked.Shard))
	return f
}

// takeSynced applies an entry that a source sent.
func (s *Shards) takeSynced(rec *protocol.SyncRecord, f *shardFetch) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Space(rec.Cache)
	if err != nil {
		return
	}
	if stamp := e.Order.Latest(); !s.local.HLC.Believes(stamp) {
		s.local.ClockFault(s.local.StamperOf(e.Order), stamp) // says so; the value counts all the same
	}
	e.Heat = min(rec.Heat, bytestore.MaxHeat)
	from := store.FromOther
	if f.ahead {
		from = store.FromAhead
	}
	held, applied, err := s.store.Apply(ns, key, e, from)
	if errors.Is(err, protocol.ErrTooLarge) {
		s.store.Forgo(ns, key, e.Order) // larger than this node keeps: as good as evicted
	}
	f.barred = f.barred || !applied && held.Floor
	if applied && !f.took {
		f.took = true
		s.unmarked.copied(f.shard, f.source)
	}
	s.note(f, ns, key, &e)
}

// takeOmitted takes note of an entry that is too large to be sent: for this
// node it is as good as evicted.
func (s *Shards) takeOmitted(rec *protocol.SyncRecord, f *shardFetch) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Space(rec.Cache)
	if err != nil || !s.local.HLC.ObserveStamp(e.Order.Latest()) {
		return
	}
	s.store.Forgo(ns, key, e.Order)
	s.note(f, ns, key, &e)
}

// takeTail ends a page of a shard. A floor that no clock bears out is left out.
func (s *Shards) takeTail(rec *protocol.SyncRecord, f *shardFetch) {
	gc := rec.Floors.Gc
	if !s.local.HLC.ObserveStamp(gc.All.Time) {
		gc.All = version.Version{}
	}
	gc.Some = slices.DeleteFunc(gc.Some, func(floor version.Floor) bool { return !s.local.HLC.ObserveStamp(floor.At.Time) })
	f.gc.Merge(gc, version.MaxFloors)
	f.lacks = append(f.lacks, rec.Lacks...)
	s.takeCleared(rec.Shard, rec.Floors.Clear)
}

// takeCleared clears caches in a shard as another holder of it did.
func (s *Shards) takeCleared(shard int, cleared map[string]version.Version) {
	for name, floor := range cleared {
		if name == store.HorizonName {
			continue
		}
		ns, err := s.store.Space(name)
		if err == nil && floor.Compare(s.store.ClearFloor(ns, shard)) > 0 && s.local.HLC.ObserveStamp(floor.Time) {
			s.ClearHere(ns, floor, []int{shard})
		}
	}
	// The horizon comes last, because it hides the watermarks from the digest.
	horizon := cleared[store.HorizonName]
	if s.local.HLC.ObserveStamp(horizon.Time) && s.store.RaiseClearHorizon(shard, horizon) {
		s.store.Vectors.Touch(shard)
	}
}

// adoptShard ends the filling of a shard, of which all sources gave what they
// had: this node is now as far as they were.
//
// What this node has and a source has not, at or below the source's floor of the key, may
// have been deleted there and the deletion forgotten. It is dropped; unless this
// node has applied all that the source had, or another source has it that had
// applied all that. A source that has something earlier of the key has not
// deleted it since.
func (s *Shards) adoptShard(shard int, heard []*shardFetch) {
	for _, f := range heard { // first: a copy that is on its way must not bring back what is dropped
		s.store.RaiseGC(shard, f.gc)
	}
	mine := s.store.Vectors.Marks(shard)
	doubtful := slices.ContainsFunc(heard, func(f *shardFetch) bool { return !f.gc.IsZero() && !version.Covers(mine, f.marks) })
	if doubtful {
		holds := make([]map[uint64]bool, len(heard))
		for i, f := range heard {
			holds[i] = f.holds()
		}
		s.store.DropIf(shard, func(e *bytestore.Entry) bool {
			print, order, scope := store.Fingerprint(e), store.OrderOf(e.Version), s.store.Scope(&e.Key)
			name := s.store.NameOf(e.Space, e.Bytes)
			for i, f := range heard {
				if _, earlier := f.keys[name]; earlier || !order.Under(f.gc.Of(scope)) || version.Covers(mine, f.marks) || holds[i][print] {
					continue
				}
				vouched := false
				for j, g := range heard {
					vouched = vouched || holds[j][print] && version.Covers(g.marks, f.marks)
				}
				if !vouched {
					return true
				}
			}
			return false
		})
	}
	for _, f := range heard {
		s.store.Vectors.Adopt(shard, f.marks)
	}
	s.settleUnmarked(shard, heard)
}
