package read

import (
	"context"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/cluster"
	"github.com/peercache/peercache/internal/state/store"
)

// This file is the caller's side of a reload; see load/reload.go.

// A Reload asks for new values in place of entries that this process cannot use.
type Reload struct {
	Keys     []string        // without duplicates
	Replaces []load.Replaced // each key's entry
	Spent    time.Duration   // how long the call has already waited for loads
	OwnCall
}

// Reload returns a substitute or a newly loaded value for each key of q. It calls own,
// or the cache's loader if own is nil.
func (rd *Reader) Reload(
	ctx context.Context, ns *store.Namespace, reg *store.Registration, q Reload, own load.Func,
) []Result {
	results := rd.findSubstitutes(reg, q.Keys, q.Replaces)
	var missing []int
	for i, key := range q.Keys {
		switch {
		case !results[i].hasNoEntry():
		case peer.ChainFromContext(ctx).Contains(ns.Keyspace, key):
			results[i].Err = protocol.ErrLoadCycle
		default:
			results[i].Err, missing = protocol.ErrUnclaimed, append(missing, i)
		}
	}
	switch {
	case len(missing) == 0:
		return results
	case own != nil:
		o := &ownLoad{Reader: rd, OwnCall: q.OwnCall, ns: ns, reg: reg, keys: q.Keys, results: results}
		o.replaces = q.Replaces
		o.run(ctx, own)
	default:
		bounded, cancel := context.WithTimeout(ctx, reg.Timeout-q.Spent)
		defer cancel()
		req := load.Request{Batch: q.Batch, Replaces: pick(q.Replaces, missing)}
		for k, r := range rd.reloadLocally(bounded, ns, reg, pick(q.Keys, missing), req) {
			if r.Err == context.DeadlineExceeded && ctx.Err() == nil {
				r = loadTimedOut(rd.local.Name)
			}
			results[missing[k]] = r
		}
	}
	rd.replace(ctx, ns, reg, &q, results)
	return results
}

// findSubstitutes returns the substitute for each key, or an empty result.
func (rd *Reader) findSubstitutes(reg *store.Registration, keys []string, of []load.Replaced) []Result {
	results := make([]Result, len(keys))
	for i, key := range keys {
		if e, ok := rd.loader.Substitute(reg, key, of[i].Order.Load); ok {
			results[i] = localResult(e)
		}
	}
	return results
}

// reloadLocally passes req to this node's Loader in Reload mode.
func (rd *Reader) reloadLocally(
	ctx context.Context, ns *store.Namespace, reg *store.Registration, keys []string, req load.Request,
) (results []Result) {
	defer peer.ChainFromContext(ctx).Yield()()
	req.Mode, req.Reloader = load.Reload, reg
	for _, r := range rd.loader.Load(ctx, ns, keys, req) {
		results = append(results, resultOfLoad(r))
	}
	return results
}

// replace asks the primaries to store the reloaded values. It waits briefly, so that the
// caller's next read finds them.
func (rd *Reader) replace(
	ctx context.Context, ns *store.Namespace, reg *store.Registration, q *Reload, results []Result,
) {
	v := rd.local.View.Load()
	groups := cluster.Batches[ring.Member, protocol.DelegatedResult]{MaxItems: protocol.MaxDelegations}
	for i, key := range q.Keys {
		fill := results[i].Fill
		primary, ok := v.Find(v.Primary(ring.ShardOf(ns.Keyspace, key)))
		if !ok || fill == nil || results[i].Err != nil {
			continue
		}
		// An absence is valid for every release, so it needs no rate limit.
		if fill.Absent || fill.TTL >= 0 && reg.Substitutes().MayReplace(key, load.ReplaceInterval) {
			result := protocol.DelegatedResult{Key: key, Replaces: q.Replaces[i].Order.Load, Loaded: *fill}
			groups.Add(primary.Member, result, 0)
		}
	}
	done := make(chan struct{})
	if len(groups.All) > 0 && rd.local.Go(func(ctx context.Context) {
		defer close(done)
		var wg sync.WaitGroup
		for _, g := range groups.All {
			wg.Go(func() { rd.deliverAll(ctx, g.To, protocol.DelegateReport{Cache: ns.Name, Results: g.Items}) })
		}
		wg.Wait()
	}) {
		task.SleepOr(ctx, maxReportWait, done)
	}
}
