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

// lateResponseGrace is how long a request may keep running after another member
// has answered the read. The latency of the late response is used to adjust the
// hedge delay.
const lateResponseGrace = time.Second

// fetchFromOwners requests a key from its owners in the current routing table.
func (rd *Reader) fetchFromOwners(ctx context.Context, s query) Result {
	v := rd.local.View.Load()
	if v != s.checkedView && v.Owns(rd.local.Incarnation, s.shard) {
		// Make the caller check the local store again. Otherwise it would miss
		// the key in this race:
		//
		//  1. This node is not an owner yet, because it is joining or the
		//     owners are leaving.
		//  2. A read skips the local store.
		//  3. This node becomes an owner and all previous owners leave, so only
		//     this node has the key.
		return Result{Err: errBecameOwner}
	}
	ownerIndexes := v.Current.Owners(s.shard)
	request, scope := rd.requestLease(v, &s)
	mayUseReplica := len(ownerIndexes) > 1 && s.ns.ReadsReplicas() && request.IsZero() && !needsPrimary(s.policy)
	if mayUseReplica && !v.Owns(rd.local.Incarnation, s.shard) {
		if index := rd.peers.Pick(v, ownerIndexes); index > 0 {
			first := rd.tryOwner(ctx, &s, v, ownerIndexes[index], protocol.GetStored, protocol.NoLease)
			if r, final := first.result(); final && r.Found {
				return r
			} else if first.rest != nil {
				first.toReplica = true
				return rd.continueRead(ctx, new(s), v.Owners(s.shard), first)
			}
			// On a miss, fall through to the primary, which may have loaded the
			// key too recently for the replica to have it.
		}
	}
	var first firstAttempt
	if len(ownerIndexes) > 0 {
		first = rd.tryOwner(ctx, &s, v, ownerIndexes[0], s.mode(), scope)
	}
	r, final := first.result()
	if !final {
		r = rd.continueRead(ctx, new(s), v.Owners(s.shard), first)
	}
	r.Lease = rd.leases.Accept(request, r.grant)
	return r
}

// fetchFromPendingOwners looks up a key on the pending owners of its shard. It
// is used when no current owner responds, as in this sequence:
//
//  1. All owners but one are leaving, and new members are joining.
//  2. Writes are replicated to the new members, and then the last owner dies.
//  3. A read starts before the failure has been detected.
//
// All pending owners must respond, because any one of them may have missed a
// write. A miss is reported as errNoOwner, since a current owner may still have
// had the key.
func (rd *Reader) fetchFromPendingOwners(ctx context.Context, s *query, v *cluster.View) Result {
	pendingOwners := v.PendingOwners(s.shard)
	if len(pendingOwners) == 0 {
		return Result{Err: errNoOwner}
	}
	r, watermark, all := rd.lookupOnMembers(ctx, s, pendingOwners)
	isNewest := all && watermark.Compare(r.Entry.Order.Write) <= 0
	if !r.Found || !isNewest || !rd.store.IsHit(&r.Entry, s.policy.AcceptsStale()) {
		return Result{Err: errNoOwner}
	}
	return r
}

// lookupOnMembers looks up a key in the store of each member. It returns the
// newest entry, the highest watermark among the members that have no entry, and
// whether every member that is still running responded. It also merges the
// members' tag tables, so the caller can check the entry's freshness.
func (rd *Reader) lookupOnMembers(
	ctx context.Context, s *query, members []ring.Member,
) (r Result, watermark version.Version, all bool) {
	replies, errs := make([]peer.GetResult, len(members)), make([]error, len(members))
	var wg sync.WaitGroup
	for i, m := range members {
		if m.Incarnation != rd.local.Incarnation {
			wg.Go(func() {
				get := protocol.Get{Mode: protocol.GetLookup, Key: s.key}
				replies[i], errs[i] = rd.shards.FetchEntry(ctx, m, s.ns, get)
			})
		} else {
			replies[i].Entry, replies[i].Found = rd.store.Peek(s.ns, s.key)
			if !replies[i].Found {
				replies[i].Watermark = rd.store.MinVersion(s.ns, s.key).Order.Write
			}
		}
	}
	wg.Wait()
	all = true
	for i, g := range replies {
		all = all && (errs[i] == nil || peer.IsGone(errs[i]))
		watermark = version.Later(watermark, g.Watermark)
		if g.Found && g.Entry.Order.Compare(r.Entry.Order) > 0 {
			r = resultOf(g.Entry)
		}
	}
	return r, watermark, all
}

