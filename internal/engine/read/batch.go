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
	if rd.local.Ctx.Err() != nil {
		for i := range results {
			results[i].Err = protocol.ErrClosed
		}
		return results
	}
	rd.local.Pauses.Check()
	v := rd.local.View.Load()
	var chain *peer.LoadChain
	if load {
		chain = peer.ChainFromContext(ctx)
		defer chain.Yield()()
	}
	var local, primaries, replicas, single []int
	var picked []uint16 // of each of replicas
	for i, key := range keys {
		shard := ring.ShardOf(ns.Keyspace, key)
		replicaIndex := v.ReplicaIndex(rd.local.Incarnation, shard)
		if replicaIndex >= 0 && !rd.shards.Synced(shard) {
			single = append(single, i) // it has to be compared with the other owners
			continue
		}
		if replicaIndex >= 0 {
			if e, ok := rd.store.Lookup(ns, key); ok {
				ns.Count.Hits.Add(1)
				results[i] = localResult(e)
				continue
			}
		}
		switch owners := v.Current.Owners(shard); {
		case chain.Contains(ns.Keyspace, key):
			single = append(single, i)
		case v.RecentlyHealed(shard, rd.local.Pauses.CoarseNow()):
			single = append(single, i) // more than the owners have to be asked
		case replicaIndex == 0:
			local = append(local, i)
		case len(owners) == 0:
			single = append(single, i)
		default:
			if replicaIndex < 0 && len(owners) > 1 && ns.ReadsReplicas() {
				if o := owners[rd.peers.Pick(v, owners)]; o != owners[0] {
					replicas, picked = append(replicas, i), append(picked, o)
					continue
				}
			}
			primaries = append(primaries, i)
		}
	}
	// No load waits for others: all of them together have LoadTimeout.
	var wg sync.WaitGroup
	if len(local) > 0 {
		wg.Go(func() { rd.findManyAsPrimary(ctx, ns, keys, local, load, results) })
	}
	if len(single) > 0 {
		wg.Go(func() { rd.findEach(ctx, ns, keys, single, load, results) })
	}
	primaryOf := func(i int) uint16 { return v.Current.Owners(ring.ShardOf(ns.Keyspace, keys[i]))[0] }
	findIndividually := func(rest []int) { rd.findEach(ctx, ns, keys, rest, load, results) }
	if len(replicas) > 0 { // what a replica has not, the primary may have loaded just now
		wg.Go(func() {
			owners := make(map[int]uint16, len(replicas))
			for k, i := range replicas {
				owners[i] = picked[k]
			}
			rd.fetchByOwner(ctx, ns, v, keys, replicas, load, results, func(i int) uint16 { return owners[i] },
				func(rest []int) { rd.fetchByOwner(ctx, ns, v, keys, rest, load, results, primaryOf, findIndividually) })
		})
	}
	rd.fetchByOwner(ctx, ns, v, keys, primaries, load, results, primaryOf, findIndividually)
	wg.Wait()
	return results
}

