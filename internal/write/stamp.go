package write

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/bytestore"
	"github.com/peercache/peercache/internal/cluster"
	"github.com/peercache/peercache/internal/local"
	"github.com/peercache/peercache/internal/mux"
	"github.com/peercache/peercache/internal/peer"
	"github.com/peercache/peercache/internal/protocol"
	"github.com/peercache/peercache/internal/replication"
	"github.com/peercache/peercache/internal/ring"
	"github.com/peercache/peercache/internal/store"
	"github.com/peercache/peercache/internal/task"
	"github.com/peercache/peercache/internal/version"
)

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

const (
	maxRestamps = 16
	leastFollow = 50 * time.Millisecond // between the arrivals of a write at two owners
)

// stamp gives writes their versions, applies them here, and brings them to
// every other owner. This node owns all their keys.
func (wr *Writer) stamp(ctx context.Context, sp *store.Space, writes []*Write) {
	wr.learnAttempts(ctx, sp, writes)
	plain := make([]*Write, 0, len(writes))
	var others []*Write
	for _, w := range writes {
		if w.begun = wr.operations.begin(w.Op); w.begun != nil && !w.Cond {
			plain = append(plain, w)
		} else {
			others = append(others, w)
		}
	}
	if len(others) == 0 {
		wr.stampPlain(ctx, sp, plain)
	} else {
		wr.stampBeside(ctx, sp, others, func() { wr.stampPlain(ctx, sp, plain) })
	}
	for _, w := range writes {
		if w.begun != nil {
			wr.operations.end(w.begun, w)
		}
	}
}

// stampBeside stamps conditional writes, and waits for the writes of operations that have begun
// already, while plain runs.
func (wr *Writer) stampBeside(ctx context.Context, sp *store.Space, writes []*Write, plain func()) {
	var wait sync.WaitGroup
	for _, w := range writes {
		wait.Go(func() {
			if w.begun != nil {
				wr.stampConditional(ctx, sp, w)
			} else if wr.operations.await(ctx, w) {
				wr.finishForStamper(ctx, sp, w)
			}
		})
	}
	plain()
	wait.Wait()
}

// finishForStamper brings a write to the owners that its stamper may not have
// reached before it died.
func (wr *Writer) finishForStamper(ctx context.Context, sp *store.Space, w *Write) {
	wr.restore(sp, w, w.version) // it may have gone from here with its shard
	e, ok := wr.store.Peek(sp, w.Key)
	if !ok || e.Order.W != w.version {
		return // a later write stands, here and by its own stamper elsewhere
	}
	outcome := wr.replicator.Spread(ctx, []replication.Item{{Space: sp, Key: w.Key, Op: w.Op, Entry: e}})
	w.Err = outcome.ErrorOf(0)
}

// A stamping is a plain write that this node stamps.
type stamping struct {
	write *Write
	key   bytestore.Key
	item  replication.Item
}

// stampHere stamps a plain write of this process where this node is the first owner of the key and has all of its
// shard. It returns false when it did nothing. There is no second attempt of such a write that another
// member could ask about, so it is not remembered as an operation.
func (wr *Writer) stampHere(ctx context.Context, sp *store.Space, w *Write) bool {
	var s stamping
	if wr.fillStamping(&s, sp, w); !wr.isPlainHere(wr.local.View.Load(), &s) {
		return false
	}
	if wr.stampOne(ctx, &s) && !wr.local.View.Load().Alone(wr.local.Incarnation) {
		wr.confirm(ctx, []stamping{s})
	}
	return true
}

// isPlainHere reports whether this node can stamp a write without asking another: it has no condition and no earlier
// attempt, and this node is the first owner of its key and has all of its shard.
func (wr *Writer) isPlainHere(v *cluster.View, s *stamping) bool {
	shard := int(s.key.Shard)
	return !s.write.Cond && !s.write.Again && v.Place(wr.local.Incarnation, shard) == 0 && wr.shards.Filled(shard)
}

// stampPlain stamps writes whatever is there.
func (wr *Writer) stampPlain(ctx context.Context, sp *store.Space, writes []*Write) {
	wr.settleEach(ctx, sp, writes)
	v := wr.local.View.Load()
	pending := make([]stamping, 0, len(writes))
	for _, w := range writes {
		var s stamping
		wr.fillStamping(&s, sp, w)
		// To settle a key may have taken a while.
		shard := int(s.key.Shard)
		if ctx.Err() != nil && !wr.shards.Filled(shard) {
			w.Err = ctx.Err()
			continue
		}
		if !v.Owns(wr.local.Incarnation, shard) {
			w.Err = protocol.ErrElsewhere
			continue
		}
		if w.late(wr.local.HLC.Read()) {
			w.Err = protocol.ErrLate
			continue
		}
		if wr.stampOne(ctx, &s) {
			pending = append(pending, s)
		}
	}
	wr.confirm(ctx, pending)
}

