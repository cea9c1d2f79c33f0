package peercache

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"time"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// An Entry is a cached value together with its version and expiry time.
type Entry[V any] struct {
	// Value is the decoded value, as [Cache.Get] would return it.
	Value V
	// Version is the version of the value. Pass it to [IfVersion] for a
	// compare-and-swap.
	Version Version
	// Expires is the expiry time on this node's wall clock, or zero if the
	// value does not expire. With [Options].IdleTTL, a read can extend it.
	Expires time.Time

	tags protocol.Tags // see KeepTags
}

// LookupEntry returns the value of key with its version and expiry time, and
// reports whether the key was found. It always reads from an owner of the key,
// bypassing the near cache, and never loads a missing key. For such a key it
// returns the zero Entry.
func (c *Cache[V]) LookupEntry(ctx context.Context, key string) (Entry[V], bool, error) {
	if err := checkKey(key); err != nil {
		return Entry[V]{}, false, err
	}
	r := c.findEntry(ctx, key)
	return c.entryFromResult(key, &r)
}

// LookupEntries is like [Cache.LookupEntry] for several keys, and sends one
// request to each owner. Keys that have no value are omitted from the result.
// If some keys fail, LookupEntries returns the remaining entries together with
// a [*KeysError].
func (c *Cache[V]) LookupEntries(ctx context.Context, keys []string) (map[string]Entry[V], error) {
	entries, failed := make(map[string]Entry[V], len(keys)), make(map[string]error)
	keys = clone.Packed(keys)
	valid := keys[:0]
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed[key] = err
			continue
		}
		valid = append(valid, key)
	}
	for i, r := range c.findMany(ctx, valid, read.Options{}) {
		if e, ok, err := c.entryFromResult(valid[i], &r); err != nil {
			failed[valid[i]] = err
		} else if ok {
			entries[valid[i]] = e
		}
	}
	for key := range failed {
		delete(entries, key) // a duplicate key may have both succeeded and failed
	}
	return entries, keysError(failed)
}

// entryFromResult converts the result of a read to the return values of
// LookupEntry.
func (c *Cache[V]) entryFromResult(key string, r *read.Result) (Entry[V], bool, error) {
	if r.Err != nil || !r.Found {
		return Entry[V]{}, false, c.wrapError(key, r.Err)
	}
	e, err := c.newEntry(&r.Entry)
	return e, err == nil, err
}

// newEntry decodes a stored entry and converts its expiry to wall clock time.
func (c *Cache[V]) newEntry(stored *protocol.Entry) (e Entry[V], err error) {
	if e.Value, err = c.decode(stored); err != nil {
		return Entry[V]{}, err
	}
	e.Version, e.tags = Version{stored.Version()}, stored.Tags()
	if until := stored.FreshUntil(); until != 0 {
		e.Expires = c.n.local.Clock.Now().Add(until - c.n.local.Clock.Elapsed())
	}
	return e, nil
}

// Touch resets the expiry of key to ttl from now, and gives the value a new
// version. If ttl is 0, the value no longer expires. The value keeps its tags.
// It now counts as a written value instead of a loaded one, so
// [Options].RefreshAfter no longer applies to it. Touch does not extend a value
// beyond a limit set by [Options].SourceLag. It returns [ErrNotFound] if the key
// has no value. Otherwise it fails for the same reasons as [Cache.Set].
func (c *Cache[V]) Touch(ctx context.Context, key string, ttl time.Duration) error {
	_, err := c.touch(ctx, key, ttl)
	return err
}

// GetAndTouch is like [Cache.Touch], but also returns the value. It does not load
// a missing key. The value is valid if the error is nil or [ErrPartialWrite].
func (c *Cache[V]) GetAndTouch(ctx context.Context, key string, ttl time.Duration) (v V, err error) {
	e, touchErr := c.touch(ctx, key, ttl)
	if touchErr == nil || errors.Is(touchErr, ErrPartialWrite) {
		v, err = c.decode(e)
	}
	return v, cmp.Or(err, touchErr)
}

// touch reads the entry of key and writes it back with a new TTL, retrying if
// another write intervenes. It returns the entry that it read.
func (c *Cache[V]) touch(ctx context.Context, key string, ttl time.Duration) (*protocol.Entry, error) {
	o, err := c.setOptions([]SetOption{WithTTL(ttl)})
	if err != nil {
		return nil, err
	}
	if err := checkKey(key); err != nil {
		return nil, err
	}
	for attempt := 0; ; attempt++ {
		r := c.findEntry(ctx, key)
		if r.Err == nil && !r.Found {
			r.Err = ErrNotFound
		}
		if r.Err != nil {
			return nil, c.wrapError(key, r.Err)
		}
		e := &r.Entry
		w := replication.NewWrite(protocol.Write{
			Key: key, Flags: protocol.FlagTouched, CodecID: e.CodecID, Value: e.Value,
			TTL: o.ttl, Idle: c.opts.IdleTTL, StaleIfError: c.opts.StaleIfError, Tags: e.Tags(),
			Cond: true, Base: e.Version(),
		})
		c.write(ctx, w.AsBatch())
		if !errors.Is(w.Err, ErrConflict) || ctx.Err() != nil {
			return e, c.wrapError(key, w.Err)
		}
		replication.Backoff(ctx, attempt)
	}
}

