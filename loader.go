package peercache

import (
	"context"
	"errors"
	"slices"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// This file adapts the typed loaders in Options to package internal/engine/load,
// which works with encoded values.

// load is the untyped side's way to the loader.
func (c *Cache[V]) load(ctx context.Context, key string) protocol.Loaded {
	if c.opts.Load == nil {
		return c.loadMany(ctx, []string{key})[key]
	}
	v, err := c.opts.Load(ctx, key)
	return c.loadedOf(key, v, err)
}

// loadMany is the same for several keys. Every key is in the result.
func (c *Cache[V]) loadMany(ctx context.Context, keys []string) map[string]protocol.Loaded {
	values, err := c.opts.LoadMany(ctx, slices.Clone(keys))
	outcomes := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		v, ok := values[key]
		switch {
		case ok:
			outcomes[key] = c.loadedOf(key, v, nil)
		case err != nil:
			outcomes[key] = c.loadedOf(key, v, err)
		default:
			outcomes[key] = c.loadedOf(key, v, ErrNotFound)
		}
	}
	return outcomes
}

func (c *Cache[V]) loadedOf(key string, v V, err error) protocol.Loaded {
	if err != nil {
		if errors.Is(err, ErrNotFound) {
			return protocol.Loaded{Absent: true, TTL: c.opts.NegativeTTL}
		}
		for i, s := range c.opts.Errors {
			if errors.Is(err, s) {
				return protocol.Loaded{Err: &protocol.SentinelError{Index: i, Name: s.Error(), Text: err.Error(), Local: protocol.AsLocalError(err)}}
			}
		}
		return c.failed(key, err)
	}
	value, err := codec.Encode(c.codec, nil, v)
	if err != nil {
		return c.failed(key, err)
	}
	l := protocol.Loaded{Value: value, CodecID: codec.IDOf(c.codec, c.tag, v), TTL: c.opts.TTL, Idle: c.opts.IdleTTL, Decoded: v}
	if c.opts.TTLFor != nil {
		if d := c.opts.TTLFor(key, v); d != 0 {
			l.TTL = d
		}
	}
	return l
}

// failed is a load that ended with an error of the loader or the Codec.
func (c *Cache[V]) failed(key string, err error) protocol.Loaded {
	if p := new(task.PanicError); errors.As(err, &p) && !errors.Is(err, ErrLoad) {
		c.n.loader.LogPanic(c.ns, key, p) // of a Codec; one of another cache's loader is logged already
	}
	return protocol.Loaded{Err: protocol.NormalizeLoadError(err)}
}

// otherOwners implements load.Cluster.
type otherOwners struct {
	*repair.Shards
	*replication.Replicator
}
