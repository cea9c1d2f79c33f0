package peercache

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/callback"
	"github.com/peercache/peercache/internal/prefix"
	"github.com/peercache/peercache/internal/read"
)

// Name returns the name that the cache was made under.
func (c *Cache[V]) Name() string { return c.sp.Name }

// Existing returns the cache that [New] has made of a name on a node, for code that was not handed it. The error is
// [ErrNotFound] when there is none, and another one when its values have another type.
func Existing[V any](n *Node, name string) (*Cache[V], error) {
	if n == nil {
		return nil, fmt.Errorf("peercache: Existing %q: the Node is nil", name)
	}
	if n.local.Life.Err() != nil {
		return nil, ErrClosed
	}
	if sp := n.store.Known([]byte(name)); sp != nil {
		if f := sp.Face.Load(); f != nil && f.Life.Err() == nil {
			if c, ok := f.Cache.(*Cache[V]); ok {
				return c, nil
			}
			return nil, fmt.Errorf("peercache: cache %q is a %T on this node", name, f.Cache)
		}
	}
	return nil, prefix.Errorf("cache %q: %w on this node", name, ErrNotFound)
}

// Close gives the cache up on this node, so that [New] can make one of its name again, with other
// options and another loader. Calls after it return [ErrClosed], and so do those that wait for a
// load of this process. The loader is not called any more once Close has returned.
//
// What the cluster holds of the cache stays, for the other members that have it and for the next one
// of its name; what nobody uses goes when there is need of room, or by [Cache.Clear] before Close.
// This node goes on to hold its share, within MaxBytes until another member tells another bound. The
// counters of [Cache.Stats] go on in the next cache.
//
// Contexts of loaders end. Close waits a second for those that have not returned, then logs a
// warning and leaves them alone: what they return is dropped. So a loader may call it. It returns
// nil; further calls wait for the first one to end.
func (c *Cache[V]) Close() error {
	c.ending.Do(func() {
		c.end()
		f := c.sp.Face.Load()
		f.Loads.Close()
		if running := f.Loads.Wait(time.After(callback.CloseGrace)); running > 0 {
			c.n.local.Log.Warn("cache closed while its loader runs", "cache", c.sp.Name, "calls", running)
		}
		c.n.loader.CacheClosed(c.sp)
		c.n.limits.Disown(c.sp)
		c.n.store.Spaces.Release(c.sp)
		c.n.strong.Released()
		c.n.memory.Fit() // and so nothing gives room to the near copies any more
		c.near.SetMaxBytes(0)
	})
	return nil
}

// ask has the reader find a key, unless the cache is closed or ctx has ended.
func (c *Cache[V]) ask(ctx context.Context, key string, load bool) (r read.Result) {
	switch {
	case c.life.Err() != nil:
	case ctx.Err() != nil: // else a request or a load would begin, and could end before the wait sees the context
		r = c.n.reader.Refuse(c.sp, 1, ctx.Err())[0]
	default:
		r = c.keeper.Find(ctx, c.sp, key, load)
	}
	return c.unlessClosed(r)
}

// askMany is ask for several keys.
func (c *Cache[V]) askMany(ctx context.Context, keys []string, load bool) (results []read.Result) {
	switch {
	case c.life.Err() != nil:
		results = make([]read.Result, len(keys))
	case ctx.Err() != nil:
		results = c.n.reader.Refuse(c.sp, len(keys), ctx.Err())
	default:
		results = c.keeper.FindMany(ctx, c.sp, keys, load)
	}
	for i := range results {
		results[i] = c.unlessClosed(results[i])
	}
	return results
}

// unlessClosed returns what was found, or else that the cache is closed.
func (c *Cache[V]) unlessClosed(r read.Result) read.Result {
	if !r.Found && c.life.Err() != nil {
		r.Err = ErrClosed
	}
	return r
}

// refuseWrite returns why nothing can be written now; nil: it can.
func (c *Cache[V]) refuseWrite(ctx context.Context) error {
	if c.life.Err() != nil {
		return ErrClosed
	}
	return cmp.Or(ctx.Err(), c.n.membership.RefuseSole())
}
