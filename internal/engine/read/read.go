// Package read implements reads and scans of Available caches. The root package
// calls it both for local callers and to serve the requests of peers.
//
// A read uses the local store if this node owns the key, and otherwise requests
// the key from its primary (read.go, owners.go). Concurrent reads of a key
// share requests, but never a request that was sent before the read began
// (coalesce.go). A slow request is hedged with a request to a replica
// (hedge.go). A key that no owner has is passed to package load. A request
// to the primary may ask for a lease, which lets the caller keep a near copy
// (lease.go). A value that is past its TTL or due for a refresh needs further
// steps (stale.go), and so does a caller that brings its own loader (claim.go).
package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// A Reader reads keys from the local store, from their owners or from a loader.
// It is safe for concurrent use.
type Reader struct {
	local   *local.Member
	store   *store.Store
	peers   *peer.Pool
	shards  *repair.Shards
	loader  *load.Loader
	leases  *coherence.Leases
	maxBody func() int // returns the size limit for message bodies

	coalescer   *coalescer
	refresher   *refresher
	delegations delegations
	claimQueues claimQueues
	arenas      sync.Pool // of *Arena
}

// New returns a Reader for the given node. maxBody returns the maximum size in
// bytes of a request or reply body.
func New(
	member *local.Member,
	st *store.Store,
	peers *peer.Pool,
	shards *repair.Shards,
	loader *load.Loader,
	leases *coherence.Leases,
	maxBody func() int,
) *Reader {
	rd := &Reader{
		local: member, store: st, peers: peers, shards: shards, loader: loader, leases: leases, maxBody: maxBody,
	}
	rd.coalescer, rd.refresher = newCoalescer(member, rd.mayOvertake), newRefresher(rd)
	return rd
}

// Options controls a read.
type Options struct {
	// Load makes the primary load a key that no member has.
	Load bool
	// Lease allows the read to request a lease. It is set if the caller adds the
	// value to the near cache.
	Lease bool
	// OwnLoader is set instead of Load if the caller passes the results to LoadMissing.
	// The read may then return a stale value, and does not wait for a failover or for
	// slow owners.
	OwnLoader bool
	// Near, if not nil, lets concurrent calls of Find share a near copy. Find may then
	// return ErrLookAgain.
	Near NearCache
	// Arena, if not nil, provides the memory for the results of FindMany.
	Arena *Arena

	policy  protocol.ReadPolicy
	missing bool // whether the keys are known not to be cached
}

// A flightKey identifies a key within a cache.
type flightKey struct {
	// ns is compared by pointer. Holding the pointer keeps the namespace's
	// identity stable.
	ns  *store.Namespace
	key string
}

// lifetimeCtx returns the context that bounds an outgoing request. A request
// that may receive a delegated load is cancelled when the cache is closed. Any
// other request is cancelled when the node is closed.
func (rd *Reader) lifetimeCtx(ns *store.Namespace, load bool) context.Context {
	if f := ns.Registration.Load(); load && f != nil {
		return f.Ctx
	}
	return rd.local.Ctx
}

// wait returns how long a read waits for an owner. The caller's context is the overall
// limit. A read goes on without a silent owner, at the risk of a second load of the key.
func (rd *Reader) wait() peer.Wait { return peer.Wait{Silence: rd.local.Timeouts.SilenceTimeout} }

// Find reads a key for a caller in this process. spent is how long the call has
// already waited for loads. A stale value takes a second step; see stale.go.
func (rd *Reader) Find(
	ctx context.Context, ns *store.Namespace, key string, o Options, spent time.Duration,
) Result {
	o.policy = firstPolicy(ctx, o)
	tagEpoch := rd.store.Tags.Epoch()
	bounded, stop := rd.withOwnerTimeout(ctx, ns, o, key)
	r := rd.find(bounded, ns, key, o, spent)
	markIfSlow(bounded, &r)
	stop()
	if r.Entry.Meta == nil {
		return r
	}
	r.TagEpoch = tagEpoch
	switch now := rd.local.Clock.Elapsed(); {
	case r.isStale(o, now) && o.OwnLoader:
	case r.isStale(o, now):
		o.Near = nil
		waitCtx, cancel := withStaleTimeout(ctx, ns, &o, 0)
		defer cancel()
		return rd.orFallback(ctx, ns, key, rd.find(waitCtx, ns, key, o, spent), r)
	case r.Entry.Meta.IsDue(now):
		rd.refresher.add(ns, key)
	}
	return r
}

