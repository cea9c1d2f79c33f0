package peercache

import (
	"context"
	"errors"
	"slices"
	"weak"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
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
		return []protocol.Loaded{c.ownResult(c.loadResult(keys[0], v, err, o), err)}
	}
	v, from, err := c.getSlow(ctx, hash, key, loading{own: own, opts: opts, began: c.n.local.Clock.Elapsed()})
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
	if err := checkOwnLoad(load == nil, c.linear, opts); err != nil {
		return nil, err
	}
	own := func(ctx context.Context, keys []string, o *setOptions) []protocol.Loaded {
		values, err := load(ctx, clone.Strings(keys))
		outcomes := make([]protocol.Loaded, len(keys))
		for i, key := range keys {
			outcomes[i] = c.ownResult(c.batchResult(key, values, err, o), err)
		}
		return outcomes
	}
	return c.getMany(ctx, keys, loading{batch: true, own: own, opts: opts, began: c.n.local.Clock.Elapsed()})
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

// ownResult adapts the result l of a caller's own function, which has returned err. A
// value that cannot or must not be cached becomes a success for that caller only, and a
// listed error becomes the source's answer.
func (c *Cache[V]) ownResult(l protocol.Loaded, err error) protocol.Loaded {
	if l.Withheld {
		return protocol.Loaded{Withheld: true, TTL: -1, Decoded: l.Decoded}
	}
	if l.Err != nil || l.Absent {
		l.Cause = err
	}
	if listed, ok := errors.AsType[*protocol.SentinelError](l.Err); ok {
		listed.Answer = true
		l.SourceLag, l.StaleIfError = c.opts.SourceLag, c.opts.StaleIfError
	}
	return l
}

// readError returns the error that the caller of a read gets for r, or nil. A caller
// with its own function gets the error that this function would return, if it is known.
func (c *Cache[V]) readError(ctx context.Context, r *read.Result, own bool) error {
	switch listed := c.asListed(r.Err); {
	case r.OwnErr() != nil:
		return r.OwnErr()
	case own && r.Err == ctx.Err():
		return r.Err
	case own && listed != nil && listed.Text == listed.Name:
		return c.opts.Errors[listed.Index]
	}
	return c.wrapError(r.Err)
}

// ownCall applies the options of a call that has its own function.
func (c *Cache[V]) ownCall(how loading) (*setOptions, read.OwnCall, error) {
	o := new(*c.applyOptions(how.opts))
	o.ownLoad = true
	tags, err := protocol.Tags("").With(c.ns.Keyspace, o.tags...)
	return o, read.OwnCall{Batch: how.batch, Began: how.began, Tags: tags, MoreTags: c.opts.TagsFor != nil}, err
}

// loadMissing completes the results of a read with how.own, and returns them.
func (c *Cache[V]) loadMissing(ctx context.Context, keys []string, results []read.Result, how loading) []read.Result {
	o, call, err := c.ownCall(how)
	if err != nil {
		return slices.Repeat([]read.Result{{Err: err}}, len(keys))
	}
	for i := range results {
		if r := &results[i]; r.Found && c.n.reader.NeedsLoad(r) {
			if _, err := c.decodeOwned(&r.Entry); err != nil {
				// The stale value is no fallback for this process, but its substitute is.
				*r = c.n.reader.SubstituteFor(c.reg, keys[i], &r.Entry)
			}
		}
	}
	c.n.reader.LoadMissing(ctx, c.ns, c.reg, keys, results, call,
		func(ctx context.Context, keys []string) []protocol.Loaded { return how.own(ctx, keys, o) })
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
	if !r.Found || r.Origin == read.FromOwnLoader || r.Decoded != nil || c.near.Raw || r.Entry.Version().IsZero() {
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
