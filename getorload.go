package peercache

import (
	"context"

	"github.com/peercache/peercache/internal/state/near"
)

// GetOrLoad returns the value of key. If the key is not cached, GetOrLoad calls load,
// and caches and returns the result. It does not use [Options].Load.
//
// The key's primary picks one caller in the cluster to run its load function, and the
// other callers wait for that result. A write, Delete or Clear during the load keeps
// the result out of the cache, and so does a DeleteTag of one of its tags. The callers
// that were already waiting may still get the result, but later callers do not. This is
// the lease of Nishtala et al., "Scaling Memcache at Facebook", 2013.
//
// load runs on the calling goroutine, with the values and the deadline of ctx, and never
// after GetOrLoad has returned. It must pass its context to any cache that it reads. All
// callers of a key must compute the same value. In particular, a function that reads
// inside an open database transaction can cache an old or uncommitted row for all other
// callers.
//
// If [Options].TTLFor returns a negative duration, or the time of [WithExpiry] has passed,
// only the caller that ran load gets the value, and the waiting callers run their own
// functions. A value that is too large or cannot be encoded is returned, but not cached.
//
// [ErrNotFound] and the errors in [Options].Errors are answers of the data source: the
// waiting callers share them, and they remove the fallback of [Options].StaleIfError. If
// load fails in another way, GetOrLoad returns the fallback if there is one, and otherwise
// the error of load, unchanged. A panic is returned as a [*LoadError]. After such a
// failure or a panic, all waiting callers without a fallback run their own functions,
// within [Options].MaxLoads, unless [Options].ErrorBackoff makes them share the failure.
//
// If the loading caller is canceled or dies, a waiting caller takes over. While the load
// is slow, one more caller in each process runs its function per hedge interval, which is
// the shortest of 3 seconds, [Options].LoadTimeout, and half of the caller's timeout. The
// first result serves all waiting callers. If a caller's own function reaches the deadline
// of ctx after another function has succeeded, GetOrLoad returns the other result.
//
// If ctx has a deadline, GetOrLoad waits for a response from the key's owners for only
// about half of the time. It then calls load without them, and does not cache the
// result. It does so even if the owners have a value, including a value from [Cache.Set].
//
// opts may contain [WithTTL], [WithExpiry] and [WithTags], which apply to the loaded
// value and exempt it from [Options].RefreshAfter. GetOrLoad returns an error if
// opts contains any other option, if load is nil, or if the cache is
// [Linearizable].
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
// again if it has to take over some of these keys, or to reload values that another
// release of the program has cached. Calls with overlapping keys do not deadlock.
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
