package read

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// FindMany is like Find for several keys, with one request to each owner. The
// results are in the order of keys. Keys that a batch request did not resolve are
// retried individually.
func (rd *Reader) FindMany(ctx context.Context, ns *store.Namespace, keys []string, load bool) []Result {
	results := make([]Result, len(keys))
	if rd.local.Life.Err() != nil {
		for i := range results {
			results[i].Err = protocol.ErrClosed
		}
		return results
	}
	rd.local.Pauses.Look()
	v := rd.local.View.Load()
	var chain *peer.LoadChain
	if load {
		chain = peer.ChainOf(ctx)
		defer chain.Waits()()
	}
	var own, primaries, replicas, single []int
	var picked []uint16 // of each of replicas
	for i, key := range keys {
		shard := ring.ShardOf(ns.Keyspace, key)
		place := v.ReplicaIndex(rd.local.Incarnation, shard)
		if place >= 0 && !rd.shards.Filled(shard) {
			single = append(single, i) // it has to be compared with the other owners
			continue
		}
		if place >= 0 {
			if e, ok := rd.store.Lookup(ns, key); ok {
				ns.Count.Hits.Add(1)
				results[i] = ownResult(e)
				continue
			}
		}
		switch owners := v.Current.Owners(shard); {
		case chain.Has(ns.Keyspace, key):
			single = append(single, i)
		case v.MetLately(shard, rd.local.Pauses.Glance()):
			single = append(single, i) // more than the owners have to be asked
		case place == 0:
			own = append(own, i)
		case len(owners) == 0:
			single = append(single, i)
		default:
			if place < 0 && len(owners) > 1 && ns.ReadsReplicas() {
				if o := owners[rd.peers.Pick(v, owners)]; o != owners[0] {
					replicas, picked = append(replicas, i), append(picked, o)
					continue
				}
			}
			primaries = append(primaries, i)
		}
	}
	// No load waits for others: all of them together have LoadTimeout.
	var wait sync.WaitGroup
	if len(own) > 0 {
		wait.Go(func() { rd.findOwn(ctx, ns, keys, own, load, results) })
	}
	if len(single) > 0 {
		wait.Go(func() { rd.findEach(ctx, ns, keys, single, load, results) })
	}
	first := func(i int) uint16 { return v.Current.Owners(ring.ShardOf(ns.Keyspace, keys[i]))[0] }
	each := func(rest []int) { rd.findEach(ctx, ns, keys, rest, load, results) }
	if len(replicas) > 0 { // what a replica has not, the primary may have loaded just now
		wait.Go(func() {
			owners := make(map[int]uint16, len(replicas))
			for k, i := range replicas {
				owners[i] = picked[k]
			}
			rd.askGroups(ctx, ns, v, keys, replicas, load, results, func(i int) uint16 { return owners[i] },
				func(rest []int) { rd.askGroups(ctx, ns, v, keys, rest, load, results, first, each) })
		})
	}
	rd.askGroups(ctx, ns, v, keys, primaries, load, results, first, each)
	wait.Wait()
	return results
}

// askGroups asks owners for the keys at these places. whom returns the owner to ask
// for one, by its number in the table. Each owner gets one request, or several if
// they are too large for one. The places of keys that their owner did not settle go
// to others, a few at a time and concurrently.
func (rd *Reader) askGroups(ctx context.Context, ns *store.Namespace, v *cluster.View, keys []string, places []int, load bool, results []Result, whom func(place int) uint16, others func(places []int)) {
	groups := cluster.Groups[ownerNumber, int]{MaxItems: protocol.MaxBatchItems, MaxSize: protocol.MaxBatchBytes}
	for _, i := range places {
		groups.Add(ownerNumber(whom(i)), i, len(keys[i])+5)
	}
	var wait sync.WaitGroup
	var last func() // for this goroutine
	begin := func(f func()) {
		if last != nil {
			wait.Go(last)
		}
		last = f
	}
	var rest []int // of owners that are out of reach
	for _, g := range groups.All {
		owner, ok := v.Find(v.Current.Member(int(g.To)).Incarnation)
		if !ok || !rd.peers.Healthy(owner.Member) {
			rest = append(rest, g.Items...)
			continue
		}
		begin(func() {
			if left := rd.askMany(ctx, ns, owner.Member, keys, g.Items, g.Size, load, results); len(left) > 0 {
				others(left)
			}
		})
	}
	if len(rest) > 0 {
		begin(func() { others(rest) })
	}
	if last != nil {
		last()
	}
	wait.Wait()
}

