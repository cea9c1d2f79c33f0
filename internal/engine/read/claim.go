package read

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// This file loads keys with a loader that belongs to one call. The primary's side is
// in load/claim.go.
//
// After a miss, the caller repeats these steps until every key has a result:
//
//  1. It claims the keys that no other caller is loading.
//  2. It calls its loader once for these keys, and reports the results.
//  3. It waits for the other keys.
//
// A caller never waits while it holds a claim, so overlapping batches cannot deadlock.
// For a single key, steps 1 and 3 are one request.
//
// The loader is always passed as a separate parameter and is never stored. It would
// otherwise escape, and every cache hit would allocate the caller's closure.

// maxReportWait is how long a caller waits for the primaries to store its results. The
// delivery then continues in the background.
const maxReportWait = time.Second

// An ownLoad is the state of one call of LoadMissing.
type ownLoad struct {
	*Reader
	ns      *store.Namespace
	reg     *store.Registration
	keys    []string
	results []Result // in the order of keys; Err is ErrUnclaimed while a key is pending
	request protocol.ClaimRequest
	// fallbacks maps the index of a key to its stale value.
	fallbacks map[int]Result
}

// NeedsLoad reports whether r, the result of a read with OwnLoader, is incomplete.
func (rd *Reader) NeedsLoad(r *Result) bool {
	if r.Err != nil {
		return errors.Is(r.Err, protocol.ErrUnavailable)
	}
	return r.hasNoEntry() || r.Entry.IsTombstone() ||
		r.Entry.Meta != nil && r.Entry.Meta.IsStale(rd.local.Clock.Elapsed())
}

// LoadMissing completes the results of a read with OwnLoader. It calls own, on the
// calling goroutine, for the keys that this caller has to load. request provides
// the tags of the claims.
func (rd *Reader) LoadMissing(
	ctx context.Context, ns *store.Namespace, reg *store.Registration,
	keys []string, results []Result, request protocol.ClaimRequest, own load.Func,
) {
	o := &ownLoad{rd, ns, reg, keys, results, request, make(map[int]Result)}
	var missing []int
	first := make(map[string]int) // index of the first occurrence of each missing key
	for i := range results {
		r := &results[i]
		if !rd.NeedsLoad(r) {
			continue
		}
		missing = append(missing, i)
		if _, duplicate := first[keys[i]]; !duplicate {
			if first[keys[i]] = i; r.Found && peer.ChainFromContext(ctx) == nil {
				o.fallbacks[i] = *r
			}
			*r = Result{Err: protocol.ErrUnclaimed}
		}
	}
	if len(missing) == 0 {
		return
	}
	tagEpoch := rd.store.Tags.Epoch()
	o.run(ctx, own)
	for i, fallback := range o.fallbacks {
		results[i] = rd.chooseFallback(ctx, ns, results[i], fallback)
	}
	for _, i := range missing {
		results[i] = results[first[keys[i]]]
		results[i].TagEpoch = tagEpoch
	}
}

// run returns when no key is pending. A caller that has waited for twice
// LoadTimeout loads its keys without claims, and the results are not cached.
// Otherwise, if all loads were slow, a caller would wait one LoadTimeout for every
// caller ahead of it.
func (o *ownLoad) run(ctx context.Context, own load.Func) {
	reg := o.reg
	waitCtx, cancel := context.WithTimeout(ctx, 2*min(reg.Timeout, protocol.MaxTTL)+load.KeepaliveInterval)
	defer cancel()
	defer context.AfterFunc(reg.Ctx, cancel)()
	for pending := o.pending(); len(pending) > 0; pending = o.pending() {
		switch {
		case ctx.Err() != nil:
			o.fail(pending, ctx.Err())
		case reg.Ctx.Err() != nil:
			o.fail(pending, errCacheClosed)
		case waitCtx.Err() != nil:
			o.call(ctx, pending, own)
		case len(pending) == 1:
			o.loadClaimed(ctx, o.ask(waitCtx, pending, protocol.ClaimOrWait)(), own)
		default:
			claims := o.ask(waitCtx, pending, protocol.ClaimOnly)()
			claimed := make(map[int]bool)
			for _, c := range claims {
				claimed[c.index] = true
			}
			// Join the other callers' loads first, because their results may not be cached.
			others := slices.DeleteFunc(o.pending(), func(i int) bool { return claimed[i] })
			await := o.ask(waitCtx, others, protocol.WaitOnly)
			o.loadClaimed(ctx, claims, own)
			await()
		}
	}
}

// ReloadOwn is like Reload, but calls own for several keys.
func (rd *Reader) ReloadOwn(
	ctx context.Context, ns *store.Namespace, reg *store.Registration, keys []string, own load.Func,
) []Result {
	results := slices.Repeat([]Result{{Err: protocol.ErrUnclaimed}}, len(keys))
	o := &ownLoad{Reader: rd, ns: ns, reg: reg, keys: keys, results: results}
	o.call(ctx, o.pending(), own)
	return results
}