// find performs one step of Find, with the policy in o.
//
// find tries the local store, then the owners, then the pending owners. If no
// owner is reachable, it loads the key in this process without storing it.
// Without a loader, it retries until the failure detector has replaced the dead
// owners.
func (rd *Reader) find(
	ctx context.Context, ns *store.Namespace, key string, o Options, spent time.Duration,
) Result {
	load := o.Load
	if load {
		chain := peer.ChainFromContext(ctx)
		if chain.Contains(ns.Keyspace, key) {
			return rd.findReentrant(ctx, ns, key)
		}
		defer chain.Yield()()
	}
	s := query{
		ns: ns, key: key, shard: ring.ShardOf(ns.Keyspace, key),
		load: load, lease: o.Lease, near: o.Near, policy: o.policy, spent: spent,
	}
	for start := rd.local.Pauses.CoarseNow(); ; {
		if r, done := rd.findLocal(ctx, &s); done {
			return r
		}
		v, pauses, rejoining := rd.local.View.Load(), rd.local.Pauses.Count(), rd.shards.IsRejoining()
		r := rd.fetch(ctx, s)
		if r.Err == ErrLookAgain {
			return r
		}
		ownersAreSilent := errors.Is(r.Err, errNoOwner) && rd.isUndisturbed(v, pauses) && !rejoining
		if ownersAreSilent && !s.isRefresh() {
			r = rd.fetchFromPendingOwners(ctx, new(s), v)
		}
		s.spent = max(s.spent, r.Spent)
		r.Spent = s.spent
		if now := rd.local.View.Load(); now.RecentlyHealed(s.shard, rd.local.Pauses.CoarseNow()) && !s.isRefresh() {
			r = rd.reconcileAfterPartition(ctx, s, now, r)
		}
		switch {
		case r.Err != nil && rd.local.Ctx.Err() != nil:
			return Result{Err: protocol.ErrClosed}
		case load && !r.Found && !canLoad(ns, s.policy):
			// The cache was closed during the read, so the owner could not
			// delegate the load to this process.
			return Result{Err: errCacheClosed}
		case r.Err == errBecameOwner:
			continue
		case !errors.Is(r.Err, errNoOwner):
			return r
		case ctx.Err() != nil:
			return Result{Err: ctx.Err()}
		case !rd.isUndisturbed(v, pauses):
			// Retry, because the owners have changed or the request timed out
			// only because this process was paused.
			continue
		case rejoining, rd.shards.IsRejoining():
			// A process pause may have closed the connection of this request. Retry
			// after rejoining the cluster.
			rd.shards.WaitRejoined(ctx)
			continue
		case load && canLoad(ns, s.policy) && !s.isRefresh():
			return rd.loadFallback(ctx, new(s))
		case o.OwnLoader || !rd.mayFailOver(v, start):
			r.Err = rd.unreachableError(v.Owners(s.shard))
			return r
		}
		rd.local.AwaitViewChange(ctx, v)
	}
}

// isUndisturbed reports whether v is still the current view, and the process has not
// been paused since its number of pauses was read.
func (rd *Reader) isUndisturbed(v *cluster.View, pauses uint64) bool {
	return rd.local.View.Load() == v && rd.local.Pauses.Check() == pauses
}

// mayFailOver reports whether a read that began at start, and has reached no owner in
// view v, may wait for other members to replace the owners.
func (rd *Reader) mayFailOver(v *cluster.View, start time.Duration) bool {
	return rd.local.Clock.Elapsed()-start <= rd.local.Timeouts.Failover && len(v.Target.Members) > 0
}

// RecordGet counts a completed read and records its latency d.
func (rd *Reader) RecordGet(ns *store.Namespace, d time.Duration, r *Result) {
	ns.Count.Gets.Add(1)
	if r.Origin == FromFallback {
		ns.Count.StaleHits.Add(1)
		ns.Count.LastStaleHit.Store(&store.Failure{At: rd.local.Clock.Elapsed(), Err: r.FallbackErr()})
	}
	ns.Timings.Load().RecordRequest(r.outcome(), d, 1)
}

