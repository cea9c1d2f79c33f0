package peercache

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/coherence"
	"github.com/peercache/peercache/internal/engine/repair"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// This file adapts the typed loaders in Options to package internal/engine/load,
// which works with encoded values.
//
// A loader gets separate copies of its keys. A cached value that contains its key
// would otherwise keep all keys of a GetMany in memory.

// load calls the user's loader for one key and encodes the result.
func (c *Cache[V]) load(ctx context.Context, key string) protocol.Loaded {
	if c.opts.Load == nil {
		return c.loadMany(ctx, []string{key})[key]
	}
	v, err := c.opts.Load(ctx, strings.Clone(key))
	return c.loadResult(key, v, err, &c.defaultSet)
}

// loadMany calls Options.LoadMany and encodes the results. The returned map has
// an element for every key.
func (c *Cache[V]) loadMany(ctx context.Context, keys []string) map[string]protocol.Loaded {
	values, err := c.opts.LoadMany(ctx, clone.Strings(keys))
	outcomes := make(map[string]protocol.Loaded, len(keys))
	for _, key := range keys {
		outcomes[key] = c.batchResult(key, values, err, &c.defaultSet)
	}
	return outcomes
}

// batchResult is like loadResult for one key of a batch.
func (c *Cache[V]) batchResult(key string, values map[string]V, err error, o *setOptions) protocol.Loaded {
	switch v, ok := values[key]; {
	case ok:
		return c.loadResult(key, v, nil, o)
	case err != nil:
		// Even ErrNotFound is a failure, because it does not say which key is absent.
		return c.loaderFailure(err)
	default:
		return c.loadResult(key, v, ErrNotFound, o)
	}
}

// loadResult converts a loader's return values to the form that is stored and
// sent to peers.
func (c *Cache[V]) loadResult(key string, v V, err error, o *setOptions) protocol.Loaded {
	switch {
	case errors.Is(err, ErrNotFound):
		l := protocol.Loaded{Absent: true, TTL: shorten(c.opts.NegativeTTL, c.opts.TTLJitter)}
		l.SourceLag, l.StaleIfError = c.opts.SourceLag, c.opts.StaleIfError
		l.Tags, _ = l.Tags.With(c.ns.Keyspace, o.tags...) // The call has checked the tags.
		return l
	case err != nil:
		return c.loaderFailure(err)
	}
	l := c.loadedLifetime(key, v, o)
	l.Decoded = v
	if o.ownLoad && l.TTL < 0 {
		l.Withheld = true // The value may be meant for this caller only.
		return l
	}
	l.Value, err = codec.Encode(c.codec, nil, v)
	if err == nil {
		l.Tags, err = c.tagsOf(key, v, "", o.tags)
	}
	if err != nil {
		c.n.loader.RecordEncodeError(c.ns, err)
		l = c.loadFailure(err)
		l.Withheld, l.Decoded = true, v
		return l
	}
	l.CodecID, l.Fingerprint = codec.IDOf(c.codec, c.codecID, v), c.fingerprint
	return l
}

// loadedLifetime returns a load result that has only the lifetime fields set.
func (c *Cache[V]) loadedLifetime(key string, v V, o *setOptions) protocol.Loaded {
	l := protocol.Loaded{
		TTL:        c.opts.TTL,
		Idle:       c.opts.IdleTTL,
		LoadPolicy: protocol.LoadPolicy{StaleIfError: c.opts.StaleIfError, SourceLag: c.opts.SourceLag},
	}
	if c.opts.TTLFor != nil {
		l.TTL = cmp.Or(c.opts.TTLFor(key, v), l.TTL)
	}
	// An option of the call cannot make a private value cacheable. A refresh would replace
	// the lifetime and the tags that the call has chosen.
	if o.hasTTL && l.TTL >= 0 {
		l.TTL = o.lifetime(c.n.local.Clock)
		if l.TTL > 0 && !o.expiry.IsZero() {
			l.Expiry = c.n.local.Clock.Elapsed() + min(l.TTL, protocol.MaxTTL)
		}
		return l
	}
	l.TTL, l.RefreshAfter = c.jitterTimes(l.TTL)
	if len(o.tags) > 0 {
		l.RefreshAfter = 0
	}
	return l
}

// refreshJitter is the largest fraction by which a value's RefreshAfter is
// shortened, so that keys that were loaded together drift apart.
const refreshJitter = 0.1

// jitterTimes returns the TTL and the time until the refresh for a loaded value
// whose nominal TTL is given. refreshAfter is 0 if the value is not refreshed.
func (c *Cache[V]) jitterTimes(nominal time.Duration) (ttl, refreshAfter time.Duration) {
	ttl, refreshAfter = shorten(nominal, c.opts.TTLJitter), shorten(c.opts.RefreshAfter, refreshJitter)
	switch lead := nominal - c.opts.RefreshAfter; {
	case nominal == 0 || refreshAfter == 0:
		return ttl, refreshAfter
	case lead <= 0: // TTLFor has returned a short TTL.
		return ttl, 0
	default: // Leave time for the refresh before a shortened TTL ends.
		return ttl, min(refreshAfter, ttl-min(lead, ttl/2))
	}
}

// shorten reduces a positive duration by a random fraction of up to maxShare.
// The result is positive. Any other duration is returned unchanged.
func shorten(d time.Duration, maxShare float64) time.Duration {
	if d <= 0 || maxShare == 0 {
		return d
	}
	return max(d-time.Duration(float64(min(d, protocol.MaxTTL))*maxShare*rand.Float64()), 1)
}

// loaderFailure is like loadFailure, but also recognizes Options.Errors.
func (c *Cache[V]) loaderFailure(err error) protocol.Loaded {
	for i, s := range c.opts.Errors {
		if errors.Is(err, s) && !errors.Is(s, ErrNotFound) {
			return protocol.Loaded{Err: &protocol.SentinelError{
				Index: i, Name: s.Error(), Text: err.Error(), Local: protocol.AsLocalError(err),
			}}
		}
	}
	return c.loadFailure(err)
}

// loadFailure returns the result of a load whose loader, Codec or TagsFor failed
// with err.
func (c *Cache[V]) loadFailure(err error) protocol.Loaded {
	if p := new(task.PanicError); errors.As(err, &p) && !errors.Is(err, ErrLoad) {
		// Log a panic of the Codec or TagsFor. A panic wrapped in ErrLoad came from a
		// nested load and has already been logged.
		c.n.loader.LogPanic(c.ns, p)
	}
	return protocol.Loaded{Err: protocol.NormalizeLoadError(err)}
}

// loaderCluster implements load.Cluster, through which package load contacts
// the other owners of a key.
type loaderCluster struct {
	*repair.Shards
	*replication.Replicator
	*replication.Writer
	*coherence.Leases
}
