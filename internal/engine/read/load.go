package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
)

// errCacheClosed is returned when the cache has been closed in this process.
var errCacheClosed = load.ErrNoLoader

// canLoad reports whether this process or the caller has a loader for a read.
func canLoad(ns *store.Namespace, p protocol.ReadPolicy) bool { return p.Claim != nil || ns.CanLoad() }

// loadLimit returns how long a read may wait for loads, or 0 if there is no limit.
// A caller with its own loader relies on hedges instead.
func loadLimit(ns *store.Namespace, p protocol.ReadPolicy) time.Duration {
	if p.Claim != nil {
		return 0
	}
	return ns.LoadTimeout()
}

// progressDelay is how long an owner may put off a ProgressLoading. It is well below the
// shortest hedge delay.
const progressDelay = time.Millisecond

// announceLoad tells the sender of g that its key is being loaded. A progress reply costs
// both nodes about as much as the final reply. If the final reply is likely to follow
// at once, announceLoad therefore returns a timer that sends the progress reply later,
// and that the caller must stop. Otherwise it returns nil.
func announceLoad(ns *store.Namespace, g *protocol.Get, progress func(mux.Reply) bool) *time.Timer {
	isFast := g.Policy.Claim != nil
	if reg := ns.Loader(); reg != nil && !isFast {
		fastest := reg.LoadTimes.Min()
		isFast = fastest > 0 && fastest < progressDelay
	}
	if !isFast {
		progress(mux.Reply{Code: protocol.ProgressLoading})
		return nil
	}
	return time.AfterFunc(progressDelay, func() { progress(mux.Reply{Code: protocol.ProgressLoading}) })
}

func resultOfLoad(r load.Result) Result {
	if r.Err != nil || r.IsEmpty() {
		return Result{Err: r.Err}
	}
	result := resultOf(r.Entry)
	switch {
	case r.Loaded != nil:
		result.Origin, result.Decoded, result.fill = FromLoader, r.Loaded.Decoded, r.Loaded
	case r.Local:
		result.Origin = FromLocalStore
	}
	return result
}

// loadAsOwner loads a key, then stores and replicates the value. d is the
// requesting peer if that peer has a loader, and nil otherwise.
func (rd *Reader) loadAsOwner(
	ctx context.Context, ns *store.Namespace, key string, p protocol.ReadPolicy, d *load.Delegate,
) Result {
	return resultOfLoad(rd.loader.Load(ctx, ns, []string{key}, load.Request{Delegate: d, Policy: p})[0])
}

// loadFallback loads a key in this process without storing it. It is used when
// no owner is reachable.
func (rd *Reader) loadFallback(ctx context.Context, s *query) Result {
	req := load.Request{Mode: load.LocalOnly, Policy: protocol.ReadPolicy{HedgeAfter: s.policy.HedgeAfter}}
	if s.policy.Claim != nil {
		req.Policy = s.policy
		if len(rd.local.View.Load().Owners(s.shard)) > 0 { // The owners may only be slow.
			req.Mode = load.Bypass
		}
	}
	return rd.withLoadTimeout(ctx, s.ns, s.spent, func(ctx context.Context) Result {
		return resultOfLoad(rd.loader.Load(ctx, s.ns, []string{s.key}, req)[0])
	})
}
