package replication

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// A writeRequest is the part of an OpWrite request that applies to all of its writes.
type writeRequest struct {
	ns     *store.Namespace
	digest uint64 // digest of the coordinator's view
	until  uint64 // see primaryState.deadline
	sender sender
}

// A sender tells whether the coordinator of a write has stopped waiting.
type sender interface{ Abandoned() bool }

// A contextSender is the sender of a request that is served with the given context.
type contextSender struct{ ctx context.Context }

func (s contextSender) Abandoned() bool { return s.ctx.Err() != nil }

// ServeWrite handles OpWrite. It executes a coordinator's writes as their
// primary and replies with the result of each write. from is the coordinator's
// incarnation.
func (wr *Writer) ServeWrite(
	ctx context.Context, from uint64, req mux.Request, progress func(mux.Reply) bool,
) mux.Reply {
	r, cache, until, count := protocol.ReadWrites(req.Body)
	all := make([]Write, count)
	writes := make([]*Write, count)
	for i := range all {
		all[i].Read(&r)
		all[i].RestoreExpiry(&wr.local.Skew, from)
		writes[i] = &all[i]
	}
	if r.End() != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	ns, err := wr.store.NamespaceForRequest(string(cache))
	if err != nil {
		return peer.ErrorReply(err)
	}
	ns.Count.ServerRequests.Add(1)
	known := func(w *Write) bool { return wr.operations.contains(w.OpID) }
	// A request that is late only because of its transit may get a new deadline; see deadline.go.
	lateFromTransit := wr.local.HLC.Read() > until && mayExtend(len(req.Body))
	if lateFromTransit && len(writes) > 0 && !slices.ContainsFunc(writes, known) {
		until = max(until, wr.requestExtension(ctx, writes[0].OpID, progress))
	}
	defer scheduleProgress(progressDelay, progress)()
	request := writeRequest{ns: ns, digest: req.Fields.Digest, until: until, sender: contextSender{ctx}}
	accepted := make([]*Write, 0, len(writes))
	for _, w := range writes {
		w.Err = wr.admit(&request, w)
		if w.Err == nil {
			accepted = append(accepted, w)
		}
	}
	execCtx, cancel := wr.executionContext(ctx, len(req.Body))
	defer cancel()
	wr.execute(execCtx, ns, accepted)
	return wr.writeReply(writes)
}

// admit attaches a write to its request, and returns an error if this node must not
// execute the write. A write that this node has already executed is recognized by its
// operation ID, and is admitted so that it gets its original result.
func (wr *Writer) admit(request *writeRequest, w *Write) error {
	w.onPrimary.deadline = request.until
	w.onPrimary.sender = request.sender
	// The coordinator checks the size too, but its view may not include the member with
	// the lowest size limit.
	if err := wr.checkSize(w.Value); err != nil {
		return err
	}
	v := wr.local.View.Load()
	late := wr.local.HLC.Read() > request.until
	known := func() bool { return wr.operations.contains(w.OpID) }
	switch {
	case w.Increment && w.Retry && wr.operations.mayHaveForgotten(w.OpID):
		return errOutcomeUnknown
	case late && !known():
		// Executing a write after its deadline would allow this race:
		//
		//  1. The coordinator times out on this node and fails over to another
		//     owner.
		//  2. That owner applies the write, and a later write overwrites it.
		//  3. This node receives the delayed request and brings the old value back.
		return protocol.ErrWriteExpired
	case !v.Owns(wr.local.Incarnation, ring.ShardOf(request.ns.Keyspace, w.Key)) && !(w.NeedsPrimary() && known()):
		// A conditional write that has been executed must not move on to the next primary.
		return protocol.ErrNotOwner
	case w.NeedsPrimary() && request.digest != v.Digest && !known():
		// A conditional write requires that the coordinator and the primary
		// have the same view. This prevents two primaries from evaluating
		// conditions:
		//
		//  1. This node is partitioned or paused, and believes that it is
		//     alone.
		//  2. The other members choose a new primary.
		//  3. A member with the new view still sends a conditional write to
		//     this node.
		return protocol.ErrViewMismatch
	default:
		return nil
	}
}

// A deferredWrite is an OpWrite request that is served without a goroutine of its own, as
// long as no step blocks and the replies arrive within peer.InlineTimeout.
type deferredWrite struct {
	mux.Deferred
	wr        *Writer
	write     Write
	execution execution
}

