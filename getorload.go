package peercache

import (
	"context"
	"errors"
	"weak"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
)

// GetOrLoad is like [Cache.Get], but calls load for a key that is not cached, instead
// of [Options].Load. The key's primary picks one caller in the cluster to run its load
// function, and the other callers wait for that result. A write, Delete, DeleteTag or
// Clear during the load keeps the result out of the cache, and later callers do not wait
// for it. With [Options].TagsFor, the tags are unknown during the load, so any
// DeleteTag may cause another load. This is the lease of Nishtala et al., "Scaling
// Memcache at Facebook", 2013.
//
// load runs on the calling goroutine, with the values and the deadline of ctx, and never
// after GetOrLoad has returned. It should return [ErrNotFound] if the key does not
// exist, and must pass its context to any cache that it reads. All callers of a key must
// compute the same value. In particular, a function that reads inside an open database
// transaction can cache an old or uncommitted row for all other callers.
//
// If the loading caller is canceled, panics or dies, a waiting caller runs its own
// function. The same happens after [Options].LoadTimeout. The slow function is not
// canceled, and only its own caller gets its result.
//
// If load fails or panics, GetOrLoad returns a [*LoadError]. It wraps the original error
// only for the caller that ran load. List an error in [Options].Errors so that the
// waiting callers can match it too.
//
// opts may contain [WithTTL], [WithExpiry] and [WithTags], which apply to the loaded
// value and exempt it from [Options].RefreshAfter. GetOrLoad returns an error if
// opts contains any other option, if load is nil, or if the cache is
// [Linearizable].
func (c *Cache[V]) GetOrLoad(
	ctx context.Context, key string, load func(ctx context.Context) (V, error), opts ...SetOption,
) (v V, err error) {
	if err := checkOwnLoad(load == nil, c.linear, opts); err != nil {
		return v, err
	}
	e, hash := c.hits.Near(ctx, key, true)
	switch {
	case e == nil:
		return c.getOrLoadSlow(ctx, hash, key, load, opts)
	case e.Absence != 0:
		return c.near.Value(e), ErrNotFound
	case c.opts.Clone == nil:
		return c.near.Value(e), nil
	}
	return c.cloneValue(c.near.Value(e))
}

func (c *Cache[V]) getOrLoadSlow(
	ctx context.Context, hash uint64, key string, load func(context.Context) (V, error), opts []SetOption,
) (V, error) {
	own := func(ctx context.Context, keys []string, o *setOptions) []protocol.Loaded {
		v, err := load(ctx)
		return []protocol.Loaded{withCause(c.loadResult(keys[0], v, err, o), err)}
	}
	v, from, err := c.getSlow(ctx, hash, key, false, own, opts)
	return v, orNotFound(from, err)
}

// GetManyOrLoad is like [Cache.GetOrLoad] for several keys, and returns its results like
// [Cache.GetMany]. It calls load once with all the keys that are neither cached nor being
// loaded by another caller, and then waits for the other callers' keys. It calls load
// again if it has to take over some of these keys. Calls with overlapping keys do not
// deadlock.
//
// The missing slice is never empty and has no duplicates. load may modify or
// retain it. Keys that load omits from its result are treated as not found, or as
// failed if the error is not nil.
func (c *Cache[V]) GetManyOrLoad(
	ctx context.Context, keys []string,
	load func(ctx context.Context, missing []string) (map[string]V, error), opts ...SetOption,
) (map[string]V, error) {
	if err := checkOwnLoad(load == nil, c.linear, opts); err != nil {
		return nil, err
	}
	return c.getMany(ctx, keys, false, func(ctx context.Context, keys []string, o *setOptions) []protocol.Loaded {
		values, err := load(ctx, clone.Strings(keys))
		outcomes := make([]protocol.Loaded, len(keys))
		for i, key := range keys {
			outcomes[i] = withCause(c.batchResult(key, values, err, o), err)
		}
		return outcomes
	}, opts)
}

// An ownLoader calls the load function of one call, and encodes the results in the
// order of keys. It must not be stored, or cache hits would allocate that function.
type ownLoader func(ctx context.Context, keys []string, o *setOptions) []protocol.Loaded

var (
	errNilLoad    = errors.New("peercache: load function is nil")
	errLinearLoad = errors.New(
		"peercache: GetOrLoad and GetManyOrLoad are not supported by Linearizable caches; use an Available cache")
)

// checkOwnLoad checks the arguments of GetOrLoad or GetManyOrLoad.
func checkOwnLoad(isNil, linear bool, opts []SetOption) error {
	switch {
	case isNil:
		return errNilLoad
	case linear:
		return errLinearLoad
	}
	for i := range opts {
		if opts[i].notForLoads {
			return errLoadOption
		}
	}
	return nil
}

// withCause records the loader's original error in a failed result. A batch error that
// wraps ErrNotFound is left out, because it does not mean that this key is absent.
func withCause(l protocol.Loaded, err error) protocol.Loaded {
	if l.Err != nil && !errors.Is(err, ErrNotFound) {
		l.Cause = err
	}
	return l
}

// loadMissing completes the results of a read in place, and returns them.
func (c *Cache[V]) loadMissing(
	ctx context.Context, keys []string, results []read.Result, own ownLoader, opts []SetOption,
) []read.Result {
	o := c.applyOptions(opts)
	tags, err := protocol.Tags("").With(c.ns.Keyspace, o.tags...)
	if err != nil {
		for i := range results {
			results[i] = read.Result{Err: err}
		}
		return results
	}
	request := protocol.ClaimRequest{Tags: tags, MoreTags: c.opts.TagsFor != nil}
	c.n.reader.LoadMissing(ctx, c.ns, c.reg, keys, results, request,
		func(ctx context.Context, keys []string) []protocol.Loaded { return own(ctx, keys, o) })
	return results
}

// An awaitedValue is the latest result of decodeAwaited.
type awaitedValue struct {
	id      string
	decoded any
}

// decodeAwaited sets r.Decoded for a caller that has waited for another caller's load.
// The waiters wake together with the same entry, and share one decoding.
func (c *Cache[V]) decodeAwaited(key string, r *read.Result) {
	if !r.Found || r.Own || r.Decoded != nil || c.near.Raw || r.Entry.Version().IsZero() {
		return
	}
	id := string(protocol.AppendVersion([]byte("awaited"), r.Entry.Version())) + key
	r.Decoded, _, _ = c.decodes.Do(id, func() (any, error) {
		if latest := c.awaited.Load(); latest != nil {
			if a := latest.Value(); a != nil && a.id == id {
				return a.decoded, nil
			}
		}
		v, err := c.decodeOwned(&r.Entry)
		if err != nil {
			return nil, err // The caller decodes again, and handles the error.
		}
		c.awaited.Store(new(weak.Make(&awaitedValue{id, v})))
		return v, nil
	})
}
