package read

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/tracing"
)

// lateAnswer is how much longer a request may take when its asker has got the answer from another
// member: how long it took tells how patient to be.
const lateResponseGrace = time.Second

// askOwners asks the owners of a key in the table of this node.
func (rd *Reader) fetchFromOwners(ctx context.Context, s query) Result {
	v := rd.local.View.Load()
	if v != s.checkedView && v.Owns(rd.local.Incarnation, s.shard) {
		// 1. This node is a joiner, or the others leave, and it is no owner. 2. A caller looks
		// for a key. 3. This node becomes an owner, and all former owners are gone. The key is
		// here.
		return Result{Err: errBecameOwner}
	}
	ownerIndexes := v.Current.Owners(s.shard)
	if len(ownerIndexes) > 1 && s.ns.ReadsReplicas() && v.ReplicaIndex(rd.local.Incarnation, s.shard) < 0 {
		if index := rd.peers.Pick(v, ownerIndexes); index > 0 {
			first := rd.tryOwner(ctx, &s, v, ownerIndexes[index], protocol.GetStored)
			if r, final := first.result(); final && (r.Found || r.Err != nil) {
				return r
			} else if !first.pending.IsZero() {
				first.toReplica = true
				return rd.continueRead(ctx, new(s), v.Owners(s.shard), first)
			}
			// It may not have what the primary has loaded just now.
		}
	}
	var first firstAttempt
	if len(ownerIndexes) > 0 {
		first = rd.tryOwner(ctx, &s, v, ownerIndexes[0], s.mode())
		if r, final := first.result(); final {
			return r
		}
	}
	return rd.continueRead(ctx, new(s), v.Owners(s.shard), first)
}

// askHeirs asks the members that are about to own a key what they hold of it, when no present
// owner answers.
//
//  1. All owners but one leave, and others join. 2. What is written comes to these as well, and
//     the last owner dies. 3. Before that is known, a caller looks for a key.
//
// One of them may have missed a write that another has, so all have to answer. What none of them
// has another owner may have had.
func (rd *Reader) fetchFromPendingOwners(ctx context.Context, s *query, v *cluster.View) Result {
	pendingOwners := v.PendingOwners(s.shard)
	if len(pendingOwners) == 0 {
		return Result{Err: errNoOwner}
	}
	r, watermark, all := rd.lookupOnMembers(ctx, s, pendingOwners)
	if !all || !r.Found || watermark.Compare(r.Entry.Order.Write) > 0 {
		return Result{Err: errNoOwner}
	}
	return r
}

// lookAt asks members what they hold of a key. It returns the latest of that,
// the highest of the floors that stand for what the others forgot, and whether
// all answered.
func (rd *Reader) lookupOnMembers(ctx context.Context, s *query, members []ring.Member) (r Result, watermark version.Version, all bool) {
	held, errs := make([]peer.GetResult, len(members)), make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if m.Incarnation != rd.local.Incarnation {
			wg.Go(func() {
				ctx, onProgress, end := peer.WithResponseTimeout(ctx, rd.local.Timeouts.SilenceTimeout)
				defer end()
				held[i], errs[i] = rd.peers.CallGet(ctx, m, s.ns, s.key, protocol.GetLookup, false, onProgress)
			})
		} else if held[i].Entry, held[i].Found = rd.store.Peek(s.ns, s.key); !held[i].Found {
			held[i].Watermark = rd.store.MinVersion(s.ns, s.key).Order.Write
		}
	}
	wg.Wait()
	all = true
	for i, g := range held {
		all = all && (errs[i] == nil || peer.IsGone(errs[i]))
		if watermark = version.Later(watermark, g.Watermark); g.Found && g.Entry.Order.Compare(r.Entry.Order) > 0 {
			r = resultOf(g.Entry)
		}
	}
	return r, watermark, all
}

// askOn continues a read whose first attempt has not produced a result.
func (rd *Reader) continueRead(ctx context.Context, s *query, owners []ring.Member, first firstAttempt) Result {
	self := slices.IndexFunc(owners, func(m ring.Member) bool { return m.Incarnation == rd.local.Incarnation })
	if self < 0 {
		return rd.readWithRelay(ctx, s, false, owners, &first)
	}
	// This node is an owner, and has nothing: those before it are asked.
	preceding, read := owners[:self], rd.readWithRelay
	if !s.load && rd.isKnownAbsent(s) { // an owner that is out of reach need not be looked for
		preceding, read = slices.DeleteFunc(preceding, func(m ring.Member) bool { return !rd.peers.Healthy(m) }), rd.readHedged
	}
	r := read(ctx, s, false, preceding, &first)
	if !errors.Is(r.Err, errNoOwner) {
		return r
	}
	if !s.load {
		return Result{}
	}
	if s.ns.CanLoad() {
		return rd.withLoadTimeout(ctx, s.ns, r.Spent, func(ctx context.Context) Result { return rd.loadAsOwner(ctx, s.ns, s.key, nil) })
	}
	return r
}

// knowsAbsent reports whether this node, an owner, knows that a key was deleted or never written: it
// has all of its shard, and neither evicted nor forgot anything that may have been the key.
func (rd *Reader) isKnownAbsent(s *query) bool {
	if !rd.shards.Synced(s.shard) {
		return false
	}
	e, held := rd.store.Peek(s.ns, s.key)
	return held && e.IsTombstone() || !held && rd.store.MinVersion(s.ns, s.key).Order.Write.IsZero()
}

