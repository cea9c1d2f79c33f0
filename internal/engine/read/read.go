// Package read implements the reads of Available caches.
//
// A read looks in the local store if this node owns the key, and otherwise requests
// the key from its primary (read.go, owners.go). Concurrent reads of a key share
// requests (coalesce.go). A slow request is hedged with a request to a replica
// (hedge.go). A key that no owner holds is passed to package load.
package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

// A Reader finds keys: in the store, at their owners, or by loading them.
type Reader struct {
	local   *local.Member
	store   *store.Store
	peers   *peer.Pool
	shards  *repair.Shards
	loader  *load.Loader
	maxBody func() int // the largest body of a request or reply

	coalescer   *coalescer
	delegations delegations
}

// New returns a reader.
func New(member *local.Member, st *store.Store, peers *peer.Pool, shards *repair.Shards, loader *load.Loader, maxBody func() int) *Reader {
	rd := &Reader{local: member, store: st, peers: peers, shards: shards, loader: loader, maxBody: maxBody}
	rd.coalescer = newCoalescer(rd)
	return rd
}

// A Result is the outcome of a read of one key.
type Result struct {
	Entry   protocol.Entry
	Found   bool          // Entry is a value; otherwise the key is absent
	Local   bool          // this node held it
	Loaded  bool          // no member held it
	Decoded any           // the value, if this process has loaded it
	TTL     time.Duration // that the loader returned, as in [protocol.Loaded]
	Err     error
	Spent   time.Duration // waiting for loads that did not complete; see loadClock
}

// A flightKey identifies a key of a cache.
type flightKey struct {
	ns  *store.Namespace // a pointer, so that the space keeps its identity
	key string
}

// lifeOf returns the context that a request of this process ends with: that of the cache, if it
// may be lent a load.
func (rd *Reader) lifetimeCtx(ns *store.Namespace, load bool) context.Context {
	if f := ns.Registration.Load(); load && f != nil {
		return f.Ctx
	}
	return rd.local.Ctx
}

// Find reads a key for a caller in this process. If load is set, the primary loads
// a key that no member holds. spent is how long the call has already waited for
// loads.
//
// Find tries the local store, then the owners, then the pending owners. If none of
// them is reachable, it loads the key for this process only. Without a loader it
// retries until the failure detector has replaced the dead owners.
func (rd *Reader) Find(ctx context.Context, ns *store.Namespace, key string, load bool, spent time.Duration) Result {
	if load {
		chain := peer.ChainFromContext(ctx)
		if chain.Contains(ns.Keyspace, key) {
			return rd.findReentrant(ctx, ns, key)
		}
		defer chain.Yield()()
	}
	s := query{ns: ns, key: key, shard: ring.ShardOf(ns.Keyspace, key), load: load, spent: spent}
	for start := rd.local.Pauses.CoarseNow(); ; {
		if r, done := rd.findLocal(ctx, &s); done {
			return r
		}
		v, pauses, rejoining := rd.local.View.Load(), rd.local.Pauses.Count(), rd.shards.IsRejoining()
		r := rd.fetch(ctx, s)
		if errors.Is(r.Err, errNoOwner) && rd.local.View.Load() == v && rd.local.Pauses.Check() == pauses && !rejoining {
			r = rd.fetchFromPendingOwners(ctx, new(s), v)
		}
		s.spent = max(s.spent, r.Spent)
		r.Spent = s.spent
		if now := rd.local.View.Load(); now.RecentlyHealed(s.shard, rd.local.Pauses.CoarseNow()) {
			r = rd.reconcileAfterPartition(ctx, s, now, r)
		}
		switch {
		case r.Err != nil && rd.local.Ctx.Err() != nil:
			return Result{Err: protocol.ErrClosed}
		case load && !r.Found && !ns.CanLoad():
			return Result{Err: errCacheClosed} // the owner was told that no loader is here
		case r.Err == errBecameOwner:
			continue
		case !errors.Is(r.Err, errNoOwner):
			return r
		case ctx.Err() != nil:
			return Result{Err: ctx.Err()}
		case rd.local.View.Load() != v, rd.local.Pauses.Check() != pauses:
			// The owners have changed, or the request timed out only because this
			// process was paused.
			continue
		case rejoining, rd.shards.IsRejoining():
			// A pause closes all connections, including the one of this request.
			rd.shards.WaitRejoined(ctx)
			continue
		case load && ns.CanLoad():
			return rd.loadFallback(ctx, new(s))
		case rd.local.Clock.Elapsed()-start > rd.local.Timeouts.Failover || len(v.Target.Members) == 0:
			r.Err = rd.unreachableError(v.Owners(s.shard))
			return r
		}
		rd.local.AwaitViewChange(ctx, v)
	}
}

