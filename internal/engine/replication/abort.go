package replication

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/fence"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// errAborted is the outcome of an operation whose abort arrived first.
var errAborted = fmt.Errorf("%w: the write was aborted by its sender", protocol.ErrUnavailable)

// abandon records a request that owner may still execute within ttl. keys is nil
// for a Clear. See package fence.
func (wr *Writer) abandon(owner ring.Member, ns *store.Namespace, keys []string, ops []uint64, ttl time.Duration) *fence.Abandoned {
	// Keep ttl positive, so that an abort is attempted even after the deadline. Clocks
	// may be skewed, and an owner that has started the request continues until it
	// sees the cancellation.
	ttl = max(ttl, wr.local.Timeouts.SilenceTimeout)
	req := mux.Request{Op: protocol.OpAbort, Body: protocol.EncodeAttempts(ops)}
	a := &fence.Abandoned{Cache: ns.Name, Keys: keys, TTL: ttl, Abort: func(ctx context.Context) error {
		for backoff := peer.MinBusyBackoff; ; backoff = min(2*backoff, peer.MaxBusyBackoff) {
			reply, err := wr.peers.Call(ctx, owner, req, nil)
			switch {
			case err == nil && reply.Code == protocol.ReplyOK, peer.IsGone(err):
				return nil
			case wr.local.Ctx.Err() != nil:
				return protocol.ErrClosed
			}
			if task.Sleep(ctx, backoff); ctx.Err() != nil {
				return ctx.Err()
			}
		}
	}}
	wr.abandoned.Add(a)
	return a
}

// abandonWrites is abandon for the writes of a request.
func (wr *Writer) abandonWrites(owner ring.Member, ns *store.Namespace, writes []*Write, ttl time.Duration) {
	keys, ops := make([]string, len(writes)), make([]uint64, len(writes))
	for i, w := range writes {
		keys[i], ops[i] = w.Key, w.OpID
	}
	wr.abandon(owner, ns, keys, ops, ttl)
}

// abortEarlier aborts the abandoned requests that could overtake writes.
func (wr *Writer) abortAbandoned(ctx context.Context, ns *store.Namespace, writes []*Write) error {
	if wr.abandoned.Empty() {
		return nil
	}
	keys := make([]string, len(writes))
	for i, w := range writes {
		keys[i] = w.Key
	}
	return wr.abandoned.BeforeWrite(ctx, ns.Name, keys...)
}

// ServeAbort ensures that operations which have not arrived yet never execute. It
// replies when the operations that have arrived are complete.
func (wr *Writer) ServeAbort(ctx context.Context, req mux.Request) mux.Reply {
	ids, err := protocol.ReadAttempts(req.Body)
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

// abort makes an operation fail if it is unknown, and otherwise waits for its
// outcome.
func (o *operationLog) abort(ctx context.Context, id uint64) error {
	for ctx.Err() == nil {
		if op := o.begin(id); op != nil {
			o.end(op, &Write{Write: protocol.Write{OpID: id}, Err: errAborted})
			return nil
		}
		op, done := o.waitFor(id)
		if op == nil {
			continue
		}
		op.waiters.Add(-1) // an abort is not an attempt that wants the write to succeed
		if done == nil {
			return nil
		}
		// Check again afterwards. An operation that is refused without being stamped
		// is forgotten, and another attempt of it may still arrive.
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}