// An ownerNumber is that of an owner in the current table.
type ownerNumber uint16

// Same reports whether n is o.
func (n ownerNumber) Same(o ownerNumber) bool { return n == o }

// findEach asks for keys one by one, many at a time.
func (rd *Reader) findEach(ctx context.Context, ns *store.Namespace, keys []string, places []int, mayLoad bool, results []Result) {
	within := time.Duration(0)
	if mayLoad {
		spent := time.Duration(0)
		for _, i := range places {
			spent = max(spent, results[i].Spent)
		}
		within = max(ns.LoadLimit()-spent, 0) / 2
	}
	var wait sync.WaitGroup
	pacer := load.NewPacer(len(places), load.Concurrency, within)
	for _, i := range places {
		after, done := pacer.Next()
		if within == 0 {
			after = 0
		}
		wait.Go(func() {
			defer done()
			results[i] = rd.Find(ctx, ns, keys[i], mayLoad, results[i].Spent+after)
		})
	}
	wait.Wait()
}

// findOwn answers for keys of which this node is the first owner and holds nothing.
func (rd *Reader) findOwn(ctx context.Context, ns *store.Namespace, keys []string, places []int, mayLoad bool, results []Result) {
	face := ns.Loader()
	if !mayLoad || face == nil || face.LoadMany == nil {
		rd.findEach(ctx, ns, keys, places, mayLoad, results)
		return
	}
	missing := make([]string, len(places))
	for k, i := range places {
		missing[k] = keys[i]
	}
	for k, r := range rd.loader.Load(ctx, ns, missing, load.Request{Batch: true}) {
		results[places[k]] = resultOfLoad(r)
	}
}

// askMany asks one owner for keys. rest are the places of those that have to
// be asked for one by one: the owner did not answer, does not own them, or
// cannot load them.
func (rd *Reader) askMany(ctx context.Context, ns *store.Namespace, owner ring.Member, keys []string, places []int, size int, load bool, results []Result) (rest []int) {
	for len(places) > 0 {
		left, later := rd.askManyOnce(ctx, ns, owner, keys, places, size, load, results)
		rest = append(rest, left...)
		if len(later) == len(places) { // which does not get on like that
			return append(rest, later...)
		}
		places = later
	}
	return rest
}

// askManyOnce is askMany with one request. later are the places of keys for which
// there was no room in the reply.
func (rd *Reader) askManyOnce(ctx context.Context, ns *store.Namespace, owner ring.Member, keys []string, places []int, size int, load bool, results []Result) (rest, later []int) {
	b := protocol.AppendGetMany(make([]byte, 0, size+len(ns.Name)+16), load, ns.Name, len(places), func(yield func(string) bool) {
		for _, i := range places {
			yield(keys[i])
		}
	})
	ns.Count.PeerLoads.Add(int64(len(places)))
	// The owner says at once if it has to load; only silence ends the wait.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifeOf(ns, load), cancel)()
	quiet := rd.peers.Watch(owner, func(*peer.Watch) { cancel() })
	defer quiet.Stop()
	clock := loadClock{limit: ns.LoadLimit()}
	defer clock.stop()
	ctx, end := rd.local.Trace(ctx, tracing.Span{Op: "get", Cache: ns.Name, Peer: owner.Name, Key: keys[places[0]], Keys: len(places)})
	reply, err := rd.peers.Call(ctx, owner, mux.Request{Op: protocol.OpGetMany, Body: b}, func(progress mux.Reply) {
		quiet.Stop()
		if load && progress.Code == protocol.ProgressLoading {
			clock.says(0, rd.peers.CallsTo(owner), progress.Code)
		}
	})
	end(err)
	quiet.Stop()
	if err != nil || reply.Code != protocol.ReplyOK {
		ns.Count.PeerErrors.Add(int64(len(places)))
		clock.breaks(0)
		for _, i := range places {
			results[i].Spent += clock.spent
		}
		return places, nil
	}
	r := wire.NewReader(reply.Body)
	t := protocol.NewEntryCodec(&rd.local.Skew, owner.Incarnation)
	for _, i := range places {
		switch code := r.Byte(); code {
		case protocol.ReplyAbsent:
			results[i] = Result{}
		case protocol.ReplyEntry, protocol.ReplyLoaded:
			results[i] = resultOf(t.ReadEntry(&r))
			results[i].Loaded = code == protocol.ReplyLoaded
		case protocol.ReplyError:
			results[i] = Result{Err: protocol.ReadError(&r)}
		case protocol.ReplyLater:
			later = append(later, i)
		default:
			rest = append(rest, i)
		}
	}
	if r.End() != nil {
		return places, nil
	}
	return rest, later
}

