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
	got, former, ok := wr.readApply(nil, &from, req.Body)
	if !ok {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	var refused []protocol.Refused
	var news []Item
	for i := range got {
		var it Item
		above, log, err := wr.takeApplied(&it, &from, &got[i], former)
		if err != nil {
			return peer.ErrorReply(err)
		}
		if log != nil && log.applied(it.Op, it.Entry.Order.Write) {
			news = append(news, it)
		}
		if above != nil {
			above.Item = i
			refused = append(refused, *above)
		}
	}
	if len(news) > 0 && req.Fields.Digest != wr.local.View.Load().Digest {
		wr.replicator.PassOn(ctx, news, from.Incarnation)
	}
	return mux.Reply{Body: protocol.AppendRefused(nil, refused)}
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
	var room [1]protocol.Item
	got, former, ok := wr.readApply(room[:], from, req.Body)
	if !ok || former || len(got) != 1 || !wr.local.HLC.Believes(got[0].Entry.Order.Latest()) {
		return reply, false
	}
	if ns := wr.store.Known([]byte(got[0].Cache)); ns == nil || !wr.store.CanPutQuickly(ns, len(req.Body)) {
		return reply, false
	}
	var it Item
	refused, log, err := wr.takeApplied(&it, from, &got[0], former)
	switch {
	case err != nil:
		return peer.ErrorReply(err), true
	case req.Fields.Digest != wr.local.View.Load().Digest:
		return reply, false // the view has just changed, so ServeApply has to forward the write
	case log != nil:
		log.applied(it.Op, it.Entry.Order.Write)
	}
	if refused != nil {
		return mux.Reply{Body: protocol.AppendRefused(req.Scratch, []protocol.Refused{*refused})}, true
	}
	return mux.Reply{Body: protocol.AppendRefused(req.Scratch, nil)}, true
}

// readApply reads the body of OpApply, into room if that is enough. Values are parts of the body.
func (wr *Writer) readApply(room []protocol.Item, from *mux.Identity, body []byte) (got []protocol.Item, former, ok bool) {
	t := protocol.NewEntryCodec(&wr.local.Skew, from.Incarnation)
	r, former, count := protocol.ReadApply(body)
	got = slices.Grow(room[:0], count)[:count]
	for i := range got {
		got[i] = t.ReadItem(&r)
	}
	return got, former, r.End() == nil
}

// takeApplied applies an entry from another owner, and fills in the zero item with
// it. refused is the reply for an entry that is not applied. If the entry is a write
// that the store now holds, the caller must record its operation in log.
func (wr *Writer) takeApplied(it *Item, from *mux.Identity, got *protocol.Item, former bool) (refused *protocol.Refused, log *operations, err error) {
	it.Key, it.Op, it.Number, it.Entry = got.Key, got.Op, got.Number, got.Entry
	if it.Space, err = wr.store.Space(got.Cache); err != nil {
		return nil, nil, err
	}
	if !wr.local.HLC.ObserveStamp(it.Entry.Order.Latest()) {
		return nil, nil, wr.local.ClockFault(peer.MemberOf(*from), it.Entry.Order.Latest())
	}
	came := wr.operations
	if shard := ring.ShardOf(it.Space.Keyspace, it.Key); !wr.shards.KeepForAWhile(shard, former) {
		came = wr.passedOn // the write took place at the members that keep it, and not here
	}
	held, applied := wr.applyFrom(it)
	if !applied && (it.Op != 0 || held.Floor) {
		refused = &protocol.Refused{Above: outranks(held.Entry, wr.operations.took(it.Op)), By: held.Order}
	}
	if it.Op != 0 && (applied || held.Entry && held.Order == it.Entry.Order) {
		log = came
	}
	return refused, log, nil
}

// applyFrom applies an entry that was sent by the member that stamped or loaded it.
func (wr *Writer) applyFrom(it *Item) (held store.Standing, applied bool) {
	shard := ring.ShardOf(it.Space.Keyspace, it.Key)
	dropped := wr.store.Vectors.Dropped(shard)
	held, applied, err := wr.applyStaged(it.Space, it.Key, it.Op, it.Entry)
	if err != nil && !errors.Is(err, protocol.ErrClock) {
		// It cannot be held here, where there is less memory than at its
		// stamper, or smaller values are kept: it is as good as evicted.
		wr.store.Forgo(it.Space, it.Key, it.Entry.Order)
		applied = true
	}
	// What a floor or a stage keeps out comes again with a later stamp, or its
	// stamper dies: then it is missing here.
	if applied || held.Entry && held.Order.Compare(it.Entry.Order) >= 0 {
		wr.store.Vectors.Saw(shard, dropped, it.Entry.Order.Load.Incarnation, it.Number)
	}
	return held, applied
}

// outranks returns what is said of an item that was not applied. A stamper need not go past what came here after the
// item itself:
//
//  1. An owner is stopped when its write has come to all others. 2. These replace it. 3. The owner goes on, and hears of
//     something later, which has not reached it yet.
func outranks(entry, had bool) uint8 {
	switch {
	case had:
		return protocol.AboveAfterIt
	case entry:
		return protocol.AboveEntry
	default:
		return protocol.AboveFloor
	}
}
