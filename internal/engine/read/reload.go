package read

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// This file is the caller's side of a reload; see load/reload.go.

// A Reload asks for new values in place of entries that this process cannot use.
type Reload struct {
	Keys     []string        // without duplicates
	Replaces []load.Replaced // each key's entry
	// LoadErrs has an element for each key. It is the error of a failed load if the entry
	// is a fallback, and nil otherwise.
	LoadErrs []error
	Spent    time.Duration // how long the call has already waited for loads
	Batch    bool          // whether the call takes several keys
	Own      OwnCall       // zero unless the caller has its own loader
}

// Reload returns a substitute or a newly loaded value for each key of q. It calls own,
// or the cache's loader if own is nil. If that fails, a substitute that is past its TTL or
// due for a refresh serves as the fallback.
func (rd *Reader) Reload(
	ctx context.Context, ns *store.Namespace, reg *store.Registration, q Reload, own load.Func,
) []Result {
	s := rd.newSpec(ctx, ns, Options{Load: own == nil, Began: time.Now()}, q.Own)
	s.batch = q.Batch
	s.spent = q.Spent
	s.replaces = q.Replaces
	defer s.chain.Yield()()
	c := rd.newCall(ctx, &s, q.Keys)
	for i, key := range q.Keys {
		k := &c.callStates[i]
		k.mode = s.loadMode(protocol.WantFresh)
		e, ok := rd.loader.Substitute(reg, key, q.Replaces[i].Order.Load)
		isFallback := ok && e.IsValue() && s.chain == nil
		switch {
		case ok && rd.loader.IsCurrent(&e):
			c.finish(i, localResult(e))
		case isFallback && q.LoadErrs[i] != nil:
			c.finish(i, rd.chooseSubstitute(ctx, ns, Result{Err: q.LoadErrs[i]}, localResult(e)))
		case s.chain.Contains(ns.Keyspace, key):
			c.finish(i, Result{Err: protocol.ErrLoadCycle})
		case isFallback:
			k.fallback = new(localResult(e))
			if s.hasOwnLoader() {
				k.mode.intent = protocol.HaveFallback
			}
		}
	}
	results := c.run(own)
	rd.replace(ctx, ns, &q, results)
	for i, k := range c.callStates {
		if k.fallback != nil {
			results[i] = rd.chooseSubstitute(ctx, ns, results[i], *k.fallback)
		}
	}
	return results
}

// chooseSubstitute is like chooseFallback, for a fallback that is a substitute.
func (rd *Reader) chooseSubstitute(ctx context.Context, ns *store.Namespace, r, substitute Result) Result {
	if mayFallBack(ctx, r.Err) && !substitute.Entry.Meta.IsStale(rd.local.Clock.Elapsed()) {
		return substitute // Only its refresh has failed.
	}
	return rd.chooseFallback(ctx, ns, r, substitute)
}

// substituteFor returns the substitute for the stale entry e, which this process cannot
// use. The result is empty if there is no substitute with a value.
func (rd *Reader) substituteFor(reg *store.Registration, key string, e *protocol.Entry) Result {
	substitute, ok := rd.loader.Substitute(reg, key, e.Version())
	if !ok || !substitute.IsValue() {
		return Result{}
	}
	r := localResult(substitute)
	r.SkipNear = true // No invalidation would reach a near copy.
	return r
}

// replace asks the primaries to store the reloaded values. It waits briefly, so that the
// caller's next read finds them.
func (rd *Reader) replace(ctx context.Context, ns *store.Namespace, q *Reload, results []Result) {
	v := rd.local.View.Load()
	groups := cluster.Batches[ring.Member, protocol.ReportedLoad]{MaxItems: protocol.MaxDelegations}
	for i, key := range q.Keys {
		loaded := results[i].loaded
		primary, ok := v.Find(v.Primary(ring.ShardOf(ns.Keyspace, key)))
		if !ok || !results[i].isReportable() {
			continue
		}
		if loaded.IsMissing() || (results[i].Err == nil && loaded.TTL >= 0) {
			result := protocol.ReportedLoad{Key: key, Replaces: q.Replaces[i].Order.Load, Loaded: *loaded}
			groups.Add(primary.Member, result, 0)
		}
	}
	done := make(chan struct{})
	if len(groups.All) > 0 && rd.local.Go(func(ctx context.Context) {
		defer close(done)
		var wg sync.WaitGroup
		for _, g := range groups.All {
			wg.Go(func() { rd.deliverAll(ctx, g.To, protocol.LoadReport{Cache: ns.Name, Results: g.Items}) })
		}
		wg.Wait()
	}) {
		task.SleepOr(ctx, reportWait(ctx), done)
	}
}
