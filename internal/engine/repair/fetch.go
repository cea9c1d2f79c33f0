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
	maxRequestFingerprints = 1 << 15  // fingerprints in one request, unless one shard has more: a small part of what a page brings
	maxSyncRest            = 64 << 20 // in one reply beside two values
)

// note notes an entry that the source sent.
func (s *Shards) recordReceived(f *shardFetch, ns *store.Namespace, key string, e *protocol.Entry) {
	f.received = append(f.received, store.Fingerprint(&bytestore.Entry{Key: ns.Key(key), Meta: store.MetaOf(e)}))
	if len(f.localPrints) > 0 { // else there is nothing to compare it with
		if f.keys == nil {
			f.keys = make(map[uint64]struct{})
		}
		f.keys[s.store.KeyID(ns.ID, []byte(key))] = struct{}{}
	}
}

// A shardFetch is what came of one shard from one source.
type shardFetch struct {
	shard    int
	source   uint64 // its incarnation
	applied  bool   // something of it was applied
	rejected bool   // something was not: it may have been deleted here, and that forgotten

	vector         []version.VectorEntry // how far the source was before it sent anything
	ahead          bool                  // the source had applied all that this node has
	gc             version.Watermarks    // the source's floors, after it sent everything
	localPrints    []uint64              // fingerprints of what this node had when it asked
	sourceLacks    []uint64              // of that, what the source did not have
	pendingSources []uint64              // members that the source had yet to hear itself
	received       []uint64              // what the source sent
	keys           map[uint64]struct{}   // names of the keys of that
}

// dropped reports whether the source, which is as far as marks say now, has dropped what it had when it began. It may
// have forgotten single stampers since.
func (f *shardFetch) sourceDropped(vector []version.VectorEntry) bool {
	return len(f.vector) > 0 && !slices.ContainsFunc(f.vector, func(m version.VectorEntry) bool { return version.Covers(vector, []version.VectorEntry{m}) })
}

// holds returns the fingerprints of all that the source has.
func (f *shardFetch) sourceFingerprints() map[uint64]bool {
	holds := make(map[uint64]bool, len(f.localPrints)+len(f.received))
	for _, h := range f.localPrints {
		holds[h] = true
	}
	for _, l := range f.sourceLacks {
		delete(holds, l)
	}
	for _, s := range f.received {
		holds[s] = true
	}
	return holds
}