// Len returns the number of keys in the cache across the whole cluster. A key
// is counted if at least one owner has a value for it.
//
// Each member counts its own keys, which takes about a second for 20 million
// entries. After the cache has started evicting, owners store different keys,
// and Len takes as long as iterating with [Cache.Keys].
func (c *Cache[V]) Len(ctx context.Context) (int, error) {
	if err := c.checkServing(); err != nil {
		return 0, c.scanError(err)
	}
	count, err := c.engine.Count(ctx, c.ns)
	return count, c.scanError(err)
}

// scanError adds the cache name to an error of a scan or count.
func (c *Cache[V]) scanError(err error) error {
	if err == nil || errors.Is(err, ErrClosed) {
		return err
	}
	return protocol.Errorf("cache %q: %w", c.ns.Name, err)
}

// Scan returns one page of the cache's keys and the cursor of the next page.
// Pass cursor 0 to start. The scan is complete when the returned cursor is 0;
// an empty page does not indicate the end. limit is the approximate page size,
// and is capped at about 4,096.
//
// A key that has a value during the whole scan is returned exactly once. A
// cursor is a position in a key order that is the same on all members, so a
// cursor never expires and is valid on any node.
func (c *Cache[V]) Scan(ctx context.Context, cursor uint64, limit int) (keys []string, next uint64, err error) {
	for from := (protocol.Cursor{Hash: cursor}); ; {
		page, after, err := c.scanPage(ctx, from, limit, false)
		if err != nil {
			return nil, 0, err
		}
		for i := range page {
			keys = append(keys, page[i].Key)
		}
		if after.Key == "" || len(page) == 0 || page[len(page)-1].Hash != after.Hash {
			return keys, after.Hash, nil
		}
		// A cursor holds only a hash, so keys with equal hashes must be
		// returned in the same page.
		from = after
	}
}

// scanPage returns the page of keys that starts at the given cursor, and the
// cursor of the next page. The returned cursor is zero after the last page.
func (c *Cache[V]) scanPage(
	ctx context.Context, from protocol.Cursor, limit int, values bool,
) ([]read.ScanItem, protocol.Cursor, error) {
	if err := c.checkServing(); err != nil {
		return nil, from, c.scanError(err)
	}
	found, next, err := c.engine.Scan(ctx, c.ns, from, max(limit, 1), values)
	for i, reads := 0, load.ReadsFrom(ctx); reads != nil && i < len(found); i++ {
		reads.Add(c.ns, &found[i].Entry)
	}
	return found, next, c.scanError(err)
}

// All returns an iterator over the entries of the cache across the whole
// cluster, in unspecified order. A key that has a value during the whole
// iteration is yielded exactly once. This includes keys that only a replica
// still stores, which a Get on another member may not find.
//
// The iteration stops early if ctx is done or an owner is unreachable. Use
// [Cache.AllErr] to detect this.
//
// The iterator buffers about 100 KiB of values per member, or a single larger
// value. Iterating does not count as a read in the statistics or for
// [Options].IdleTTL.
func (c *Cache[V]) All(ctx context.Context) iter.Seq2[string, Entry[V]] {
	return c.AllErr(ctx, new(error))
}

// AllErr is like [Cache.All], but sets *err when the iteration ends: to nil, or
// to the reason why entries are missing. A value that cannot be decoded is
// skipped and reported in *err, and the iteration continues.
func (c *Cache[V]) AllErr(ctx context.Context, err *error) iter.Seq2[string, Entry[V]] {
	return func(yield func(string, Entry[V]) bool) {
		var decodeErr error
		*err = c.forEach(ctx, true, func(f *read.ScanItem) bool {
			e, entryErr := c.newEntry(&f.Entry)
			if entryErr != nil {
				decodeErr = cmp.Or(decodeErr, entryErr)
				return true
			}
			return yield(f.Key, e)
		})
		*err = cmp.Or(*err, decodeErr)
	}
}

// Keys is like [Cache.All], but yields only the keys and does not transfer the
// values.
func (c *Cache[V]) Keys(ctx context.Context) iter.Seq[string] { return c.KeysErr(ctx, new(error)) }

// KeysErr is like [Cache.Keys], but sets *err when the iteration ends: to nil,
// or to the reason why keys are missing.
func (c *Cache[V]) KeysErr(ctx context.Context, err *error) iter.Seq[string] {
	return func(yield func(string) bool) {
		*err = c.forEach(ctx, false, func(f *read.ScanItem) bool { return yield(f.Key) })
	}
}

// forEach calls f for each key of the cache until f returns false. The items
// include the values only if values is true.
func (c *Cache[V]) forEach(ctx context.Context, values bool, f func(*read.ScanItem) bool) error {
	for from := (protocol.Cursor{}); ; {
		page, next, err := c.scanPage(ctx, from, 1000, values)
		if err != nil {
			return err
		}
		for i := range page {
			if ctx.Err() != nil {
				return c.scanError(ctx.Err())
			}
			if !f(&page[i]) {
				return nil
			}
		}
		if from = next; next == (protocol.Cursor{}) {
			return nil
		}
	}
}
