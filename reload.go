package peercache

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/store"
)

// This file handles entries that this process cannot decode, usually because
// another version of the program wrote them. Such an entry counts as a miss, so
// the process runs its own loader and replaces the entry with the result.
//
// During a rollout, the two versions could replace each other's entries on every
// read. A process therefore replaces a key at most once per replaceInterval.
// Between replacements, the process keeps the loaded value in its own memory as
// a substitute, which it serves only while the entry is unchanged.

// replaceInterval is the minimum time between two replacements of a key by one
// process, and the maximum lifetime of a substitute.
const replaceInterval = time.Minute

// reload handles a read whose entry failed to decode with decodeErr. If the cache
// has no loader, reload returns decodeErr. Otherwise the entry counts as a miss,
// and reload returns a loaded value if mayLoad is true. found.Spent is how long
// the caller has already waited for loads.
func (c *Cache[V]) reload(
	ctx context.Context, key string, found *read.Result, mayLoad bool, decodeErr error,
) (v V, ok bool, err error) {
	switch {
	case !c.hasLoader:
		return v, false, decodeErr
	case !mayLoad:
		return v, false, nil
	case found.LoadErr != nil: // The entry is a fallback, so the load has just failed.
		return v, false, c.wrapError(key, found.LoadErr)
	}
	key = strings.Clone(key) // The load and the substitute keep the key.
	e := &found.Entry
	if v, found, ok := c.substitute(key, e); ok {
		return v, found, nil
	}
	r := c.n.reader.Reload(ctx, c.ns, key, found.Spent)
	if r.Err != nil {
		return v, false, c.wrapError(key, r.Err)
	}
	if v, ok = r.Decoded.(V); r.Found && !ok && c.ctx.Err() != nil {
		// This cache has been closed, and the value was loaded by a newer cache
		// with the same name but a different value type.
		return v, false, ErrClosed
	} else if r.Found && !ok {
		return v, false, fmt.Errorf("peercache: cache %q: key %q: reload returned no decoded value",
			c.ns.Name, key)
	}
	c.keepReloaded(ctx, key, e, &r)
	if !r.Found {
		return v, false, nil
	}
	v, err = c.cloneValue(v)
	return v, err == nil, err
}

// substitute returns the substitute for the entry e. ok is false if there is none, and
// found is false if the loader has reported the key as absent.
func (c *Cache[V]) substitute(key string, e *protocol.Entry) (v V, found, ok bool) {
	s, ok := c.substitutes().Get(key, e.Version())
	if ok = ok && !c.n.store.Tags.MayCover(&s); !ok || !s.IsValue() {
		return v, false, ok
	}
	v, err := c.decode(&s)
	return v, err == nil, err == nil
}

// reloadOwn is like reload, but makes one call of the caller's own loader for all
// entries. It passes the result for each key to yield.
func (c *Cache[V]) reloadOwn(
	ctx context.Context, entries []undecodable, own ownLoader, opts []SetOption,
	yield func(key string, v V, found bool, err error),
) {
	var keys []string
	old := make(map[string]protocol.Entry)
	for _, u := range entries {
		if v, found, ok := c.substitute(u.key, &u.result.Entry); ok {
			yield(u.key, v, found, nil)
		} else if err := u.result.LoadErr; err != nil {
			yield(u.key, v, false, c.wrapError(u.key, err))
		} else if _, duplicate := old[u.key]; !duplicate {
			keys, old[u.key] = append(keys, u.key), u.result.Entry
		}
	}
	if len(keys) == 0 {
		return
	}
	o := c.applyOptions(opts)
	loader := func(ctx context.Context, keys []string) []protocol.Loaded { return own(ctx, keys, o) }
	for i, r := range c.n.reader.ReloadOwn(ctx, c.ns, c.reg, keys, loader) {
		if r.Err == nil {
			c.keepReloaded(ctx, keys[i], new(old[keys[i]]), &r)
		}
		v, _ := r.Decoded.(V)
		yield(keys[i], v, r.Found, c.wrapError(keys[i], r.Err))
	}
}

// keepReloaded caches the result r of a reload, either in place of the entry old
// or as a substitute for it.
func (c *Cache[V]) keepReloaded(ctx context.Context, key string, old *protocol.Entry, r *read.Result) {
	fill := r.Fill
	if fill.TTL < 0 || fill.TTL == 0 && !r.Found {
		return // The result must not be cached.
	}
	if r.Found && c.n.memory.CheckWrite(fill.Value) == nil && c.substitutes().MayReplace(key, replaceInterval) {
		w := protocol.Write{Key: key, Cond: true, Base: old.Version()}
		if fill.Tags != "" || fill.RefreshAfter != 0 || fill.SourceLag != 0 || fill.Inputs.Lag != 0 {
			// Tags, RefreshAfter and SourceLag need the entry to be stored as a load and
			// not as a write. Delete the entry, so that the next read loads it normally.
			w.Flags = protocol.FlagTombstone
		} else {
			w.CodecID, w.Value = fill.CodecID, fill.Value
			w.TTL, w.Idle, w.StaleIfError = fill.TTL, fill.Idle, fill.StaleIfError
			if w.TTL != 0 {
				w.TTL = max(w.TTL, time.Millisecond)
			}
		}
		// Ignore the result: a conflict means that another write has already
		// replaced the entry.
		c.engine.Write(ctx, c.ns, replication.NewWrite(w).AsBatch())
		return
	}
	lifetime := protocol.Earlier(protocol.Earlier(fill.TTL, fill.RefreshAfter), replaceInterval)
	if age := c.n.local.HLC.Age(old.Version().Timestamp()); fill.SourceLag != 0 && age < fill.SourceLag+clock.MaxSkew {
		lifetime = min(lifetime, fill.SourceLag+clock.MaxSkew-age)
	}
	c.substitutes().Put(key, old.Version(), r.Entry, min(lifetime, cmp.Or(fill.Inputs.Lag, lifetime)))
}

// An undecodable is the result of a read whose entry could not be decoded as a V,
// with its key and the decoding error.
type undecodable struct {
	key    string
	result read.Result
	err    error
}

// reloadMany calls reload concurrently for the undecodable entries of a batch
// read. It adds the reloaded values and the errors to the given maps.
func (c *Cache[V]) reloadMany(
	ctx context.Context, entries []undecodable, mayLoad bool, spent time.Duration,
	values map[string]V, failed map[string]error,
) {
	if len(entries) == 0 {
		return
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	pacer := load.NewPacer(len(entries), load.Concurrency, max(c.opts.LoadTimeout-spent, 0)/2)
	for _, o := range entries {
		delay, done := pacer.Next()
		wg.Go(func() {
			defer done()
			o.result.Spent = spent + delay
			v, ok, err := c.reload(ctx, o.key, &o.result, mayLoad, o.err)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failed[o.key] = err
			} else if ok {
				values[o.key] = v
			}
		})
	}
	wg.Wait()
}

// substitutes returns the cache's substitutes, which most caches never need.
func (c *Cache[V]) substitutes() *store.Substitutes {
	if c.lazySubstitutes.Load() == nil {
		created := store.NewSubstitutes(c.n.memory.Size(), c.n.local.Clock.Elapsed, c.reg.AddOverhead)
		c.lazySubstitutes.CompareAndSwap(nil, created)
	}
	return c.lazySubstitutes.Load()
}
