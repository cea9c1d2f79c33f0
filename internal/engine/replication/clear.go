package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// A cache is cleared shard by shard: an owner stamps a floor, drops what is
// at or below it, and brings the floor to the other owners as it would a
// write.

// Clear clears a cache in all shards. Each shard's floor is stamped by the
// first of its owners that can be reached.
func (wr *Writer) Clear(ctx context.Context, ns *store.Namespace) error {
	if wr.local.Life.Err() != nil {
		return protocol.ErrClosed
	}
	if err := wr.abandoned.BeforeClear(ctx, ns.Name); err != nil {
		return err
	}
	pending := make(map[int]map[uint64]error, ring.Shards) // shard -> owners that failed
	for shard := range ring.Shards {
		pending[shard] = nil
	}
	var partial *protocol.PartialWriteError
	for began := wr.local.Clock.Elapsed(); len(pending) > 0; {
		wr.local.Pauses.Look()
		wr.shards.Reunited(ctx)
		v := wr.local.View.Load()
		groups, err := groupToClear(v, pending)
		switch {
		case err == nil:
		case wr.local.Life.Err() != nil:
			return protocol.ErrClosed
		case wr.local.Skew.Off() && errors.Is(err, protocol.ErrClock):
			return err
		case len(v.Target.Members) == 0 || wr.local.Clock.Elapsed()-began > wr.local.Times.Owners:
			return err
		default: // until it is known that the owners are dead
			wr.local.AwaitOther(ctx, v)
			for shard := range pending {
				pending[shard] = nil
			}
		}
		var mu sync.Mutex
		var wait sync.WaitGroup
		var refused error
		for _, g := range groups.All {
			wait.Go(func() {
				err := wr.clearAt(ctx, g.To, ns, g.Items)
				mu.Lock()
				defer mu.Unlock()
				if err == nil || errors.As(err, &partial) {
					for _, shard := range g.Items {
						delete(pending, shard)
					}
					return
				}
				refused = cmp.Or(refused, protocol.AnswerOf(err))
				for _, shard := range g.Items {
					if pending[shard] == nil {
						pending[shard] = make(map[uint64]error)
					}
					pending[shard][g.To.Incarnation] = err
				}
			})
		}
		wait.Wait()
		if err := cmp.Or(refused, ctx.Err()); err != nil && len(pending) > 0 {
			return err
		}
	}
	if partial != nil {
		return partial
	}
	return nil
}

// groupToClear sorts shards by the owner that is to clear them: the first that
// has not failed to. When all owners of one have there are no groups.
func groupToClear(v *cluster.View, pending map[int]map[uint64]error) (groups cluster.Groups[ring.Member, int], err error) {
	for shard, failed := range pending {
		owners := v.Owners(shard)
		i := slices.IndexFunc(owners, func(m ring.Member) bool { return failed[m.Incarnation] == nil })
		if i < 0 {
			return cluster.Groups[ring.Member, int]{}, unavailable(fmt.Sprintf("no owner of shard %d clears it", shard), owners, failed)
		}
		groups.Add(owners[i], shard, 0)
	}
	return groups, nil
}

// clearAt has one owner clear shards. If the outcome is unknown, it ensures that
// the request does not execute after Clear has succeeded on another owner, after
// the caller's deadline, or after a later write of this node.
func (wr *Writer) clearAt(ctx context.Context, owner ring.Member, ns *store.Namespace, shards []int) error {
	if owner.Incarnation == wr.local.Incarnation {
		return wr.stampClear(ctx, ns, shards, 0)
	}
	reply, late, err := wr.sendClear(ctx, owner, ns, shards)
	if late { // possibly because the owner's clock was unknown before this reply
		reply, _, err = wr.sendClear(ctx, owner, ns, shards)
	}
	if err != nil {
		return err
	}
	if clock := reply.Fields.Clock; reply.Code != protocol.ReplyOK && !wr.local.IsClock(clock) {
		return wr.local.ClockFault(owner, clock)
	}
	if reply.Code != protocol.ReplyOK {
		return peer.ReplyFailure(reply)
	}
	partial, err := protocol.ReadCleared(reply.Body)
	if err == nil && partial != nil {
		return partial
	}
	return err
}

