package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/engine/combine"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/state/store"
)

// All writes of keys, including the read-modify-writes in update.go, go through
// core.send, which passes them to the engine of the cache.
//
// In an Available cache, this node coordinates the write: it sends the write to
// the key's primary, retries, and fails over to a replica. The primary assigns a
// version and replies when every live replica has stored the write. See package
// internal/engine/replication. In a Linearizable cache, a write is an entry of
// the Raft log; see package internal/engine/linear.

// Set implements Cache.Set. It does not keep v.
func (h *Handle) Set(ctx context.Context, key string, v any, opts ApplyOptions) error {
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

// SetMany implements Cache.SetMany. forEach calls add for each of the count values.
// add does not keep v. An error means that opts is invalid, and that nothing was written.
func (h *Handle) SetMany(
	ctx context.Context, count int, opts ApplyOptions, forEach func(add func(key string, v any)),
) (KeyErrors, error) {
	c := h.impl.(*core)
	o, err := c.setOptions(opts)
	if err != nil {
		return nil, err
	}
	var failed KeyErrors
	writes := make([]*replication.Write, 0, count)
	forEach(func(key string, v any) {
		w, err := c.newWrite(key, v, o)
		if err != nil {
			failed.add(key, err)
			return
		}
		writes = append(writes, w)
	})
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed.add(w.Key, c.wrapError(w.Err))
		}
	}
	return failed, nil
}

// Delete implements Cache.Delete.
func (h *Handle) Delete(ctx context.Context, keys []string) (failed KeyErrors) {
	c := h.impl.(*core)
	writes := make([]*replication.Write, 0, len(keys))
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed.add(key, err)
			continue
		}
		writes = append(writes, replication.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone}))
	}
	c.write(ctx, writes)
	for _, w := range writes {
		if w.Err != nil {
			failed.add(w.Key, c.wrapError(w.Err))
		}
	}
	return failed
}

// DeleteVersion implements Cache.DeleteVersion.
func (h *Handle) DeleteVersion(ctx context.Context, key string, v version.Version) error {
	c := h.impl.(*core)
	if err := checkKey(key); err != nil {
		return err
	}
	w := replication.NewWrite(protocol.Write{Key: key, Flags: protocol.FlagTombstone, Cond: true, Base: v})
	c.write(ctx, w.AsBatch())
	return c.wrapError(w.Err)
}

// Clear implements Cache.Clear.
func (h *Handle) Clear(ctx context.Context) error {
	c := h.impl.(*core)
	start := c.n.Local.Pauses.Instant()
	err := cmp.Or(c.checkWritable(ctx), c.n.Queues.Fence.BeforeClear(ctx, c.ns.Name))
	if err == nil {
		c.near.Clear()
		err = c.acknowledge(ctx, c.engine.Clear(ctx, c.ns))
		c.near.Clear()
	}
	c.recordRequest(start, outcomeOf(ctx, err, store.ClearOK, store.ClearCanceled, store.ClearError))
	if err != nil {
		return protocol.Errorf("cache %q: clear: %w", c.ns.Name, c.n.PublicError(err))
	}
	return nil
}

