package replication

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/engine/primary"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/cluster"
)

// A replication sends the items of an execution to the other owners in the current and
// target routing tables. It lasts until each owner has acknowledged them, refused a
// connection or left the view. If the execution ends first, the deliveries continue in the
// background.
type replication struct {
	items      []Item
	view       *cluster.View // view at the start of the current round
	deliveries []*delivery   // deliveries of the current round
	sent       sentSet       // deliveries of the earlier rounds
	outcome    Outcome
}

// replicate implements [primary.Replicate].
func (x *execution) replicate(ctx context.Context) primary.Result {
	wr := x.wr
	r := &x.replication
	// After a pause, the local routing table is stale until this node has rejoined.
	if wr.shards.IsRejoining() && wr.interruption(ctx) == nil {
		return primary.MustWait
	}
	r.view = wr.local.View.Load()
	r.sent = r.sent.with(r.deliveries)
	r.deliveries = wr.replicator.deliveriesFor(r.items, r.sent)
	for _, d := range r.deliveries {
		d.start(x)
	}
	return primary.OK
}

// awaitRejoin implements [primary.AwaitRejoin].
func (x *execution) awaitRejoin(ctx context.Context) primary.Result {
	x.wr.shards.WaitRejoined(ctx)
	return primary.OK
}

// collect implements [primary.Collect].
func (x *execution) collect(ctx context.Context) primary.Result {
	wr := x.wr
	r := &x.replication
	for _, d := range r.deliveries {
		r.outcome.add(d, wr.interruption(ctx))
		d.detach()
	}
	switch {
	case len(r.deliveries) == 0:
	case wr.interruption(ctx) != nil:
		wr.replicator.countPartial(len(r.outcome.missing), wr.interruption(ctx))
	case wr.shards.IsRejoining() || wr.local.View.Load() != r.view:
		// A member that became an owner has not received the items from any node.
		return primary.ViewChanged
	}
	x.recordOutcomes()
	if len(r.outcome.Rejections) > 0 || len(r.outcome.ClockRejected) > 0 || len(x.unconfirmed) > 0 {
		return primary.Rejected
	}
	return primary.OK
}

// recordOutcomes sets the results of the writes that have been replicated.
func (x *execution) recordOutcomes() {
	outcome := &x.replication.outcome
	switch {
	case x.condition != nil:
		b := x.condition.batch
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, w := range b.writes {
			if w.Err == nil {
				x.wr.recordOutcome(x.ns, w, outcome, 0)
			}
		}
	case x.stored != nil:
		for i := range x.stored {
			x.wr.recordOutcome(x.ns, x.stored[i].write, outcome, i)
		}
	default:
		x.wr.recordOutcome(x.ns, x.writes[0], outcome, 0)
	}
}

// add records the result of a delivery. If the delivery has neither finished nor been
// skipped, interruption is the reason why the caller no longer waits for it.
func (o *Outcome) add(d *delivery, interruption error) {
	err := interruption
	switch {
	case d.finished.Load():
		o.addReply(d)
		err = d.err
	case d.skipped.Load():
		return
	}
	if err == nil {
		return
	}
	o.cause = err
	if errors.Is(err, protocol.ErrClockSkew) {
		o.addClockRejected(d.indexes)
	}
	if d.isOptional() {
		return
	}
	for _, i := range d.indexes {
		o.addMissing(i, d.to.Member)
	}
}

// addReply records the acknowledgement and the rejections of a finished delivery.
func (o *Outcome) addReply(d *delivery) {
	if d.acked {
		d.r.markDelivered(d, d.rejections)
		o.acked = append(o.acked, d)
	}
	for _, a := range d.rejections {
		if a.clockErr == nil {
			o.addRejection(d.indexes[a.item], a)
			continue
		}
		o.cause = a.clockErr
		if !d.to.PreviousOwner && d.err == nil {
			o.addMissing(d.indexes[a.item], d.to.Member)
		}
	}
}
