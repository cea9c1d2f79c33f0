package read

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
)

// A caller with its own loader and a deadline does not wait long for slow owners. On a miss
// it makes two requests, a read and a request for a claim, and waits for the responses for
// about half of its timeout. Without a response, it bypasses the owners: it claims the key
// from the Loader of its own node, and the result is not cached; see load.Bypass.
//
// ProgressWaiting counts as a response, but only in the first half of the call. A primary
// that takes longer would not deliver the other caller's result in time.

// errSlowOwner is the result of a read that the owners have not responded to in time.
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

// claimTimeout returns how long the caller waits for the response to its first request for
// claims. That is until the middle of the call, or longer if the cache's loads are known to
// be fast. Otherwise a round trip of a quarter of the timeout would prevent all caching.
func (o *ownLoad) claimTimeout() time.Duration {
	timeout, left := time.Until(o.halfTime()), o.timeLeft()
	if fastest := o.reg.LoadTimes.Min(); fastest > 0 {
		timeout = max(timeout, min(left/2, left-fastest*5/4))
	}
	return timeout
}

// halfTime returns the time at which the call has used half of its timeout.
func (o *ownLoad) halfTime() time.Time { return o.deadline.Add(-(o.waited() + o.timeLeft()) / 2) }

// A waitNotice records whether ProgressWaiting has arrived in time. A primary in this
// process may keep it after the call has returned, so it must not refer to the call.
type waitNotice struct {
	until    time.Time
	received atomic.Bool
}

func (o *ownLoad) newWaitNotice() *waitNotice { return &waitNotice{until: o.halfTime()} }

func (n *waitNotice) receive() {
	if !time.Now().After(n.until) {
		n.received.Store(true)
	}
}
