package load

import (
	"cmp"
	"context"
	"fmt"
	"runtime/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/tracing"
)

// cancelGrace is how long a loader may keep running once its result is no longer
// needed. Database drivers such as pgx and lib/pq discard the connection of a
// cancelled query, which costs more than letting a short query finish.
const cancelGrace = 500 * time.Millisecond

// start runs the given loads, which the caller has taken, in the background.
func (l *Loader) start(
	caller context.Context,
	reg *store.Registration,
	ns *store.Namespace,
	flights []*flight,
	batch bool,
) {
	// Start the refreshes and the loads that must wait for the end of a backoff
	// separately, so that they do not delay the other loads.
	var ready, refreshes, deferred []*flight
	var notBefore time.Duration
	for _, f := range flights {
		switch {
		case f.notBefore != 0:
			deferred, notBefore = append(deferred, f), max(notBefore, f.notBefore)
		case isBackground(f):
			refreshes = append(refreshes, f)
		default:
			ready = append(ready, f)
		}
	}
	size := 1
	if batch = batch && reg.LoadMany != nil; batch {
		size = reg.MaxBatchKeys
	}
	l.startAt(caller, reg, ns, ready, batch, 0)
	for part := range slices.Chunk(refreshes, size) {
		l.startAt(caller, reg, ns, part, batch, 0)
	}
	for part := range slices.Chunk(deferred, size) {
		l.startAt(caller, reg, ns, part, batch, notBefore)
	}
}

// startAt is like start, but runs the loads together, no earlier than the given
// time.
func (l *Loader) startAt(
	caller context.Context,
	reg *store.Registration,
	ns *store.Namespace,
	flights []*flight,
	batch bool,
	notBefore time.Duration,
) {
	if len(flights) == 0 {
		return
	}
	started := l.local.Go(func(context.Context) {
		if notBefore != 0 {
			task.Sleep(reg.Ctx, notBefore-l.local.Clock.Elapsed())
		}
		if isBackground(flights[0]) {
			defer l.admitRefresh(reg, flights).Release()
		}
		ctx, cancel := l.loadContext(caller, reg)
		defer cancel()
		l.run(ctx, reg, ns, flights, batch)
	})
	if !started {
		l.fail(reg, flights, protocol.ErrClosed)
	}
}

type keepValuesKey struct{}

// KeepingValues returns a context for peercache.Start that sets Loader.KeepValues.
func KeepingValues(ctx context.Context) context.Context {
	return context.WithValue(ctx, keepValuesKey{}, true)
}

// KeepsValues reports whether ctx comes from KeepingValues.
func KeepsValues(ctx context.Context) bool { return ctx.Value(keepValuesKey{}) != nil }

