package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// FindMany is like Find, but reads several keys and sends one request to each
// owner. The results are in the same order as keys.
func (rd *Reader) FindMany(ctx context.Context, ns *store.Namespace, keys []string, o Options) []Result {
	o.policy = firstPolicy(ctx, o)
	start, tagEpoch := rd.local.Clock.Elapsed(), rd.store.Tags.Epoch()
	bounded, stop := rd.withOwnerTimeout(ctx, ns, o, keys...)
	defer stop()
	results := rd.findMany(bounded, ns, keys, o)
	now := rd.local.Clock.Elapsed()
	var stale []int
	var staleKeys []string
	for i := range results {
		markIfSlow(bounded, &results[i])
		results[i].TagEpoch = tagEpoch
		if r := &results[i]; r.isStale(o, now) {
			stale, staleKeys = append(stale, i), append(staleKeys, keys[i])
		} else if r.Entry.Meta.IsDue(now) {
			rd.refresher.add(ns, keys[i])
		}
	}
	if len(stale) == 0 || o.OwnLoader {
		return results
	}
	waitCtx, cancel := withStaleTimeout(ctx, ns, &o, now-start)
	defer cancel()
	for k, r := range rd.findMany(waitCtx, ns, staleKeys, o) {
		results[stale[k]] = rd.orFallback(ctx, ns, staleKeys[k], r, results[stale[k]])
	}
	return results
}

// findMany performs one step of FindMany, with the policy in o. Keys that a batch
// request did not resolve are retried individually.
func (rd *Reader) findMany(ctx context.Context, ns *store.Namespace, keys []string, o Options) []Result {
	results := o.Arena.newResults(len(keys))
	if rd.local.Ctx.Err() != nil {
		for i := range results {
			results[i].Err = protocol.ErrClosed
		}
		return results
	}
	rd.local.Pauses.Check()
	v := rd.local.View.Load()
	var chain *peer.LoadChain
	if o.Load {
		chain = peer.ChainFromContext(ctx)
		defer chain.Yield()()
	}
	var local, primaries, replicas, single []int
	var picked []uint16 // owner chosen for each key in replicas
	b := &batchRead{
		ns: ns, view: v, keys: keys, results: results, load: o.Load, policy: o.policy, arena: o.Arena,
		leased: make([]protocol.LeaseScope, len(keys)),
	}
	for i, key := range keys {
		shard := ring.ShardOf(ns.Keyspace, key)
		replicaIndex := v.ReplicaIndex(rd.local.Incarnation, shard)
		if replicaIndex >= 0 && !rd.shards.Synced(shard) {
			// The shard is still syncing, so the key needs a read repair.
			single = append(single, i)
			continue
		}
		if replicaIndex >= 0 {
			if r, ok := rd.lookupLocal(ns, key, o.policy); ok {
				results[i] = r
				continue
			}
		}
		switch owners := v.Current.Owners(shard); {
		case chain.Contains(ns.Keyspace, key):
			single = append(single, i)
		case v.RecentlyHealed(shard, rd.local.Pauses.CoarseNow()):
			// A partition has just healed, so the previous owners must be
			// queried as well.
			single = append(single, i)
		case replicaIndex == 0:
			local = append(local, i)
		case len(owners) == 0:
			single = append(single, i)
		default:
			b.leased[i] = rd.leaseScope(v, &query{
				ns: ns, key: key, shard: shard, load: o.Load, lease: o.Lease, policy: o.policy,
			}, len(primaries))
			onlyPrimary := b.leased[i] != protocol.NoLease || needsPrimary(o.policy)
			mayUseReplica := len(owners) > 1 && ns.ReadsReplicas() && !onlyPrimary
			if mayUseReplica && replicaIndex < 0 {
				if owner := owners[rd.peers.Pick(v, owners)]; owner != owners[0] {
					replicas, picked = append(replicas, i), append(picked, owner)
					continue
				}
			}
			primaries = append(slices.Grow(primaries, len(keys)-i), i)
		}
	}
	// The groups of keys are read concurrently, because all of their loads
	// share a single LoadTimeout.
	var wg sync.WaitGroup
	if len(local) > 0 {
		wg.Go(func() { rd.findManyAsPrimary(ctx, ns, keys, local, o.Load, o.policy, results) })
	}
	if len(single) > 0 {
		wg.Go(func() { rd.findEach(ctx, ns, keys, single, o, results) })
	}
	primaryOf := func(i int) uint16 { return v.Current.Owners(ring.ShardOf(ns.Keyspace, keys[i]))[0] }
	findIndividually := func(rest []int) { rd.findEach(ctx, ns, keys, rest, o, results) }
	// Keys that a replica does not have are requested from the primary, which
	// may have loaded them too recently for the replica to have a copy.
	if len(replicas) > 0 {
		wg.Go(func() {
			owners := make(map[int]uint16, len(replicas))
			for k, i := range replicas {
				owners[i] = picked[k]
			}
			rd.fetchByOwner(ctx, b, replicas, func(i int) uint16 { return owners[i] }, func(rest []int) {
				rd.fetchByOwner(ctx, b, rest, primaryOf, findIndividually)
			})
		})
	}
	rd.fetchByOwner(ctx, b, primaries, primaryOf, findIndividually)
	wg.Wait()
	return results
}

