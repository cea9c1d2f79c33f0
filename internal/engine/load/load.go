// Package load runs the loaders of a node's caches.
//
// Concurrent requests for a key share one load, as in groupcache's singleflight;
// the shared load is called a flight. The node owns a flight, not the request
// that started it:
//
//   - A flight that is still queued is dropped when its last waiter leaves.
//   - Once the loader has been called, the flight runs until the loader returns,
//     LoadTimeout passes or the cache is closed, and its value is stored. A slow
//     load therefore completes even if every caller's deadline is shorter.
//   - A write, Delete or Clear of the key invalidates the flight. Its loader is
//     cancelled, and its waiters start over.
//
// Every load takes the same path, in which a single key is a batch of one:
// Loader.run prepares the flights, and Loader.call calls the loader.
package load

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/state/store"
)

const (
	// MaxRestarts is how often invalidations can make a request start over. After
	// that its flight is no longer cancelled. The request gets the loaded value,
	// which is stored only if the flight is still valid. Otherwise a key that is
	// deleted more often than it can be loaded would never be read.
	MaxRestarts = 5

	// KeepaliveInterval is how often a peer reports that it is still running a
	// delegated load; see Loader.KeepAlive.
	KeepaliveInterval = 500 * time.Millisecond

	// delegationTimeout is how long a delegated flight without waiters remains after
	// the last keepalive, for the peer to deliver its value.
	delegationTimeout = time.Minute

	// maxReplyMargin bounds the time that is reserved for a shed request's error to
	// reach the caller.
	maxReplyMargin = 100 * time.Millisecond
)

var (
	// ErrNoLoader reports that this process has no loader for the cache, usually
	// because the cache has been closed. It is not sent to peers, which may have a
	// loader of their own.
	ErrNoLoader = fmt.Errorf("%w: the cache", protocol.ErrClosed)

	errInvalidated = errors.New("peercache: load invalidated by a write")
	errAbandoned   = errors.New("peercache: load abandoned by its callers")
)

// A Cluster connects a Loader to the other owners of a key.
type Cluster interface {
	// AskBeforeLoad returns a value that another member holds or is loading, while
	// the owners of the key are changing.
	FindBeforeLoad(ctx context.Context, ns *store.Namespace, key string) (protocol.Entry, bool)
	// Replicate sends stored fills to the other owners. It may wait briefly.
	ReplicateFills(ns *store.Namespace, fills []Fill)
}

// A Fill is a loaded value that has been stored.
type Fill struct {
	Key   string
	Seq   uint64 // its sequence number in the shard
	Entry protocol.Entry
}

// A Loader runs the loads of one node. It is safe for concurrent use.
type Loader struct {
	local      *local.Member
	store      *store.Store
	cluster    Cluster
	checkValue func(value []byte) error // fails for a value that is too large to store
	slots      *task.Semaphore          // Config.MaxLoads
	calls      keyCalls

	joinable atomic.Int64 // at least len(flights), so that writes need not lock mu

	mu      sync.Mutex
	flights map[flightKey]*flight // the flights that requests can join
	byID    map[uint64]*flight    // all flights that have not ended
	lastID  uint64
}

// New returns a Loader that runs at most maxLoads loader calls at a time, or any
// number if maxLoads is 0.
func New(member *local.Member, st *store.Store, cluster Cluster, maxLoads int, checkValue func([]byte) error) *Loader {
	return &Loader{
		local: member, store: st, cluster: cluster, checkValue: checkValue, slots: task.NewSemaphore(maxLoads),
		calls:   keyCalls{now: member.Clock.Elapsed, byKey: make(map[cacheKey]*runningCalls)},
		flights: make(map[flightKey]*flight), byID: make(map[uint64]*flight),
	}
}

// A Mode says who shares a load and what becomes of its value.
type Mode uint8

const (
	// Owner loads on behalf of the cluster, and stores and replicates the value.
	Owner Mode = iota
	// Fallback loads for this process only, because no owner is reachable. The
	// value is not stored.
	Fallback
	// Fresh is like Fallback, but never joins a load that began before the request.
	// Writes do not invalidate local loads, so an earlier load could be stale.
	Fresh
	// private loads are not shared; see Pending.
	private
)

// A Request describes how Load is to load its keys.
type Request struct {
	Mode Mode
	// Batch selects the cache's LoadMany, if it has one.
	Batch bool
	// Delegate is the requesting peer, if it can load. It is used if this process
	// has no loader for the cache.
	Delegate *Delegate
}