// findReentrant is like find, but for a loader that reads the key it is
// loading, directly or through other loaders. Loading the key again would
// deadlock, so a miss returns ErrLoadCycle.
func (rd *Reader) findReentrant(ctx context.Context, ns *store.Namespace, key string) Result {
	r := rd.find(ctx, ns, key, Options{}, 0)
	if r.Err == nil && r.hasNoEntry() {
		r.Err = protocol.ErrLoadCycle
	}
	return r
}

// errBecameOwner is returned when this node became an owner of the key after
// the read checked the local store.
var errBecameOwner = errors.New("peercache: this node became an owner of the key")

// findLocal completes the read if this node has the key or is the key's
// primary. Otherwise it returns false and sets s.checkedView to the view that
// it used.
func (rd *Reader) findLocal(ctx context.Context, s *query) (r Result, done bool) {
	ns, key, load := s.ns, s.key, s.load
	switch {
	case rd.local.Ctx.Err() != nil:
		return Result{Err: protocol.ErrClosed}, true
	case load && !canLoad(ns, s.policy) && s.policy.Intent != protocol.RefreshIfDue:
		// Even a process without a loader asks the primary to refresh the keys
		// that it reads.
		return Result{Err: errCacheClosed}, true
	}
	v := rd.local.View.Load()
	if v.ReplicaIndex(rd.local.Incarnation, s.shard) >= 0 {
		var repaired bool
		repaired, v = rd.readRepair(ctx, ns, key, v)
		switch {
		case rd.local.Ctx.Err() != nil:
			return Result{Err: protocol.ErrClosed}, true
		case !repaired && task.Ended(ctx) != nil:
			return Result{Err: task.Ended(ctx)}, true
		}
	}
	replicaIndex := v.ReplicaIndex(rd.local.Incarnation, s.shard)
	if replicaIndex >= 0 {
		if r, ok := rd.lookupLocal(ns, key, s.policy); ok {
			return r, true
		}
	}
	if replicaIndex == 0 {
		return rd.withLoadTimeout(ctx, ns, s.spent, func(ctx context.Context) Result {
			return rd.findAsPrimary(ctx, ns, key, load, s.policy)
		}), true
	}
	s.checkedView = v
	return Result{}, false
}

// lookupLocal answers a read from the local store, if the store has an entry that
// satisfies the policy.
func (rd *Reader) lookupLocal(ns *store.Namespace, key string, p protocol.ReadPolicy) (Result, bool) {
	if p.Intent.IsRefresh() {
		return Result{}, false
	}
	e, ok := rd.store.Lookup(ns, key, p.AcceptsStale())
	isStale := ok && p.AcceptsStale() && rd.isPastTTL(&e)
	if ok && !isStale {
		ns.Count.Hits.Add(1)
	}
	return localResult(e), ok
}

// isPastTTL reports whether e is kept only as a fallback; see stale.go.
func (rd *Reader) isPastTTL(e *protocol.Entry) bool {
	return e.Meta != nil && e.Meta.IsStale(rd.local.Clock.Elapsed())
}

// readRepair calls [repair.Shards.ReadRepair] for a key that this node owns in
// view v, and repeats the call if the view changes in the meantime. It returns
// the latest view, in which this node may no longer own the key.
func (rd *Reader) readRepair(
	ctx context.Context, ns *store.Namespace, key string, v *cluster.View,
) (repaired bool, now *cluster.View) {
	shard := ring.ShardOf(ns.Keyspace, key)
	for {
		repaired = rd.shards.ReadRepair(ctx, ns, key, shard)
		now = rd.local.View.Load()
		if now == v || now.ReplicaIndex(rd.local.Incarnation, shard) < 0 || ctx.Err() != nil {
			return repaired, now
		}
		v = now
	}
}

// findAsPrimary resolves a key for which this node is the primary and has no
// stored entry.
func (rd *Reader) findAsPrimary(
	ctx context.Context, ns *store.Namespace, key string, load bool, p protocol.ReadPolicy,
) Result {
	if load {
		return rd.loadAsOwner(ctx, ns, key, p, nil)
	}
	if e, ok := rd.shards.FetchIfSyncing(ctx, ns, key); ok {
		return resultOf(e)
	}
	return Result{}
}

