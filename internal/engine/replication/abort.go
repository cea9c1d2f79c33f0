package replication

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// errAborted is the result of a write that its coordinator aborted or abandoned
// before the write took effect.
var errAborted = fmt.Errorf("%w: write abandoned by its coordinator", protocol.ErrUnavailable)

// recordAbandoned records a request that this node has stopped waiting for, but
// that the given owner may still execute within ttl. This node aborts the request
// before writing the same keys again. keys is nil for a Clear. See package fence.
func (wr *Writer) recordAbandoned(
	owner ring.Member, ns *store.Namespace, keys []string, opIDs []uint64, ttl time.Duration,
) *fence.Abandoned {
	// Keep ttl positive, so that an abort is attempted even after the request's
	// deadline. The request may still take effect then: clocks may be skewed,
	// and an owner that has started the request continues until it sees the
	// cancellation.
	ttl = max(ttl, wr.local.Timeouts.SilenceTimeout)
	req := mux.Request{Op: protocol.OpAbort, Body: protocol.EncodeOpIDs(opIDs)}
	a := &fence.Abandoned{Cache: ns.Name, Keys: keys, TTL: ttl, Abort: func(ctx context.Context) error {
		for backoff := peer.BusyBackoff(); ; {
			reply, err := wr.peers.Call(ctx, owner, req, peer.Wait{})
			switch {
			case err == nil && reply.Code == protocol.ReplyOK, peer.IsGone(err):
				return nil
			case wr.local.Ctx.Err() != nil:
				return protocol.ErrClosed
			case !backoff.Sleep(ctx):
				return ctx.Err()
			}
		}
	}}
	wr.fence.Add(a)
	return a
}

// recordAbandonedWrites calls recordAbandoned with the keys and operation IDs of writes.
func (wr *Writer) recordAbandonedWrites(owner ring.Member, ns *store.Namespace, writes []*Write, ttl time.Duration) {
	keys := make([]string, len(writes))
	opIDs := make([]uint64, len(writes))
	for i, w := range writes {
		keys[i] = w.Key
		opIDs[i] = w.OpID
	}
	wr.recordAbandoned(owner, ns, keys, opIDs, ttl)
}

// abortAbandoned aborts this node's abandoned requests for the keys of the
// given writes. Those requests could otherwise take effect after the new
// writes.
func (wr *Writer) abortAbandoned(ctx context.Context, ns *store.Namespace, writes []*Write) error {
	if wr.fence.Empty() {
		return nil
	}
	keys := make([]string, len(writes))
	for i, w := range writes {
		keys[i] = w.Key
	}
	return wr.fence.BeforeWrite(ctx, ns.Name, keys...)
}

// ServeAbort handles OpAbort. A listed operation that has not arrived yet is
// prevented from ever executing. If an operation has already arrived,
// ServeAbort waits for it to finish.
func (wr *Writer) ServeAbort(ctx context.Context, req mux.Request) mux.Reply {
	ids, err := protocol.ReadOpIDs(req.Body)
	if err != nil {
		return mux.Reply{Code: protocol.ReplyMalformed}
	}
	for _, id := range ids {
		if err := wr.operations.abort(ctx, id); err != nil {
			return peer.ErrorReply(wr.remoteError(err))
		}
	}
	return mux.Reply{}
}

// abort waits for the operation to finish if it has started on this node.
// Otherwise it records the operation as failed, so that it cannot start later.
func (o *operationLog) abort(ctx context.Context, id uint64) error {
	for ctx.Err() == nil {
		if w := o.beginOne(id); w != nil {
			w.Err = errAborted
			o.end(w.AsBatch())
			return nil
		}
		op, done := o.watch(id) // An abort is no waiter, because it does not want the write to succeed.
		if op == nil {
			continue
		}
		if done == nil {
			return nil
		}
		// Check again after waiting. An operation that is rejected before it
		// gets a version is removed from the log, and a retry of it may still
		// arrive.
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}