// sendClear sends one OpClear. late reports that the owner has refused it after
// the time until which it was valid.
func (wr *Writer) sendClear(ctx context.Context, owner ring.Member, ns *store.Namespace, shards []int) (reply mux.Reply, late bool, err error) {
	attempt, cancel := context.WithTimeout(ctx, wr.local.Times.Attempt)
	defer cancel()
	deadline, _ := attempt.Deadline()
	op, until := newOperationID(), wr.peers.UntilAt(owner, time.Until(deadline))
	attempt, end := wr.local.Trace(attempt, tracing.Span{Op: "clear", Cache: ns.Name, Peer: owner.Name})
	reply, err = wr.peers.Call(attempt, owner, mux.Request{Op: protocol.OpClear, Body: protocol.EncodeClear(op, ns.Name, until, shards)}, nil)
	end(err)
	var call *mux.CallError
	if errors.As(err, &call) && call.Sent {
		request := wr.abandon(owner, ns, nil, []uint64{op}, time.Until(deadline))
		if wr.abandoned.Abort(ctx, request) != nil {
			// The caller has left. Abort anyway, to protect the writes of other nodes.
			wr.local.Go(func(ctx context.Context) { _ = wr.abandoned.Abort(ctx, request) })
		}
	}
	return reply, err == nil && reply.Code != protocol.ReplyOK && reply.Fields.Clock > until, err
}

// ServeClear clears shards that this node owns for a peer.
func (wr *Writer) ServeClear(ctx context.Context, req mux.Request) mux.Reply {
	id, cache, until, shards, err := protocol.ReadClear(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := wr.store.SpaceAsked(cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	v := wr.local.View.Load()
	for _, shard := range shards {
		if !v.Owns(wr.local.Incarnation, shard) {
			return peer.ErrorReply(fmt.Errorf("%w: not an owner of shard %d", protocol.ErrUnavailable, shard))
		}
	}
	op := wr.operations.begin(id)
	if op == nil {
		return peer.ErrorReply(errAborted)
	}
	defer wr.operations.end(op, &Write{Write: protocol.Write{Op: id}})
	err = wr.stampClear(ctx, ns, shards, until)
	var partial *protocol.PartialWriteError
	switch {
	case errors.As(err, &partial):
		return mux.Reply{Body: protocol.EncodeCleared(partial)}
	case err != nil:
		return peer.ErrorReply(wr.forSender(err))
	default:
		return mux.Reply{Body: protocol.EncodeCleared(nil)}
	}
}

// stampClear stamps one floor for shards, applies it and brings it to their
// other owners. After until, if that is not zero, it does not.
//
//  1. A Clear is on its way to a slow owner, and asked of another one. 2. That
//     one acknowledges it, and later writes are. 3. The slow one gets it.
func (wr *Writer) stampClear(ctx context.Context, ns *store.Namespace, shards []int, until uint64) error {
	if wr.shards.Reunited(ctx); ctx.Err() != nil {
		return ctx.Err() // by this node's table it may reach no owner that counts
	}
	wr.replicator.HearClocks(ctx, shards)
	floor := wr.local.HLC.Next()
	if until != 0 && floor.Time > until {
		return fmt.Errorf("%w: the clear: %w", protocol.ErrUnavailable, protocol.ErrLate)
	}
	wr.shards.ClearHere(ns, floor, shards)
	wr.store.Modified()
	defer wr.store.DropExcessClears()
	missing, cause := wr.replicator.SpreadFloor(ctx, ns, floor, shards)
	if errors.Is(cause, protocol.ErrClock) && floor.Time > wr.local.HLC.Read() {
		return wr.stampClear(ctx, ns, shards, until) // the clock was ahead, and has been set right
	}
	if len(missing) > 0 {
		return &protocol.PartialWriteError{Missing: missing, Err: cause}
	}
	return nil
}

// ServeFloor takes clear floors that another owner stamped. When that owner sees other tables,
// the floors go on to the members that it may not know of, as writes do.
func (wr *Writer) ServeFloor(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	cache, floor, shards, err := protocol.ReadShards(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := wr.store.Space(cache)
	if err != nil {
		return peer.ErrorReply(err)
	}
	if !wr.local.HLC.ObserveStamp(floor.Time) {
		return peer.ErrorReply(wr.local.ClockFault(peer.MemberOf(from), floor.Time))
	}
	news := wr.shards.ClearHere(ns, floor, shards)
	wr.store.Modified()
	defer wr.store.DropExcessClears()
	if len(news) > 0 && req.Fields.Digest != wr.local.View.Load().Digest {
		wr.replicator.PassOnFloor(ctx, ns, floor, news, from.Incarnation)
	}
	return mux.Reply{Body: protocol.AppendRefused(nil, nil)}
}
