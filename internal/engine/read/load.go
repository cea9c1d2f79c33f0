package read

import (
	"context"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/state/store"
)

// errCacheClosed is returned when the cache has been closed in this process.
var errCacheClosed = load.ErrNoLoader

// canLoad reports whether this process or the caller has a loader for a read.
func canLoad(ns *store.Namespace, p protocol.ReadPolicy) bool { return p.Claim != nil || ns.CanLoad() }

// loadLimit returns how long a read may wait for loads, or 0 if there is no limit.
// LoadMissing applies its own limit to claims.
func loadLimit(ns *store.Namespace, p protocol.ReadPolicy) time.Duration {
	if p.Claim != nil {
		return 0
	}
	return ns.LoadTimeout()
}

func resultOfLoad(r load.Result) Result {
	if r.Err != nil || r.IsEmpty() {
		return Result{Err: r.Err}
	}
	result := resultOf(r.Entry)
	if result.Local = r.Local; r.Loaded != nil {
		result.Loaded, result.Decoded, result.Fill = true, r.Loaded.Decoded, r.Loaded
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
	if claim := s.policy.Claim; claim != nil {
		req := load.Request{Mode: load.LocalOnly, Policy: protocol.ReadPolicy{Claim: claim}}
		return resultOfLoad(rd.loader.Load(ctx, s.ns, []string{s.key}, req)[0])
	}
	return rd.loadLocally(ctx, s.ns, s.key, s.spent, load.LocalOnly)
}

// Reload loads a key in this process without storing it. It is used when the
// stored value is unusable. spent is how long the call has already waited for
// loads.
func (rd *Reader) Reload(ctx context.Context, ns *store.Namespace, key string, spent time.Duration) Result {
	defer peer.ChainFromContext(ctx).Yield()()
	// The read may have to wait for an earlier load before it can start a new
	// one. Passing a non-zero duration as the time already spent makes both
	// waits share one LoadTimeout.
	return rd.loadLocally(ctx, ns, key, max(spent, 1), load.Fresh)
}

func (rd *Reader) loadLocally(
	ctx context.Context, ns *store.Namespace, key string, spent time.Duration, mode load.Mode,
) Result {
	return rd.withLoadTimeout(ctx, ns, spent, func(ctx context.Context) Result {
		if peer.ChainFromContext(ctx).Contains(ns.Keyspace, key) {
			return Result{Err: protocol.ErrLoadCycle}
		}
		return resultOfLoad(rd.loader.Load(ctx, ns, []string{key}, load.Request{Mode: mode})[0])
	})
}
