package peercache

import (
	"context"

	"github.com/peercache/peercache/internal/state/near"
)

// GetOrLoad returns the value of key. If the key is not cached, GetOrLoad calls load,
// and caches and returns the result. It does not use [Options].Load.
//
// One caller in the cluster runs its function, and the other callers wait for the result
// (Nishtala et al., "Scaling Memcache at Facebook", 2013). A write during the load keeps
// the result out of the cache. After half of its timeout, and at most 3 seconds, a waiting
// caller runs load itself, uncached; see "Slow loads" in the package documentation.
//
// load runs on the calling goroutine, and must pass its context to any cache that it reads.
// All callers of a key must compute the same value, so load must not read inside an open
// database transaction. A value that [Options].TTLFor declares uncacheable is never shared.
//
// The callers share [ErrNotFound] and the errors in [Options].Errors. After any other error,
// callers return the fallback of [Options].StaleIfError if there is one. Otherwise
// GetOrLoad returns the error of load unchanged, or a panic as a [*LoadError], and each
// waiting caller runs its own function unless [Options].ErrorBackoff is set.
//
// opts may contain only [WithTTL], [WithExpiry] and [WithTags]. GetOrLoad fails if load is
// nil or the cache is [Linearizable]. docs/CONFIGURATION.md describes the rare cases.
func (c *Cache[V]) GetOrLoad(
	ctx context.Context, key string, load func(ctx context.Context) (V, error), opts ...SetOption,
) (v V, err error) {
	if err := checkOwnLoad(load == nil, c.core.linear, opts); err != nil {
		return v, err
	}
	e, hash := c.core.hits.Near(ctx, key, true)
	switch {
	case e == nil:
		return c.getOrLoadSlow(ctx, hash, key, load, opts)
	case e.Absence != 0:
		return *near.Value[V](e), ErrNotFound
	case c.opts.Clone == nil:
		return *near.Value[V](e), nil
	}
	return c.cloneValue(*near.Value[V](e))
}

// getOrLoadSlow implements GetOrLoad for a key that is not in the near cache.
func (c *Cache[V]) getOrLoadSlow(
	ctx context.Context, hash uint64, key string, load func(context.Context) (V, error), opts []SetOption,
) (V, error) {
	own := ownLoader{one: func(ctx context.Context) (any, error) {
		v, err := load(ctx)
		return &v, err
	}}
	v, from, err := c.getSlow(ctx, hash, key, loading{own: own, opts: opts})
	return v, orNotFound(from, err)
}

// GetManyOrLoad is like [Cache.GetOrLoad] for several keys, and returns its results like
// [Cache.GetMany]. It calls load once with all the keys that are neither cached nor being
// loaded by another caller, and then waits for the other callers' keys. It calls load
// again if it takes over some of these keys or stops waiting for them, and to reload values
// that another release of the program has cached. Calls with overlapping keys do not deadlock.
//
// The missing slice is never empty and has no duplicates. load may modify or
// retain it. Keys that load omits from its result are treated as not found, or as
// failed if the error is not nil. The [*KeysError] then holds that error, unchanged,
// for each of these keys. An error from [Options].Errors is the data source's answer for
// each of them.
func (c *Cache[V]) GetManyOrLoad(
	ctx context.Context, keys []string,
	load func(ctx context.Context, missing []string) (map[string]V, error), opts ...SetOption,
) (map[string]V, error) {
	if err := checkOwnLoad(load == nil, c.core.linear, opts); err != nil {
		return nil, err
	}
	own := ownLoader{many: func(ctx context.Context, keys []string) (map[string]any, error) {
		return loadUntyped(ctx, keys, load)
	}}
	return c.getMany(ctx, keys, loading{batch: true, own: own, opts: opts})
}