// A batchRead is the state that the requests of one FindMany share.
type batchRead struct {
	ns     *store.Namespace
	view   *cluster.View
	load   bool
	policy protocol.ReadPolicy
	arena  *Arena
	keys   []string
	// leased marks the keys for which to request a lease. These keys are sent
	// only to their primaries.
	leased  []protocol.LeaseScope
	results []Result // in the order of keys
}

// fetchByOwner groups the keys at the given indexes by owner and fetches the
// groups concurrently. Given the index of a key, ownerOf returns the index of
// that key's owner in the current routing table. Each owner receives one
// request, or several if its keys exceed the batch limits.
//
// The indexes of unresolved keys are passed to fallback, which may be called
// several times and concurrently.
func (rd *Reader) fetchByOwner(
	ctx context.Context, b *batchRead, indexes []int, ownerOf func(i int) uint16, fallback func(indexes []int),
) {
	groups := cluster.Batches[memberIndex, int]{
		MaxItems: protocol.MaxBatchItems, MaxSize: protocol.MaxBatchBytes,
		Expected: len(indexes) / max(len(b.view.Members), 1),
	}
	for _, i := range indexes {
		groups.Add(memberIndex(ownerOf(i)), i, len(b.keys[i])+5)
	}
	var wg sync.WaitGroup
	var last func() // The last request runs on the calling goroutine.
	schedule := func(f func()) {
		if last != nil {
			wg.Go(last)
		}
		last = f
	}
	var rest []int // indexes of keys whose owner is unreachable
	for _, g := range groups.All {
		owner, ok := b.view.Find(b.view.Current.Member(int(g.To)).Incarnation)
		if !ok || !rd.peers.Healthy(owner.Member) {
			rest = append(rest, g.Items...)
			continue
		}
		schedule(func() { rd.fetchBatch(ctx, b, owner.Member, g.Items, g.Size, fallback) })
	}
	if len(rest) > 0 {
		schedule(func() { fallback(rest) })
	}
	if last != nil {
		last()
	}
	wg.Wait()
}

// A memberIndex is the index of a member in the current routing table.
type memberIndex uint16

// Same reports whether n and o identify the same member.
func (n memberIndex) Same(o memberIndex) bool { return n == o }