// loadContext returns a context that ends after LoadTimeout or when the cache is
// closed. Apart from profiler labels, it has only the values of caller that a
// request to a peer would carry, so a loader behaves the same on every member.
func (l *Loader) loadContext(caller context.Context, reg *store.Registration) (context.Context, context.CancelFunc) {
	values := context.WithoutCancel(caller)
	if !l.KeepValues {
		values = peer.WithChain(context.Background(), peer.ChainFromContext(caller))
		values = l.local.ExtractTrace(values, l.local.InjectTrace(caller))
		pprof.ForLabels(caller, func(name, value string) bool {
			values = pprof.WithLabels(values, pprof.Labels(name, value))
			return true
		})
	}
	ctx, cancel := context.WithTimeout(values, reg.Timeout)
	stop := context.AfterFunc(reg.Ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// run loads the keys of flights with as few loader calls as possible, and ends
// the flights.
func (l *Loader) run(
	ctx context.Context,
	reg *store.Registration,
	ns *store.Namespace,
	flights []*flight,
	batch bool,
) {
	flights = l.prepare(ctx, flights)
	if err := ctx.Err(); err != nil {
		l.fail(reg, flights, l.loadError(err))
		return
	}
	size, concurrency := 1, Concurrency
	if batch {
		size, concurrency = reg.MaxBatchKeys, batchConcurrency
	}
	var calls sync.WaitGroup
	defer calls.Wait()
	load := func(part []*flight) {
		called, outcomes := l.call(ctx, reg, ns, part, batch)
		l.finishCall(ns, called, outcomes)
	}

	limits := l.callLimitsOf(ctx, reg)
	// If a key must wait because earlier loader calls for it are still running,
	// wait in a separate goroutine so that the other keys are not delayed.
	flights = slices.DeleteFunc(flights, func(f *flight) bool {
		if l.calls.delay(f.cacheKey, limits) <= 0 {
			return false
		}
		calls.Go(func() {
			needed, cancel := whileNeeded(ctx, f)
			defer cancel()
			l.calls.preempt(f.cacheKey)
			if err := l.calls.wait(needed, f.cacheKey, limits); err != nil {
				l.fail(reg, []*flight{f}, l.loadError(err))
				return
			}
			load([]*flight{f})
		})
		return true
	})
	if len(flights) > 1 && isBackground(flights[0]) {
		(&splitter{Loader: l, caller: ctx, reg: reg, ns: ns, flights: flights}).run()
		return
	}
	if len(flights) == 1 {
		load(flights)
		return
	}
	pacer := NewPacer((len(flights)+size-1)/size, concurrency, reg.Timeout/2)
	for part := range slices.Chunk(flights, size) {
		_, done := pacer.Next()
		calls.Go(func() {
			defer done()
			load(part)
		})
	}
}

// prepare ends the flights whose value is already available on this node or
// another owner. It marks the remaining flights as committed and returns them.
func (l *Loader) prepare(ctx context.Context, flights []*flight) []*flight {
	before := l.local.View.Load()
	var next atomic.Int64
	check := func() {
		for i := next.Add(1) - 1; i < int64(len(flights)); i = next.Add(1) - 1 {
			if f := flights[i]; f.mode == Owner && f.intent != protocol.RefreshNow {
				l.endIfFound(ctx, f)
			} else if f.mode == Reload {
				l.endIfSubstituted(f)
			}
		}
	}
	var workers sync.WaitGroup
	for range min(len(flights), Concurrency) - 1 {
		workers.Go(check)
	}
	check()
	workers.Wait()

	// Mark the flights as committed only after all lookups have finished. Peers
	// wait for committed flights, so doing this while a lookup is still waiting
	// for a peer could deadlock.
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range flights {
		// The new primary decides when to refresh the key, and keeps its backoff. Any
		// callers that have joined the refresh start over.
		if f.mode == Owner && f.unattended && l.hasLostPrimary(before, f) {
			l.endLocked(f, Result{Err: errShed})
		}
	}
	flights = slices.DeleteFunc(slices.Clone(flights), hasEnded)
	for _, f := range flights {
		f.phase = committed
		if f.mode == Owner {
			f.order.Write = version.Later(f.order.Write, l.store.BaseVersion(f.ns, f.key))
		}
	}
	return flights
}

// hasLostPrimary reports whether this node was the primary of the key of f in the view
// before, but no longer is.
func (l *Loader) hasLostPrimary(before *cluster.View, f *flight) bool {
	now, shard := l.local.View.Load(), ring.ShardOf(f.ns.Keyspace, f.key)
	return now != before && before.Primary(shard) == l.local.Incarnation && now.Primary(shard) != l.local.Incarnation
}

func (l *Loader) endIfFound(ctx context.Context, f *flight) {
	// An earlier flight may have stored the value after the caller's miss.
	if e, ok := l.store.Peek(f.ns, f.key); ok && l.satisfies(f, &e) {
		l.end(f, Result{Entry: e, Local: true})
		return
	}
	ctx, cancel := whileNeeded(ctx, f)
	defer cancel()
	if e, ok := l.cluster.FindBeforeLoad(ctx, f.ns, f.key); ok && l.satisfies(f, &e) {
		l.end(f, Result{Entry: e})
	}
}

// satisfies reports whether the entry e makes the load f unnecessary.
func (l *Loader) satisfies(f *flight, e *protocol.Entry) bool {
	return l.store.IsHit(e, false) && !(f.intent == protocol.RefreshIfDue && e.Meta.IsDue(l.local.Clock.Elapsed()))
}

func hasEnded(f *flight) bool { return f.ctx.Err() != nil }

func isInvalid(f *flight) bool { return isClosed(f.invalidated) }

func wasQueued(f *flight) bool { return isClosed(f.queued) }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// whileNeeded returns a child of ctx that is cancelled when all of the flights
// have ended.
func whileNeeded(ctx context.Context, flights ...*flight) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := afterEnded(flights, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// afterEnded calls ended when all of the flights have ended, unless stop is called
// first.
func afterEnded(flights []*flight, ended func()) (stop func()) {
	var remaining atomic.Int64
	remaining.Store(int64(len(flights)))
	stops := make([]func() bool, len(flights))
	for i, f := range flights {
		stops[i] = context.AfterFunc(f.ctx, func() {
			if remaining.Add(-1) == 0 {
				ended()
			}
		})
	}
	return func() {
		for _, stop := range stops {
			stop()
		}
	}
}

// call invokes the cache's Load function once, or LoadMany if batch is set. It
// returns the flights that it has passed to the loader, and their outcomes. The
// other flights have ended.
func (l *Loader) call(
	ctx context.Context,
	reg *store.Registration,
	ns *store.Namespace,
	flights []*flight,
	batch bool,
) ([]*flight, []protocol.Loaded) {
	var slot *task.Slot
	if reg.LoadSlots != nil || l.slots != nil {
		needed, cancel := whileNeeded(ctx, flights...)
		defer cancel()
		slot = task.NewSlot(needed, reg.LoadSlots, l.slots)
	}
	if err := l.acquire(slot, ns, flights); err != nil {
		ns.Count.LoadErrors.Add(int64(len(flights)))
		l.fail(reg, flights, l.loadError(fmt.Errorf("%w: %w", protocol.ErrLoadQueued, err)))
		return nil, nil
	}
	if err := ctx.Err(); err != nil {
		l.fail(reg, flights, l.loadError(err))
	}
	call := &loaderCall{reg: reg}
	defer l.endCall(call)
	if flights = l.beginCall(call, flights); len(flights) == 0 {
		slot.Release()
		return nil, nil
	}
	keys := make([]string, len(flights))
	for i, f := range flights {
		keys[i] = f.key
	}
	if peer.ChainFromContext(ctx).Contains(ns.Keyspace, keys...) {
		slot.Release()
		l.fail(reg, flights, l.loadError(protocol.ErrLoadCycle))
		return nil, nil
	}
	ns.Count.Loads.Add(int64(len(keys)))
	ctx, cancelCall := withCancelGrace(ctx, flights)
	defer cancelCall()
	returned := l.calls.begin(flights, cancelCall)
	yield := func() (resume func()) {
		for _, f := range flights {
			f.batch.markNested()
		}
		return slot.Yield()
	}

	// Run the loader in its own goroutine, because it may panic, call
	// runtime.Goexit or ignore its context.
	name := task.Func{Name: "the loader", Cache: ns.Name}
	outcome, ok := task.Await(ctx, task.Call(l.local.Callbacks, name, func() []protocol.Loaded {
		defer returned()
		defer slot.Release()
		return l.invoke(peer.WithLoad(ctx, yield, ns.Keyspace, keys...), reg, ns, keys, registeredLoader(reg, batch))
	}, func(p *task.PanicError) { l.LogPanic(ns, p) }), task.ReturnGrace)
	switch {
	case !ok:
		outcome.V = failures(len(keys), ctx.Err())
		if slot != nil { // A loader that never returns must not hold its slot forever.
			time.AfterFunc(max(maxCallDelay, reg.Timeout), slot.Release)
		}
	case outcome.Panicked != nil:
		outcome.V = failures(len(keys), outcome.Panicked)
	}
	for i := range outcome.V {
		loaded := &outcome.V[i]
		if loaded.Err != nil && ctx.Err() == context.DeadlineExceeded && wasQueued(flights[i]) {
			loaded.Err = fmt.Errorf("load timed out after queuing at the MaxLoads limit: %w", loaded.Err)
		}
		l.countOutcome(reg, ns, loaded)
	}
	return flights, outcome.V
}

// countOutcome counts a result of the loader, and wraps its error in a LoadError.
func (l *Loader) countOutcome(reg *store.Registration, ns *store.Namespace, loaded *protocol.Loaded) {
	switch {
	case loaded.IsMissing():
		ns.Count.LoadsAbsent.Add(1)
	case loaded.Err != nil:
		ns.Count.LoadErrors.Add(1)
	default:
		ns.Count.LoadsOK.Add(1)
	}
	if loaded.Err != nil {
		loaded.Err, loaded.ErrorBackoff = l.orClosed(reg, l.loadError(loaded.Err)), reg.ErrorBackoff
	}
}

// registeredLoader returns the cache's Load function, or LoadMany if batch is set.
func registeredLoader(reg *store.Registration, batch bool) Func {
	return func(ctx context.Context, keys []string) (outcomes []protocol.Loaded) {
		if !batch {
			return []protocol.Loaded{reg.Load(ctx, keys[0])}
		}
		byKey := reg.LoadMany(ctx, keys)
		for _, key := range keys {
			outcomes = append(outcomes, byKey[key])
		}
		return outcomes
	}
}

// withCancelGrace returns a child of ctx that is cancelled cancelGrace after all
// of the flights have ended.
func withCancelGrace(ctx context.Context, flights []*flight) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	stop := afterEnded(flights, func() { time.AfterFunc(cancelGrace, cancel) })
	return ctx, func() {
		stop()
		cancel()
	}
}

// finishCall ends flights with the outcomes of a loader call on this node.
func (l *Loader) finishCall(ns *store.Namespace, flights []*flight, outcomes []protocol.Loaded) {
	for i, f := range flights {
		l.countRefresh(f, outcomes[i].Err)
	}
	for _, err := range l.finish(ns, flights, outcomes) {
		l.RecordTooLarge(ns, err)
	}
}

// countRefresh records the result of a loader call for f, if f is a refresh.
func (l *Loader) countRefresh(f *flight, err error) {
	if !f.intent.IsRefresh() {
		return
	}
	f.ns.Count.Refreshes.Add(1)
	if protocol.IsSourceFailure(err) {
		f.ns.Count.RefreshErrors.Add(1)
		if f.intent == protocol.RefreshIfDue { // No caller receives the error.
			f.ns.Count.LastRefreshError.Store(&store.Failure{At: l.local.Clock.Elapsed(), Err: err})
			l.WarnStale(f.ns, err)
		}
	}
}

// acquire blocks until MaxLoads allows another loader call. slot is nil if there is no
// limit.
func (l *Loader) acquire(slot *task.Slot, ns *store.Namespace, flights []*flight) error {
	if slot.TryAcquire() {
		return nil
	}
	ns.Count.LoadsQueued.Add(1)
	ns.Count.LoadsWaiting.Add(1)
	defer ns.Count.LoadsWaiting.Add(-1)
	l.mu.Lock()
	for _, f := range flights {
		if !wasQueued(f) {
			close(f.queued)
		}
		f.phase, f.slot = queued, slot
		slot.Raise(f.priority)
	}
	l.mu.Unlock()
	for _, f := range flights {
		l.calls.preempt(f.cacheKey)
	}
	return slot.Acquire()
}

// A loaderCall is one call of a cache's loader. It is guarded by Loader.mu.
type loaderCall struct {
	reg       *store.Registration
	abandoned bool // whether reg.AbandonedLoads has counted the call
	ended     bool
}

// abandon reports whether the call may continue for a flight that has no waiter.
func (c *loaderCall) abandon() bool {
	if !c.abandoned && !c.ended && c.reg.AbandonedLoads.Load() < maxAbandonedLoads {
		c.abandoned = true
		c.reg.AbandonedLoads.Add(1)
	}
	return c.abandoned || c.ended
}

// beginCall marks the flights that have not ended as running in c, and returns them.
func (l *Loader) beginCall(c *loaderCall, flights []*flight) []*flight {
	l.mu.Lock()
	defer l.mu.Unlock()
	flights = slices.DeleteFunc(slices.Clone(flights), hasEnded)
	for _, f := range flights {
		f.phase, f.call = running, c
		f.calledAt = cmp.Or(f.calledAt, time.Now())
	}
	return flights
}

func (l *Loader) endCall(c *loaderCall) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c.ended = true; c.abandoned {
		c.reg.AbandonedLoads.Add(-1)
	}
}

// invoke calls the user's loader, adding metrics, a trace span and profiler
// labels.
func (l *Loader) invoke(
	ctx context.Context, reg *store.Registration, ns *store.Namespace, keys []string, loader Func,
) (outcomes []protocol.Loaded) {
	if !reg.Loads.Enter() {
		return failures(len(keys), ErrNoLoader)
	}
	defer reg.Loads.Leave()
	l.calling.Add(1)
	defer l.calling.Add(-1)
	reads := &Reads{keyspace: ns.Keyspace}
	ctx = context.WithValue(ctx, readsKey{}, reads)
	count, start := int64(len(keys)), l.local.Clock.Elapsed()
	ns.Count.Loading.Add(count)
	ctx, endSpan := l.local.Trace(ctx, tracing.Span{Op: "load", Cache: ns.Name, Key: keys[0], Keys: len(keys)})
	defer func() {
		var err error
		if outcomes == nil {
			err = task.ErrGoexit
		}
		for i := range outcomes {
			err = cmp.Or(err, outcomes[i].Err)
		}
		endSpan(err)
		ns.Count.Loading.Add(-count)
		times, took := ns.Timings.Load(), l.local.Clock.Elapsed()-start
		times.Add(&times.Loads, took, count)
		if err == nil {
			reg.LoadTimes.Add(took)
			reg.SourceDown.Store(false)
		}
	}()
	pprof.Do(ctx, pprof.Labels("cache", ns.Name, "op", "load"), func(ctx context.Context) {
		outcomes = loader(ctx, keys)
	})
	for i := range outcomes {
		reads.apply(&outcomes[i])
	}
	return outcomes
}

func failures(count int, err error) []protocol.Loaded {
	return slices.Repeat([]protocol.Loaded{{Err: err}}, count)
}

func (l *Loader) fail(reg *store.Registration, flights []*flight, err error) {
	for _, f := range flights {
		l.end(f, Result{Err: l.orClosed(reg, err)})
	}
}

// orClosed returns ErrClosed if the node is closed, ErrNoLoader if the cache is
// closed, and err otherwise. A failure during shutdown was most likely caused
// by the shutdown.
func (l *Loader) orClosed(reg *store.Registration, err error) error {
	switch {
	case l.local.Ctx.Err() != nil:
		return protocol.ErrClosed
	case reg.Ctx.Err() != nil:
		return ErrNoLoader
	}
	return err
}

// LogPanic logs a panic that occurred during a load.
func (l *Loader) LogPanic(ns *store.Namespace, p *task.PanicError) {
	l.local.Log.Error("panic in a loader", "cache", ns.Name, p.Attrs())
}
