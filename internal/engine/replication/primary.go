package replication

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/bytestore"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	maxReassignments = 16
	minSupersedeWait = 50 * time.Millisecond // between the arrivals of a write at two owners
)

// stamp gives writes their versions, applies them here, and brings them to
// every other owner. This node owns all their keys.
func (wr *Writer) execute(ctx context.Context, ns *store.Namespace, writes []*Write) {
	wr.recoverAttempts(ctx, ns, writes)
	plain := make([]*Write, 0, len(writes))
	var others []*Write
	for _, w := range writes {
		if w.op = wr.operations.begin(w.OpID); w.op != nil && !w.Cond {
			plain = append(plain, w)
		} else {
			others = append(others, w)
		}
	}
	if len(others) == 0 {
		wr.executeUnconditional(ctx, ns, plain)
	} else {
		wr.executeConcurrently(ctx, ns, others, func() { wr.executeUnconditional(ctx, ns, plain) })
	}
	for _, w := range writes {
		if w.op != nil {
			wr.operations.end(w.op, w)
		}
	}
}

// stampBeside stamps conditional writes, and waits for the writes of operations that have begun
// already, while plain runs.
func (wr *Writer) executeConcurrently(ctx context.Context, ns *store.Namespace, writes []*Write, plain func()) {
	var wg sync.WaitGroup
	for _, w := range writes {
		wg.Go(func() {
			if w.op != nil {
				wr.executeConditional(ctx, ns, w)
			} else if wr.operations.await(ctx, w) {
				wr.finishReplication(ctx, ns, w)
			}
		})
	}
	plain()
	wg.Wait()
}

// finishForStamper brings a write to the owners that its stamper may not have
// reached before it died.
func (wr *Writer) finishReplication(ctx context.Context, ns *store.Namespace, w *Write) {
	wr.reapply(ns, w, w.version) // it may have gone from here with its shard
	e, ok := wr.store.Peek(ns, w.Key)
	if !ok || e.Order.Write != w.version {
		return // a later write stands, here and by its own stamper elsewhere
	}
	outcome := wr.replicator.Replicate(ctx, []Item{{Namespace: ns, Key: w.Key, OpID: w.OpID, Entry: e}})
	w.Err = outcome.ErrorOf(0)
}

// A stamping is a plain write that this node stamps.
type localWrite struct {
	write *Write
	key   bytestore.Key
	item  Item
}

// stampHere stamps a plain write of this process where this node is the first owner of the key and has all of its
// shard. It returns false when it did nothing. There is no second attempt of such a write that another
// member could ask about, so it is not remembered as an operation.
func (wr *Writer) tryExecuteLocal(ctx context.Context, ns *store.Namespace, w *Write) bool {
	var s localWrite
	if wr.initLocalWrite(&s, ns, w); !wr.canExecuteLocal(wr.local.View.Load(), &s) {
		return false
	}
	if wr.assignVersion(ctx, &s) && !wr.local.View.Load().Alone(wr.local.Incarnation) {
		wr.replicate(ctx, []localWrite{s})
	}
	return true
}

// isPlainHere reports whether this node can stamp a write without asking another: it has no condition and no earlier
// attempt, and this node is the first owner of its key and has all of its shard.
func (wr *Writer) canExecuteLocal(v *cluster.View, s *localWrite) bool {
	shard := int(s.key.Shard)
	return !s.write.Cond && !s.write.Retry && v.ReplicaIndex(wr.local.Incarnation, shard) == 0 && wr.shards.Synced(shard)
}

// stampPlain stamps writes whatever is there.
func (wr *Writer) executeUnconditional(ctx context.Context, ns *store.Namespace, writes []*Write) {
	wr.readRepairKeys(ctx, ns, writes)
	v := wr.local.View.Load()
	pending := make([]localWrite, 0, len(writes))
	for _, w := range writes {
		var s localWrite
		wr.initLocalWrite(&s, ns, w)
		// To settle a key may have taken a while.
		shard := int(s.key.Shard)
		if ctx.Err() != nil && !wr.shards.Synced(shard) {
			w.Err = ctx.Err()
			continue
		}
		if !v.Owns(wr.local.Incarnation, shard) {
			w.Err = protocol.ErrNotOwner
			continue
		}
		if w.pastDeadline(wr.local.HLC.Read()) {
			w.Err = protocol.ErrWriteExpired
			continue
		}
		if wr.assignVersion(ctx, &s) {
			pending = append(pending, s)
		}
	}
	wr.replicate(ctx, pending)
}