// findEach calls find concurrently for each of the keys at the given indexes.
func (rd *Reader) findEach(
	ctx context.Context,
	ns *store.Namespace,
	keys []string,
	indexes []int,
	o Options,
	results []Result,
) {
	within := time.Duration(0)
	if o.Load {
		spent := time.Duration(0)
		for _, i := range indexes {
			spent = max(spent, results[i].Spent)
		}
		within = max(loadLimit(ns, o.policy)-spent, 0) / 2
		if !o.missing && !o.policy.Intent.IsRefresh() {
			within = load.WithinDeadline(ctx, within)
		}
	}
	// Keep the caller's order, so that concurrent callers with the same keys start
	// the same loads first.
	slices.Sort(indexes)
	var wg sync.WaitGroup
	pacer := load.NewPacer(len(indexes), load.Concurrency, within)
	for _, i := range indexes {
		after, done := pacer.Next()
		if within == 0 {
			after = 0
		}
		wg.Go(func() {
			defer done()
			results[i] = rd.find(ctx, ns, keys[i], o, results[i].Spent+after)
		})
	}
	wg.Wait()
}

// findManyAsPrimary resolves the keys at the given indexes. This node must be
// the primary of these keys and have no stored entry for them. The cache's
// LoadMany is used if possible.
func (rd *Reader) findManyAsPrimary(
	ctx context.Context,
	ns *store.Namespace,
	keys []string,
	indexes []int,
	mayLoad bool,
	policy protocol.ReadPolicy,
	results []Result,
) {
	reg := ns.Loader()
	hasLoadMany := reg != nil && reg.LoadMany != nil
	loadsBatches := policy.Claim != nil || hasLoadMany
	if !mayLoad || !loadsBatches {
		rd.findEach(ctx, ns, keys, indexes, Options{Load: mayLoad, policy: policy, missing: true}, results)
		return
	}
	rd.loadBatch(ctx, ns, keys, indexes, load.Request{Batch: true, Policy: policy}, results)
}

// delegateBatch makes the requester load the missing keys of q, and waits for up
// to the requester's LoadTimeout.
func (rd *Reader) delegateBatch(
	ctx context.Context, ns *store.Namespace, q *batchRequest, d *load.Delegate, limit time.Duration, results []Result,
) {
	bounded, cancel := context.WithTimeout(ctx, limit+loadGrace)
	defer cancel()
	rd.loadBatch(bounded, ns, q.keys, q.missing, load.Request{Batch: true, Delegate: d, Policy: q.policy}, results)
	for _, i := range q.missing {
		if results[i].Err == context.DeadlineExceeded && ctx.Err() == nil {
			results[i] = loadTimedOut(rd.local.Name)
		} else if err := results[i].Err; errors.Is(err, protocol.ErrUnavailable) && !errors.Is(err, protocol.ErrLoad) {
			q.states[i] = keySkipped // The delegation could not be sent.
		}
	}
}

// loadBatch loads the keys at the given indexes as their primary.
func (rd *Reader) loadBatch(
	ctx context.Context, ns *store.Namespace, keys []string, indexes []int, req load.Request, results []Result,
) {
	missing := make([]string, len(indexes))
	for k, i := range indexes {
		missing[k] = keys[i]
	}
	for k, r := range rd.loader.Load(ctx, ns, missing, req) {
		results[indexes[k]] = resultOfLoad(r)
	}
}

// fetchBatch requests the keys at the given indexes from one owner, repeating
// the request for keys that the owner has deferred. It passes to fallback the
// indexes of the keys that must be retried individually because the owner did not
// respond, does not own them or cannot load them.
func (rd *Reader) fetchBatch(
	ctx context.Context, b *batchRead, owner ring.Member, indexes []int, size int, fallback func(indexes []int),
) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for len(indexes) > 0 {
		rest, deferred := rd.fetchBatchOnce(ctx, b, owner, indexes, size)
		if len(deferred) == len(indexes) { // Stop if the request made no progress.
			rest, deferred = deferred, nil
		}
		indexes = deferred
		if len(rest) > 0 {
			wg.Go(func() { fallback(rest) })
		}
	}
}

