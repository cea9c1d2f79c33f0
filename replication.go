package peercache

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// This file has the write operations of a Cache. All except Clear go through
// Cache.write, which passes them to the engine of the cache.
//
// In an Available cache, this node coordinates the write: it sends the write to
// the key's primary, retries, and fails over to a replica. The primary assigns a
// version and replies when every live replica has stored the write. See package
// internal/engine/replication. In a Linearizable cache, the primary of the current
// epoch decides the write; see package internal/engine/linear.

// Set stores a value. When it returns nil, every live owner of the key has the
// value. v must not be modified until Set returns.
//
// Set fails if an option is invalid or v cannot be encoded. Its other errors are
// [ErrTooLarge], [ErrFull], [ErrConflict] (with [IfAbsent] or [IfVersion]), a
// [*PartialWriteError] if an owner did not confirm in time, [ErrUnavailable],
// [ErrClosed], and the error of ctx.
//
// After [ErrUnavailable], [ErrClosed] or the end of ctx, the write may have taken
// effect or may still do so. It never overwrites a write, Delete or Clear that the
// same Node starts after Set has returned. It may overwrite a later write of
// another process, unless this Set uses [IfVersion]. See docs/CONSISTENCY.md for the
// time limits.
func (c *Cache[V]) Set(ctx context.Context, key string, v V, opts ...SetOption) error {
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	w, err := c.newWrite(key, v, o)
	if err != nil {
		return err
	}
	c.write(ctx, w.AsBatch())
	o.report(w)
	return c.errorOf(key, w.Err)
}

// SetMany is Set for several keys, with one request to each owner. The options
// hold for every key, and [ReportVersion] is of no use. When some keys failed the error is a [*KeysError].
func (c *Cache[V]) SetMany(ctx context.Context, values map[string]V, opts ...SetOption) error {
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	failed := make(map[string]error)
	var writes []*replication.Write
	for key, v := range values {
		w, err := c.newWrite(key, v, o)
		if err != nil {
			failed[key] = err
			continue
		}
		writes = append(writes, w)
	}
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed[w.Key] = c.errorOf(w.Key, w.Err)
		}
	}
	return keysError(failed)
}

// Update changes a key's value atomically: f gets the value that the cluster
// holds, and whether it holds one, and returns the new one. f may run several
// times; what it returned last was written. An error of f ends Update with that
// error, and nothing is changed. It never loads. The expiry stays as it is unless
// WithTTL says otherwise; a new key gets [Options].TTL.
func (c *Cache[V]) Update(ctx context.Context, key string, f func(old V, ok bool) (V, error), opts ...SetOption) error {
	_, err := c.UpdateAndGet(ctx, key, f, opts...)
	return err
}

// UpdateAndGet is [Cache.Update], and returns the value that it wrote, also beside [ErrPartialWrite].
func (c *Cache[V]) UpdateAndGet(ctx context.Context, key string, f func(old V, ok bool) (V, error), opts ...SetOption) (none V, err error) {
	o, err := c.setOptions(opts)
	if err != nil {
		return none, err
	}
	for round := 0; ; round++ {
		old, ok, err := c.LookupEntry(ctx, key)
		if err != nil {
			return none, err
		}
		if o.cond && old.Version.stamp != o.base {
			return none, c.errorOf(key, ErrConflict)
		}
		v, err := guarded(c, "Update", func() (V, error) { return f(old.Value, ok) })
		if err != nil {
			return none, err
		}
		now := *o
		now.cond, now.base = true, old.Version.stamp
		w, err := c.newWrite(key, v, &now)
		if err != nil {
			return none, err
		}
		w.KeepTTL = ok && !o.hasTTL
		c.write(ctx, w.AsBatch())
		if w.Err == nil || errors.Is(w.Err, ErrPartialWrite) {
			o.report(w)
			return v, c.errorOf(key, w.Err)
		}
		if !errors.Is(w.Err, ErrConflict) || ctx.Err() != nil {
			return none, c.errorOf(key, w.Err)
		}
		replication.Backoff(ctx, round)
	}
}

