package peercache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/combine"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// This file has the core's side of writes, except for the read-modify-writes in
// core_update.go. All writes of keys go through core.send, which passes them to the
// engine of the cache.
//
// In an Available cache, this node coordinates the write: it sends the write to
// the key's primary, retries, and fails over to a replica. The primary assigns a
// version and replies when every live replica has stored the write. See package
// internal/engine/replication. In a Linearizable cache, a write is an entry of
// the Raft log; see package internal/engine/linear.

// set implements Cache.Set. It does not keep v.
func (h *handle) set(ctx context.Context, key string, v any, opts []SetOption) error {
	c := h.impl.(*core)
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	w, err := c.newWrite(key, v, o)
	if err != nil {
		return err
	}
	c.write(ctx, w.AsBatch())
	o.reportVersion(w)
	return c.wrapError(w.Err)
}

// setMany implements Cache.SetMany. forEach calls add for each of the count values.
// add does not keep v.
func (h *handle) setMany(
	ctx context.Context, count int, opts []SetOption, forEach func(add func(key string, v any)),
) error {
	c := h.impl.(*core)
	o, err := c.setOptions(opts)
	if err != nil {
		return err
	}
	failed := make(map[string]error)
	writes := make([]*replication.Write, 0, count)
	forEach(func(key string, v any) {
		w, err := c.newWrite(key, v, o)
		if err != nil {
			failed[key] = err
			return
		}
		writes = append(writes, w)
	})
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed[w.Key] = c.wrapError(w.Err)
		}
	}
	return keysError(failed)
}

// delete implements Cache.Delete.
func (h *handle) delete(ctx context.Context, keys []string) error {
	c := h.impl.(*core)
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
			failed[w.Key] = c.wrapError(w.Err)
		}
	}
	if len(keys) == 1 {
		return failed[keys[0]]
	}
	return keysError(failed)
}

// deleteVersion implements Cache.DeleteVersion.
func (h *handle) deleteVersion(ctx context.Context, key string, v Version) error {
	c := h.impl.(*core)
	if err := checkKey(key); err != nil {
		return err
	}
	w := replication.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone, Cond: true, Base: v.inner})
	c.write(ctx, w.AsBatch())
	return c.wrapError(w.Err)
}

// clear implements Cache.Clear.
func (h *handle) clear(ctx context.Context) error {
	c := h.impl.(*core)
	err := cmp.Or(c.checkWritable(ctx), c.n.queues.Abandoned.BeforeClear(ctx, c.ns.Name))
	if err == nil {
		c.near.Clear()
		err = c.acknowledge(ctx, c.engine.Clear(ctx, c.ns))
		c.near.Clear()
	}
	if err != nil {
		return protocol.Errorf("cache %q: clear: %w", c.ns.Name, publicError(err))
	}
	return nil
}

// deleteTag implements Cache.DeleteTag.
func (h *handle) deleteTag(ctx context.Context, tags []string) error {
	c := h.impl.(*core)
	if err := c.deleteTags(ctx, tags); err != nil {
		return protocol.Errorf("cache %q: delete tag: %w", c.ns.Name, publicError(err))
	}
	return nil
}

func (c *core) deleteTags(ctx context.Context, names []string) (err error) {
	if c.linear {
		return errLinearTags
	}
	tags := make([]protocol.Tag, len(names))
	for i, name := range names {
		if tags[i], err = protocol.TagOf(c.ns.Keyspace, name); err != nil {
			return err
		}
	}
	if err := c.checkWritable(ctx); err != nil {
		return err
	}
	return c.acknowledge(ctx, c.n.writer.DeleteTags(ctx, c.ns, tags))
}

// write executes the given writes and stores each result in the write's Err field.
func (c *core) write(ctx context.Context, writes []*replication.Write) {
	var err error
	for _, w := range writes {
		w.Key = strings.Clone(w.Key) // The engine may keep the key.
		if err == nil {
			err = c.n.queues.Abandoned.BeforeWrite(ctx, c.ns.Name, w.Key)
		}
	}
	if err != nil {
		replication.Fail(writes, err)
		return
	}
	c.send(ctx, writes)
}

// send passes writes to the engine. It then removes the keys from the near cache. This
// also removes any values that concurrent reads cached while the writes were in flight.
// A copy stays only if the primary has updated it with the result of a successful write.
func (c *core) send(ctx context.Context, writes []*replication.Write) {
	err := c.checkWritable(ctx)
	// A Delete proceeds in too small a cluster, so that this side stops serving the value.
	needsSize := func(w *replication.Write) bool { return w.Cond || w.Flags&protocol.FlagTombstone == 0 }
	if err == nil && !c.linear && slices.ContainsFunc(writes, needsSize) {
		err = c.n.membership.CheckSize()
	}
	if err != nil {
		replication.Fail(writes, err)
		return
	}
	if len(writes) == 1 && writes[0].Cond {
		writes[0].Turn = c.turnFor(ctx, writes[0].Key)
	}
	for _, w := range writes {
		if w.Cond && w.Base.IsZero() && !c.linear {
			w.Fingerprint = c.values.fingerprint
		}
	}
	c.engine.Write(ctx, c.ns, writes)
	for _, w := range writes {
		if w.Err == nil {
			c.near.InvalidateExcept(w.Key, w.Version().Time)
		} else {
			c.near.Invalidate(w.Key)
		}
		w.Err = c.acknowledge(ctx, w.Err)
	}
}