// A query describes a read of a key that was not found in the local store.
type query struct {
	ns          *store.Namespace
	key         string
	shard       int
	load        bool // whether to load the key on a miss
	lease       bool // whether the read may request a lease
	near        NearCache
	policy      protocol.ReadPolicy
	checkedView *cluster.View // view at the time of the local lookup
	spent       time.Duration // time spent on loads that never finished
}

// mode returns the Get mode to send to the owners.
func (s *query) mode() uint8 {
	if s.load {
		return protocol.GetLoad
	}
	return protocol.GetStored
}

// isRefresh reports whether the read must reach a loader even if the key has a
// fresh value.
func (s query) isRefresh() bool { return s.policy.Intent.IsRefresh() }

// needsPrimary reports whether a read with the policy p is unlikely to be answered
// from the store of a replica.
func needsPrimary(p protocol.ReadPolicy) bool {
	return p.Intent.IsRefresh() || p.Intent == protocol.HaveFallback || p.Claim != nil
}

// fetchKey returns the key under which a read shares requests.
func (rd *Reader) fetchKey(ctx context.Context, s *query) fetchKey {
	return fetchKey{
		flightKey: flightKey{s.ns, s.key}, load: s.load, intent: s.policy.Intent,
		nested: s.load && peer.ChainFromContext(ctx) != nil, near: s.near != nil,
	}
}

// fetch requests a key from its owners. Concurrent callers share requests; see
// coalescer.
func (rd *Reader) fetch(ctx context.Context, s query) Result {
	if s.isRefresh() { // A refresh must not receive the error of an earlier load.
		return rd.fetchFromOwners(ctx, s)
	}
	if s.policy.Claim != nil { // A claimQueue has already merged the requests.
		r, _ := rd.fetchAndKeep(ctx, s, false)
		return r
	}
	k := rd.fetchKey(ctx, &s)
	if id, ok := rd.coalescer.tryStart(s.shard, k); ok {
		// This result is passed to finish if fetchFromOwners panics.
		r, kept := Result{Err: protocol.ErrUnavailable}, false
		defer func() { rd.coalescer.finish(s.shard, k, id, r, kept) }()
		r, kept = rd.fetchAndKeep(ctx, s, false)
		return r
	}
	shared := new(s) // Capturing s would move it to the heap for every read.
	return rd.coalescer.joinNext(ctx, s.shard, k, func(ctx context.Context, spent time.Duration) (Result, bool) {
		shared.spent += spent
		return rd.fetchAndKeep(ctx, *shared, true)
	})
}

var errNoOwner = fmt.Errorf("%w: no owner of the key responded", protocol.ErrUnavailable)

// unreachableError wraps errNoOwner with the last error of each owner.
func (rd *Reader) unreachableError(owners []ring.Member) error {
	if len(owners) == 0 {
		return fmt.Errorf("%w: no cluster member is reachable; see Node.Stats().Seeds for details",
			protocol.ErrUnavailable)
	}
	err := errNoOwner
	for _, m := range owners {
		cause := rd.peers.Stats(m).Err
		if cause == nil {
			cause = errNoResponse
		}
		err = fmt.Errorf("%w; %s: %v", err, m, cause) //nolint:errorlint // errors.Is must not match the cause
	}
	return err
}

var errNoResponse = errors.New("no response")

// maxFastValue is the size of the largest value that is served on a
// connection's read goroutine. Larger values would delay the requests queued
// behind them. The store copies values of up to this size, so a fast reply needs
// no Pin.
const maxFastValue = bytestore.MaxUnpinnedBytes

// replyHeaderSize is an upper bound on the number of bytes that precede the
// value in a reply.
const replyHeaderSize = 128