// confirm replicates writes to the other owners of their keys. A write gets a new
// version if one of these owners holds a later version.
func (wr *Writer) confirm(ctx context.Context, pending []stamping) {
	for round := 0; len(pending) > 0; round++ {
		items := make([]replication.Item, len(pending))
		for i := range pending {
			items[i] = pending[i].item
		}
		outcome := wr.replicator.Spread(ctx, items)
		// What another owner has may be on its way to this node still: over a slow link it arrives
		// long after it did there.
		until := wr.local.Clock.Elapsed() + max(wr.local.Times.Silence, leastFollow)
		var again []stamping
		for i := range pending {
			s := &pending[i]
			s.write.Err = outcome.ErrorOf(i)
			if stamp := s.item.Entry.Order.W.Time; outcome.Refused[i] && stamp > wr.local.HLC.Read() && round < maxRestamps {
				// The clock was ahead, and has been set right.
				if wr.restamp(ctx, s) {
					again = append(again, *s)
				}
				continue
			}
			// Another owner holds something later than the stamp: move past it, or the write
			// would be acknowledged and not be there.
			if round == maxRestamps || wr.followed(ctx, &s.item, outcome.Above[i], until) {
				continue
			}
			if w := s.write; w.abandoned(wr.local.HLC.Read()) {
				// By now it is what another owner has made of it.
				w.Err = errAborted
				continue
			}
			if wr.restamp(ctx, s) {
				again = append(again, *s)
			}
		}
		pending = again
	}
}

// stampOne stamps a write and applies it here. It returns false when that
// failed.
func (wr *Writer) stampOne(ctx context.Context, s *stamping) bool {
	if s.write.Err = wr.applyOwn(ctx, s); s.write.Err != nil {
		return false
	}
	s.write.version = s.item.Entry.Order.W
	return true
}

// restamp is stampOne for a write that was there with an earlier stamp, and may have been read. If there is no room for it any
// more, it is as good as evicted.
func (wr *Writer) restamp(ctx context.Context, s *stamping) bool {
	before := s.write.Err
	stamped := wr.stampOne(ctx, s)
	if errors.Is(s.write.Err, protocol.ErrTooLarge) {
		s.write.Err = before
	}
	return stamped
}

// settleEach settles what this node holds of the keys that are written, so
// that their stamps go past what others know and this node has yet to learn.
func (wr *Writer) settleEach(ctx context.Context, sp *store.Space, writes []*Write) {
	var wait sync.WaitGroup
	var limit chan struct{}
	for _, w := range writes {
		if shard := ring.ShardOf(sp.Keyspace, w.Key); !wr.shards.Filled(shard) {
			if limit == nil {
				limit = make(chan struct{}, settleAtOnce)
			}
			limit <- struct{}{}
			wait.Go(func() {
				defer func() { <-limit }()
				wr.shards.Settle(ctx, sp, w.Key, shard)
			})
		}
	}
	if limit != nil {
		wait.Wait()
	}
}

// followed reports whether nothing that other owners hold makes it necessary
// to stamp a write anew. It need not be when a later write of the key, or a
// Clear, has come since: this node applied its own first, where it could be
// seen, and then the later one.
//
//  1. A write is stamped here, and waits for a silent owner. 2. It is read, and
//     replaced by a conditional write. 3. The owner wakes up, and gets the
//     conditional write first. 4. It says that it holds something later.
//
// A stamp past that would undo the conditional write. The later write may also be
// of another owner, which replaced this node while it was silent itself, and be
// known to others only: then one of these has had the first. It may take until a given time to come
// here.
func (wr *Writer) followed(ctx context.Context, it *replication.Item, above []replication.Outranked, until time.Duration) bool {
	if wr.store.ClearedSince(it.Space, it.Key, it.Entry.Order.W) || slices.ContainsFunc(above, func(a replication.Outranked) bool { return a.Had }) {
		return true
	}
	for _, a := range above {
		if !a.Entry {
			return false // a floor or a stage, not a write that is there
		}
		for {
			held := wr.store.Standing(it.Space, it.Key)
			if held.Order.Compare(a.By) >= 0 {
				break
			}
			if wr.local.Clock.Elapsed() > until || ctx.Err() != nil {
				return false
			}
			task.Sleep(ctx, peer.BusyPause)
		}
	}
	return true
}