// An inquiry is one request for several keys as its receiver answers it. What
// it holds is written to body in one go; the rest leaves gaps.
type inquiry struct {
	keys []string
	body []byte // the answers for what is held
	ends []int  // where the answer for each key ends in body
	kind []uint8
	gaps []int // the keys that have to be looked for
}

// What becomes of a key of an inquiry.
const (
	inquiryHeld    uint8 = iota // its answer is in body
	inquiryMissing              // it has to be loaded, or is absent
	inquirySkipped              // it is to be asked for by itself
	inquiryLater                // there is no room for it in one reply with the others
)

// ServeGetMany answers a peer that asks for several keys.
func (rd *Reader) ServeGetMany(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	load, cache, keys, err := protocol.ReadGetMany(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	q := inquiry{keys: keys}
	ns, err := rd.store.SpaceAsked(cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	room := replyRoom{req: &req, most: mux.SmallReply - len(q.keys), free: mux.SmallReply, wait: func(size int) error { return peer.MakeRoom(ctx, &req, size, progress) }}
	if room.most < 0 { // at least for what is said of keys that have to be asked for again
		if err := room.wait(mux.SmallReply + len(q.keys)); err != nil {
			return peer.ErrorReply(err)
		}
		room.most, room.free, room.has = mux.SmallReply, 0, true
	}
	if err := rd.look(ns, &q, !load || ns.CanLoad(), &room); err != nil {
		return peer.ErrorReply(err)
	}
	if len(q.gaps) > 0 {
		progress(mux.Reply{Code: protocol.ProgressLoading})
	} else if !q.whole() || len(q.body) > mux.MaxWhole {
		progress(mux.Reply{Code: protocol.ProgressComing})
	}
	if q.whole() {
		return mux.Reply{Body: q.body}
	}
	results := make([]Result, len(q.keys))
	size, first, bound := len(q.body), 0, protocol.MaxBatchBytes
	if len(q.gaps) > 0 {
		rd.findOwn(ctx, ns, q.keys, q.gaps, load, results)
		first = results[q.gaps[0]].size()
		for _, i := range q.gaps {
			size += results[i].size()
			if !rd.isKept(&results[i]) {
				bound = rd.maxBody()
			}
		}
	}
	if err := room.grow(min(size, bound), first); err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: rd.fillIn(&q, results, room.most)}
}

// size is about what a result takes in a reply with several.
func (r *Result) size() int {
	if r.Err != nil {
		return min(len(r.Err.Error()), protocol.MaxErrorText) + protocol.MaxNameBytes + entrySlack
	}
	return len(r.Entry.Value) + entrySlack
}

// A replyRoom is the room that there is for a reply with several entries.
type replyRoom struct {
	req  *mux.Request
	most int                  // bytes that the reply may have, beside one for each key
	free int                  // of these, what need not be taken while the reply is no larger
	has  bool                 // it has taken some
	wait func(size int) error // until there is room
}

// grow lets the reply have size bytes, if there is room for them, or else part more.
// A reply that has no room yet waits until there is room for part. One that has some
// stays as it is.
func (r *replyRoom) grow(size, part int) error {
	if size <= r.most {
		return nil
	}
	for _, more := range []int{size - r.most, part} {
		if more > 0 && r.req.TryRoom(more+r.free) {
			r.took(more)
			return nil
		}
	}
	if r.has || part <= r.most {
		return nil
	}
	if err := r.wait(part + r.free); err != nil {
		return err
	}
	r.took(part)
	return nil
}

// took notes that the reply may have so many bytes more.
func (r *replyRoom) took(more int) { r.most, r.free, r.has = r.most+more, 0, true }

// look answers for the keys of an inquiry that this node holds, as far as there is
// room.
func (rd *Reader) look(ns *store.Namespace, q *inquiry, able bool, room *replyRoom) error {
	q.ends, q.kind = make([]int, len(q.keys)), make([]uint8, len(q.keys))
	v, t := rd.local.View.Load(), protocol.NewEntryCodec(&rd.local.Skew, 0)
	for i, name := range q.keys {
		key := ns.Key(name)
		place := v.ReplicaIndex(rd.local.Incarnation, int(key.Shard))
		good := place >= 0 && rd.shards.Filled(int(key.Shard))
		before, large, full := len(q.body), false, false
		for asked := false; good; asked = true {
			size := 0
			rd.store.LRU.View(key, func(value []byte, m bytestore.Meta) {
				e := store.EntryOf(m, value)
				size = len(value) + entrySlack
				full = !fits(len(q.body), len(value)) || asked && before+size > room.most
				large = len(value) > fastValue
				if !large && !full && !e.IsTombstone() && before+size <= room.most {
					q.body = t.AppendEntry(wire.AppendByte(q.body, protocol.ReplyEntry), &e)
				}
			})
			if full || asked || before+size <= room.most {
				break
			}
			// For this one, and a few times for all keys.
			if err := room.grow(before+max(size, min(2*before, protocol.MaxBatchBytes/4)), size); err != nil {
				return err
			}
		}
		if large && !full {
			if e, ok := rd.store.LookupShared(ns, name); ok {
				q.body = t.AppendEntry(wire.AppendByte(q.body, protocol.ReplyEntry), &e)
			}
		}
		q.ends[i] = len(q.body)
		switch {
		case len(q.body) > before:
			rd.store.Used(key.Hash)
			if want := min(len(q.body)*len(q.keys), protocol.MaxBatchBytes); i == 0 { // the others may be as large
				if err := room.grow(want, 0); err != nil {
					return err
				}
				q.body = slices.Grow(q.body, max(min(want, room.most)-len(q.body), 0))
			}
		case full:
			q.kind[i] = inquiryLater
		case good && able && place == 0:
			q.kind[i] = inquiryMissing
			q.gaps = append(q.gaps, i)
		default:
			q.kind[i] = inquirySkipped // not owned, or to be compared with other owners
		}
	}
	return nil
}

// entrySlack is more than an entry takes beside its value in a reply with several.
const entrySlack = 64

// fits reports whether there is room in a reply of so many bytes for a value.
func fits(size, value int) bool { return size == 0 || size+value+entrySlack <= protocol.MaxBatchBytes }

// isKept reports whether what was found for a key can be asked for once more. What
// is kept nowhere would be loaded once more.
func (rd *Reader) isKept(r *Result) bool {
	return r.Err == nil && (r.Entry.Expires == 0 || r.Entry.Expires > rd.local.Clock.Elapsed())
}

// whole reports whether body is the answer.
func (q *inquiry) whole() bool {
	return !slices.ContainsFunc(q.kind, func(k uint8) bool { return k != inquiryHeld })
}

// fillIn makes the answer of what is held and what was found for the gaps, of most
// bytes and what says that there is no room for more.
func (rd *Reader) fillIn(q *inquiry, results []Result, most int) []byte {
	var body []byte
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	from := 0
	limit := rd.maxBody() - len(q.keys) - entrySlack // each key has a byte at least
	for i := range q.keys {
		held := q.body[from:q.ends[i]]
		from = q.ends[i]
		r := &results[i]
		size := max(len(held), r.size())
		switch {
		case q.kind[i] == inquirySkipped || r.Err == errDropped:
			body = wire.AppendByte(body, protocol.ReplyNotOwner)
		case r.Err == nil && size-entrySlack > limit:
			err := fmt.Errorf("%w: key %q: a value of %d bytes was loaded, an answer has at most %d", protocol.ErrTooLarge, codec.ClipKey(q.keys[i]), size-entrySlack, limit)
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), err)
		case q.kind[i] == inquiryLater || !fits(len(body), size) && (rd.isKept(r) || len(body)+size > limit) ||
			len(body)+size > most && size > entrySlack:
			body = wire.AppendByte(body, protocol.ReplyLater)
		case q.kind[i] == inquiryHeld:
			body = append(body, held...)
		case r.Err != nil:
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), r.Err)
		case r.absent():
			body = wire.AppendByte(body, protocol.ReplyAbsent)
		default:
			body = t.AppendEntry(wire.AppendByte(body, r.code()), &r.Entry)
		}
	}
	return body
}