// confirm replicates writes to the other owners of their keys. A write gets a new
// version if one of these owners holds a later version.
func (wr *Writer) replicate(ctx context.Context, pending []localWrite) {
	for round := 0; len(pending) > 0; round++ {
		items := make([]Item, len(pending))
		for i := range pending {
			items[i] = pending[i].item
		}
		outcome := wr.replicator.Replicate(ctx, items)
		// What another owner has may be on its way to this node still: over a slow link it arrives
		// long after it did there.
		until := wr.local.Clock.Elapsed() + max(wr.local.Timeouts.SilenceTimeout, minSupersedeWait)
		var retry []localWrite
		for i := range pending {
			s := &pending[i]
			s.write.Err = outcome.ErrorOf(i)
			if timestamp := s.item.Entry.Order.Write.Time; outcome.ClockRejected[i] && timestamp > wr.local.HLC.Read() && round < maxReassignments {
				// The clock was ahead, and has been set right.
				if wr.reassignVersion(ctx, s) {
					retry = append(retry, *s)
				}
				continue
			}
			// Another owner holds something later than the stamp: move past it, or the write
			// would be acknowledged and not be there.
			if round == maxReassignments || wr.superseded(ctx, &s.item, outcome.Rejections[i], until) {
				continue
			}
			if w := s.write; w.abandoned(wr.local.HLC.Read()) {
				// By now it is what another owner has made of it.
				w.Err = errAborted
				continue
			}
			if wr.reassignVersion(ctx, s) {
				retry = append(retry, *s)
			}
		}
		pending = retry
	}
}

// stampOne stamps a write and applies it here. It returns false when that
// failed.
func (wr *Writer) assignVersion(ctx context.Context, s *localWrite) bool {
	if s.write.Err = wr.applyLocal(ctx, s); s.write.Err != nil {
		return false
	}
	s.write.version = s.item.Entry.Order.Write
	return true
}

// restamp is stampOne for a write that was there with an earlier stamp, and may have been read. If there is no room for it any
// more, it is as good as evicted.
func (wr *Writer) reassignVersion(ctx context.Context, s *localWrite) bool {
	before := s.write.Err
	stamped := wr.assignVersion(ctx, s)
	if errors.Is(s.write.Err, protocol.ErrTooLarge) {
		s.write.Err = before
	}
	return stamped
}

// settleEach settles what this node holds of the keys that are written, so
// that their stamps go past what others know and this node has yet to learn.
func (wr *Writer) readRepairKeys(ctx context.Context, ns *store.Namespace, writes []*Write) {
	var wg sync.WaitGroup
	var limit chan struct{}
	for _, w := range writes {
		if shard := ring.ShardOf(ns.Keyspace, w.Key); !wr.shards.Synced(shard) {
			if limit == nil {
				limit = make(chan struct{}, maxConcurrentRepairs)
			}
			limit <- struct{}{}
			wg.Go(func() {
				defer func() { <-limit }()
				wr.shards.ReadRepair(ctx, ns, w.Key, shard)
			})
		}
	}
	if limit != nil {
		wg.Wait()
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
func (wr *Writer) superseded(ctx context.Context, it *Item, rejections []Rejection, until time.Duration) bool {
	if wr.store.ClearedSince(it.Namespace, it.Key, it.Entry.Order.Write) || slices.ContainsFunc(rejections, func(a Rejection) bool { return a.AppliedBefore }) {
		return true
	}
	for _, a := range rejections {
		if !a.IsEntry {
			return false // a floor or a stage, not a write that is there
		}
		for {
			held := wr.store.MinVersion(it.Namespace, it.Key)
			if held.Order.Compare(a.By) >= 0 {
				break
			}
			if wr.local.Clock.Elapsed() > until || ctx.Err() != nil {
				return false
			}
			task.Sleep(ctx, peer.MinBusyBackoff)
		}
	}
	return true
}

// fillStamping fills in a zero stamping where it is: to copy one that was just written stalls the processor.
func (wr *Writer) initLocalWrite(s *localWrite, ns *store.Namespace, w *Write) {
	s.write, s.item.Namespace, s.item.Key, s.item.OpID, s.item.Borrowed = w, ns, w.Key, w.OpID, w.Borrowed
	s.key = ns.Key(w.Key)
	wr.initEntry(&s.item.Entry, w)
}

// fillEntry makes a zero entry that of a write, but for its order.
func (wr *Writer) initEntry(e *protocol.Entry, w *Write) {
	e.Flags, e.CodecID, e.Value = w.Flags, w.CodecID, w.Value
	switch {
	case w.Flags&protocol.FlagTombstone != 0:
		e.Expires = wr.local.Clock.Elapsed() + store.TombstoneTime
	case w.TTL > 0 || w.Idle > 0:
		now, end := wr.local.Clock.Elapsed(), time.Duration(0)
		if w.TTL > 0 {
			end = now + min(w.TTL, protocol.MaxTTL)
		}
		e.SetExpiry(now, end, w.Idle)
	}
}

// applyOwn stamps a write and applies it here, past all that this node holds.
func (wr *Writer) applyLocal(ctx context.Context, s *localWrite) error {
	for {
		newer, applied, err := wr.tryApplyLocal(s)
		if errors.Is(err, protocol.ErrClockSkew) {
			continue // the clock has been set back since
		}
		if err != nil || applied {
			return err
		}
		if !wr.local.AwaitTimestamp(ctx, newer.Time) {
			return wr.local.ClockSkewError(wr.local.OriginOf(version.OfWrite(newer)), newer.Time)
		}
	}
}

// applyNext stamps a write with the next stamp, and applies it here unless something later is held.
func (wr *Writer) tryApplyLocal(s *localWrite) (newer version.Version, applied bool, err error) {
	it := &s.item
	it.Entry.Order = version.OfWrite(wr.local.HLC.Next())
	it.Seq, newer, err = wr.store.ApplyLocal(it.Namespace, &s.key, &it.Entry)
	return newer, it.Seq != 0, err
}
