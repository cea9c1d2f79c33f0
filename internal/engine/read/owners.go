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
const lateAnswer = time.Second

// askOwners asks the owners of a key in the table of this node.
func (rd *Reader) askOwners(ctx context.Context, s search) Result {
	v := rd.local.View.Load()
	if v != s.looked && v.Owns(rd.local.Incarnation, s.shard) {
		// 1. This node is a joiner, or the others leave, and it is no owner. 2. A caller looks
		// for a key. 3. This node becomes an owner, and all former owners are gone. The key is
		// here.
		return Result{Err: errBecameOwner}
	}
	places := v.Current.Owners(s.shard)
	if len(places) > 1 && s.sp.ReadsReplicas() && v.ReplicaIndex(rd.local.Incarnation, s.shard) < 0 {
		if place := rd.peers.Pick(v, places); place > 0 {
			first := rd.ask(ctx, &s, v, places[place], protocol.GetStored)
			if r, final := first.result(); final && (r.Found || r.Err != nil) {
				return r
			} else if !first.pending.IsZero() {
				first.beside = true
				return rd.askOn(ctx, new(s), v.Owners(s.shard), first)
			}
			// It may not have what the primary has loaded just now.
		}
	}
	var first firstAttempt
	if len(places) > 0 {
		first = rd.ask(ctx, &s, v, places[0], s.mode())
		if r, final := first.result(); final {
			return r
		}
	}
	return rd.askOn(ctx, new(s), v.Owners(s.shard), first)
}

// askHeirs asks the members that are about to own a key what they hold of it, when no present
// owner answers.
//
//  1. All owners but one leave, and others join. 2. What is written comes to these as well, and
//     the last owner dies. 3. Before that is known, a caller looks for a key.
//
// One of them may have missed a write that another has, so all have to answer. What none of them
// has another owner may have had.
func (rd *Reader) askHeirs(ctx context.Context, s *search, v *cluster.View) Result {
	heirs := v.Heirs(s.shard)
	if len(heirs) == 0 {
		return Result{Err: errNoOwner}
	}
	r, floor, all := rd.lookAt(ctx, s, heirs)
	if !all || !r.Found || floor.Compare(r.Entry.Order.Write) > 0 {
		return Result{Err: errNoOwner}
	}
	return r
}

// lookAt asks members what they hold of a key. It returns the latest of that,
// the highest of the floors that stand for what the others forgot, and whether
// all answered.
func (rd *Reader) lookAt(ctx context.Context, s *search, members []ring.Member) (r Result, floor version.Version, all bool) {
	held, errs := make([]peer.Got, len(members)), make([]error, len(members))
	var wait sync.WaitGroup
	for i, m := range members {
		if m.Incarnation != rd.local.Incarnation {
			wait.Go(func() {
				ctx, told, end := peer.Brief(ctx, rd.local.Times.Silence)
				defer end()
				held[i], errs[i] = rd.peers.CallGet(ctx, m, s.sp, s.key, protocol.GetLookup, false, told)
			})
		} else if held[i].Entry, held[i].Held = rd.store.Peek(s.sp, s.key); !held[i].Held {
			held[i].Floor = rd.store.Standing(s.sp, s.key).Order.Write
		}
	}
	wait.Wait()
	all = true
	for i, g := range held {
		all = all && (errs[i] == nil || peer.IsGone(errs[i]))
		if floor = version.Later(floor, g.Floor); g.Held && g.Entry.Order.Compare(r.Entry.Order) > 0 {
			r = resultOf(g.Entry)
		}
	}
	return r, floor, all
}

// askOn continues a read whose first attempt has not produced a result.
func (rd *Reader) askOn(ctx context.Context, s *search, owners []ring.Member, opened firstAttempt) Result {
	self := slices.IndexFunc(owners, func(m ring.Member) bool { return m.Incarnation == rd.local.Incarnation })
	if self < 0 {
		return rd.askReached(ctx, s, false, owners, &opened)
	}
	// This node is an owner, and has nothing: those before it are asked.
	before, ask := owners[:self], rd.askReached
	if !s.load && rd.knowsAbsent(s) { // an owner that is out of reach need not be looked for
		before, ask = slices.DeleteFunc(before, func(m ring.Member) bool { return !rd.peers.Healthy(m) }), rd.askThese
	}
	r := ask(ctx, s, false, before, &opened)
	if !errors.Is(r.Err, errNoOwner) {
		return r
	}
	if !s.load {
		return Result{}
	}
	if s.sp.CanLoad() {
		return rd.within(ctx, s.sp, r.Spent, func(ctx context.Context) Result { return rd.loadHere(ctx, s.sp, s.key, nil) })
	}
	return r
}

// knowsAbsent reports whether this node, an owner, knows that a key was deleted or never written: it
// has all of its shard, and neither evicted nor forgot anything that may have been the key.
func (rd *Reader) knowsAbsent(s *search) bool {
	if !rd.shards.Filled(s.shard) {
		return false
	}
	e, held := rd.store.Peek(s.sp, s.key)
	return held && e.IsTombstone() || !held && rd.store.Standing(s.sp, s.key).Order.Write.IsZero()
}

