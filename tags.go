package peercache

import (
	"context"
	"errors"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/model/protocol"
)

// WithTags adds tags to the written value, so that [Cache.DeleteTag] can remove
// it. A value can have up to 16 tags of up to 255 bytes each, including the tags
// from [Options].TagsFor. A write that exceeds a limit fails with [ErrTooLarge]
// and changes nothing. Linearizable caches do not support tags.
func WithTags(tags ...string) SetOption {
	tags = clone.Packed(tags)
	return SetOption{apply: func(o *setOptions) { o.tags = append(o.tags, tags...) }}
}

// KeepTags returns an option that adds the tags of e to a written value. Use it
// with [IfVersion] to modify a value without losing its tags, as [Cache.Update]
// does. The tags that [Options].TagsFor returns for e.Value are not kept,
// because TagsFor is called again for the new value. e must come from the cache
// that is written to.
func (e Entry[V]) KeepTags() SetOption {
	if e.tags == "" {
		return writeOption(func(*setOptions) {})
	}
	return writeOption(func(o *setOptions) { o.keptTags, o.keptFrom = e.tags, e.Value })
}

// DeleteTag removes all entries that have at least one of the given tags, in the
// whole cluster; see [WithTags] and [Options].TagsFor. It makes the same promise
// as [Cache.Delete]: if it returns nil, no live owner or near cache serves
// those entries, not even as fallbacks, and loads that were in flight cannot
// restore them. As with Delete, [Options].NearTTL is an exception. A value that
// is written while DeleteTag runs may or may not be removed. Entries without
// the tags are not affected. A cached [ErrNotFound] has only the tags that were
// passed to [Cache.GetOrLoad].
//
// The cost of DeleteTag does not depend on the number of entries. It takes two
// round trips to every member, however, so a member that does not respond delays
// it until the failure detector has removed that member.
//
// The memory of the entries is freed in the background. Members remember only the
// most recent deletions. If a member has missed a deletion that another member has
// since forgotten, it discards its older tagged entries of the cache, whatever
// their tags, and copies the valid entries from other replicas; see
// [Stats].TagOverflows. Unlike Delete, DeleteTag does not end an
// [Options].ErrorBackoff, because a failed load has no tags.
//
// DeleteTag returns the same errors as [Cache.Set], and an error for a
// [Linearizable] cache. If a tag is longer than 255 bytes, it returns
// [ErrTooLarge] and removes nothing. After another error it may have removed some
// or all of the entries, or may still do so.
func (c *Cache[V]) DeleteTag(ctx context.Context, tags ...string) error {
	if err := c.deleteTags(ctx, tags); err != nil {
		return protocol.Errorf("cache %q: delete tag: %w", c.ns.Name, publicError(err))
	}
	return nil
}

func (c *Cache[V]) deleteTags(ctx context.Context, names []string) (err error) {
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

var errLinearTags = errors.New("tags are not supported by Linearizable caches")

// keptTags returns the tags that a write keeps when it replaces the value old,
// which has the given tags. It leaves out the tags that Options.TagsFor derives
// from old. Those tags would otherwise accumulate until every update exceeded
// the tag limit.
func (c *Cache[V]) keptTags(key string, tags protocol.Tags, old V) (protocol.Tags, error) {
	if tags == "" {
		return "", nil
	}
	computed, err := c.tagsOf(key, old, "", nil)
	return tags.Without(computed), err
}

// tagsOf returns the tags for a value: the kept tags, the named tags, and the
// result of Options.TagsFor.
func (c *Cache[V]) tagsOf(key string, v V, kept protocol.Tags, names []string) (protocol.Tags, error) {
	if c.linear && len(names) > 0 {
		return "", errLinearTags
	}
	tags, err := kept.With(c.ns.Keyspace, names...)
	if err != nil || c.opts.TagsFor == nil {
		return tags, err
	}
	if names, err = callRecovering(c.ns.Name, "TagsFor", func() ([]string, error) {
		return c.opts.TagsFor(key, v), nil
	}); err != nil {
		return "", err
	}
	return tags.With(c.ns.Keyspace, names...)
}
