package peercache

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// reload handles a cached entry e that failed to decode. If the cache has no
// loader, reload returns decodeErr. Otherwise the entry counts as a miss. If
// mayLoad is true, reload then calls the loader and overwrites e with the
// result, unless the key has changed in the meantime. The argument spent is how
// long the caller has already waited for loads.
func (c *Cache[V]) reload(
	ctx context.Context, key string, e *protocol.Entry,
	mayLoad bool, spent time.Duration, decodeErr error,
) (v V, ok bool, err error) {
	if !c.hasLoader {
		return v, false, decodeErr
	}
	if !mayLoad {
		return v, false, nil
	}
	r := c.n.reader.Reload(ctx, c.ns, key, spent)
	if r.Err != nil || !r.Found {
		return v, false, c.wrapError(key, r.Err)
	}
	if v, ok = r.Decoded.(V); !ok && c.ctx.Err() != nil {
		// This cache has been closed, and the value was loaded by a newer cache
		// with the same name but a different value type.
		return v, false, ErrClosed
	} else if !ok {
		return v, false, fmt.Errorf("peercache: cache %q: key %q: reload returned no decoded value",
			c.ns.Name, key)
	}
	if c.n.memory.CheckWrite(r.Entry.Value) != nil {
		// The loaded value is too large to store, so the old entry stays.
		return c.cloneFound(v)
	}
	w := replication.NewWrite(protocol.Write{
		Key: key, CodecID: r.Entry.CodecID, Value: r.Entry.Value,
		Idle: c.opts.IdleTTL, Cond: true, Base: e.Version(),
	})
	if r.TTL != 0 {
		w.TTL = max(r.TTL, time.Millisecond)
	}
	// Ignore the result: a conflict means that another write has already
	// replaced the entry.
	c.engine.Write(ctx, c.ns, w.AsBatch())
	return c.cloneFound(v)
}

// cloneFound is like cloneValue, but returns its result in the form that reload
// uses.
func (c *Cache[V]) cloneFound(v V) (clone V, ok bool, err error) {
	clone, err = c.cloneValue(v)
	return clone, err == nil, err
}

// An undecodable is an entry that could not be decoded as a V, with its key and
// the decoding error.
type undecodable struct {
	key   string
	entry protocol.Entry
	err   error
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
			v, ok, err := c.reload(ctx, o.key, &o.entry, mayLoad, spent+delay, o.err)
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