// A firstAttempt is a request to one owner, made on the caller's goroutine. Most
// reads end with it. If it fails or is slow, a hedgedRead takes over.
type firstAttempt struct {
	r       *peer.Peer   // the owner that was asked; nil: none
	beside  bool         // it was not the first owner, and was asked for what it holds only
	pending mux.Pending  // the request, when it takes its time
	get     protocol.Get // what it asks
	got     peer.Got     // the answer, else
	err     error        // or why there is none
	refused error        // why it was not even sent
	end     func(error)  // of the request's span, when it takes its time
}

// requests are buffers for requests. What is in one was copied when the
// request was handed over.
var requests = sync.Pool{New: func() any { return new([]byte) }}

// ask asks an owner of a key, by its number in the table, if that is within
// reach.
func (rd *Reader) ask(ctx context.Context, s *search, v *cluster.View, owner uint16, mode uint8) (o firstAttempt) {
	m := v.Current.Member(int(owner))
	if m.Incarnation == rd.local.Incarnation {
		return o
	}
	r, conn := rd.peers.AtHand(m.Incarnation)
	if conn == nil {
		return o
	}
	if err := rd.peers.Enter(ctx, r, protocol.OpGet); err != nil {
		if err != peer.ErrTurnedAway {
			o.refused = err
		}
		return o
	}
	o.r = r
	g := protocol.Get{Mode: mode, CanLoad: mode == protocol.GetLoad && s.sp.CanLoad(), Cache: s.sp.Name, Key: s.key}
	ctx, end := rd.local.Trace(ctx, tracing.Span{Op: "get", Cache: s.sp.Name, Peer: m.Name, Key: s.key, Keys: 1})
	s.sp.Count.PeerLoads.Add(1)
	r.Health.Asked.Add(1)
	if r.ExpectsLarge(ring.Hash(s.sp.Keyspace, s.key)) { // if it is gone, a load takes the usual way
		o.got, o.err = rd.askBulk(ctx, r, protocol.Get{Mode: protocol.GetStored, Cache: g.Cache, Key: g.Key}, nil)
		rd.peers.Count(ctx, r, o.err)
	}
	if o.err == nil && !o.got.Held {
		buffer := requests.Get().(*[]byte)
		reply, pending, err := conn.Try(ctx, rd.getRequest(ctx, buffer, &g, v.Digest), r.Health.Patience())
		requests.Put(buffer)
		if !pending.IsZero() {
			return firstAttempt{r: r, pending: pending, get: g, end: end}
		}
		rd.peers.Count(ctx, r, err)
		if o.err = err; err == nil {
			rd.peers.Answered(r, protocol.OpGet, &reply)
			o.got, o.err = rd.takeGot(ctx, r, g, &reply, nil)
		}
	}
	rd.peers.Leave(r)
	if o.err != nil && ctx.Err() == nil {
		s.sp.Count.PeerErrors.Add(1)
	}
	end(o.err)
	return o
}

// getRequest encodes g into buffer and returns the request.
func (rd *Reader) getRequest(ctx context.Context, buffer *[]byte, g *protocol.Get, digest uint64) mux.Request {
	*buffer = g.Append((*buffer)[:0])
	req := mux.Request{Op: protocol.OpGet, Body: *buffer}
	req.Fields.Clock, req.Fields.Digest = rd.local.HLC.Read(), digest
	req.Fields.Chain, req.Fields.Trace = peer.ChainOf(ctx).Encode(), rd.local.Carried(ctx)
	return req
}

// takeGot reads an answer to OpGet. One that is too large for the connection for calls it fetches over that for bulk:
// told, if not nil, hears of it.
func (rd *Reader) takeGot(ctx context.Context, r *peer.Peer, g protocol.Get, reply *mux.Reply, told func(mux.Reply)) (peer.Got, error) {
	if reply.Code != protocol.ReplyBulk {
		return rd.peers.ReadGot(r.Incarnation, reply)
	}
	return rd.askBulk(ctx, r, g, told)
}

// askBulk asks for a key over the connection for bulk.
func (rd *Reader) askBulk(ctx context.Context, r *peer.Peer, g protocol.Get, told func(mux.Reply)) (got peer.Got, err error) {
	defer func() { r.NoteSize(ring.Hash(ring.Keyspace(g.Cache), g.Key), len(got.Entry.Value)) }()
	req := mux.Request{Op: protocol.OpGet, Body: g.Append(nil)}
	rd.peers.Stamp(ctx, &req)
	large, err := rd.peers.CallBulk(ctx, r, req, told)
	if err != nil {
		return peer.Got{}, err
	}
	return rd.peers.ReadGot(r.Incarnation, &large)
}

// result returns what the key's read ends with, if it does.
func (o *firstAttempt) result() (r Result, final bool) {
	switch {
	case o.refused != nil:
		return Result{Err: o.refused}, true
	case o.r == nil || !o.pending.IsZero() || o.err != nil || o.got.NotOwner != nil:
		return Result{}, false
	case o.got.Held:
		return resultOfGot(&o.got), true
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
		o.end(err)
		rd.peers.Leave(o.r)
	}
}