// Took counts the result of a read and records its latency.
func (rd *Reader) RecordGet(ns *store.Namespace, d time.Duration, r *Result) {
	ns.Count.Gets.Add(1)
	ns.Timings.Load().RecordRequest(r.outcome(), d, 1)
}

// findUnderLoad is Find for a loader that reads a key which it is loading, directly
// or through other loaders. Loading the key again would deadlock.
func (rd *Reader) findReentrant(ctx context.Context, ns *store.Namespace, key string) Result {
	r := rd.Find(ctx, ns, key, false, 0)
	if r.Err == nil && r.hasNoEntry() {
		r.Err = protocol.ErrLoadCycle
	}
	return r
}

// errBecameOwner reports that this node has become an owner of the key since it
// checked its store.
var errBecameOwner = errors.New("peercache: this node became an owner of the key")

// findLocal completes a read if this node holds the key or is its primary.
// Otherwise it records the view that it used in s.looked.
func (rd *Reader) findLocal(ctx context.Context, s *query) (r Result, done bool) {
	ns, key, load := s.ns, s.key, s.load
	switch {
	case rd.local.Ctx.Err() != nil:
		return Result{Err: protocol.ErrClosed}, true
	case load && !ns.CanLoad():
		return Result{Err: errCacheClosed}, true
	}
	v := rd.local.View.Load()
	if v.ReplicaIndex(rd.local.Incarnation, s.shard) >= 0 {
		var repaired bool
		repaired, v = rd.readRepair(ctx, ns, key, v)
		switch {
		case rd.local.Ctx.Err() != nil:
			return Result{Err: protocol.ErrClosed}, true
		case !repaired && ctx.Err() != nil:
			return Result{Err: ctx.Err()}, true
		}
	}
	replicaIndex := v.ReplicaIndex(rd.local.Incarnation, s.shard)
	if replicaIndex >= 0 {
		if e, ok := rd.store.Lookup(ns, key); ok {
			ns.Count.Hits.Add(1)
			return localResult(e), true
		}
	}
	if replicaIndex == 0 {
		return rd.withLoadTimeout(ctx, ns, s.spent, func(ctx context.Context) Result { return rd.findAsPrimary(ctx, ns, key, load) }), true
	}
	s.checkedView = v
	return Result{}, false
}