// askGroups asks owners for the keys at these places. whom returns the owner to ask
// for one, by its number in the table. Each owner gets one request, or several if
// they are too large for one. The places of keys that their owner did not settle go
// to others, a few at a time and concurrently.
func (rd *Reader) fetchByOwner(ctx context.Context, ns *store.Namespace, v *cluster.View, keys []string, indexes []int, load bool, results []Result, ownerOf func(i int) uint16, fallback func(indexes []int)) {
	groups := cluster.Batches[memberIndex, int]{MaxItems: protocol.MaxBatchItems, MaxSize: protocol.MaxBatchBytes}
	for _, i := range indexes {
		groups.Add(memberIndex(ownerOf(i)), i, len(keys[i])+5)
	}
	var wg sync.WaitGroup
	var last func() // for this goroutine
	schedule := func(f func()) {
		if last != nil {
			wg.Go(last)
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
		schedule(func() {
			if left := rd.fetchBatch(ctx, ns, owner.Member, keys, g.Items, g.Size, load, results); len(left) > 0 {
				fallback(left)
			}
		})
	}
	if len(rest) > 0 {
		schedule(func() { fallback(rest) })
	}
	if last != nil {
		last()
	}
	wg.Wait()
}

// An ownerNumber is that of an owner in the current table.
type memberIndex uint16

// Same reports whether n is o.
func (n memberIndex) Same(o memberIndex) bool { return n == o }

// findEach asks for keys one by one, many at a time.
func (rd *Reader) findEach(ctx context.Context, ns *store.Namespace, keys []string, indexes []int, mayLoad bool, results []Result) {
	within := time.Duration(0)
	if mayLoad {
		spent := time.Duration(0)
		for _, i := range indexes {
			spent = max(spent, results[i].Spent)
		}
		within = max(ns.LoadTimeout()-spent, 0) / 2
	}
	var wg sync.WaitGroup
	pacer := load.NewPacer(len(indexes), load.Concurrency, within)
	for _, i := range indexes {
		after, done := pacer.Next()
		if within == 0 {
			after = 0
		}
		wg.Go(func() {
			defer done()
			results[i] = rd.Find(ctx, ns, keys[i], mayLoad, results[i].Spent+after)
		})
	}
	wg.Wait()
}

// findOwn answers for keys of which this node is the first owner and holds nothing.
func (rd *Reader) findManyAsPrimary(ctx context.Context, ns *store.Namespace, keys []string, indexes []int, mayLoad bool, results []Result) {
	reg := ns.Loader()
	if !mayLoad || reg == nil || reg.LoadMany == nil {
		rd.findEach(ctx, ns, keys, indexes, mayLoad, results)
		return
	}
	missing := make([]string, len(indexes))
	for k, i := range indexes {
		missing[k] = keys[i]
	}
	for k, r := range rd.loader.Load(ctx, ns, missing, load.Request{Batch: true}) {
		results[indexes[k]] = resultOfLoad(r)
	}
}

// askMany asks one owner for keys. rest are the places of those that have to
// be asked for one by one: the owner did not answer, does not own them, or
// cannot load them.
func (rd *Reader) fetchBatch(ctx context.Context, ns *store.Namespace, owner ring.Member, keys []string, indexes []int, size int, load bool, results []Result) (rest []int) {
	for len(indexes) > 0 {
		left, deferred := rd.fetchBatchOnce(ctx, ns, owner, keys, indexes, size, load, results)
		rest = append(rest, left...)
		if len(deferred) == len(indexes) { // which does not get on like that
			return append(rest, deferred...)
		}
		indexes = deferred
	}
	return rest
}

// askManyOnce is askMany with one request. later are the places of keys for which
// there was no room in the reply.
func (rd *Reader) fetchBatchOnce(ctx context.Context, ns *store.Namespace, owner ring.Member, keys []string, indexes []int, size int, load bool, results []Result) (rest, deferred []int) {
	b := protocol.AppendGetMany(make([]byte, 0, size+len(ns.Name)+16), load, ns.Name, len(indexes), func(yield func(string) bool) {
		for _, i := range indexes {
			yield(keys[i])
		}
	})
	ns.Count.PeerLoads.Add(int64(len(indexes)))
	// The owner says at once if it has to load; only silence ends the wait.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifetimeCtx(ns, load), cancel)()
	monitor := rd.peers.Watch(owner, func(*peer.Watch) { cancel() })
	defer monitor.Stop()
	timer := loadTimer{limit: ns.LoadTimeout()}
	defer timer.stop()
	ctx, endSpan := rd.local.Trace(ctx, tracing.Span{Op: "get", Cache: ns.Name, Peer: owner.Name, Key: keys[indexes[0]], Keys: len(indexes)})
	reply, err := rd.peers.Call(ctx, owner, mux.Request{Op: protocol.OpGetMany, Body: b}, func(progress mux.Reply) {
		monitor.Stop()
		if load && progress.Code == protocol.ProgressLoading {
			timer.loadStarted(0, rd.peers.LiveConn(owner), progress.Code)
		}
	})
	endSpan(err)
	monitor.Stop()
	if err != nil || reply.Code != protocol.ReplyOK {
		ns.Count.PeerErrors.Add(int64(len(indexes)))
		timer.loadFailed(0)
		for _, i := range indexes {
			results[i].Spent += timer.spent
		}
		return indexes, nil
	}
	r := wire.NewReader(reply.Body)
	t := protocol.NewEntryCodec(&rd.local.Skew, owner.Incarnation)
	for _, i := range indexes {
		switch code := r.Byte(); code {
		case protocol.ReplyAbsent:
			results[i] = Result{}
		case protocol.ReplyEntry, protocol.ReplyLoaded:
			results[i] = resultOf(t.ReadEntry(&r))
			results[i].Loaded = code == protocol.ReplyLoaded
		case protocol.ReplyError:
			results[i] = Result{Err: protocol.ReadError(&r)}
		case protocol.ReplyNoSpace:
			deferred = append(deferred, i)
		default:
			rest = append(rest, i)
		}
	}
	if r.End() != nil {
		return indexes, nil
	}
	return rest, deferred
}

// An inquiry is one request for several keys as its receiver answers it. What
// it holds is written to body in one go; the rest leaves gaps.
type batchRequest struct {
	keys []string
	body []byte // the answers for what is held
	ends []int  // where the answer for each key ends in body
	states []uint8
	missing []int // the keys that have to be looked for
}

// What becomes of a key of an inquiry.
const (
	keyFound    uint8 = iota // its answer is in body
	keyMissing              // it has to be loaded, or is absent
	keySkipped              // it is to be asked for by itself
	keyDeferred                // there is no room for it in one reply with the others
)

// ServeGetMany answers a peer that asks for several keys.
func (rd *Reader) ServeGetMany(ctx context.Context, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	load, cache, keys, err := protocol.ReadGetMany(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	q := batchRequest{keys: keys}
	ns, err := rd.store.NamespaceForRequest(cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	budget := replyBudget{req: &req, limit: mux.SmallReply - len(q.keys), unreserved: mux.SmallReply, reserve: func(size int) error { return peer.ReserveReply(ctx, &req, size, progress) }}
	if budget.limit < 0 { // at least for what is said of keys that have to be asked for again
		if err := budget.reserve(mux.SmallReply + len(q.keys)); err != nil {
			return peer.ErrorReply(err)
		}
		budget.limit, budget.unreserved, budget.reserved = mux.SmallReply, 0, true
	}
	if err := rd.lookupBatch(ns, &q, !load || ns.CanLoad(), &budget); err != nil {
		return peer.ErrorReply(err)
	}
	if len(q.missing) > 0 {
		progress(mux.Reply{Code: protocol.ProgressLoading})
	} else if !q.allFound() || len(q.body) > mux.MaxFrameBody {
		progress(mux.Reply{Code: protocol.ProgressWorking})
	}
	if q.allFound() {
		return mux.Reply{Body: q.body}
	}
	results := make([]Result, len(q.keys))
	size, first, bound := len(q.body), 0, protocol.MaxBatchBytes
	if len(q.missing) > 0 {
		rd.findManyAsPrimary(ctx, ns, q.keys, q.missing, load, results)
		first = results[q.missing[0]].encodedSize()
		for _, i := range q.missing {
			size += results[i].encodedSize()
			if !rd.isCached(&results[i]) {
				bound = rd.maxBody()
			}
		}
	}
	if err := budget.grow(min(size, bound), first); err != nil {
		return peer.ErrorReply(err)
	}
	return mux.Reply{Body: rd.encodeBatchReply(&q, results, budget.limit)}
}

// size is about what a result takes in a reply with several.
func (r *Result) encodedSize() int {
	if r.Err != nil {
		return min(len(r.Err.Error()), protocol.MaxErrorText) + protocol.MaxNameBytes + entryOverhead
	}
	return len(r.Entry.Value) + entryOverhead
}

// A replyRoom is the room that there is for a reply with several entries.
type replyBudget struct {
	req  *mux.Request
	limit int                  // bytes that the reply may have, beside one for each key
	unreserved int                  // of these, what need not be taken while the reply is no larger
	reserved  bool                 // it has taken some
	reserve func(size int) error // until there is room
}

// grow lets the reply have size bytes, if there is room for them, or else part more.
// A reply that has no room yet waits until there is room for part. One that has some
// stays as it is.
func (r *replyBudget) grow(size, part int) error {
	if size <= r.limit {
		return nil
	}
	for _, more := range []int{size - r.limit, part} {
		if more > 0 && r.req.TryReserve(more+r.unreserved) {
			r.addReserved(more)
			return nil
		}
	}
	if r.reserved || part <= r.limit {
		return nil
	}
	if err := r.reserve(part + r.unreserved); err != nil {
		return err
	}
	r.addReserved(part)
	return nil
}

// took notes that the reply may have so many bytes more.
func (r *replyBudget) addReserved(more int) { r.limit, r.unreserved, r.reserved = r.limit+more, 0, true }

// look answers for the keys of an inquiry that this node holds, as far as there is
// room.
func (rd *Reader) lookupBatch(ns *store.Namespace, q *batchRequest, canLoad bool, budget *replyBudget) error {
	q.ends, q.states = make([]int, len(q.keys)), make([]uint8, len(q.keys))
	v, t := rd.local.View.Load(), protocol.NewEntryCodec(&rd.local.Skew, 0)
	for i, name := range q.keys {
		key := ns.Key(name)
		replicaIndex := v.ReplicaIndex(rd.local.Incarnation, int(key.Shard))
		serving := replicaIndex >= 0 && rd.shards.Synced(int(key.Shard))
		before, large, full := len(q.body), false, false
		for grown := false; serving; grown = true {
			size := 0
			rd.store.LRU.View(key, func(value []byte, m bytestore.Meta) {
				e := store.EntryOf(m, value)
				size = len(value) + entryOverhead
				full = !fitsInBatch(len(q.body), len(value)) || grown && before+size > budget.limit
				large = len(value) > maxFastValue
				if !large && !full && !e.IsTombstone() && before+size <= budget.limit {
					q.body = t.AppendEntry(wire.AppendByte(q.body, protocol.ReplyEntry), &e)
				}
			})
			if full || grown || before+size <= budget.limit {
				break
			}
			// For this one, and a few times for all keys.
			if err := budget.grow(before+max(size, min(2*before, protocol.MaxBatchBytes/4)), size); err != nil {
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
			rd.store.OnRead(key.Hash)
			if want := min(len(q.body)*len(q.keys), protocol.MaxBatchBytes); i == 0 { // the others may be as large
				if err := budget.grow(want, 0); err != nil {
					return err
				}
				q.body = slices.Grow(q.body, max(min(want, budget.limit)-len(q.body), 0))
			}
		case full:
			q.states[i] = keyDeferred
		case serving && canLoad && replicaIndex == 0:
			q.states[i] = keyMissing
			q.missing = append(q.missing, i)
		default:
			q.states[i] = keySkipped // not owned, or to be compared with other owners
		}
	}
	return nil
}

// entrySlack is more than an entry takes beside its value in a reply with several.
const entryOverhead = 64

// fits reports whether there is room in a reply of so many bytes for a value.
func fitsInBatch(size, value int) bool { return size == 0 || size+value+entryOverhead <= protocol.MaxBatchBytes }

// isKept reports whether what was found for a key can be asked for once more. What
// is kept nowhere would be loaded once more.
func (rd *Reader) isCached(r *Result) bool {
	return r.Err == nil && (r.Entry.Expires == 0 || r.Entry.Expires > rd.local.Clock.Elapsed())
}

// whole reports whether body is the answer.
func (q *batchRequest) allFound() bool {
	return !slices.ContainsFunc(q.states, func(k uint8) bool { return k != keyFound })
}

// fillIn makes the answer of what is held and what was found for the gaps, of most
// bytes and what says that there is no room for more.
func (rd *Reader) encodeBatchReply(q *batchRequest, results []Result, budget int) []byte {
	var body []byte
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	from := 0
	limit := rd.maxBody() - len(q.keys) - entryOverhead // each key has a byte at least
	for i := range q.keys {
		held := q.body[from:q.ends[i]]
		from = q.ends[i]
		r := &results[i]
		size := max(len(held), r.encodedSize())
		switch {
		case q.states[i] == keySkipped || r.Err == errCacheClosed:
			body = wire.AppendByte(body, protocol.ReplyNotOwner)
		case r.Err == nil && size-entryOverhead > limit:
			err := fmt.Errorf("%w: key %q: a value of %d bytes was loaded, an answer has at most %d", protocol.ErrTooLarge, codec.ClipKey(q.keys[i]), size-entryOverhead, limit)
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), err)
		case q.states[i] == keyDeferred || !fitsInBatch(len(body), size) && (rd.isCached(r) || len(body)+size > limit) ||
			len(body)+size > budget && size > entryOverhead:
			body = wire.AppendByte(body, protocol.ReplyNoSpace)
		case q.states[i] == keyFound:
			body = append(body, held...)
		case r.Err != nil:
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), r.Err)
		case r.hasNoEntry():
			body = wire.AppendByte(body, protocol.ReplyAbsent)
		default:
			body = t.AppendEntry(wire.AppendByte(body, r.replyCode()), &r.Entry)
		}
	}
	return body
}