// fillStamping fills in a zero stamping where it is: to copy one that was just written stalls the processor.
func (wr *Writer) fillStamping(s *stamping, sp *store.Space, w *Write) {
	s.write, s.item.Space, s.item.Key, s.item.Op, s.item.Borrowed = w, sp, w.Key, w.Op, w.Borrowed
	s.key = sp.Key(w.Key)
	wr.fillEntry(&s.item.Entry, w)
}

// fillEntry makes a zero entry that of a write, but for its order.
func (wr *Writer) fillEntry(e *protocol.Entry, w *Write) {
	e.Flags, e.Tag, e.Value = w.Flags, w.Tag, w.Value
	switch {
	case w.Flags&protocol.FlagTombstone != 0:
		e.Expires = wr.local.Clock.Elapsed() + store.TombstoneTime
	case w.Ttl > 0 || w.Idle > 0:
		now, end := wr.local.Clock.Elapsed(), time.Duration(0)
		if w.Ttl > 0 {
			end = now + min(w.Ttl, protocol.MaxTTL)
		}
		e.Lives(now, end, w.Idle)
	}
}

// applyOwn stamps a write and applies it here, past all that this node holds.
func (wr *Writer) applyOwn(ctx context.Context, s *stamping) error {
	for {
		above, applied, err := wr.applyNext(s)
		if errors.Is(err, protocol.ErrClock) {
			continue // the clock has been set back since
		}
		if err != nil || applied {
			return err
		}
		if !wr.local.AcceptSoon(ctx, above.Time) {
			return wr.local.ClockFault(wr.local.StamperOf(version.OfWrite(above)), above.Time)
		}
	}
}

// applyNext stamps a write with the next stamp, and applies it here unless something later is held.
func (wr *Writer) applyNext(s *stamping) (above version.Version, applied bool, err error) {
	it := &s.item
	it.Entry.Order = version.OfWrite(wr.local.HLC.Next())
	it.Number, above, err = wr.store.ApplyOwn(it.Space, &s.key, &it.Entry)
	return above, it.Number != 0, err
}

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
	var news []replication.Item
	for i := range got {
		var it replication.Item
		above, log, err := wr.takeApplied(&it, &from, &got[i], former)
		if err != nil {
			return peer.ErrorReply(err)
		}
		if log != nil && log.applied(it.Op, it.Entry.Order.W) {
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
	if sp := wr.store.Known([]byte(got[0].Cache)); sp == nil || !wr.store.CanPutQuickly(sp, len(req.Body)) {
		return reply, false
	}
	var it replication.Item
	refused, log, err := wr.takeApplied(&it, from, &got[0], former)
	switch {
	case err != nil:
		return peer.ErrorReply(err), true
	case req.Fields.Digest != wr.local.View.Load().Digest:
		return reply, false // the view has just changed, so ServeApply has to forward the write
	case log != nil:
		log.applied(it.Op, it.Entry.Order.W)
	}
	if refused != nil {
		return mux.Reply{Body: protocol.AppendRefused(req.Scratch, []protocol.Refused{*refused})}, true
	}
	return mux.Reply{Body: protocol.AppendRefused(req.Scratch, nil)}, true
}

// readApply reads the body of OpApply, into room if that is enough. Values are parts of the body.
func (wr *Writer) readApply(room []protocol.Item, from *mux.Identity, body []byte) (got []protocol.Item, former, ok bool) {
	t := protocol.NewTimer(&wr.local.Skew, from.Incarnation)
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
func (wr *Writer) takeApplied(it *replication.Item, from *mux.Identity, got *protocol.Item, former bool) (refused *protocol.Refused, log *operations, err error) {
	it.Key, it.Op, it.Number, it.Entry = got.Key, got.Op, got.Number, got.Entry
	if it.Space, err = wr.store.Space(got.Cache); err != nil {
		return nil, nil, err
	}
	if !wr.local.HLC.ObserveStamp(it.Entry.Order.Latest()) {
		return nil, nil, wr.local.ClockFault(local.MemberOf(*from), it.Entry.Order.Latest())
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
func (wr *Writer) applyFrom(it *replication.Item) (held store.Standing, applied bool) {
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
		wr.store.Vectors.Saw(shard, dropped, it.Entry.Order.V.Incarnation, it.Number)
	}
	return held, applied
}
