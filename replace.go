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

// replace deals with an entry that V cannot be made of any more. With a loader it is a miss: the value is loaded and
// takes the entry's place if that is still there. spent is what the call has waited for loads before.
func (c *Cache[V]) replace(ctx context.Context, key string, e *protocol.Entry, mayLoad bool, spent time.Duration, why error) (v V, ok bool, err error) {
	if !c.loads {
		return v, false, why
	}
	if !mayLoad {
		return v, false, nil
	}
	r := c.n.reader.Reload(ctx, c.ns, key, spent)
	if r.Err != nil || !r.Found {
		return v, false, c.errorOf(key, r.Err)
	}
	if v, ok = r.Decoded.(V); !ok && c.life.Err() != nil {
		return v, false, ErrClosed // what was loaded is of a cache made since
	} else if !ok {
		return v, false, fmt.Errorf("peercache: cache %q: key %q: the loader's value was lost", c.ns.Name, key)
	}
	if c.n.memory.CheckWrite(r.Entry.Value) != nil {
		return c.ownCopy(v) // it cannot take its place
	}
	w := replication.NewWrite(protocol.Write{Key: key, CodecID: r.Entry.CodecID, Value: r.Entry.Value, Idle: c.opts.IdleTTL, Cond: true, Base: e.Version()})
	if r.TTL != 0 {
		w.TTL = max(r.TTL, time.Millisecond)
	}
	c.engine.Write(ctx, c.ns, w.AsBatch()) // a write that was faster is as good
	return c.ownCopy(v)
}

func (c *Cache[V]) ownCopy(v V) (own V, ok bool, err error) {
	own, err = c.handOut(v)
	return own, err == nil, err
}

// An undecodable is an entry that V cannot be made of, and why.
type undecodable struct {
	key   string
	entry protocol.Entry
	why   error
}

// replaceMany is replace for the keys of one call.
func (c *Cache[V]) replaceMany(ctx context.Context, odd []undecodable, mayLoad bool, spent time.Duration, values map[string]V, failed map[string]error) {
	if len(odd) == 0 {
		return
	}
	var mu sync.Mutex
	var wait sync.WaitGroup
	pacer := load.NewPacer(len(odd), load.Concurrency, max(c.opts.LoadTimeout-spent, 0)/2)
	for _, o := range odd {
		after, done := pacer.Next()
		wait.Go(func() {
			defer done()
			v, ok, err := c.replace(ctx, o.key, &o.entry, mayLoad, spent+after, o.why)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failed[o.key] = err
			} else if ok {
				values[o.key] = v
			}
		})
	}
	wait.Wait()
}