// fetchBatchOnce is like fetchBatch, but sends a single request. deferred holds
// the indexes of the keys that must be requested again.
func (rd *Reader) fetchBatchOnce(
	ctx context.Context, b *batchRead, owner ring.Member, indexes []int, size int,
) (rest, deferred []int) {
	ns, keys, load, results := b.ns, b.keys, b.load, b.results
	get := protocol.GetMany{Load: load, Policy: b.policy, Cache: ns.Name, Keys: make([]string, len(indexes))}
	request := rd.leases.Request(b.view, owner.Incarnation)
	if !request.IsZero() {
		get.Leases = b.moveLeasedFirst(indexes)
	}
	for k, i := range indexes {
		get.Keys[k] = keys[i]
	}
	if reg := ns.Loader(); load && reg != nil && (reg.LoadMany != nil || b.policy.Intent.IsRefresh()) {
		get.DelegateTimeout = reg.Timeout
	}
	body := get.Append(make([]byte, 0, size+len(ns.Name)+16))
	ns.Count.PeerGets.Add(int64(len(indexes)))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(rd.lifetimeCtx(ns, load), cancel)()
	timer := loadTimer{limit: loadLimit(ns, b.policy)}
	defer timer.stop()
	ctx, endSpan := rd.local.Trace(ctx, tracing.Span{
		Op:    "get",
		Cache: ns.Name,
		Peer:  owner.Name,
		Key:   keys[indexes[0]],
		Keys:  len(indexes),
	})
	req := mux.Request{Op: protocol.OpGetMany, Body: body, Scratch: b.arena.takeBuffer()}
	sent, wait := time.Now(), rd.wait()
	wait.OnProgress = func(progress mux.Reply) {
		if load && progress.Code == protocol.ProgressLoading {
			timer.loadStarted(0, rd.peers.LiveConn(owner), progress.Code)
		} else if load && progress.Code == protocol.ProgressDelegate {
			rd.loadDelegated(delegatedRequest{ctx, sent, owner, ns, get.Keys, b.policy.Intent}, progress.Body)
		}
	}
	reply, err := rd.peers.Call(ctx, owner, req, wait)
	endSpan(err)
	if err != nil || reply.Code != protocol.ReplyOK {
		ns.Count.PeerErrors.Add(int64(len(indexes)))
		timer.loadFailed(0)
		for _, i := range indexes {
			results[i].Spent += timer.spent
		}
		return indexes, nil
	}
	b.arena.adoptBuffer(reply.Body)
	r := wire.NewReader(reply.Body)
	t := protocol.NewEntryCodec(&rd.local.Skew, owner.Incarnation)
	for _, i := range indexes {
		switch code := r.Byte(); code {
		case protocol.ReplyAbsent:
			results[i] = Result{}
		case protocol.ReplyEntry, protocol.ReplyLoaded:
			results[i] = resultOf(t.ReadEntry(&r))
			if code == protocol.ReplyLoaded {
				results[i].Origin = FromLoader
			}
		case protocol.ReplyError:
			results[i] = Result{Err: protocol.ReadError(&r)}
		case protocol.ReplyNoSpace:
			deferred = append(deferred, i)
		default:
			rest = append(rest, i)
		}
	}
	for _, i := range indexes[:len(get.Leases)] {
		results[i].Lease = rd.leases.Accept(request, protocol.ReadGrant(&r))
	}
	if r.End() != nil {
		return indexes, nil
	}
	for _, i := range indexes {
		rd.storeFill(b.view, ns, keys[i], &results[i].Entry)
	}
	return rest, deferred
}

// moveLeasedFirst reorders indexes so that the keys that need a lease come
// first, and returns the scopes of these keys.
func (b *batchRead) moveLeasedFirst(indexes []int) (scopes []protocol.LeaseScope) {
	for k, i := range indexes {
		if b.leased[i] != protocol.NoLease {
			indexes[len(scopes)], indexes[k] = i, indexes[len(scopes)]
			scopes = append(slices.Grow(scopes, len(indexes)-k), b.leased[i])
		}
	}
	return scopes
}