// settle is [repair.Shards.Settle] for a key that this node owns in a view, and in the
// views that come up meanwhile. It returns the last one: by that others may own
// the key.
func (rd *Reader) readRepair(ctx context.Context, ns *store.Namespace, key string, v *cluster.View) (repaired bool, now *cluster.View) {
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

func resultOf(e protocol.Entry) Result {
	if !e.IsValue() {
		return Result{Entry: e}
	}
	return Result{Entry: e, Found: true}
}

// resultOfGot is resultOf for an answer with an entry.
func resultOfReply(g *peer.GetResult) Result {
	r := resultOf(g.Entry)
	r.Loaded = g.Loaded
	return r
}

// absent reports whether nothing is known of the key, not even that it is absent.
func (r *Result) hasNoEntry() bool { return !r.Found && r.Entry.Flags == 0 }

// outcome says how a request ended.
func (r *Result) outcome() store.Outcome {
	switch {
	case r.Err != nil:
		return store.GotError
	case !r.Found && r.Entry.Flags&protocol.FlagNegative != 0 && !r.Loaded:
		return store.GotNegative
	case !r.Found:
		return store.GotAbsent
	case r.Local:
		return store.GotLocalSlow
	case r.Loaded:
		return store.GotLoad
	default:
		return store.GotPeer
	}
}

// ownResult is resultOf for what this node holds.
func localResult(e protocol.Entry) Result {
	r := resultOf(e)
	r.Local = true
	return r
}

// findAsPrimary answers for a key of which this node is the first owner and holds nothing.
func (rd *Reader) findAsPrimary(ctx context.Context, ns *store.Namespace, key string, load bool) Result {
	if load {
		return rd.loadAsOwner(ctx, ns, key, nil)
	}
	if e, ok := rd.shards.FetchIfSyncing(ctx, ns, key); ok {
		return resultOf(e)
	}
	return Result{}
}

// A search is for a key that this node does not hold as an owner.
type query struct {
	ns          *store.Namespace
	key         string
	shard       int
	load        bool          // the primary loads what no member holds
	checkedView *cluster.View // by which this node has looked into its own store
	spent       time.Duration // on loads that came to nothing
}

// mode is what owners are asked for.
func (s *query) mode() uint8 {
	if s.load {
		return protocol.GetLoad
	}
	return protocol.GetStored
}

// fetch requests a key from its owners. Concurrent callers share requests; see
// fetches.
func (rd *Reader) fetch(ctx context.Context, s query) Result {
	k := fetchKey{flightKey{s.ns, s.key}, s.load}
	if rd.coalescer.tryStart(s.shard, k) {
		r := Result{Err: protocol.ErrUnavailable} // should it panic
		defer func() { rd.coalescer.finish(s.shard, k, r) }()
		r = rd.fetchFromOwners(ctx, s)
		return r
	}
	limit := time.Duration(0)
	if s.load {
		limit = s.ns.LoadTimeout()
	}
	return rd.coalescer.joinNext(ctx, s.shard, k, limit, func(ctx context.Context) Result { return rd.fetchFromOwners(ctx, s) })
}

var errNoOwner = fmt.Errorf("%w: no owner of the key answers", protocol.ErrUnavailable)

// unreached is errNoOwner with what is known of each owner.
func (rd *Reader) unreachableError(owners []ring.Member) error {
	if len(owners) == 0 {
		return fmt.Errorf("%w: this node reaches no member of the cluster; Node.Stats().Seeds says why", protocol.ErrUnavailable)
	}
	err := errNoOwner
	for _, m := range owners {
		cause := rd.peers.Stats(m).Err
		if cause == nil {
			cause = errNoResponse
		}
		err = fmt.Errorf("%w; %s: %v", err, m, cause)
	}
	return err
}

var errNoResponse = errors.New("no answer")

// fastValue is the largest value that is handed out by the goroutine that
// reads a connection: larger ones would hold up the requests behind.
const maxFastValue = 32 << 10

// headRoom is enough for what comes before a value in a reply.
const replyHeaderSize = 128

// GetFast is ServeGet for keys that are held, and for those that are not but
// need not be loaded.
func (rd *Reader) GetFast(req *mux.Request) (mux.Reply, bool) {
	g, cache, name, err := protocol.ParseGet(req.Body)
	if err != nil || g.LocalOnly() {
		return mux.Reply{}, false
	}
	ns := rd.store.LookupNamespace(cache)
	if ns == nil || rd.store.IsLinear(ns) {
		return mux.Reply{}, false
	}
	key := ns.Key(string(name))
	shard := int(key.Shard)
	v := rd.local.View.Load()
	if v.ReplicaIndex(rd.local.Incarnation, shard) < 0 || !rd.shards.Synced(shard) {
		return mux.Reply{}, false // what is held here may be outdated
	}
	scratch := slices.Grow(req.Scratch, replyHeaderSize)
	head, buf := scratch[:0:replyHeaderSize], scratch[replyHeaderSize:replyHeaderSize]
	value, meta, held := rd.store.LRU.ReadShared(key, buf)
	e, size := store.EntryOf(meta, value), len(value)
	switch held = held && !e.IsTombstone(); {
	case size > mux.MaxFrameBody:
		return mux.Reply{Code: protocol.ReplyBulk}, true
	case size > maxFastValue || !held && g.Mode == protocol.GetLoad:
		return mux.Reply{}, false
	case !held:
		ns.Count.ServerRequests.Add(1)
		return mux.Reply{Code: protocol.ReplyAbsent}, true
	}
	ns.Count.ServerRequests.Add(1)
	rd.store.OnRead(key.Hash)
	return rd.entryReplyIn(head, &e), true
}

// ServeGet answers a peer that asks for a key.
func (rd *Reader) ServeGet(ctx context.Context, from uint64, req mux.Request, progress func(mux.Reply) bool) mux.Reply {
	g, err := protocol.ReadGet(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := rd.store.NamespaceForRequest(g.Cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	if g.Mode == protocol.GetBeforeLoad {
		waiting := func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }
		if r, ok := rd.loader.AwaitForPeer(ctx, ns, g.Key, from, waiting); ok {
			return rd.resultReply(resultOfLoad(r))
		}
	}
	if g.LocalOnly() {
		if !rd.shards.HasDataFor(from, ring.ShardOf(ns.Keyspace, g.Key)) {
			return mux.Reply{Code: protocol.ReplyAbsent}
		}
		if err := peer.ReserveReply(ctx, &req, rd.store.SizeOf(ns, g.Key)+entryOverhead, progress); err != nil {
			return peer.ErrorReply(err)
		}
		if e, ok := rd.store.Peek(ns, g.Key); ok {
			return rd.entryReply(&e)
		}
		return rd.missReply(ns, g.Key)
	}
	v := rd.local.View.Load()
	shard := ring.ShardOf(ns.Keyspace, g.Key)
	replicaIndex := v.ReplicaIndex(rd.local.Incarnation, shard)
	if replicaIndex < 0 && req.Fields.Digest != v.Digest && rd.shards.Synced(shard) {
		// The asker already counts a member that will be an owner as one: a leaver does so once
		// it has handed over. All writes come here.
		replicaIndex = v.Target.ReplicaIndex(rd.local.Incarnation, shard)
	}
	if replicaIndex < 0 {
		// What is left here of an earlier ownership may be outdated.
		return rd.notOwnerReply(v, shard)
	}
	repaired := true
	if !rd.shards.Synced(shard) {
		progress(mux.Reply{Code: protocol.ProgressLoading}) // the others may take their time
		repaired, v = rd.readRepair(ctx, ns, g.Key, v)
		if replicaIndex = v.ReplicaIndex(rd.local.Incarnation, shard); replicaIndex < 0 {
			return rd.notOwnerReply(v, shard)
		}
	}
	if peer.IsFromCallsConn(ctx) && rd.store.SizeOf(ns, g.Key) > mux.MaxFrameBody {
		return mux.Reply{Code: protocol.ReplyBulk}
	}
	if err := peer.ReserveReply(ctx, &req, rd.store.SizeOf(ns, g.Key)+entryOverhead, progress); err != nil {
		return peer.ErrorReply(err)
	}
	if reply, ok := rd.storedReply(ns, g.Key); ok {
		return reply
	}
	if g.Mode == protocol.GetStored {
		if replicaIndex == 0 {
			if e, ok := rd.shards.FetchIfSyncing(ctx, ns, g.Key); ok {
				return rd.resultReply(resultOf(e))
			}
		}
		if !repaired {
			return peer.ErrorReply(fmt.Errorf("%w: the shard is not filled yet", protocol.ErrUnavailable))
		}
		return mux.Reply{Code: protocol.ReplyAbsent}
	}
	progress(mux.Reply{Code: protocol.ProgressLoading})
	if replicaIndex > 0 && !g.FromOwner {
		s := query{ns: ns, key: g.Key, shard: shard, load: true}
		r := rd.forwardToPrecedingOwners(ctx, &s, precedingOwners(v, rd.local.Incarnation, shard))
		switch {
		case r.Err == nil && r.hasNoEntry() && g.CanLoad && !ns.CanLoad():
			// The owner could not lend the load to this node. It can lend it to the asker, which
			// reaches the owner as this node does.
			return peer.ErrorReply(fmt.Errorf("%w: an owner before this one is to lend the load", protocol.ErrUnavailable))
		case !errors.Is(r.Err, errNoOwner):
			return rd.resultReply(r)
		}
	}
	var delegate *load.Delegate
	if g.CanLoad {
		delegate = &load.Delegate{Start: func(id uint64) bool {
			return progress(mux.Reply{Code: protocol.ProgressDelegate, Body: protocol.AppendDelegation(nil, id)})
		}}
		if !g.FromOwner {
			delegate.Member = from
		}
	}
	if !ns.CanLoad() && delegate == nil {
		return mux.Reply{Code: protocol.ReplyAbsent} // neither here nor there can it be loaded
	}
	return rd.resultReply(rd.loadAsOwner(ctx, ns, g.Key, delegate))
}

// nothingReply says that nothing is held of a key, what stands for what was
// forgotten of it, and when the cache was cleared, if it was.
func (rd *Reader) missReply(ns *store.Namespace, key string) mux.Reply {
	b := protocol.AppendVersion(nil, rd.store.MinVersion(ns, key).Order.Write)
	if cleared := rd.store.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key)); !cleared.IsZero() {
		b = protocol.AppendVersion(b, cleared)
	}
	return mux.Reply{Code: protocol.ReplyAbsent, Body: b}
}

// readReply answers with what this node holds of a key. ok is false when that
// is nothing.
func (rd *Reader) storedReply(ns *store.Namespace, key string) (reply mux.Reply, ok bool) {
	e, ok := rd.store.LookupShared(ns, key)
	return rd.entryReply(&e), ok
}

// ownersBefore lists the owners of a shard that come before a member.
func precedingOwners(v *cluster.View, member uint64, shard int) []ring.Member {
	owners := v.Owners(shard)
	if i := slices.IndexFunc(owners, func(m ring.Member) bool { return m.Incarnation == member }); i >= 0 {
		return owners[:i]
	}
	return owners
}