// WriteFast is the fast path of ServeWrite for the first attempt of one small write. It runs
// on the goroutine that reads the connection and does not block. It returns true if it has
// deferred the request. Otherwise it has had no effect.
func (wr *Writer) WriteFast(from uint64, req *mux.Request) bool {
	if len(req.Body) > maxFastBody {
		return false
	}
	r, cache, until, count := protocol.ReadWrites(req.Body)
	ns := wr.store.LookupNamespace(cache)
	if count != 1 || ns == nil || wr.store.IsLinear(ns) || !wr.store.CanPutQuickly(ns, len(req.Body)) {
		return false
	}
	d := &deferredWrite{wr: wr}
	w := &d.write
	w.Read(&r)
	if r.End() != nil || w.Retry {
		return false
	}
	if w.NeedsPrimary() && wr.store.SizeOf(ns, w.Key) > maxFastBody {
		return false // The evaluation copies the stored value.
	}
	w.Value = slices.Clone(w.Value)
	w.RestoreExpiry(&wr.local.Skew, from)
	if wr.admit(&writeRequest{ns: ns, digest: req.Fields.Digest, until: until, sender: d}, w) != nil {
		return false
	}
	x := &d.execution
	x.mu.Lock() // A goroutine may take over as soon as the request is deferred.
	defer x.mu.Unlock()
	if !req.Defer(&d.Deferred, deferralLimit(req.Fields.Deadline), d) {
		return false
	}
	ns.Count.ServerRequests.Add(1)
	wr.operations.begin(w.AsBatch())
	x.init(wr, w.kind(), ns, w.AsBatch())
	x.request = d
	x.runLocked()
	return true
}

// deferralLimit returns how long a request may remain deferred. timeout is the time until
// its deadline, or 0 if it has none.
func deferralLimit(timeout time.Duration) time.Duration {
	if timeout == 0 {
		return peer.InlineTimeout
	}
	return min(peer.InlineTimeout, timeout/2)
}

// reply answers a request whose execution has ended without a goroutine.
func (d *deferredWrite) reply() {
	reply := d.result()
	d.Reply(&reply)
}

func (d *deferredWrite) result() mux.Reply {
	reply := d.wr.writeReply(d.execution.writes)
	d.wr.peers.Inbound.SetReplyFields(&reply)
	return reply
}

// Resume implements [mux.Resumer].
func (d *deferredWrite) Resume(ctx context.Context, progress func(mux.Reply) bool) mux.Reply {
	d.wr.peers.Inbound.Serving.Add(1)
	defer d.wr.peers.Inbound.Serving.Add(-1)
	defer scheduleProgress(progressDelay-peer.InlineTimeout, progress)()
	ctx, cancel := d.wr.executionContext(ctx, 0)
	defer cancel()
	d.execution.drive(ctx)
	return d.result()
}

// pastDeadline reports whether the write's deadline has passed, in which case
// the coordinator may have failed over to another owner.
func (w *Write) pastDeadline(now uint64) bool {
	return w.onPrimary.deadline != 0 && now > w.onPrimary.deadline
}

// isUnwanted reports whether the deadline of w has passed, its coordinator has
// stopped waiting, and no retry waits for its result. If so, the coordinator may
// have started a later write of the key without aborting w.
func (w *Write) isUnwanted(now uint64) bool {
	return w.pastDeadline(now) && w.onPrimary.sender.Abandoned() && w.onPrimary.op.waiters.Load() == 0
}

// executionContext returns the context in which to execute a peer's write
// request. size is the size of the request in bytes. A broken connection does
// not cancel the context, because the coordinator will retry. The context
// expires early enough for the reply to arrive before the caller's deadline.
func (wr *Writer) executionContext(ctx context.Context, size int) (context.Context, context.CancelFunc) {
	timeout := operationTTL + peer.MaxTransferTime(size)
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), withoutReplyMargin(timeout))
	stop := context.AfterFunc(wr.local.Ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// withoutReplyMargin shortens a timeout by the time that a reply needs to reach
// the coordinator.
func withoutReplyMargin(timeout time.Duration) time.Duration {
	return timeout - min(timeout/8, maxReplyMargin)
}

// remoteError converts a local context error to ErrUnavailable before it is
// sent to a peer. The peer's own context is still active, so a bare context
// error would mislead its caller.
func (wr *Writer) remoteError(err error) error {
	if err == context.DeadlineExceeded || err == context.Canceled {
		return fmt.Errorf("%w: request timed out on %s: %w", protocol.ErrUnavailable, wr.local.Name, err)
	}
	return err
}

func (wr *Writer) writeReply(writes []*Write) mux.Reply {
	outcomes := make([]protocol.WriteOutcome, 0, len(writes))
	now := wr.local.Clock.Elapsed()
	for _, w := range writes {
		outcomes = append(outcomes, protocol.WriteOutcome{
			Kind:    protocol.OutcomeOf(w.Err),
			Version: w.version,
			Counter: w.Count.ToWire(now),
			Err:     wr.remoteError(w.Err),
		})
	}
	return mux.Reply{Body: protocol.EncodeOutcomes(outcomes)}
}

// scheduleProgress sends a progress reply to the coordinator after the
// delay, unless stop is called first.
func scheduleProgress(delay time.Duration, progress func(mux.Reply) bool) (stop func() bool) {
	return time.AfterFunc(delay, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) }).Stop
}
