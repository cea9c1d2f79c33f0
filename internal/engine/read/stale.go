package read

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// This file implements stale-if-error (RFC 5861) and refresh-ahead.
//
// A read of a value that is past its TTL takes two steps:
//
//  1. The read accepts a stale value from any owner, and keeps it as its
//     fallback.
//  2. The read asks the primary for a fresh value. If that fails for any reason,
//     it returns the fallback.
//
// The fallback is thus always read from a store after the call began, and is
// never part of a failure that several callers share. A call that starts after a
// Delete cannot receive the deleted value.

// timeoutOf returns the time until the deadline of ctx, or 0 if there is none.
func timeoutOf(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return 0
	}
	return min(max(time.Until(deadline), 1), protocol.MaxTTL)
}

// chooseFallback returns the result of a read, given the result r of its second step
// and the fallback from its first step. ctx is the caller's context.
func (rd *Reader) chooseFallback(ctx context.Context, ns *store.Namespace, r, fallback Result) Result {
	if !mayFallBack(ctx, r.Err) {
		return r
	}
	if r.Err == context.DeadlineExceeded && ctx.Err() == nil {
		r.Err = &protocol.LoadError{Member: rd.local.Name, Err: load.ErrStaleTimeout}
	}
	rd.loader.WarnStale(ns, r.Err)
	return Result{Entry: fallback.Entry, Found: true, Provenance: FromFallback, cause: r.Err}
}

// mayFallBack reports whether a read that has ended with err may return its fallback.
func mayFallBack(ctx context.Context, err error) bool {
	isFailure := err != nil && !errors.Is(err, protocol.ErrClosed) && !protocol.IsAnswer(err)
	return isFailure && ctx.Err() != context.Canceled
}

// Refresh makes the primary of a key start a new load. It returns the result
// after the replicas and the holders of near copies have confirmed it.
func (rd *Reader) Refresh(ctx context.Context, ns *store.Namespace, key string) Result {
	if peer.ChainFromContext(ctx).Contains(ns.Keyspace, key) {
		return Result{Err: protocol.ErrLoadCycle}
	}
	defer peer.ChainFromContext(ctx).Yield()()
	s := &spec{Load: true, ns: ns, reg: ns.Loader(), loadTimeout: ns.LoadTimeout()}
	return rd.fetchAll(ctx, s, []string{key}, nil, mode{load: true, intent: protocol.RefreshNow})[0]
}

const (
	// refreshDelay is how long a refresher collects keys for one batch.
	refreshDelay = 10 * time.Millisecond
	// maxQueuedRefreshes limits the keys that are queued or in a request.
	maxQueuedRefreshes = 1 << 14
	// refreshRequestTimeout limits the duration of a refresh request. The load
	// continues after the timeout. A request waits for a load only if the primary
	// delegates the load.
	refreshRequestTimeout = time.Second
)

// A refresher asks primaries to reload the values that this node has read and
// found stale or due for a refresh. A request that is lost or dropped needs no
// retry, because the next read of the key queues it again. A refresher is safe
// for concurrent use.
type refresher struct {
	rd *Reader

	mu     sync.Mutex
	queued map[*store.Namespace][]string // keys of each cache's next batch
	active map[cacheKey]bool             // keys that are queued or in a request
}

func newRefresher(rd *Reader) *refresher {
	return &refresher{rd: rd, queued: make(map[*store.Namespace][]string), active: make(map[cacheKey]bool)}
}

// add queues a key for a refresh. It does not block.
func (f *refresher) add(ns *store.Namespace, key string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	k := cacheKey{ns, key}
	if f.active[k] || len(f.active) == maxQueuedRefreshes {
		return
	}
	f.active[k] = true
	f.queued[ns] = append(f.queued[ns], key)
	if len(f.queued[ns]) == 1 {
		f.rd.local.Go(func(ctx context.Context) { f.send(ctx, ns) })
	}
}

// send waits for more keys of a cache to be queued, and then sends the batch.
func (f *refresher) send(ctx context.Context, ns *store.Namespace) {
	task.Sleep(ctx, refreshDelay)
	f.mu.Lock()
	keys := f.queued[ns]
	delete(f.queued, ns)
	f.mu.Unlock()

	ctx, cancel := context.WithTimeout(ctx, refreshRequestTimeout)
	defer cancel()
	// Even a process without a loader asks the primaries to refresh the keys that it reads.
	s := &spec{ns: ns, batch: true, loadTimeout: ns.LoadTimeout()}
	f.rd.fetchAll(ctx, s, keys, nil, mode{load: true, intent: protocol.RefreshIfDue})

	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range keys {
		delete(f.active, cacheKey{ns, key})
	}
}