// A batchRequest is the server-side state of an OpGetMany request. Entries
// found in the local store are encoded directly into body. The results for the
// remaining keys are merged in later by encodeBatchReply.
type batchRequest struct {
	keys    []string
	policy  protocol.ReadPolicy
	body    []byte // encoded entries of the keys found in the store
	ends    []int  // end offset in body of each key's entry
	states  []uint8
	missing []int // indexes of the keys in state keyMissing
	// scopes and leased have an element for each key for which a lease was requested.
	scopes []protocol.LeaseScope
	leased []leasedEntry
}

// A leasedEntry describes the entry that a batch reply contains for a key.
type leasedEntry struct {
	order   version.Order // zero for a miss
	inScope bool
}

// deferMissing makes the caller request all but the first keep missing keys again.
func (q *batchRequest) deferMissing(keep int) {
	keep = min(keep, len(q.missing))
	for _, i := range q.missing[keep:] {
		q.states[i] = keyDeferred
	}
	q.missing = q.missing[:keep]
}

// appendEntry encodes a stored entry as the reply for key i.
func (q *batchRequest) appendEntry(t *protocol.EntryCodec, i int, e *protocol.Entry) {
	q.body = t.AppendEntry(wire.AppendByte(q.body, protocol.ReplyEntry), e)
	q.noteEntry(i, e)
}

// noteEntry records the entry that the reply contains for key i.
func (q *batchRequest) noteEntry(i int, e *protocol.Entry) {
	if i < len(q.leased) {
		q.leased[i] = leasedEntry{e.Order, isInScope(e, q.scopes[i])}
	}
}

// appendGrants appends a grant to a reply for each key for which a lease was
// requested. from is the incarnation of the requester.
func (rd *Reader) appendGrants(body []byte, from uint64, ns *store.Namespace, q *batchRequest) []byte {
	for i, e := range q.leased {
		var grant protocol.Grant
		if e.inScope {
			grant = rd.leases.Grant(from, ns, q.keys[i], e.order)
		}
		body = grant.Append(body)
	}
	return body
}

// States of a key in a batchRequest.
const (
	keyFound    uint8 = iota // the entry is encoded in body
	keyMissing               // the key is absent or must be loaded
	keySkipped               // the caller must request the key individually
	keyDeferred              // the caller must request the key in another batch
)