// continueRead turns a first attempt that produced no result into a hedged
// read.
func (rd *Reader) continueRead(
	ctx context.Context, s *query, owners []ring.Member, first firstAttempt,
) Result {
	self := slices.IndexFunc(owners, func(m ring.Member) bool { return m.Incarnation == rd.local.Incarnation })
	if self < 0 {
		return rd.readWithRelay(ctx, s, false, owners, &first)
	}
	// This node is a replica and does not have the key, so query the owners
	// that rank before this node.
	preceding, read := owners[:self], rd.readWithRelay
	// Unreachable owners can be skipped if the key is known to be absent.
	if !s.load && rd.isKnownAbsent(s) {
		preceding = slices.DeleteFunc(preceding, func(m ring.Member) bool {
			return !rd.peers.Healthy(m)
		})
		read = rd.readHedged
	}
	r := read(ctx, s, false, preceding, &first)
	if !errors.Is(r.Err, errNoOwner) {
		return r
	}
	if !s.load {
		return Result{Err: ctx.Err()}
	}
	if canLoad(s.ns, s.policy) {
		return rd.withLoadTimeout(ctx, s.ns, r.Spent, func(ctx context.Context) Result {
			return rd.loadAsOwner(ctx, s.ns, s.key, s.policy, nil)
		})
	}
	return r
}

// isKnownAbsent reports whether this node, an owner of the key, can prove that
// the key was deleted or never written. The shard must be synced, and one of
// the following must hold:
//
//   - The store has a tombstone for the key.
//   - The store has no entry for the key, and no watermark suggests that an
//     entry may have been evicted.
func (rd *Reader) isKnownAbsent(s *query) bool {
	if !rd.shards.Synced(s.shard) {
		return false
	}
	e, found := rd.store.Peek(s.ns, s.key)
	if found {
		return e.IsTombstone()
	}
	return rd.store.MinVersion(s.ns, s.key).Order.Write.IsZero()
}

// A firstAttempt is a request to one owner, made on the caller's goroutine.
// Most reads need no other request. If it fails or is slow, a hedgedRead takes
// over.
type firstAttempt struct {
	owner     uint64 // incarnation of the target, or 0 if no request was sent
	toReplica bool   // whether this is a lookup on a replica
	sent      time.Time
	reply     peer.GetResult // response to a completed request
	err       error          // error from a completed request
	rest      peer.Response  // completes the request if it is still in flight
	endSpan   func(error)    // ends the trace span of a request in flight
}

// requestBuffers pools the buffers for encoding requests.
var requestBuffers = sync.Pool{New: func() any { return new([]byte) }}

// tryOwner sends a request to the owner with the given index in the routing
// table, and waits for up to the hedge delay. It sends nothing if the owner is
// this node or is not ready.
func (rd *Reader) tryOwner(
	ctx context.Context, s *query, v *cluster.View, owner uint16, mode uint8, lease protocol.LeaseScope,
) (o firstAttempt) {
	m := v.Current.Member(int(owner))
	if m.Incarnation == rd.local.Incarnation || !rd.peers.IsReady(m) {
		return o
	}
	g := protocol.Get{
		Mode: mode, CanLoad: mode == protocol.GetLoad && s.ns.CanLoad(), Lease: lease,
		Policy: s.policy, Cache: s.ns.Name, Key: s.key,
	}
	ctx, o.endSpan = rd.local.Trace(ctx, tracing.Span{Op: "get", Cache: s.ns.Name, Peer: m.Name, Key: s.key, Keys: 1})
	o.owner, o.sent = m.Incarnation, time.Now()
	s.ns.Count.PeerGets.Add(1)
	hash, reply := ring.Hash(s.ns.Keyspace, s.key), mux.Reply{Code: protocol.ReplyBulk}
	if !rd.peers.ExpectsLarge(m, hash) {
		buffer := requestBuffers.Get().(*[]byte)
		*buffer = g.Append((*buffer)[:0])
		req := mux.Request{Op: protocol.OpGet, Body: *buffer}
		reply, o.rest = rd.peers.Try(ctx, m, req, rd.peers.HedgeDelay(m))
		if o.rest != nil {
			return o // o.rest keeps the buffer.
		}
		requestBuffers.Put(buffer)
	}
	if reply.Code != protocol.ReplyBulk {
		o.reply, o.err = rd.peers.DecodeGetResult(m.Incarnation, &reply)
	} else if !needsPrimary(s.policy) {
		// Ask only for the stored entry, because a load needs a hedgedRead.
		g.Mode, g.CanLoad = protocol.GetStored, false
		o.reply, o.err = rd.peers.GetLarge(ctx, m, g, hash)
	}
	failure := protocol.UnlessClaim(o.err)
	o.endSpan(failure)
	if failure != nil && ctx.Err() == nil {
		s.ns.Count.PeerErrors.Add(1)
	}
	if reply.Code == protocol.ReplyBulk && o.err == nil && !o.reply.Found {
		return firstAttempt{}
	}
	return o
}

// result returns the result of the attempt. final is false if the read must
// continue with further requests.
func (o *firstAttempt) result() (r Result, final bool) {
	completed := o.owner != 0 && o.rest == nil
	if !completed || o.err != nil || o.reply.NotOwner != nil {
		return Result{}, false
	}
	return resultOfReply(&o.reply), true
}

// abandon cancels the request if it is still in flight. o may be nil.
func (o *firstAttempt) abandon() {
	if o != nil && o.rest != nil {
		o.endSpan(o.rest.Cancel())
	}
}