// A Delegate is the request of a peer that can run a load for this node.
type Delegate struct {
	// Member is the peer's incarnation, or 0 if it forwards another peer's request.
	Member uint64
	// Start tells the peer to load the key and to pass the outcome to
	// [Loader.Complete] under the given flight ID. It reports whether it could.
	Start func(flight uint64) bool
}

// A Result is the outcome of a load.
type Result struct {
	// Entry is the value, or a negative entry if the loader found none.
	Entry protocol.Entry
	// Loaded is what the loader returned. It is nil if Entry was found without
	// calling the loader.
	Loaded *protocol.Loaded
	// Own says that Entry was found in this node's store.
	Local bool
	Err   error
}

type cacheKey struct {
	ns  *store.Namespace // a pointer, so that the space keeps its identity
	key string
}

type flightKey struct {
	cacheKey
	local bool // Fallback and Fresh share their flights
}

// A flight is one load of one key.
type flight struct {
	flightKey
	id   uint64
	mode Mode

	// unclaimed holds a token while nobody runs the load or has been delegated it.
	unclaimed chan struct{}
	// queued is closed when the flight has to wait for MaxLoads.
	queued chan struct{}
	// ctx ends with the flight; result is constant from then on.
	ctx    context.Context
	cancel context.CancelFunc
	result Result

	// The remaining fields are guarded by Loader.mu.
	order     version.Order // under which the value is stored
	phase     phase
	waiters   int
	detached  bool        // it outlives its waiters once it is running
	invalid   bool        // the key was written after it began
	protected bool        // it is not cancelled when invalidated; see MaxRestarts
	urgent    bool        // another load waits for it
	slot      *task.Slot  // that it waits for or holds
	delegate  *Delegate   // that it is currently delegated to
	expiry    *time.Timer // ends a delegated flight that has no waiters
}

type phase uint8

const (
	preparing phase = iota // checking whether a member already has the value
	committed              // this node will load it
	queued                 // waiting for MaxLoads
	running                // the loader has been called
	delegated              // a peer has been told to call its loader
)

// Load loads keys, or waits for the flights that are loading them, and returns
// the results in the order of keys.
func (l *Loader) Load(ctx context.Context, ns *store.Namespace, keys []string, req Request) []Result {
	if req.Mode == Fresh {
		l.awaitEarlier(ctx, ns, keys)
	}
	results := make([]Result, len(keys))
	pending := make([]int, len(keys))
	for i := range pending {
		pending[i] = i
	}
	start, caller := time.Now(), ctx
	for restarts := 0; len(pending) > 0; restarts++ {
		if limit := ns.LoadTimeout(); restarts == 1 && limit > 0 { // for all attempts together
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, start.Add(limit))
			defer cancel()
		}
		flights := make([]*flight, len(pending))
		for i, k := range pending {
			flights[i] = l.join(ctx, cacheKey{ns, keys[k]}, req.Mode, restarts >= MaxRestarts)
		}
		var retry []int
		for i, r := range l.await(ctx, start, ns, flights, req) {
			switch {
			case r.Err == errInvalidated, r.Err == ErrNoLoader && (ns.CanLoad() || req.Delegate != nil):
				retry = append(retry, pending[i]) // the cache may have been created again
			case r.Err != nil && r.Err == ctx.Err() && caller.Err() == nil:
				r.Err = l.loadError(r.Err)
			}
			results[pending[i]] = r
		}
		pending = retry
	}
	return results
}

// A Pending is a load for a caller that stores the value elsewhere. It is not
// shared with other callers.
type Pending struct {
	loader *Loader
	flight *flight
}

// Begin starts to load keys, with as few calls of the loader as possible. The
// loader's context has the values of ctx. The caller must call Wait on each result.
func (l *Loader) Begin(ctx context.Context, ns *store.Namespace, keys ...string) []Pending {
	flights, pending := make([]*flight, len(keys)), make([]Pending, len(keys))
	for i, key := range keys {
		flights[i] = l.join(ctx, cacheKey{ns, key}, private, false)
		pending[i] = Pending{l, flights[i]}
	}
	l.startUnclaimed(ctx, ns, flights, len(keys) > 1)
	return pending
}