// Delete removes keys. When it returns nil no owner that is living holds them,
// and no load that was under way brings them back. Errors are those of Set;
// for several keys a [*KeysError]. A key that has no value is no error.
func (c *Cache[V]) Delete(ctx context.Context, keys ...string) error {
	failed := make(map[string]error)
	writes := make([]*replication.Write, 0, len(keys))
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed[key] = err
			continue
		}
		writes = append(writes, replication.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone}))
	}
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed[w.Key] = c.errorOf(w.Key, w.Err)
		}
	}
	if len(keys) == 1 {
		return failed[keys[0]]
	}
	return keysError(failed)
}

// DeleteVersion removes a key if its version is v, as [Cache.LookupEntry] gave it; else the
// error is [ErrConflict].
func (c *Cache[V]) DeleteVersion(ctx context.Context, key string, v Version) error {
	if err := checkKey(key); err != nil {
		return err
	}
	w := replication.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone, Cond: true, Base: v.stamp})
	c.write(ctx, w.AsBatch())
	return c.errorOf(key, w.Err)
}

// Clear removes all keys of the cache in the whole cluster. A value that is
// written while Clear runs may or may not be removed. If Clear returns nil, it does
// not affect values that are written afterwards.
//
// Clear returns the same errors as [Cache.Set]. A Clear that has failed may have
// removed some or all keys, or may still do so; see docs/CONSISTENCY.md.
func (c *Cache[V]) Clear(ctx context.Context) error {
	err := c.refuseWrite(ctx)
	if err == nil {
		c.near.Clear()
		err = c.engine.Clear(ctx, c.ns)
		c.near.Clear()
	}
	if err != nil {
		return protocol.Errorf("cache %q: clear: %w", c.ns.Name, publicError(err))
	}
	return nil
}

// write runs writes, and drops the near copies of their keys, with what was read while they were under way.
func (c *Cache[V]) write(ctx context.Context, writes []*replication.Write) {
	if err := c.refuseWrite(ctx); err != nil {
		for _, w := range writes {
			w.Err = err
		}
		return
	}
	c.engine.Write(ctx, c.ns, writes)
	for _, w := range writes {
		c.near.Invalidate(w.Key)
	}
}

// refuseWrite returns why nothing can be written now; nil: it can.
func (c *Cache[V]) refuseWrite(ctx context.Context) error {
	if c.life.Err() != nil {
		return ErrClosed
	}
	return cmp.Or(ctx.Err(), c.n.membership.CheckWritable())
}

func (c *Cache[V]) setOptions(opts []SetOption) (*setOptions, error) {
	if len(opts) == 0 {
		return &c.usual, nil
	}
	o := new(c.usual)
	for _, opt := range opts {
		opt(o)
	}
	if o.ttl < 0 {
		return o, fmt.Errorf("peercache: WithTTL: %v is negative", o.ttl)
	}
	return o, nil
}

func (c *Cache[V]) newWrite(key string, v V, o *setOptions) (*replication.Write, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if o.keep && !o.cond {
		return nil, errors.New("peercache: KeepTTL without IfVersion")
	}
	value, borrowed, err := c.encode(v, o)
	if err == nil {
		err = c.n.memory.CheckWrite(value)
	}
	if err != nil {
		return nil, protocol.Errorf("cache %q: key %q: %w", c.ns.Name, codec.ClipKey(key), err)
	}
	w := replication.NewWrite(protocol.Write{
		Key: key, CodecID: codec.IDOf(c.codec, c.tag, v), Value: value,
		TTL: o.ttl, Idle: c.opts.IdleTTL, KeepTTL: o.keep, Cond: o.cond, Base: o.base,
	})
	w.Borrowed = borrowed
	return w, nil
}

// encode returns the bytes of a value. Those of a []byte that is merely set are borrowed until Set returns.
func (c *Cache[V]) encode(v V, o *setOptions) (value []byte, borrowed bool, err error) {
	if raw, ok := any(&v).(*[]byte); ok && c.tag == codec.BytesID && !c.linear && !o.cond {
		return *raw, true, nil
	}
	value, err = codec.Encode(c.codec, nil, v)
	return value, false, err
}