// DeleteTag implements Cache.DeleteTag.
func (h *Handle) DeleteTag(ctx context.Context, tags []string) error {
	c := h.impl.(*core)
	start := c.n.Local.Pauses.Instant()
	err := c.deleteTags(ctx, tags)
	c.recordRequest(start, outcomeOf(ctx, err, store.DeleteTagOK, store.DeleteTagCanceled, store.DeleteTagError))
	if err != nil {
		return protocol.Errorf("cache %q: delete tag: %w", c.ns.Name, c.n.PublicError(err))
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
	return c.acknowledge(ctx, c.n.Writer.DeleteTags(ctx, c.ns, tags))
}

// write executes the given writes and stores each result in the write's Err field.
func (c *core) write(ctx context.Context, writes []*replication.Write) {
	defer c.recordWrites(ctx, c.n.Local.Pauses.Instant(), writes)
	var err error
	for _, w := range writes {
		w.Key = strings.Clone(w.Key) // The engine may keep the key.
		if err == nil {
			err = c.n.Queues.Fence.BeforeWrite(ctx, c.ns.Name, w.Key)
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
		err = c.n.Membership.CheckSize()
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

// recordWrites records the results and the latency of finished writes in the statistics.
func (c *core) recordWrites(ctx context.Context, start clock.Instant, writes []*replication.Write) {
	took := c.n.Local.Pauses.Since(start)
	for _, w := range writes {
		c.ns.Timings.Load().RecordRequest(writeOutcome(ctx, w), took, int64(1+w.Shared))
	}
}

// recordRequest records a finished DeleteTag or Clear in the statistics.
func (c *core) recordRequest(start clock.Instant, o store.Outcome) {
	c.ns.Timings.Load().RecordRequest(o, c.n.Local.Pauses.Since(start), 1)
}

// writeOutcome classifies a finished write for the statistics.
func writeOutcome(ctx context.Context, w *replication.Write) store.Outcome {
	isDelete := w.Flags&protocol.FlagTombstone != 0
	isConflict := errors.Is(w.Err, protocol.ErrConflict) || errors.Is(w.Err, protocol.ErrNotFound)
	switch {
	case isDelete && isConflict:
		return store.DeleteConflict
	case isDelete:
		return outcomeOf(ctx, w.Err, store.DeleteOK, store.DeleteCanceled, store.DeleteError)
	case isConflict:
		return store.SetConflict
	}
	return outcomeOf(ctx, w.Err, store.SetOK, store.SetCanceled, store.SetError)
}

// outcomeOf chooses the outcome of a request that has ended with err. ctx is the caller's context.
func outcomeOf(ctx context.Context, err error, ok, canceled, failed store.Outcome) store.Outcome {
	switch {
	case err == nil:
		return ok
	case ctx.Err() == context.Canceled:
		return canceled
	}
	return failed
}

// acknowledge returns the result of a write for which the engine has returned err. The
// write may have succeeded only because its unreachable owners have left the view.
func (c *core) acknowledge(ctx context.Context, err error) error {
	switch {
	case c.linear:
	case combine.TookEffect(err):
		return cmp.Or(c.n.Membership.Acknowledge(ctx), err)
	case errors.Is(err, protocol.ErrNotFound) || errors.Is(err, protocol.ErrConflict):
		return cmp.Or(c.n.Membership.ConfirmSize(ctx), err)
	}
	return err
}

// checkWritable returns an error if the cache cannot serve, ctx is done, or the
// node does not accept writes yet. On a member that has just found its peers,
// it first waits for their lists of Linearizable caches. An Available cache
// could otherwise grant a lock that is held in the Linearizable cache.
func (c *core) checkWritable(ctx context.Context) error {
	waitErr := c.n.Linear.AwaitCacheLists(ctx)
	return cmp.Or(c.checkServing(), waitErr, ctx.Err(), c.n.Membership.CheckWritable())
}

// newWrite validates key, encodes v, and returns the write that stores it.
func (c *core) newWrite(key string, v any, o *SetOptions) (*replication.Write, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	if o.KeepTTL && !o.Cond {
		return nil, errors.New("peercache: KeepTTL requires IfVersion")
	}
	ttl := o.lifetime(c.n.Local.Clock)
	if ttl < 0 {
		removal := protocol.Write{Key: key, Flags: protocol.FlagTombstone, Cond: o.Cond, Base: o.Base}
		return replication.NewWrite(removal), nil
	}
	value, codecID, borrowed, err := c.encode(v, o)
	if err == nil && c.linear {
		err = linear.CheckValue(value)
	}
	if err == nil {
		err = c.n.Memory.CheckWrite(value)
	}
	tags := o.KeptTags
	if err == nil && c.values.holds(o.KeptFrom) {
		tags, err = c.keptTags(key, tags, o.KeptFrom)
	}
	if err == nil {
		tags, err = c.tagsOf(key, v, tags, o.Tags)
	}
	if err != nil {
		return nil, protocol.Errorf("cache %q: %w", c.ns.Name, err)
	}
	w := replication.NewWrite(protocol.Write{
		Key: key, CodecID: codecID, Value: value,
		TTL: ttl, Idle: c.opts.IdleTTL, StaleIfError: c.opts.StaleIfError, Tags: tags,
		KeepTTL: o.KeepTTL, Cond: o.Cond, Base: o.Base,
	})
	if !o.HasTTL {
		w.TTL = shorten(w.TTL, c.opts.TTLJitter)
	} else if !o.Expiry.IsZero() && !o.KeepTTL {
		w.Expiry = c.n.Local.Clock.Elapsed() + min(ttl, protocol.MaxTTL)
		w.Extensions = protocol.WallExpiryField(o.Expiry)
	}
	w.Borrowed = borrowed
	return w, nil
}

// encode returns the encoding of v. For an unconditional write of a []byte to
// an Available cache, it returns the slice itself without copying, and borrowed is
// true. Such bytes belong to the caller of Set and are valid only until Set
// returns.
func (c *core) encode(v any, o *SetOptions) (value []byte, codecID uint16, borrowed bool, err error) {
	raw, isBytes := v.(*[]byte)
	if isBytes && c.values.codecID == codec.BytesID && !c.linear && !o.Cond {
		return *raw, codec.BytesID, true, nil
	}
	value, codecID, err = c.values.encode(v, codec.Limit{Bytes: c.n.Memory.ValueLimit()})
	if errors.Is(err, codec.ErrLimit) {
		err = c.n.Memory.ValueLimitError()
	}
	return value, codecID, false, err
}

var errLinearTags = errors.New("tags are not supported by Linearizable caches")

// keptTags returns the tags that a write keeps when it replaces the value old,
// which has the given tags. It leaves out the tags that Options.TagsFor derives
// from old. Those tags would otherwise accumulate until every update exceeded
// the tag limit. AnyTag is always kept, because it may stand for tags from WithTags.
func (c *core) keptTags(key string, tags protocol.Tags, old any) (protocol.Tags, error) {
	if tags == "" || tags.Has(protocol.AnyTag(c.ns.Keyspace)) {
		return tags, nil
	}
	computed, err := c.tagsOf(key, old, "", nil)
	return tags.Without(computed), err
}

// tagsOf returns the tags for the value v: the kept tags, the named tags, and the
// result of Options.TagsFor.
func (c *core) tagsOf(key string, v any, kept protocol.Tags, names []string) (protocol.Tags, error) {
	if c.linear && len(names) > 0 {
		return "", errLinearTags
	}
	if c.opts.TagsFor == nil {
		return kept.With(c.ns.Keyspace, names...)
	}
	var all []string
	err := CallRecovering(c.ns.Name, "TagsFor", func() error {
		all = slices.Clip(c.opts.TagsFor(key, v))
		return nil
	})
	if err != nil {
		return "", err
	}
	return kept.With(c.ns.Keyspace, append(all, names...)...)
}