// GetFast is the non-blocking fast path of ServeGet. It serves small stored
// values and misses that need no load, and returns false if the request must go
// to ServeGet.
func (rd *Reader) GetFast(from uint64, req *mux.Request) (mux.Reply, bool) {
	g, cache, name, err := protocol.ParseGet(req.Body)
	if err != nil || g.Policy.Intent.IsRefresh() {
		return mux.Reply{}, false
	}
	ns := rd.store.LookupNamespace(cache)
	if ns == nil || rd.store.IsLinear(ns) {
		return mux.Reply{}, false
	}
	key := ns.Key(string(name))
	shard := int(key.Shard)
	v := rd.local.View.Load()
	if g.LocalOnly() {
		if req.Fields.Digest != v.Digest || !rd.shards.OwnsSynced(shard) {
			return mux.Reply{}, false
		}
		return rd.missFast(ns, string(name))
	}
	if v.ReplicaIndex(rd.local.Incarnation, shard) < 0 || !rd.shards.Synced(shard) {
		return mux.Reply{}, false // The local copy may be stale.
	}
	scratch := slices.Grow(req.Scratch, replyHeaderSize)
	head, buf := scratch[:0:replyHeaderSize], scratch[replyHeaderSize:replyHeaderSize]
	value, meta, pin, found := rd.store.Entries.ReadPinned(key, buf)
	defer pin.Release()
	e, size := store.EntryOf(meta, value), len(value)
	found = found && rd.store.IsHit(&e, g.Policy.AcceptsStale())
	needsLoad := !found && g.Mode == protocol.GetLoad
	switch {
	case size > mux.MaxFrameBody:
		return mux.Reply{Code: protocol.ReplyBulk}, true
	case size > maxFastValue || needsLoad:
		return mux.Reply{}, false
	case !found:
		ns.Count.ServerRequests.Add(1)
		return rd.resultReply(Result{grant: rd.grant(from, g.Lease, ns, key.Name, &protocol.Entry{})}), true
	}
	ns.Count.ServerRequests.Add(1)
	rd.store.OnRead(key.Hash)
	grant := rd.grant(from, g.Lease, ns, key.Name, &e)
	return rd.entryReplyIn(head, protocol.ReplyEntry, &e, grant), true
}

// missFast answers another owner's lookup of a key that this node neither stores nor
// loads.
func (rd *Reader) missFast(ns *store.Namespace, key string) (mux.Reply, bool) {
	if rd.storesOrLoads(ns, key) {
		return mux.Reply{}, false
	}
	ns.Count.ServerRequests.Add(1)
	reply := rd.missReply(ns, key)
	reply.Fields.TagSeq = rd.store.Tags.Seq()
	return reply, true
}

// ServeQueryKeys handles a peer's OpQueryKeys request. It does not block.
func (rd *Reader) ServeQueryKeys(req *mux.Request) (reply mux.Reply) {
	q, err := protocol.ReadKeyQuery(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	reply.Body = make([]byte, 0, len(q.Keys))
	ns := rd.store.LookupNamespace([]byte(q.Cache))
	if ns != nil {
		ns.Count.ServerRequests.Add(1)
	}
	for _, k := range q.Keys {
		known := ns != nil && (rd.storesOrLoads(ns, k.Key) || rd.isClearedAfter(ns, k.Key, k.ClearWatermark))
		reply.Body = wire.AppendBool(reply.Body, known)
	}
	reply.Fields.TagSeq = rd.store.Tags.Seq()
	return reply
}

// isClearedAfter reports whether this node knows of a Clear of key that is later than
// the given watermark.
func (rd *Reader) isClearedAfter(ns *store.Namespace, key string, watermark version.Version) bool {
	return rd.store.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key)).Compare(watermark) > 0
}

// storesOrLoads reports whether this node has an entry for key, or is loading it.
func (rd *Reader) storesOrLoads(ns *store.Namespace, key string) bool {
	// Check the loads first, because a load stores its value before it ends.
	if rd.loader.IsLoading(ns, key) {
		return true
	}
	_, stored := rd.store.Head(ns, key)
	return stored
}