// ServeGetMany handles a peer's OpGetMany request. from is the peer's
// incarnation.
func (rd *Reader) ServeGetMany(
	ctx context.Context, from uint64, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	get, err := protocol.ReadGetMany(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	q, load := batchRequest{keys: get.Keys, policy: get.Policy, scopes: get.Leases}, get.Load
	q.leased = make([]leasedEntry, len(q.scopes))
	ns, err := rd.store.NamespaceForRequest(get.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	budget := replyBudget{
		req:        &req,
		limit:      mux.SmallReply - len(q.keys),
		unreserved: mux.SmallReply,
		reserve:    func(size int) error { return peer.ReserveReply(ctx, &req, size, progress) },
	}
	// Every key takes at least one status byte in the reply. Reserve memory if
	// the status bytes alone exceed the size of a small reply.
	if budget.limit < 0 {
		if err := budget.reserve(mux.SmallReply + len(q.keys)); err != nil {
			return peer.ErrorReply(err)
		}
		budget.limit, budget.unreserved, budget.reserved = mux.SmallReply, 0, true
	}
	arena := rd.NewArena()
	q.body = arena.takeBuffer()
	delegates := load && !canLoad(ns, q.policy) && get.DelegateTimeout > 0
	if err := rd.lookupBatch(ns, &q, !load || canLoad(ns, q.policy) || delegates, &budget); err != nil {
		arena.Release()
		return peer.ErrorReply(err)
	}
	if load && len(q.missing) < len(q.keys) {
		// The caller must get the cached values even if a load hangs, so reply now and
		// let the caller request the missing keys in another batch.
		q.deferMissing(0)
	} else if delegates {
		q.deferMissing(protocol.MaxDelegations)
	}
	if len(q.missing) > 0 {
		progress(mux.Reply{Code: protocol.ProgressLoading})
	} else if !q.allFound() || len(q.body) > mux.MaxFrameBody {
		progress(mux.Reply{Code: protocol.ProgressWorking})
	}
	if q.allFound() {
		body := rd.appendGrants(q.body, from, ns, &q)
		arena.adoptBuffer(body)
		return mux.Reply{Body: body, Free: arena.Release}
	}
	defer arena.Release()
	arena.adoptBuffer(q.body)
	results := arena.newResults(len(q.keys))
	size, first, bound := len(q.body), 0, protocol.MaxBatchBytes
	if len(q.missing) > 0 {
		if delegates {
			rd.delegateBatch(ctx, ns, &q, delegateTo(from, q.missing, progress), get.DelegateTimeout, results)
		} else {
			rd.findManyAsPrimary(ctx, ns, q.keys, q.missing, load, q.policy, results)
		}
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
	body := rd.encodeBatchReply(&q, results, budget.limit)
	return mux.Reply{Body: rd.appendGrants(body, from, ns, &q)}
}

// encodedSize returns the approximate number of bytes that r takes in a batch
// reply.
func (r *Result) encodedSize() int {
	if r.Err != nil {
		return min(len(r.Err.Error()), protocol.MaxErrorText) + protocol.MaxNameBytes + entryOverhead
	}
	return r.Entry.PayloadSize() + entryOverhead
}

// A replyBudget tracks the memory reserved for a batch reply.
type replyBudget struct {
	req *mux.Request
	// limit is the allowed size of the reply in bytes, excluding one status
	// byte per key.
	limit int
	// unreserved is the number of bytes that a small reply may use without
	// reserving memory. Once the reply grows beyond this size, these bytes must
	// be reserved as well.
	unreserved int
	reserved   bool                 // reserved reports whether any memory has been reserved.
	reserve    func(size int) error // reserve blocks until size bytes have been reserved.
}

// grow tries to raise the limit to size bytes. If that much memory is not
// available, it tries to add only part bytes to the limit.
//
// If both attempts fail and the reply has no reservation yet, grow blocks until
// it can reserve part bytes. A reply that already has a reservation never
// blocks and keeps its current limit.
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

// addReserved raises the limit after a successful reservation.
func (r *replyBudget) addReserved(more int) {
	r.limit, r.unreserved, r.reserved = r.limit+more, 0, true
}

// lookupBatch looks up the keys of q in the local store and sets their states.
// It encodes the entries that it finds into q.body, as far as the budget
// allows.
func (rd *Reader) lookupBatch(
	ns *store.Namespace, q *batchRequest, canLoad bool, budget *replyBudget,
) error {
	q.ends, q.states = make([]int, len(q.keys)), make([]uint8, len(q.keys))
	v, t := rd.local.View.Load(), protocol.NewEntryCodec(&rd.local.Skew, 0)
	for i, name := range q.keys {
		if next := i + prefetchDistance; next < len(q.keys) {
			rd.store.Entries.Prefetch(ring.Hash(ns.Keyspace, q.keys[next]))
		}
		key := ns.Key(name)
		replicaIndex := v.ReplicaIndex(rd.local.Incarnation, int(key.Shard))
		serving := replicaIndex >= 0 && rd.shards.Synced(int(key.Shard))
		before, large, full := len(q.body), false, false
		for grown := false; serving && !q.policy.Intent.IsRefresh(); grown = true {
			size := 0
			rd.store.Entries.View(key, func(value []byte, m bytestore.Meta) {
				e := store.EntryOf(m, value)
				size = e.PayloadSize() + entryOverhead
				overBudget := before+size > budget.limit
				full = !fitsInBatch(len(q.body), e.PayloadSize()) || (grown && overBudget)
				large = len(value) > maxFastValue
				if !large && !full && !overBudget && rd.store.IsHit(&e, q.policy.AcceptsStale()) {
					q.appendEntry(&t, i, &e)
				}
			})
			if full || grown || before+size <= budget.limit {
				break
			}
			// Make room for this entry. The budget grows geometrically so that
			// a batch needs only a few reservations.
			if err := budget.grow(before+max(size, min(2*before, protocol.MaxBatchBytes/4)), size); err != nil {
				return err
			}
		}
		if large && !full {
			if e, pin, ok := rd.store.LookupPinned(ns, name, q.policy.AcceptsStale()); ok {
				q.appendEntry(&t, i, &e)
				pin.Release()
			}
		}
		q.ends[i] = len(q.body)
		switch {
		case len(q.body) > before:
			rd.store.OnRead(key.Hash)
			// Preallocate the reply on the assumption that all entries are as
			// large as the first.
			want := min(len(q.body)*len(q.keys), protocol.MaxBatchBytes)
			if i == 0 {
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
			// This node does not own the key, cannot load it, or must run a
			// read repair first.
			q.states[i] = keySkipped
		}
	}
	return nil
}

// prefetchDistance is how many keys ahead lookupBatch prefetches the store's index.
const prefetchDistance = 4

// entryOverhead is an upper bound on the encoded size of an entry in a batch
// reply, excluding its value and metadata.
const entryOverhead = 64

// fitsInBatch reports whether a value of the given length can be added to a
// reply that already has size bytes. The first value always fits.
func fitsInBatch(size, value int) bool {
	return size == 0 || size+value+entryOverhead <= protocol.MaxBatchBytes
}

// isCached reports whether a repeated request would find the result r in the
// store. An uncached result must not be deferred to a later request, because
// that request would run the loader again.
func (rd *Reader) isCached(r *Result) bool {
	until := r.Entry.FreshUntil()
	return r.Err == nil && (until == 0 || until > rd.local.Clock.Elapsed())
}

// allFound reports whether every key was found in the store, in which case
// q.body is the complete reply.
func (q *batchRequest) allFound() bool {
	return !slices.ContainsFunc(q.states, func(k uint8) bool { return k != keyFound })
}

// encodeBatchReply builds the reply from the stored entries in q.body and the
// results for the missing keys. Entries that would take the reply beyond budget
// bytes are replaced by ReplyNoSpace, so that the caller requests them again.
func (rd *Reader) encodeBatchReply(q *batchRequest, results []Result, budget int) []byte {
	var body []byte
	t := protocol.NewEntryCodec(&rd.local.Skew, 0)
	from := 0
	// Every key takes at least one status byte, and possibly a grant.
	limit := rd.maxBody() - len(q.keys) - len(q.leased)*protocol.MaxGrantBytes - entryOverhead
	for i := range q.keys {
		encoded := q.body[from:q.ends[i]]
		from = q.ends[i]
		r := &results[i]
		size := max(len(encoded), r.encodedSize())
		// A result that is not cached may exceed the size of a batch, up to the limit.
		overBatch := !fitsInBatch(len(body), size) && (rd.isCached(r) || len(body)+size > limit)
		overBudget := len(body)+size > budget && size > entryOverhead
		switch {
		case q.states[i] == keySkipped || r.Err == errCacheClosed:
			body = wire.AppendByte(body, protocol.ReplyNotOwner)
		case r.Err == nil && size-entryOverhead > limit:
			err := fmt.Errorf("%w: loaded value of %d bytes exceeds the reply limit of %d",
				protocol.ErrTooLarge, size-entryOverhead, limit)
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), err)
		case q.states[i] == keyDeferred, overBatch, overBudget:
			body = wire.AppendByte(body, protocol.ReplyNoSpace)
		case q.states[i] == keyFound:
			body = append(body, encoded...)
		case r.Err != nil:
			body = protocol.AppendError(wire.AppendByte(body, protocol.ReplyError), r.Err)
		case r.hasNoEntry():
			body = wire.AppendByte(body, protocol.ReplyAbsent)
			q.noteEntry(i, &protocol.Entry{})
		default:
			body = t.AppendEntry(wire.AppendByte(body, r.replyCode()), &r.Entry)
			q.noteEntry(i, &r.Entry)
		}
	}
	return body
}