// acknowledge returns the result of a write for which the engine has returned err. The
// write may have succeeded only because its unreachable owners have left the view.
func (c *core) acknowledge(ctx context.Context, err error) error {
	switch {
	case c.linear:
	case combine.TookEffect(err):
		return cmp.Or(c.n.membership.Acknowledge(ctx), err)
	case errors.Is(err, ErrNotFound) || errors.Is(err, ErrConflict):
		return cmp.Or(c.n.membership.ConfirmSize(ctx), err)
	}
	return err
}

// checkWritable returns an error if the cache cannot serve, ctx is done, or the
// node does not accept writes yet. On a member that has just found its peers,
// it first waits for their lists of Linearizable caches. An Available cache
// could otherwise grant a lock that is held in the Linearizable cache.
func (c *core) checkWritable(ctx context.Context) error {
	waitErr := c.n.linear.AwaitCacheLists(ctx)
	return cmp.Or(c.checkServing(), waitErr, ctx.Err(), c.n.membership.CheckWritable())
}

// applyOptions applies opts to the cache's defaults. The caller must not modify
// the result.
func (c *core) applyOptions(opts []SetOption) *setOptions {
	if len(opts) == 0 {
		return &c.defaultSet
	}
	o := new(c.defaultSet)
	for _, opt := range opts {
		if opt.apply != nil {
			opt.apply(o)
		}
	}
	return o
}

// setOptions is like applyOptions, but also validates the options of a write.
func (c *core) setOptions(opts []SetOption) (*setOptions, error) {
	o := c.applyOptions(opts)
	if o.ttl < 0 {
		return o, fmt.Errorf("peercache: WithTTL: %v is negative", o.ttl)
	}
	return o, nil
}

// newWrite validates key, encodes v, and returns the write that stores it.
func (c *core) newWrite(key string, v any, o *setOptions) (*replication.Write, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if o.keepTTL && !o.cond {
		return nil, errors.New("peercache: KeepTTL requires IfVersion")
	}
	ttl := o.lifetime(c.n.local.Clock)
	if ttl < 0 {
		removal := protocol.Write{Key: key, Flags: protocol.FlagTombstone, Cond: o.cond, Base: o.base}
		return replication.NewWrite(removal), nil
	}
	value, codecID, borrowed, err := c.encode(v, o)
	if err == nil && c.linear {
		err = linear.CheckValue(value)
	}
	if err == nil {
		err = c.n.memory.CheckWrite(value)
	}
	tags := o.keptTags
	if err == nil && c.values.holds(o.keptFrom) {
		tags, err = c.keptTags(key, tags, o.keptFrom)
	}
	if err == nil {
		tags, err = c.tagsOf(key, v, tags, o.tags)
	}
	if err != nil {
		return nil, protocol.Errorf("cache %q: %w", c.ns.Name, err)
	}
	w := replication.NewWrite(protocol.Write{
		Key: key, CodecID: codecID, Value: value,
		TTL: ttl, Idle: c.opts.IdleTTL, StaleIfError: c.opts.StaleIfError, Tags: tags,
		KeepTTL: o.keepTTL, Cond: o.cond, Base: o.base,
	})
	if !o.hasTTL {
		w.TTL = shorten(w.TTL, c.opts.TTLJitter)
	} else if !o.expiry.IsZero() && !o.keepTTL {
		w.Expiry = c.n.local.Clock.Elapsed() + min(ttl, protocol.MaxTTL)
		w.Extensions = protocol.WallExpiryField(o.expiry)
	}
	w.Borrowed = borrowed
	return w, nil
}

// encode returns the encoding of v. For an unconditional write of a []byte to
// an Available cache, it returns the slice itself without copying, and borrowed is
// true. Such bytes belong to the caller of Set and are valid only until Set
// returns.
func (c *core) encode(v any, o *setOptions) (value []byte, codecID uint16, borrowed bool, err error) {
	raw, isBytes := v.(*[]byte)
	if isBytes && c.values.codecID == codec.BytesID && !c.linear && !o.cond {
		return *raw, codec.BytesID, true, nil
	}
	value, codecID, err = c.values.encode(v, codec.Limit{Bytes: c.n.memory.ValueLimit()})
	if errors.Is(err, codec.ErrLimit) {
		err = c.n.memory.ValueLimitError()
	}
	return value, codecID, false, err
}

var errLinearTags = errors.New("tags are not supported by Linearizable caches")

// keptTags returns the tags that a write keeps when it replaces the value old,
// which has the given tags. It leaves out the tags that Options.TagsFor derives
// from old. Those tags would otherwise accumulate until every update exceeded
// the tag limit.
func (c *core) keptTags(key string, tags protocol.Tags, old any) (protocol.Tags, error) {
	if tags == "" {
		return "", nil
	}
	computed, err := c.tagsOf(key, old, "", nil)
	return tags.Without(computed), err
}

// tagsOf returns the tags for a value: the kept tags, the named tags, and the
// result of Options.TagsFor.
func (c *core) tagsOf(key string, v any, kept protocol.Tags, names []string) (protocol.Tags, error) {
	if c.linear && len(names) > 0 {
		return "", errLinearTags
	}
	tags, err := kept.With(c.ns.Keyspace, names...)
	if err != nil || c.opts.TagsFor == nil {
		return tags, err
	}
	err = callRecovering(c.ns.Name, "TagsFor", func() error {
		names = c.opts.TagsFor(key, v)
		return nil
	})
	if err != nil {
		return "", err
	}
	return tags.With(c.ns.Keyspace, names...)
}