// ServeGet handles a peer's OpGet request. from is the peer's incarnation.
func (rd *Reader) ServeGet(
	ctx context.Context, from uint64, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	g, err := protocol.ReadGet(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.NamespaceForRequest(g.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	if claim := g.Policy.Claim; claim != nil {
		claim.OnWait = func() { progress(mux.Reply{Code: protocol.ProgressWaiting}) }
	}
	if g.Mode == protocol.GetBeforeLoad {
		waiting := func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }
		if r, ok := rd.loader.AwaitForPeer(ctx, ns, g.Key, from, waiting); ok {
			return rd.resultReply(resultOfLoad(r))
		}
	}
	if g.LocalOnly() {
		return rd.serveLookup(ctx, from, ns, g.Key, &req, progress)
	}
	return rd.serveAsOwner(ctx, from, ns, &g, &req, progress)
}

// serveLookup answers a Get that asks only for the contents of the local store. This
// node need not own the key.
func (rd *Reader) serveLookup(
	ctx context.Context, from uint64, ns *store.Namespace, key string,
	req *mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	if !rd.shards.HasDataFor(from, ring.ShardOf(ns.Keyspace, key)) {
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	if err := peer.ReserveReply(ctx, req, rd.store.SizeOf(ns, key)+entryOverhead, progress); err != nil {
		return peer.ErrorReply(err)
	}
	if e, ok := rd.store.Peek(ns, key); ok {
		return rd.resultReply(resultOf(e))
	}
	return rd.missReply(ns, key)
}

// serveAsOwner answers a Get that only an owner of the key may answer. It checks the
// ownership, repairs the key if its shard is syncing, and then tries the local store.
func (rd *Reader) serveAsOwner(
	ctx context.Context, from uint64, ns *store.Namespace, g *protocol.Get,
	req *mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	v := rd.local.View.Load()
	shard := ring.ShardOf(ns.Keyspace, g.Key)
	replicaIndex := rd.servingIndex(v, shard, req.Fields.Digest)
	if replicaIndex < 0 {
		// Any data left over from an earlier ownership may be stale.
		return rd.notOwnerReply(v, shard)
	}
	repaired := true
	if !rd.shards.Synced(shard) {
		// The read repair waits for other members and may be slow.
		progress(mux.Reply{Code: protocol.ProgressLoading})
		repaired, v = rd.readRepair(ctx, ns, g.Key, v)
		if err := task.Ended(ctx); err != nil && !repaired {
			// The local entry may be outdated, and the caller may still be waiting.
			return peer.ErrorReply(fmt.Errorf("%w: shard is still syncing: %w", protocol.ErrUnavailable, err))
		}
		replicaIndex = v.ReplicaIndex(rd.local.Incarnation, shard)
		if replicaIndex < 0 {
			return rd.notOwnerReply(v, shard)
		}
	}
	if reply, done := rd.serveStored(ctx, from, ns, g, req, progress); done {
		return reply
	}
	if g.Mode == protocol.GetStored {
		return rd.serveMiss(ctx, from, ns, g, replicaIndex == 0, repaired)
	}
	if timer := announceLoad(ns, g, progress); timer != nil {
		defer timer.Stop()
	}
	if replicaIndex > 0 && !g.FromOwner {
		if reply, done := rd.forwardLoad(ctx, ns, g, v, shard); done {
			return reply
		}
	}
	return rd.serveLoad(ctx, from, ns, g, progress)
}

// servingIndex returns this node's rank among the owners of a shard, for a request
// from a peer whose view has the given digest. It is negative if this node must not
// serve the request.
func (rd *Reader) servingIndex(v *cluster.View, shard int, digest uint64) int {
	index := v.ReplicaIndex(rd.local.Incarnation, shard)
	if index < 0 && digest != v.Digest && rd.shards.Synced(shard) {
		// This node may be a pending owner that the caller's view already lists
		// as an owner. For example, a leaving member has such a view after its
		// handoff. It is safe to serve the read, because all writes are already
		// replicated to this node.
		return v.Target.ReplicaIndex(rd.local.Incarnation, shard)
	}
	return index
}

// serveStored reserves memory for the reply, and answers g from the local store. done
// is false if the store has no entry that satisfies g.
func (rd *Reader) serveStored(
	ctx context.Context, from uint64, ns *store.Namespace, g *protocol.Get,
	req *mux.Request, progress func(mux.Reply) bool,
) (reply mux.Reply, done bool) {
	if peer.IsFromCallsConn(ctx) && rd.store.SizeOf(ns, g.Key) > mux.MaxFrameBody {
		return mux.Reply{Code: protocol.ReplyBulk}, true
	}
	if err := peer.ReserveReply(ctx, req, rd.store.SizeOf(ns, g.Key)+entryOverhead, progress); err != nil {
		return peer.ErrorReply(err), true
	}
	if g.Policy.Intent.IsRefresh() {
		return mux.Reply{}, false
	}
	e, pin, ok := rd.store.LookupPinned(ns, g.Key, g.Policy.AcceptsStale())
	if !ok {
		return mux.Reply{}, false
	}
	reply = rd.ownerReply(from, ns, g, resultOf(e))
	if !pin.IsZero() {
		reply.Free = pin.Release // the value is sent straight from the store
	}
	return reply, true
}

// serveMiss answers a Get that allows no load, for a key that is not in the local
// store. repaired is false if the key's read repair has failed.
func (rd *Reader) serveMiss(
	ctx context.Context, from uint64, ns *store.Namespace, g *protocol.Get, isPrimary, repaired bool,
) mux.Reply {
	if isPrimary {
		if e, ok := rd.shards.FetchIfSyncing(ctx, ns, g.Key); ok {
			return rd.resultReply(resultOf(e))
		}
	}
	if !repaired {
		return peer.ErrorReply(fmt.Errorf("%w: shard is still syncing", protocol.ErrUnavailable))
	}
	return rd.ownerReply(from, ns, g, Result{})
}

// forwardLoad passes a load from this replica to the owners that rank before it. done
// is false if none of them has responded.
func (rd *Reader) forwardLoad(
	ctx context.Context, ns *store.Namespace, g *protocol.Get, v *cluster.View, shard int,
) (reply mux.Reply, done bool) {
	s := query{ns: ns, key: g.Key, shard: shard, load: true, policy: g.Policy}
	r := rd.forwardToPrecedingOwners(ctx, &s, precedingOwners(v, rd.local.Incarnation, shard))
	onlyCallerCanLoad := g.CanLoad && !ns.CanLoad()
	switch {
	case r.Err == nil && r.hasNoEntry() && onlyCallerCanLoad:
		// The owner to which this node forwarded the request has no loader,
		// and neither does this node, so the load could not be delegated.
		// The caller does have a loader. Return an error so that the caller
		// contacts that owner directly.
		return peer.ErrorReply(fmt.Errorf(
			"%w: replica has no loader; request the key from its primary", protocol.ErrUnavailable)), true
	case errors.Is(r.Err, errNoOwner):
		return mux.Reply{}, false
	default:
		return rd.resultReply(r), true
	}
}

// serveLoad loads the key of g on this node, or delegates the load to the caller.
func (rd *Reader) serveLoad(
	ctx context.Context, from uint64, ns *store.Namespace, g *protocol.Get, progress func(mux.Reply) bool,
) mux.Reply {
	var delegate *load.Delegate
	if g.CanLoad {
		delegate = delegateTo(0, []int{0}, progress)
		if !g.FromOwner {
			delegate.Member = from
		}
	}
	if !canLoad(ns, g.Policy) && delegate == nil {
		// Neither this node nor the caller has a loader.
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	return rd.ownerReply(from, ns, g, rd.loadAsOwner(ctx, ns, g.Key, g.Policy, delegate))
}

// missReply returns the reply for a key that is not in the local store. The
// reply carries the key's watermark and, if the cache has been cleared, the
// watermark of that Clear.
func (rd *Reader) missReply(ns *store.Namespace, key string) mux.Reply {
	b := protocol.AppendVersion(nil, rd.store.MinVersion(ns, key).Order.Write)
	if cleared := rd.store.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key)); !cleared.IsZero() {
		b = protocol.AppendVersion(b, cleared)
	}
	return mux.Reply{Code: protocol.ReplyAbsent, Body: b}
}

// precedingOwners returns the owners of a shard that rank before member, or all
// owners if member does not own the shard.
func precedingOwners(v *cluster.View, member uint64, shard int) []ring.Member {
	owners := v.Owners(shard)
	if i := slices.IndexFunc(owners, func(m ring.Member) bool { return m.Incarnation == member }); i >= 0 {
		return owners[:i]
	}
	return owners
}
