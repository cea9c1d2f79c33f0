package replication

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/primary"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

// A member acknowledges a write or a Clear, in any role, only when no near copy
// that the member is responsible for can return the older value. That includes
// a write that changed nothing on this member, such as a retry:
//
//  1. The first attempt changes the key and queues an invalidation.
//  2. The connection breaks, and the write is sent again.
//  3. The retry finds the entry already stored, while the invalidation is still
//     on its way.

// recordOutcome sets the result of a write from the outcome of its replication,
// in which the write was item i.
func (wr *Writer) recordOutcome(ns *store.Namespace, w *Write, outcome *Outcome, i int) {
	w.Err = outcome.ErrorOf(i)
	w.onPrimary.ackedBy = 0
	if owner := wr.local.View.Load().Primary(ring.ShardOf(ns.Keyspace, w.Key)); outcome.isAcked(i, owner) {
		w.onPrimary.ackedBy = owner
	}
}

// invalidate implements [primary.Invalidate].
func (x *execution) invalidate() primary.Result {
	barrier := x.wr.nearLeases.NewBarrier(x.ns)
	for _, w := range x.writes {
		w.onPrimary.invalidations = nil
		if !w.version.IsZero() { // A write without a version had no effect.
			w.onPrimary.invalidations = barrier.Write(w.Key, w.onPrimary.ackedBy)
		}
		for _, b := range w.onPrimary.invalidations {
			b.Notify(x)
		}
	}
	barrier.Send()
	return primary.OK
}

// finish implements [primary.Finish]. A write whose near copies have not all been
// invalidated fails as a partial write. That is possible only if ctx has ended or the node
// is closed, so Await does not block.
func (x *execution) finish(ctx context.Context) primary.Result {
	for _, w := range x.writes {
		err := x.wr.nearLeases.Await(ctx, x.ns, w.onPrimary.invalidations)
		if w.Err == nil {
			w.Err = err
		}
	}
	x.wr.operations.end(x.writes)
	return primary.OK
}

// awaitClearInvalidations waits until the near copies of the given shards have been
// invalidated. It gives up early enough for its error, which names the
// remaining holders, to reach the coordinator.
func (wr *Writer) awaitClearInvalidations(ctx context.Context, ns *store.Namespace, shards []int) error {
	ctx, cancel := withReplyMargin(ctx)
	defer cancel()
	barrier := wr.nearLeases.NewBarrier(ns)
	pending := barrier.Clear(shards)
	barrier.Send()
	return wr.nearLeases.Await(ctx, ns, pending)
}

// withReplyMargin returns a child of ctx that ends early enough for a reply to
// reach the caller before the deadline of ctx.
func withReplyMargin(ctx context.Context) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok {
		return context.WithTimeout(ctx, withoutReplyMargin(time.Until(deadline)))
	}
	return ctx, func() {}
}

// ConfirmFill gives the stored entry of a key the guarantees of an acknowledged
// write: every live owner has it, and no near copy has an older entry. It returns
// a [protocol.PartialWriteError] if ctx ends first.
func (wr *Writer) ConfirmFill(ctx context.Context, ns *store.Namespace, key string, loaded protocol.Entry) error {
	e, ok := wr.store.Peek(ns, key)
	if !ok {
		// The loaded entry has already expired, been evicted or had a tag deleted.
		// It must still displace the older entry on the replicas.
		e = loaded
	}
	ctx, cancel := withReplyMargin(ctx)
	defer cancel()
	// With an operation ID, the replicas treat the entry like a write.
	w := NewWrite(protocol.Write{Key: key})
	w.version = e.Version()
	x := wr.newExecution(primary.Stored, ns, w.AsBatch())
	x.replication.items = []Item{{Namespace: ns, Key: key, OpID: w.OpID, Entry: e}}
	x.drive(ctx)
	return w.Err
}

// isInvalidating reports whether a replicated item needs an acknowledgement
// and its key has pending invalidations on this node.
func (wr *Writer) isInvalidating(it *Item) bool {
	return (it.OpID != 0 || it.Entry.Order.IsWrite()) && len(wr.nearLeases.PendingFor(it.Namespace, it.Key)) > 0
}

// awaitAsReplica waits for this node's own invalidations before it acknowledges
// a replicated write or Clear. ctx is the context of the request.
//
// If this node closes during the wait, awaitAsReplica blocks until the request
// is cancelled, so that no reply is sent. The sender then treats this node as
// crashed and invalidates the copies itself. An error reply would fail the
// write.
func (wr *Writer) awaitAsReplica(ctx context.Context, ns *store.Namespace, pending coherence.Pending) error {
	err := wr.nearLeases.Await(ctx, ns, pending)
	if err != nil {
		<-ctx.Done()
	}
	return err
}