// Wait returns the outcome of the load. A load that is still queued when wanted
// ends is dropped. A load that has started is cancelled only if ctx ends. began is
// when the caller of wanted started its request.
func (p Pending) Wait(ctx, requestCtx context.Context, start time.Time) protocol.Loaded {
	l, f := p.loader, p.flight
	defer context.AfterFunc(ctx, func() { l.end(f, Result{Err: ctx.Err()}) })()
	r := l.await(requestCtx, start, f.ns, []*flight{f}, Request{})[0]
	if <-f.ctx.Done(); f.result.Err != errAbandoned { // it may have outlived its waiter
		r = f.result
	}
	if r.Err != nil {
		return protocol.Loaded{Err: r.Err}
	}
	return *r.Loaded
}

// join returns the flight of a key, creating it if necessary. The caller becomes
// a waiter and must call leave.
func (l *Loader) join(ctx context.Context, key cacheKey, mode Mode, protect bool) *flight {
	k := flightKey{key, mode != Owner}
	l.mu.Lock()
	defer l.mu.Unlock()
	f := l.flights[k]
	if f == nil || mode == private {
		l.lastID++
		f = &flight{flightKey: k, id: l.lastID, mode: mode, unclaimed: make(chan struct{}, 1), queued: make(chan struct{})}
		f.ctx, f.cancel = context.WithCancel(context.Background())
		f.unclaimed <- struct{}{}
		l.byID[f.id] = f
		if mode != private {
			l.flights[k] = f
			// Before reading the store: a write either is in the store by then, or
			// sees the count and invalidates the flight.
			l.joinable.Store(int64(len(l.flights)))
		}
		if mode == Owner {
			f.order = version.Order{Write: l.store.BaseVersion(key.ns, key.key), Load: l.local.HLC.Next()}
		}
	}
	f.protected = f.protected || protect
	f.detached = f.detached || mode != Fresh // no later request could use a Fresh value
	l.addWaiterLocked(ctx, f)
	return f
}

// find is like join, but returns nil if the key has no flight.
func (l *Loader) find(ctx context.Context, key flightKey) *flight {
	l.mu.Lock()
	defer l.mu.Unlock()
	f := l.flights[key]
	if f != nil {
		l.addWaiterLocked(ctx, f)
	}
	return f
}

func (l *Loader) addWaiterLocked(ctx context.Context, f *flight) {
	f.waiters++
	if peer.ChainFromContext(ctx) != nil { // the waiter is itself a loader
		f.urgent = true
		f.slot.Prioritize()
	}
}

// leave ends the wait of one waiter.
func (l *Loader) leave(f *flight) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f.waiters--; f.waiters > 0 || f.ctx.Err() != nil {
		return
	}
	switch {
	case f.phase == running && f.detached && !f.invalid:
	case f.phase == delegated && !f.invalid:
		l.renewDelegationLocked(f)
	default:
		l.endLocked(f, Result{Err: errAbandoned})
	}
}

// end sets the result of a flight and wakes its waiters. Only the first call has
// an effect.
func (l *Loader) end(f *flight, r Result) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.endLocked(f, r)
}

func (l *Loader) endLocked(f *flight, r Result) {
	if f.ctx.Err() != nil {
		return
	}
	l.unlistLocked(f)
	delete(l.byID, f.id)
	if f.expiry != nil {
		f.expiry.Stop()
	}
	f.result = r
	f.cancel()
}

// unlistLocked prevents further requests from joining a flight.
func (l *Loader) unlistLocked(f *flight) {
	if l.flights[f.flightKey] == f {
		delete(l.flights, f.flightKey)
		l.joinable.Store(int64(len(l.flights)))
	}
}

// startUnclaimed starts the flights that nobody has started, if this process has a
// loader, and reports which flights these were.
func (l *Loader) startUnclaimed(ctx context.Context, ns *store.Namespace, flights []*flight, useLoadMany bool) []bool {
	claimed := make([]bool, len(flights))
	if reg := ns.Loader(); reg != nil {
		var batch []*flight
		for i, f := range flights {
			select {
			case <-f.unclaimed:
				batch, claimed[i] = append(batch, f), true
			default:
			}
		}
		l.start(ctx, reg, ns, batch, useLoadMany)
	}
	return claimed
}

// await starts the flights that nobody has started, waits for all flights and
// leaves them.
func (l *Loader) await(ctx context.Context, start time.Time, ns *store.Namespace, flights []*flight, req Request) []Result {
	claimed := l.startUnclaimed(ctx, ns, flights, req.Batch)

	shed := context.Background()
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		shed, cancel = context.WithDeadline(shed, deadline.Add(-shedMargin(ns, deadline.Sub(start))))
		defer cancel()
	}
	results := make([]Result, len(flights))
	for i, f := range flights {
		results[i] = l.wait(ctx, shed.Done(), f, req.Delegate, claimed[i])
		l.leave(f)
	}
	return results
}

