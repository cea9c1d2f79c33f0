package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

// A caller with its own loader does not depend on the owners of a key. It waits for the
// answer to its read, and then for the answer to its first request for a claim, for half
// of the time that it has left. Without an answer, it bypasses the owners: it claims the
// key from the Loader of its own node, and the result is not cached; see load.Bypass.
//
// Being told to wait for another caller's load is an answer, but only in the first half of
// the call. A primary that takes longer would not deliver the result in time.

// errSlowOwner is the result of a read that the owners have not answered in time.
var errSlowOwner = fmt.Errorf("%w: no owner of the key responded in time", protocol.ErrUnavailable)

// maxChunkGap is the longest pause in the transfer of a large reply that is still making
// progress.
const maxChunkGap = 50 * time.Millisecond

// withOwnerTimeout returns the context for a read of keys. If the caller has its own
// loader and a deadline, the context ends with the cause errSlowOwner after half of the
// time, unless a large reply is arriving.
func (rd *Reader) withOwnerTimeout(
	ctx context.Context, ns *store.Namespace, o Options, keys ...string,
) (_ context.Context, stop func()) {
	if !o.OwnLoader {
		return ctx, func() {}
	}
	timeout := timeoutOf(ctx)
	if timeout == 0 {
		return ctx, func() {}
	}
	shards := make([]int, len(keys))
	for i, key := range keys {
		shards[i] = ring.ShardOf(ns.Keyspace, key)
	}
	bounded, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(timeout/2, func() {
		for bounded.Err() == nil && slices.ContainsFunc(shards, rd.isTransferring) {
			task.Sleep(bounded, maxChunkGap)
		}
		cancel(errSlowOwner)
	})
	return bounded, func() {
		timer.Stop()
		cancel(nil)
	}
}

// isTransferring reports whether a large message from or to the primary of a shard is
// making progress.
func (rd *Reader) isTransferring(shard int) bool {
	return rd.peers.SinceLastChunk(rd.local.View.Load().Primary(shard)) < maxChunkGap
}

// markIfSlow sets the error of r to errSlowOwner if the read has failed because the
// context from withOwnerTimeout has ended.
func markIfSlow(ctx context.Context, r *Result) {
	if r.Err == nil || context.Cause(ctx) != errSlowOwner {
		return
	}
	if errors.Is(r.Err, context.Canceled) || errors.Is(r.Err, protocol.ErrUnavailable) {
		r.Err = errSlowOwner
	}
}

// isEarly reports whether the call has used at most half of its time.
func (o *ownLoad) isEarly() bool { return o.waited() <= o.timeLeft() }