// pending returns the indexes of the keys that have no result yet.
func (o *ownLoad) pending() (indexes []int) {
	for i := range o.results {
		if o.results[i].Err == protocol.ErrUnclaimed {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

func (o *ownLoad) keysAt(indexes []int) []string {
	keys := make([]string, len(indexes))
	for k, i := range indexes {
		keys[k] = o.keys[i]
	}
	return keys
}

func (o *ownLoad) fail(indexes []int, err error) {
	for _, i := range indexes {
		o.results[i] = Result{Err: err}
	}
}

// A sharedClaim is a claim that several callers in this process have received from one
// request. The first caller loads the key, and the other callers wait for its result.
type sharedClaim struct {
	taken  atomic.Bool
	done   chan struct{}
	result Result // read-only once done is closed
}

// withSharedClaim prepares the result of a request that several callers share.
func withSharedClaim(r Result) Result {
	if _, ok := errors.AsType[*protocol.Claim](r.Err); ok {
		r.shared = &sharedClaim{done: make(chan struct{})}
	}
	return r
}

// A heldClaim is a claim that this caller must answer with a report.
type heldClaim struct {
	*protocol.Claim
	index  int
	shared *sharedClaim // nil unless other local callers may wait for the result
	// result is the outcome that other callers may receive. Its Fill is nil if there is
	// no such outcome.
	result Result
}

// ask sends a claim request for the keys at the given indexes. The returned
// function waits for the reply, records the results, and returns the claims. If
// ctx ends first, the keys stay pending.
//
// The request runs in the background and outlives ctx for a moment. A claim that is
// already in flight is then released at once, instead of blocking other callers until it
// expires.
func (o *ownLoad) ask(ctx context.Context, indexes []int, mode protocol.ClaimMode) (await func() []*heldClaim) {
	none := func() []*heldClaim { return nil }
	if len(indexes) == 0 || ctx.Err() != nil {
		return none
	}
	var results []Result
	var taken []*heldClaim
	answered := make(chan struct{})
	if !o.local.Go(func(context.Context) {
		requestCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(ctx, func() { time.AfterFunc(load.KeepaliveInterval, cancel) })()
		defer context.AfterFunc(o.reg.Ctx, cancel)()
		results = o.send(requestCtx, indexes, mode)
		for k, i := range indexes {
			if c := o.take(ctx, &results[k]); c != nil {
				c.index, taken = i, append(taken, c)
			}
		}
		select {
		case answered <- struct{}{}:
		case <-ctx.Done():
			o.reportResults(taken)
		}
	}) {
		o.fail(indexes, protocol.ErrClosed)
		return none
	}
	return func() []*heldClaim {
		select {
		case <-answered:
			for k, i := range indexes {
				o.results[i] = results[k]
			}
			return taken
		case <-ctx.Done():
			return nil
		}
	}
}

// send reads the keys at the given indexes with a new claim request.
func (o *ownLoad) send(ctx context.Context, indexes []int, mode protocol.ClaimMode) []Result {
	request := o.request
	request.Mode, request.ID, request.Timeout = mode, rand.Uint64(), min(o.reg.Timeout, protocol.MaxTTL)
	opts := Options{Load: true, policy: protocol.ReadPolicy{Claim: &request}}
	if !slices.ContainsFunc(indexes, func(i int) bool { return !o.fallbacks[i].Found }) {
		opts.policy.Intent, opts.policy.StaleTimeout = protocol.HaveFallback, o.reg.StaleTimeout
	}
	if len(indexes) == 1 {
		return []Result{o.find(ctx, o.ns, o.keys[indexes[0]], opts, 0)}
	}
	return o.findMany(ctx, o.ns, o.keysAt(indexes), opts)
}

// take returns the claim in *r, if any, and marks *r as pending. If another local caller
// has taken the claim, take waits for that caller's result and returns nil.
func (o *ownLoad) take(ctx context.Context, r *Result) *heldClaim {
	claim, ok := errors.AsType[*protocol.Claim](r.Err)
	if !ok {
		return nil
	}
	shared := r.shared
	if *r = (Result{Err: protocol.ErrUnclaimed}); shared == nil || !shared.taken.Swap(true) {
		return &heldClaim{Claim: claim, shared: shared, result: *r}
	}
	if task.SleepOr(ctx, o.reg.Timeout, shared.done) {
		*r = shared.result
	}
	return nil
}

// loadClaimed calls own for the claimed keys, and reports the results to the primaries.
func (o *ownLoad) loadClaimed(ctx context.Context, claims []*heldClaim, own load.Func) {
	if len(claims) == 0 {
		return
	}
	indexes := make([]int, len(claims))
	for k, c := range claims {
		indexes[k] = c.index
	}
	reported := make(chan struct{})
	o.sendKeepalives(claims, reported, time.Now().Add(o.reg.Timeout))
	func() {
		// The claims must be dropped even if the loader calls runtime.Goexit.
		defer o.local.Go(func(context.Context) {
			defer close(reported)
			o.reportResults(claims)
		})
		o.call(ctx, indexes, own)
		for _, c := range claims {
			if r := o.results[c.index]; r.Fill != nil {
				c.result = Result{Entry: r.Entry, Found: r.Found, Loaded: true, Fill: r.Fill, Err: r.Fill.Err}
			}
		}
	}()
	// Wait until the results are stored, so that the caller's next read finds them.
	if o.local.Ctx.Err() == nil && task.SleepOr(ctx, maxReportWait, reported) {
		for _, c := range claims {
			if c.result.Fill != nil {
				o.results[c.index].Entry = c.result.Entry
			}
		}
	}
}

// call calls own for the keys at the given indexes, and sets their results. A result
// has a Fill only if it may be cached or shared with other callers.
func (o *ownLoad) call(ctx context.Context, indexes []int, own load.Func) {
	start := o.local.HLC.Next()
	outcomes, err := o.loader.CallOwn(ctx, o.reg, o.ns, o.keysAt(indexes), own)
	if err != nil {
		o.fail(indexes, err)
		return
	}
	ended, now := ctx.Err(), max(o.local.Clock.Elapsed(), 1)
	if ended == nil && task.DeadlinePassed(ctx) {
		ended = context.DeadlineExceeded
	}
	for k, i := range indexes {
		l, r := &outcomes[k], &o.results[i]
		*r = Result{Own: true, Loaded: true, Decoded: l.Decoded, Fill: l, Err: l.Err}
		switch {
		case ended != nil && (l.Err != nil || l.Absent):
			*r = Result{Err: ended}
		case l.Err == nil:
			// Unless the primary accepts the result, neither the entry nor any value that
			// is derived from it may be cached.
			r.Entry = protocol.Entry{Order: version.Order{Load: start}, CodecID: l.CodecID, Value: l.Value}
			r.Entry.SetLifetime(now, now, 0, 0, protocol.Metadata{Tags: l.Tags, LagEnd: now})
			if r.Found = !l.Absent; l.Absent {
				r.Entry.Flags = protocol.FlagNegative
			}
		case !errors.Is(l.Err, protocol.ErrLoad) || errors.Is(l.Cause, context.Canceled):
			r.Fill = nil
		}
		if l.Cause != nil && ended == nil {
			r.Err = &protocol.LoadError{Member: o.local.Name, Err: l.Cause}
		}
		l.Decoded, l.Cause = nil, nil // They may refer to the memory of the caller's request.
	}
}

// byOwner groups claims into the reports for their primaries, and calls send
// concurrently for each group.
func (o *ownLoad) byOwner(claims []*heldClaim, send func(context.Context, ring.Member, []*heldClaim)) {
	groups := cluster.Batches[ring.Member, *heldClaim]{MaxItems: protocol.MaxDelegations}
	for _, c := range claims {
		groups.Add(c.Owner, c, 0)
	}
	var wg sync.WaitGroup
	for _, g := range groups.All {
		wg.Go(func() { send(o.local.Ctx, g.To, g.Items) })
	}
	wg.Wait()
}

// sendKeepalives keeps claims alive in the background, until done is closed or the
// claims lapse at the given time.
func (o *ownLoad) sendKeepalives(claims []*heldClaim, done <-chan struct{}, lapse time.Time) {
	keepalive := func(ctx context.Context, owner ring.Member, claims []*heldClaim) {
		report := protocol.DelegateReport{Cache: o.ns.Name}
		for _, c := range claims {
			report.Running = append(report.Running, c.Flight)
		}
		_, _ = o.report(ctx, owner, &report) // The next keepalive is the retry.
	}
	o.local.Go(func(ctx context.Context) {
		for !task.SleepOr(ctx, load.KeepaliveInterval, done) && ctx.Err() == nil && time.Now().Before(lapse) {
			o.local.Go(func(context.Context) { o.byOwner(claims, keepalive) })
		}
	})
}

// reportResults delivers the results of claims, and drops the claims that have no
// result. It replaces each result's entry with the entry that the primary has made.
func (o *ownLoad) reportResults(claims []*heldClaim) {
	o.byOwner(claims, func(ctx context.Context, owner ring.Member, claims []*heldClaim) {
		report, entries := protocol.DelegateReport{Cache: o.ns.Name}, make(map[uint64]*protocol.Entry)
		for _, c := range claims {
			if c.result.Fill == nil {
				report.Dropped = append(report.Dropped, c.Flight)
				continue
			}
			result := protocol.DelegatedResult{Key: o.keys[c.index], Flight: c.Flight, Loaded: *c.result.Fill}
			report.Results, entries[c.Flight] = append(report.Results, result), &c.result.Entry
		}
		for _, fill := range o.deliverAll(ctx, owner, report) {
			if e := entries[fill.Flight]; e != nil {
				fill.Entry.Value = e.Value
				*e = fill.Entry
			}
		}
		for _, c := range claims {
			if c.shared != nil {
				c.shared.result = c.result
				close(c.shared.done)
			}
		}
	})
}