// shedMargin returns how long before its deadline a queued request fails, given the
// total time that the request has.
//
// A load that cannot finish in time would only take a slot from a load that can, so
// the margin is the shortest recent duration of a load. The margin also leaves time
// for the error to reach a caller on another member, which then learns the reason
// instead of only timing out.
func shedMargin(ns *store.Namespace, total time.Duration) time.Duration {
	margin := min(total/10, maxReplyMargin)
	if reg := ns.Loader(); reg != nil {
		// If no load ever finishes in time, queued loads are still worth running: their
		// values are stored for later requests.
		if fastest := reg.LoadTimes.Min(); fastest < total-margin {
			margin = max(margin, fastest)
		}
	}
	return margin
}

// wait waits for one flight, and takes it over if it becomes unclaimed.
func (l *Loader) wait(ctx context.Context, shed <-chan struct{}, f *flight, d *Delegate, claimed bool) Result {
	if l.redelegate(f, d) {
		return l.waitForDelegate(ctx, f, d)
	}
	var shedIfQueued <-chan struct{}
	for f.ctx.Err() == nil {
		select {
		case <-f.ctx.Done():
		case <-shed:
			shed, shedIfQueued = nil, f.queued
		case <-shedIfQueued:
			if shedIfQueued = nil; l.phaseOf(f) == queued {
				return Result{Err: l.loadError(fmt.Errorf("%w: %w", protocol.ErrLoadQueued, context.DeadlineExceeded))}
			}
		case <-ctx.Done():
			if ctx.Err() == context.DeadlineExceeded && l.phaseOf(f) == queued {
				return Result{Err: l.loadError(fmt.Errorf("%w: %w", protocol.ErrLoadQueued, ctx.Err()))}
			}
			return Result{Err: ctx.Err()}
		case <-f.unclaimed:
			claimed = true
			if reg := f.ns.Loader(); reg != nil {
				l.start(ctx, reg, f.ns, []*flight{f}, false)
			} else if d == nil {
				f.unclaimed <- struct{}{}
				return Result{Err: ErrNoLoader}
			} else if l.delegate(ctx, f, d) {
				return l.waitForDelegate(ctx, f, d)
			}
		}
	}
	if !claimed && f.mode == Owner && f.result.Err != errInvalidated {
		f.ns.Count.Coalesced.Add(1)
	}
	return f.result
}

func (l *Loader) phaseOf(f *flight) phase {
	l.mu.Lock()
	defer l.mu.Unlock()
	return f.phase
}

// awaitEarlier waits for the local flights that are already loading keys.
func (l *Loader) awaitEarlier(ctx context.Context, ns *store.Namespace, keys []string) {
	for _, key := range keys {
		if f := l.find(ctx, flightKey{cacheKey{ns, key}, true}); f != nil {
			select {
			case <-f.ctx.Done():
			case <-ctx.Done():
			}
			l.leave(f)
		}
	}
}

// Invalidate is called after a key has been written or deleted. A load in flight
// may have read the source before that, so its value must not be stored.
func (l *Loader) Invalidate(ns *store.Namespace, key string) {
	if l.joinable.Load() == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if f := l.flights[flightKey{cacheKey{ns, key}, false}]; f != nil {
		l.invalidateLocked(f)
	}
}

// InvalidateIf is Invalidate for all keys of a cache that match.
func (l *Loader) InvalidateIf(ns *store.Namespace, match func(key string) bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for k, f := range l.flights {
		if k.ns == ns && !k.local && match(k.key) {
			l.invalidateLocked(f)
		}
	}
}

func (l *Loader) invalidateLocked(f *flight) {
	f.invalid = true
	if l.unlistLocked(f); !f.protected || f.waiters == 0 {
		l.endLocked(f, Result{Err: errInvalidated})
	}
}

// CacheClosed lets a cache that is created again load the keys for which the
// previous cache's loader has not returned.
func (l *Loader) CacheClosed(ns *store.Namespace) { l.calls.forget(ns) }

// InFlight returns the number of loads that have not ended.
func (l *Loader) InFlight() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.byID)
}

func (l *Loader) loadError(err error) error {
	return &protocol.LoadError{Member: l.local.Name, Err: err}
}
