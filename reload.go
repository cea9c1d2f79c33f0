package peercache

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
)

// This file handles the entries that this process cannot use, usually because they come
// from another release of the program. internal/engine/load/reload.go describes how the
// releases share a cache.

// errOtherType is the result of decoding an entry that was loaded as a type with other
// fields. Callers never see it, because such an entry is a miss.
var errOtherType = errors.New("peercache: value was loaded as a type with other fields")

// reload replaces results whose entries could not be decoded. Their Err is the decoding
// error. A new result that has a value also has Decoded set. spent is how long the call
// has already waited for loads. The keys must be distinct, and reload may keep them.
func (c *Cache[V]) reload(
	ctx context.Context, keys []string, results []read.Result, spent time.Duration, how loading,
) []read.Result {
	q := read.Reload{Keys: keys, Spent: spent, OwnCall: read.OwnCall{Batch: how.batch}}
	for i := range results {
		r := &results[i]
		load.ReadsFrom(ctx).Add(c.ns, &r.Entry)
		q.Replaces = append(q.Replaces, load.Replaced{Order: r.Entry.Order, Tags: r.Entry.Tags()})
		q.LoadErrs = append(q.LoadErrs, r.FallbackErr())
		*r = read.Result{Err: r.Err}
		if r.Err == errOtherType || c.hasLoader {
			r.Err = nil
		}
	}
	switch {
	case how.own != nil:
		o, call, err := c.ownCall(how)
		q.OwnCall = call
		if err != nil {
			return slices.Repeat([]read.Result{{Err: err}}, len(keys))
		}
		results = c.n.reader.Reload(ctx, c.ns, c.reg, q,
			func(ctx context.Context, keys []string) []protocol.Loaded { return how.own(ctx, keys, o) })
	case how.load:
		results = c.n.reader.Reload(ctx, c.ns, c.reg, q, nil)
	}
	for i := range results {
		r := &results[i]
		if _, ok := r.Decoded.(V); r.Found && r.Origin != read.FromOwnLoader && !ok {
			r.Decoded, r.Err = c.decode(&r.Entry)
		}
		// No invalidation would reach a near copy of the result.
		r.Found, r.SkipNear = r.Found && r.Err == nil, true
	}
	return results
}
