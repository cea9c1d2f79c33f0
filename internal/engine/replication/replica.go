package replication

import (
	"context"
	"errors"
	"slices"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// ServeApply takes entries that another owner has stamped or loaded. The reply
// names those of which this node holds something later. When the sender sees
// other tables, writes go on to those owners that it may not know of yet: this
// node may have given them their copy before the write.
func (wr *Writer) ServeApply(ctx context.Context, from mux.Identity, req mux.Request) mux.Reply {
	got, previousOwner, ok := wr.decodeApply(nil, &from, req.Body)
	if !ok {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	var refused []protocol.Rejection
	var changed []Item
	for i := range got {
		var it Item
		rejection, log, err := wr.receiveItem(&it, &from, &got[i], previousOwner)
		if err != nil {
			return peer.ErrorReply(err)
		}
		if log != nil && log.recordReplicated(it.OpID, it.Entry.Order.Write) {
			changed = append(changed, it)
		}
		if rejection != nil {
			rejection.Item = i
			refused = append(refused, *rejection)
		}
	}
	if len(changed) > 0 && req.Fields.Digest != wr.local.View.Load().Digest {
		wr.replicator.Forward(ctx, changed, from.Incarnation)
	}
	return mux.Reply{Body: protocol.AppendRejections(nil, refused)}
}

// maxFastBody is the largest request that ApplyFast answers. A larger request
// would delay the requests behind it.
const maxFastBody = 8 << 10

// ApplyFast answers an OpApply with one small entry on the goroutine that reads the
// connection, or declines and leaves it to [Writer.ServeApply]. It does not block.
func (wr *Writer) ApplyFast(from *mux.Identity, req *mux.Request) (reply mux.Reply, answered bool) {
	if len(req.Body) > maxFastBody || req.Fields.Digest != wr.local.View.Load().Digest {
		return reply, false
	}
	var buf [1]protocol.ApplyItem
	got, previousOwner, ok := wr.decodeApply(buf[:], from, req.Body)
	if !ok || previousOwner || len(got) != 1 || !wr.local.HLC.Accepts(got[0].Entry.Order.Latest()) {
		return reply, false
	}
	if ns := wr.store.LookupNamespace([]byte(got[0].Cache)); ns == nil || !wr.store.CanPutQuickly(ns, len(req.Body)) {
		return reply, false
	}
	var it Item
	refused, log, err := wr.receiveItem(&it, from, &got[0], previousOwner)
	switch {
	case err != nil:
		return peer.ErrorReply(err), true
	case req.Fields.Digest != wr.local.View.Load().Digest:
		return reply, false // the view has just changed, so ServeApply has to forward the write
	case log != nil:
		log.recordReplicated(it.OpID, it.Entry.Order.Write)
	}
	if refused != nil {
		return mux.Reply{Body: protocol.AppendRejections(req.Scratch, []protocol.Rejection{*refused})}, true
	}
	return mux.Reply{Body: protocol.AppendRejections(req.Scratch, nil)}, true
}

// readApply reads the body of OpApply, into room if that is enough. Values are parts of the body.
func (wr *Writer) decodeApply(buf []protocol.ApplyItem, from *mux.Identity, body []byte) (got []protocol.ApplyItem, previousOwner, ok bool) {
	t := protocol.NewEntryCodec(&wr.local.Skew, from.Incarnation)
	r, previousOwner, count := protocol.ReadApply(body)
	got = slices.Grow(buf[:0], count)[:count]
	for i := range got {
		got[i] = t.ReadItem(&r)
	}
	return got, previousOwner, r.End() == nil
}

// takeApplied applies an entry from another owner, and fills in the zero item with
// it. refused is the reply for an entry that is not applied. If the entry is a write
// that the store now holds, the caller must record its operation in log.
func (wr *Writer) receiveItem(it *Item, from *mux.Identity, got *protocol.ApplyItem, previousOwner bool) (refused *protocol.Rejection, log *operationLog, err error) {
	it.Key, it.OpID, it.Seq, it.Entry = got.Key, got.OpID, got.Seq, got.Entry
	if it.Namespace, err = wr.store.Namespace(got.Cache); err != nil {
		return nil, nil, err
	}
	if !wr.local.HLC.ObserveTimestamp(it.Entry.Order.Latest()) {
		return nil, nil, wr.local.ClockSkewError(peer.MemberOf(*from), it.Entry.Order.Latest())
	}
	opLog := wr.operations
	if shard := ring.ShardOf(it.Namespace.Keyspace, it.Key); !wr.shards.RetainOrphan(shard, previousOwner) {
		opLog = wr.forwarded // the write took place at the members that keep it, and not here
	}
	held, applied := wr.applyReplicated(it)
	if !applied && (it.OpID != 0 || held.IsGCWatermark) {
		refused = &protocol.Rejection{Reason: rejectionReason(held.HasEntry, wr.operations.wasApplied(it.OpID)), By: held.Order}
	}
	if it.OpID != 0 && (applied || held.HasEntry && held.Order == it.Entry.Order) {
		log = opLog
	}
	return refused, log, nil
}

// applyFrom applies an entry that was sent by the member that stamped or loaded it.
func (wr *Writer) applyReplicated(it *Item) (held store.KeyVersion, applied bool) {
	shard := ring.ShardOf(it.Namespace.Keyspace, it.Key)
	dropped := wr.store.Vectors.DropCount(shard)
	held, applied, err := wr.applyUnlessBlocked(it.Namespace, it.Key, it.OpID, it.Entry)
	if err != nil && !errors.Is(err, protocol.ErrClockSkew) {
		// It cannot be held here, where there is less memory than at its
		// stamper, or smaller values are kept: it is as good as evicted.
		wr.store.Supersede(it.Namespace, it.Key, it.Entry.Order)
		applied = true
	}
	// What a floor or a stage keeps out comes again with a later stamp, or its
	// stamper dies: then it is missing here.
	if applied || held.HasEntry && held.Order.Compare(it.Entry.Order) >= 0 {
		wr.store.Vectors.Record(shard, dropped, it.Entry.Order.Load.Incarnation, it.Seq)
	}
	return held, applied
}

// outranks returns what is said of an item that was not applied. A stamper need not go past what came here after the
// item itself:
//
//  1. An owner is stopped when its write has come to all others. 2. These replace it. 3. The owner goes on, and hears of
//     something later, which has not reached it yet.
func rejectionReason(isEntry, appliedBefore bool) uint8 {
	switch {
	case appliedBefore:
		return protocol.RejectedSuperseded
	case isEntry:
		return protocol.RejectedByEntry
	default:
		return protocol.RejectedByWatermark
	}
}