// A firstAttempt is a request to one owner, made on the caller's goroutine. Most
// reads end with it. If it fails or is slow, a hedgedRead takes over.
type firstAttempt struct {
	peer      *peer.Peer     // the owner that was asked; nil: none
	toReplica bool           // it was not the first owner, and was asked for what it holds only
	pending   mux.Pending    // the request, when it takes its time
	get       protocol.Get   // what it asks
	reply     peer.GetResult // the answer, else
	err       error          // or why there is none
	rejected  error          // why it was not even sent
	endSpan   func(error)    // of the request's span, when it takes its time
}

// requests are buffers for requests. What is in one was copied when the
// request was handed over.
var requestBuffers = sync.Pool{New: func() any { return new([]byte) }}

// ask asks an owner of a key, by its number in the table, if that is within
// reach.
func (rd *Reader) tryOwner(ctx context.Context, s *query, v *cluster.View, owner uint16, mode uint8) (o firstAttempt) {
	m := v.Current.Member(int(owner))
	if m.Incarnation == rd.local.Incarnation {
		return o
	}
	r, conn := rd.peers.Connected(m.Incarnation)
	if conn == nil {
		return o
	}
	if err := rd.peers.Acquire(ctx, r, protocol.OpGet); err != nil {
		if err != peer.ErrQueueRejected {
			o.rejected = err
		}
		return o
	}
	o.peer = r
	g := protocol.Get{Mode: mode, CanLoad: mode == protocol.GetLoad && s.ns.CanLoad(), Cache: s.ns.Name, Key: s.key}
	ctx, endSpan := rd.local.Trace(ctx, tracing.Span{Op: "get", Cache: s.ns.Name, Peer: m.Name, Key: s.key, Keys: 1})
	s.ns.Count.PeerLoads.Add(1)
	r.Health.Reads.Add(1)
	if r.ExpectsLarge(ring.Hash(s.ns.Keyspace, s.key)) { // if it is gone, a load takes the usual way
		o.reply, o.err = rd.fetchBulk(ctx, r, protocol.Get{Mode: protocol.GetStored, Cache: g.Cache, Key: g.Key}, nil)
		rd.peers.CountResult(ctx, r, o.err)
	}
	if o.err == nil && !o.reply.Found {
		buffer := requestBuffers.Get().(*[]byte)
		reply, pending, err := conn.Try(ctx, rd.getRequest(ctx, buffer, &g, v.Digest), r.Health.HedgeDelay())
		requestBuffers.Put(buffer)
		if !pending.IsZero() {
			return firstAttempt{peer: r, pending: pending, get: g, endSpan: endSpan}
		}
		rd.peers.CountResult(ctx, r, err)
		if o.err = err; err == nil {
			rd.peers.ObserveReply(r, protocol.OpGet, &reply)
			o.reply, o.err = rd.readGetReply(ctx, r, g, &reply, nil)
		}
	}
	rd.peers.Release(r)
	if o.err != nil && ctx.Err() == nil {
		s.ns.Count.PeerErrors.Add(1)
	}
	endSpan(o.err)
	return o
}

// getRequest encodes g into buffer and returns the request.
func (rd *Reader) getRequest(ctx context.Context, buffer *[]byte, g *protocol.Get, digest uint64) mux.Request {
	*buffer = g.Append((*buffer)[:0])
	req := mux.Request{Op: protocol.OpGet, Body: *buffer}
	req.Fields.Clock, req.Fields.Digest = rd.local.HLC.Read(), digest
	req.Fields.Chain, req.Fields.Trace = peer.ChainFromContext(ctx).Encode(), rd.local.InjectTrace(ctx)
	return req
}

// takeGot reads an answer to OpGet. One that is too large for the connection for calls it fetches over that for bulk:
// told, if not nil, hears of it.
func (rd *Reader) readGetReply(ctx context.Context, r *peer.Peer, g protocol.Get, reply *mux.Reply, onProgress func(mux.Reply)) (peer.GetResult, error) {
	if reply.Code != protocol.ReplyBulk {
		return rd.peers.DecodeGetResult(r.Incarnation, reply)
	}
	return rd.fetchBulk(ctx, r, g, onProgress)
}

// askBulk asks for a key over the connection for bulk.
func (rd *Reader) fetchBulk(ctx context.Context, r *peer.Peer, g protocol.Get, onProgress func(mux.Reply)) (got peer.GetResult, err error) {
	defer func() { r.RecordSize(ring.Hash(ring.Keyspace(g.Cache), g.Key), len(got.Entry.Value)) }()
	req := mux.Request{Op: protocol.OpGet, Body: g.Append(nil)}
	rd.peers.SetRequestFields(ctx, &req)
	large, err := rd.peers.CallBulk(ctx, r, req, onProgress)
	if err != nil {
		return peer.GetResult{}, err
	}
	return rd.peers.DecodeGetResult(r.Incarnation, &large)
}

// result returns what the key's read ends with, if it does.
func (o *firstAttempt) result() (r Result, final bool) {
	switch {
	case o.rejected != nil:
		return Result{Err: o.rejected}, true
	case o.peer == nil || !o.pending.IsZero() || o.err != nil || o.reply.NotOwner != nil:
		return Result{}, false
	case o.reply.Found:
		return resultOfReply(&o.reply), true
	default:
		return Result{}, true
	}
}

// abandon ends the request if it is still under way.
func (o *firstAttempt) abandon(rd *Reader) {
	if o != nil && !o.pending.IsZero() {
		ended, cancel := context.WithCancel(context.Background())
		cancel()
		_, err := o.pending.Wait(ended, nil)
		o.endSpan(err)
		rd.peers.Release(o.peer)
	}
}