// fetchFrom copies shards from one source, the hot entries of all first, and
// calls given for each that the source has given wholly, or cannot give.
func (s *Shards) fetchFrom(ctx context.Context, source ring.Member, shards []int, onDone func(int, *shardFetch)) {
	for _, hot := range []bool{true, false} {
		for rest := shards; len(rest) > 0; {
			fetches, done, err := s.fetchBatch(ctx, source, rest, hot)
			if err != nil || done == 0 {
				return // with no error the source sees another table yet
			}
			if !hot {
				for _, shard := range rest[:done] {
					if f, bad := s.failures.lookup(source.Incarnation, shard); !bad || f.final {
						onDone(shard, fetches[shard])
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
func (s *Shards) compareWith(ctx context.Context, m ring.Member, shards []int, req syncRequest) (ahead []int) {
	for part := range slices.Chunk(shards, protocol.MaxCompareShards) {
		vectors := make([]protocol.ShardVector, len(part))
		for i, shard := range part {
			vectors[i] = s.shardVector(shard)
		}
		verdicts, err := s.peers.CallCompare(ctx, m, false, vectors)
		if err != nil {
			break
		}
		for i, v := range verdicts {
			if v.Flags&protocol.RequesterUnknown != 0 {
				continue
			}
			if v.Flags&protocol.RequesterBehind != 0 {
				ahead = append(ahead, part[i])
				continue
			}
			s.handleResponse(req.response(part[i], v.Awaiting), nil)
		}
	}
	return ahead
}

// fetchBatch copies the first of some shards, and returns what came of those
// that have begun and how many of them are complete or cannot be had. A page
// that fails for what is on it is asked for again with its first shard alone, so
// that no shard holds up the others.
func (s *Shards) fetchBatch(ctx context.Context, source ring.Member, shards []int, hot bool) (fetches map[int]*shardFetch, done int, err error) {
	var after uint64
	limit := min(len(shards), protocol.MaxSyncShards)
	fetches = make(map[int]*shardFetch, limit)
	for done < limit {
		part := shards[done:limit]
		if bad := slices.IndexFunc(part, func(shard int) bool { _, bad := s.failures.lookup(source.Incarnation, shard); return bad }); bad == 0 {
			delete(fetches, part[0])
			done++
			continue
		} else if bad > 0 {
			part = part[:bad]
		}
		page, err := s.fetchPage(ctx, source, part, after, hot, fetches)
		if len(part) > 1 && (peer.IsTooLarge(err) || peer.IsSourceFailure(err)) {
			for i, shard := range part {
				if i > 0 || after == 0 {
					delete(fetches, shard) // it begins anew
				}
			}
			part = part[:1]
			page, err = s.fetchPage(ctx, source, part, after, hot, fetches)
		}
		if peer.IsTooLarge(err) || peer.IsSourceFailure(err) {
			s.failures.recordShard(source, part[0], err)
			delete(fetches, part[0])
			done++
			after = 0
			continue
		}
		if err != nil || page.refused {
			return fetches, done, err
		}
		done += page.done
		after = page.after
	}
	return fetches, done, nil
}

// A syncPage is a part of what a source holds of some shards.
type syncPage struct {
	refused bool   // the source does not see this node as an owner yet
	done    int    // how many of the shards are complete with this page
	after   uint64 // of the next shard, the hash where to go on
}

func (s *Shards) fetchPage(ctx context.Context, source ring.Member, shards []int, after uint64, hot bool, fetches map[int]*shardFetch) (p syncPage, err error) {
	var requested []protocol.ShardInventory
	for size := 0; len(requested) < len(shards) && size < maxRequestFingerprints; {
		shard := shards[len(requested)]
		requested = append(requested, protocol.ShardInventory{Shard: shard, Fingerprints: s.store.Fingerprints(shard), Cleared: s.store.ClearsByName(shard)})
		size += len(requested[len(requested)-1].Fingerprints) + 4*len(requested[len(requested)-1].Cleared)
	}
	q := protocol.Sync{Rejoins: s.local.Rejoins.Load(), Shards: requested, After: after, Hot: hot}
	reply, err := s.peers.CallWithIdleTimeout(ctx, syncTimeout, source, mux.Request{Op: protocol.OpSync, Body: q.Append(nil)})
	if err != nil {
		return p, err
	}
	if reply.Code == protocol.ReplyNotOwner {
		return syncPage{refused: true}, nil
	}
	if reply.Code == protocol.ReplyMalformed {
		return p, fmt.Errorf("%w: peer answers: %s", peer.ErrMalformedPage, protocol.ReplyText(reply.Code))
	}
	if reply.Code != protocol.ReplyOK {
		return p, peer.ReplyError(reply)
	}
	s.traffic.received.Add(int64(len(reply.Body)))
	body, err := inflate(reply.Body, s.Hooks.MaxBody())
	if err != nil {
		return p, err
	}
	if p, err = s.applyPage(body, source.Incarnation, requested, fetches); err == nil && p.done == 0 && p.after <= after {
		err = fmt.Errorf("%w: it does not go on", peer.ErrMalformedPage)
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
		if to.Rejoins != q.Rejoins || !v.IsWriteReplica(from.Incarnation, want.Shard) {
			return mux.Reply{Code: protocol.ReplyNotOwner}
		}
	}
	for _, want := range q.Shards {
		s.applyClears(want.Shard, want.Cleared)
	}
	return s.servePage(ctx, req, progress, func() []byte { return s.buildPage(&q, &to.Member, s.HasDataFor) })
}

// servePage answers with a page of entries when its turn has come.
func (s *Shards) servePage(ctx context.Context, req mux.Request, progress func(mux.Reply) bool, page func() []byte) mux.Reply {
	if err := peer.ReserveReply(ctx, &req, 2*store.MaxPageBytes, progress); err != nil {
		return peer.ErrorReply(err)
	}
	body := deflate(page())
	s.traffic.sent.Add(int64(len(body)))
	s.traffic.sending.Add(1)
	s.throttle(ctx, len(body), 1, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) })
	return mux.Reply{Body: body, Free: func() { s.traffic.sending.Add(-1) }}
}

// snapshotPatience is how much longer than a copy for another member a snapshot takes while the node is busy:
// nobody waits for it.
const snapshotSlowdown = 4

// PaceSnapshot waits until so many more bytes of entries may go into a snapshot.
func (s *Shards) PaceSnapshot(ctx context.Context, size int) {
	s.throttle(ctx, size, snapshotSlowdown, func() {})
}

// pace waits until so many bytes of entries may be copied, so that the node's callers do not feel it: while it is
// busy, as long as for so many times as many. Now and then it calls sign.
func (s *Shards) throttle(ctx context.Context, size, slowdown int, onProgress func()) {
	busy := s.traffic.limiter.busy(s.Hooks.Serving(), s.store.Namespaces.Requests())
	if busy {
		size *= slowdown
	}
	s.traffic.limiter.wait(ctx, size, busy, onProgress)
}

// page makes a page of what this node has of shards and the asker has not: how many of them are complete
// with it, where to go on in the next one, and the records. A shard for which
// has returns false gets no record, unless the asker has begun to copy it.
func (s *Shards) buildPage(q *protocol.Sync, to *ring.Member, has func(member uint64, shard int) bool) []byte {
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
		if done++; len(records) >= store.MaxPageBytes {
			break
		}
	}
	head := wire.AppendUvarint(nil, uint64(done))
	return append(wire.AppendUint64(head, next), records...)
}

// isBare reports whether nothing was ever written to a shard, as far as this node knows. Not all that it has need
// have marks.
func (s *Shards) isPristine(shard int) bool {
	if !s.store.Vectors.IsEmpty(shard) {
		return false
	}
	s.store.Purge(shard, nil)
	if entries := s.store.Iterate(shard); entries.Next() {
		return false
	}
	return s.store.GCWatermarks(shard).IsZero() // last: what leaves raises them
}

// readSync takes a page in.
func (s *Shards) applyPage(body []byte, source uint64, requested []protocol.ShardInventory, fetches map[int]*shardFetch) (p syncPage, err error) {
	r := wire.NewReader(body)
	p.done, p.after = int(r.Uvarint()), r.Uint64()
	if p.done > len(requested) || p.done == 0 && p.after == 0 {
		r.Fail("page of a sync")
	}
	t := protocol.NewEntryCodec(&s.local.Skew, source)
	var current *shardFetch
	at := 0 // in asked: shards come in that order
	for r.Err() == nil && r.Len() > 0 {
		switch rec := t.ReadSyncRecord(&r); {
		case r.Err() != nil:
		case rec.Kind == protocol.SyncHead:
			if i := slices.IndexFunc(requested[at:], func(a protocol.ShardInventory) bool { return a.Shard == rec.Shard }); i >= 0 {
				at += i
				if current = s.beginFetch(fetches, requested[at], source, rec.VersionVector); current.sourceDropped(rec.VersionVector) {
					r.Fail("page of a shard that was dropped since the last one")
				}
			}
		case current == nil:
			r.Fail("record of a shard that has not begun")
		case rec.Kind == protocol.SyncAwaiting:
			current.pendingSources = append(current.pendingSources, rec.Awaiting...)
		case rec.Kind == protocol.SyncEntry:
			s.applyEntry(&rec, current)
		case rec.Kind == protocol.SyncOmitted:
			s.applyOmitted(&rec, current)
		case rec.Kind == protocol.SyncExpiry:
			if ns := s.store.LookupNamespace([]byte(rec.Cache)); ns != nil {
				s.store.Extend(ns, rec.Key, &rec.Entry)
			}
		case fetches[rec.Shard] == nil:
			r.Fail("end of a shard that has not begun")
		default:
			s.applyTail(&rec, fetches[rec.Shard])
		}
	}
	if r.Err() != nil {
		return p, fmt.Errorf("%w: %w", peer.ErrMalformedPage, r.Err())
	}
	return p, nil
}

// beginFetch notes how far a source was when it began to send a shard.
func (s *Shards) beginFetch(fetches map[int]*shardFetch, requested protocol.ShardInventory, source uint64, vector []version.VectorEntry) *shardFetch {
	f := fetches[requested.Shard]
	if f == nil {
		f = &shardFetch{shard: requested.Shard, source: source, vector: vector, localPrints: requested.Fingerprints}
		fetches[requested.Shard] = f
	}
	f.ahead = version.Covers(vector, s.store.Vectors.VersionVector(requested.Shard))
	return f
}

// takeSynced applies an entry that a source sent.
func (s *Shards) applyEntry(rec *protocol.SyncRecord, f *shardFetch) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Namespace(rec.Cache)
	if err != nil {
		return
	}
	if timestamp := e.Order.Latest(); !s.local.HLC.Accepts(timestamp) {
		s.local.ClockSkewError(s.local.OriginOf(e.Order), timestamp) // says so; the value counts all the same
	}
	e.Frequency = min(rec.Frequency, bytestore.MaxFrequency)
	from := store.FromPeer
	if f.ahead {
		from = store.FromPeerAhead
	}
	held, applied, err := s.store.Apply(ns, key, e, from)
	if errors.Is(err, protocol.ErrTooLarge) {
		s.store.Supersede(ns, key, e.Order) // larger than this node keeps: as good as evicted
	}
	f.rejected = f.rejected || !applied && held.IsGCWatermark
	if applied && !f.applied {
		f.applied = true
		s.untracked.add(f.shard, f.source)
	}
	s.recordReceived(f, ns, key, &e)
}

// takeOmitted takes note of an entry that is too large to be sent: for this
// node it is as good as evicted.
func (s *Shards) applyOmitted(rec *protocol.SyncRecord, f *shardFetch) {
	key, e := rec.Key, rec.Entry
	ns, err := s.store.Namespace(rec.Cache)
	if err != nil || !s.local.HLC.ObserveTimestamp(e.Order.Latest()) {
		return
	}
	s.store.Supersede(ns, key, e.Order)
	s.recordReceived(f, ns, key, &e)
}

// takeTail ends a page of a shard. A floor that no clock bears out is left out.
func (s *Shards) applyTail(rec *protocol.SyncRecord, f *shardFetch) {
	gc := rec.Watermarks.GC
	if !s.local.HLC.ObserveTimestamp(gc.All.Time) {
		gc.All = version.Version{}
	}
	gc.Scoped = slices.DeleteFunc(gc.Scoped, func(watermark version.Watermark) bool { return !s.local.HLC.ObserveTimestamp(watermark.At.Time) })
	f.gc.Merge(gc, version.MaxWatermarks)
	f.sourceLacks = append(f.sourceLacks, rec.Missing...)
	s.applyClears(rec.Shard, rec.Watermarks.Clear)
}

// takeCleared clears caches in a shard as another holder of it did.
func (s *Shards) applyClears(shard int, cleared map[string]version.Version) {
	for name, watermark := range cleared {
		if name == store.HorizonName {
			continue
		}
		ns, err := s.store.Namespace(name)
		if err == nil && watermark.Compare(s.store.ClearWatermark(ns, shard)) > 0 && s.local.HLC.ObserveTimestamp(watermark.Time) {
			s.ApplyClear(ns, watermark, []int{shard})
		}
	}
	// The horizon comes last, because it hides the watermarks from the digest.
	horizon := cleared[store.HorizonName]
	if s.local.HLC.ObserveTimestamp(horizon.Time) && s.store.RaiseClearHorizon(shard, horizon) {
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
func (s *Shards) finishSync(shard int, fetches []*shardFetch) {
	for _, f := range fetches { // first: a copy that is on its way must not bring back what is dropped
		s.store.MergeGCWatermarks(shard, f.gc)
	}
	mine := s.store.Vectors.VersionVector(shard)
	mayHaveDeletes := slices.ContainsFunc(fetches, func(f *shardFetch) bool { return !f.gc.IsZero() && !version.Covers(mine, f.vector) })
	if mayHaveDeletes {
		holds := make([]map[uint64]bool, len(fetches))
		for i, f := range fetches {
			holds[i] = f.sourceFingerprints()
		}
		s.store.DropIf(shard, func(e *bytestore.Entry) bool {
			fingerprint, order, scope := store.Fingerprint(e), store.OrderOf(e.Version), s.store.Scope(&e.Key)
			name := s.store.KeyID(e.Namespace, e.Bytes)
			for i, f := range fetches {
				if _, earlier := f.keys[name]; earlier || !order.CoveredBy(f.gc.Of(scope)) || version.Covers(mine, f.vector) || holds[i][fingerprint] {
					continue
				}
				confirmed := false
				for j, g := range fetches {
					confirmed = confirmed || holds[j][fingerprint] && version.Covers(g.vector, f.vector)
				}
				if !confirmed {
					return true
				}
			}
			return false
		})
	}
	for _, f := range fetches {
		s.store.Vectors.Merge(shard, f.vector)
	}
	s.coverUntracked(shard, fetches)
}
