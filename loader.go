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

// load calls the user's loader for one key and encodes the result.
func (c *Cache[V]) load(ctx context.Context, key string) protocol.Loaded {
	if c.opts.Load == nil {
		return c.loadMany(ctx, []string{key})[key]
	}
	v, err := c.opts.Load(ctx, key)
	return c.loadResult(key, v, err)
}

// loadMany calls Options.LoadMany and encodes the results. The returned map has
// an element for every key.
func (c *Cache[V]) loadMany(ctx context.Context, keys []string) map[string]protocol.Loaded {
	values, err := c.opts.LoadMany(ctx, slices.Clone(keys))
	outcomes := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		v, ok := values[key]
		switch {
		case ok:
			outcomes[key] = c.loadResult(key, v, nil)
		case err != nil:
			outcomes[key] = c.loadResult(key, v, err)
		default:
			outcomes[key] = c.loadResult(key, v, ErrNotFound)
		}
	}
	return outcomes
}

// loadResult converts a loader's return values to the form that is stored and
// sent to peers.
func (c *Cache[V]) loadResult(key string, v V, err error) protocol.Loaded {
	if err != nil {
		if errors.Is(err, ErrNotFound) {
			return protocol.Loaded{Absent: true, TTL: c.opts.NegativeTTL}
		}
		for i, s := range c.opts.Errors {
			if errors.Is(err, s) {
				return protocol.Loaded{Err: &protocol.SentinelError{
					Index: i, Name: s.Error(), Text: err.Error(), Local: protocol.AsLocalError(err),
				}}
			}
		}
		return c.loadFailure(key, err)
	}
	value, err := codec.Encode(c.codec, nil, v)
	if err != nil {
		return c.loadFailure(key, err)
	}
	l := protocol.Loaded{
		Value:   value,
		CodecID: codec.IDOf(c.codec, c.codecID, v),
		TTL:     c.opts.TTL,
		Idle:    c.opts.IdleTTL,
		Decoded: v,
	}
	if c.opts.TTLFor != nil {
		if d := c.opts.TTLFor(key, v); d != 0 {
			l.TTL = d
		}
	}
	return l
}

// loadFailure returns the result of a load whose loader or Codec failed with
// err.
func (c *Cache[V]) loadFailure(key string, err error) protocol.Loaded {
	if p := new(task.PanicError); errors.As(err, &p) && !errors.Is(err, ErrLoad) {
		// Log a Codec panic. A panic wrapped in ErrLoad came from a nested load
		// and has already been logged.
		c.n.loader.LogPanic(c.ns, key, p)
	}
	return protocol.Loaded{Err: protocol.NormalizeLoadError(err)}
}

// loaderCluster implements load.Cluster, through which package load contacts
// the other owners of a key.
type loaderCluster struct {
	*repair.Shards
	*replication.Replicator
}
