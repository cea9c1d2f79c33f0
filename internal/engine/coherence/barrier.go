package coherence

import (
	"context"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/lease"
	"github.com/peercache/peercache/internal/state/store"
)

// Pending lists the invalidations that a write must wait for before it is
// acknowledged.
type Pending []*lease.Batch

// PendingFor returns the invalidations of a key that this node's holders have
// not confirmed yet. A replica waits for them before it acknowledges a write,
// because it may be or have been the key's grantor.
func (l *Leases) PendingFor(ns *store.Namespace, key string) Pending {
	return l.directory.Pending(ns.Name, key)
}

// PendingInCache is like PendingFor, but for a Clear.
func (l *Leases) PendingInCache(ns *store.Namespace) Pending {
	return l.directory.PendingInCache(ns.Name)
}

// A Barrier collects the invalidations for the writes that this node has
// executed and replicated. Besides this node's own invalidations, these include
// direct invalidations of the copies that a failed or replaced grantor may have
// left behind.
//
// Call Write or Clear for each operation, then Send, and then [Leases.Await]
// for each result. A Barrier is not safe for concurrent use.
type Barrier struct {
	leases *Leases
	ns     *store.Namespace
	// open holds each member's batch of direct invalidations, by incarnation.
	open map[uint64]*lease.Batch
}

// NewBarrier returns a Barrier for writes to a cache.
func (l *Leases) NewBarrier(ns *store.Namespace) Barrier { return Barrier{leases: l, ns: ns} }

// Write returns the invalidations that a write of a key must wait for. ackedBy
// is the incarnation of the primary that acknowledged the write, or 0 if no
// primary did.
func (b *Barrier) Write(key string, ackedBy uint64) Pending {
	pending := b.leases.PendingFor(b.ns, key)
	for _, m := range b.leases.agreement.Uncovered(ring.ShardOf(b.ns.Keyspace, key), ackedBy) {
		pending = append(pending, b.add(m, protocol.Invalidation{Cache: b.ns.Name, Key: key}))
	}
	return pending
}

// Clear returns the invalidations that a Clear of the given shards must wait
// for. If another member is the primary of a shard, Clear assumes that the
// member has not acknowledged the Clear.
func (b *Barrier) Clear(shards []int) Pending {
	pending := b.leases.PendingInCache(b.ns)
	for _, shard := range shards {
		for _, m := range b.leases.agreement.Uncovered(shard, 0) {
			if b.open[m.Incarnation] == nil {
				pending = append(pending, b.add(m, protocol.Invalidation{Cache: b.ns.Name, All: true}))
			}
		}
	}
	return pending
}

// add adds a direct invalidation for a member, and returns its batch.
func (b *Barrier) add(to ring.Member, inv protocol.Invalidation) *lease.Batch {
	if b.open == nil {
		b.open = make(map[uint64]*lease.Batch)
	}
	batch := b.open[to.Incarnation]
	if batch == nil {
		batch = b.leases.newDirectBatch(to)
		b.open[to.Incarnation] = batch
	}
	batch.Add(inv)
	if !batch.IsOpen() {
		delete(b.open, to.Incarnation)
		b.leases.sendDirect(batch)
	}
	return batch
}

// newDirectBatch returns a batch for the copies that a member holds from any grantor.
func (l *Leases) newDirectBatch(to ring.Member) *lease.Batch {
	now := l.local.Clock.Elapsed()
	if !l.local.View.Load().IsAside(to.Incarnation) {
		return lease.NewBatch(to, now)
	}
	b := lease.NewShortBatch(to, now)
	l.expire(b)
	return b
}

// Send sends the direct invalidations in the background.
func (b *Barrier) Send() {
	for _, batch := range b.open {
		b.leases.sendDirect(batch)
	}
}

// Await blocks until every holder has confirmed its pending invalidation or
// lost its lease, which takes at most [lease.Wait]. If ctx is done or the node
// is closed first, Await returns a [protocol.PartialWriteError] that names the
// remaining holders. The invalidations then continue in the background.
func (l *Leases) Await(ctx context.Context, ns *store.Namespace, pending Pending) error {
	var missing []ring.Member
	timedOut := false
	for _, b := range pending {
		select {
		case <-b.Done():
		case <-ctx.Done():
		case <-l.local.Ctx.Done():
		}
		select {
		case <-b.Done():
			if b.Outcome() == lease.TimedOut {
				timedOut = true
				l.journal.RecordNearLeaseWait(b.To)
			}
		default:
			if !ring.Contains(missing, b.To.Incarnation) {
				missing = append(missing, b.To)
			}
		}
	}
	if timedOut {
		ns.Count.LeaseWaits.Add(1)
	}
	switch {
	case len(missing) == 0:
		return nil
	case l.local.Ctx.Err() != nil:
		return &protocol.PartialWriteError{Missing: missing, Err: protocol.ErrClosed}
	default:
		return &protocol.PartialWriteError{Missing: missing, Err: ctx.Err()}
	}
}

// maxLoadWait limits the wait of PendingAbsences. A load is not a write, and an
// unresponsive holder must not make it time out.
const maxLoadWait = 50 * time.Millisecond

// PendingAbsences returns a function that waits until the holders have dropped the near
// copies that record the newly loaded keys as missing, so that a later Lookup finds the
// values. The function gives up after maxLoadWait. It is nil if there are no such
// copies.
func (l *Leases) PendingAbsences(ns *store.Namespace, fills []load.Fill) (wait func()) {
	var pending Pending
	for i := range fills {
		pending = append(pending, l.directory.PendingMisses(ns.Name, fills[i].Key)...)
	}
	if len(pending) == 0 {
		return nil
	}
	return func() {
		ctx, cancel := context.WithTimeout(l.local.Ctx, maxLoadWait)
		defer cancel()
		_ = l.Await(ctx, ns, pending)
	}
}

// Flush blocks until the invalidations that are pending now have finished. It
// fails if ctx is done or the node is closed first.
func (l *Leases) Flush(ctx context.Context) error { return l.awaitAll(ctx, l.directory.AllPending()) }

func (l *Leases) awaitAll(ctx context.Context, pending Pending) error {
	for _, b := range pending {
		select {
		case <-b.Done():
		case <-ctx.Done():
			return ctx.Err()
		case <-l.local.Ctx.Done():
			return protocol.ErrClosed
		}
	}
	return nil
}

// AwaitTagHolders blocks until the members that a DeleteTag has not contacted can no longer
// serve the deleted copies, which takes at most [lease.Wait]. These members have stepped
// aside or have disappeared from the view. pending is the result of InvalidateTags.
// grantorExited is true if a member has exited instead of invalidating its holders' copies.
func (l *Leases) AwaitTagHolders(ctx context.Context, pending Pending, grantorExited bool) error {
	end := time.Duration(l.lostLeasesEnd.Load())
	isAside := func(m protocol.NodeMeta) bool { return m.Aside }
	if grantorExited && slices.ContainsFunc(l.local.View.Load().Members, isAside) {
		end = max(end, l.local.Clock.Elapsed()+lease.ShortWait)
	}
	if err := l.sleepUntil(ctx, end, nil); err != nil {
		return err
	}
	return l.awaitAll(ctx, pending)
}
