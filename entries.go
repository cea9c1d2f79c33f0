package peercache

import (
	"cmp"
	"context"
	"iter"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/clone"
	"github.com/peercache/peercache/internal/engine/load"
	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/model/protocol"
)

// An Entry is a cached value together with its version and expiry time.
type Entry[V any] struct {
	// Key is the key of the entry.
	Key string
	// Value is the decoded value, as [Cache.Get] would return it.
	Value V
	// Version is the version of the value. Pass it to [IfVersion] for a
	// compare-and-swap.
	Version Version
	// Expires is the expiry time, or zero if the value does not expire. With
	// [Options].IdleTTL, a read can extend it.
	//
	// If Set, SetMany or Update wrote the value with [WithExpiry], Expires is exactly
	// the given time on all nodes. Otherwise Expires is computed from the remaining TTL
	// and this node's wall clock, and varies slightly between reads. The computed time
	// is also used if IdleTTL or SourceLag makes the value expire earlier, or if a wrong
	// clock or a slow write has moved the expiry by more than a second.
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
	start, results := c.findMany(ctx, valid, read.Options{})
	took := c.n.local.Pauses.Since(start.at)
	for i, r := range results {
		c.endRead(ctx, start, took, valid[i], &r)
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
		return Entry[V]{}, false, c.wrapError(r.Err)
	}
	e, err := c.newEntry(strings.Clone(key), &r.Entry)
	if err == errOtherType {
		return e, false, nil
	}
	return e, err == nil, c.wrapError(err)
}

// newEntry decodes a stored entry and converts its expiry to wall clock time.
func (c *Cache[V]) newEntry(key string, stored *protocol.Entry) (e Entry[V], err error) {
	if e.Value, err = c.decode(stored); err != nil {
		return Entry[V]{}, err
	}
	e.Key, e.Version, e.tags = key, Version{stored.Version()}, stored.Tags()
	e.Expires = c.expiryOf(stored)
	return e, nil
}

// maxExpiryShift is the largest expected difference between the time that was passed to
// WithExpiry and the time at which the entry expires. It covers the clock offset that
// members tolerate, and the latency of a write.
const maxExpiryShift = time.Second

// expiryOf returns the value of Entry.Expires for a stored entry. It returns the time
// that was passed to WithExpiry, unless that time differs from the computed expiry by
// more than maxExpiryShift, for example because a clock is wrong.
func (c *Cache[V]) expiryOf(stored *protocol.Entry) time.Time {
	computed := c.wallTime(stored.FreshUntil())
	given, ok := stored.WallExpiry()
	if !ok {
		return computed
	}
	// If more than half of MaxTTL remains, the TTL may have been clamped to MaxTTL, so
	// the two times cannot be compared.
	clamped := given.After(computed) && stored.FreshUntil()-c.n.local.Clock.Elapsed() > protocol.MaxTTL/2
	if clamped || given.Sub(computed).Abs() <= maxExpiryShift {
		return given
	}
	return computed
}

// wallTime converts an expiry time on the node's monotonic clock. 0 becomes the zero Time.
func (c *Cache[V]) wallTime(expires time.Duration) time.Time {
	if expires == 0 {
		return time.Time{}
	}
	return c.n.local.Clock.Now().Add(expires - c.n.local.Clock.Elapsed())
}

// Len returns the number of keys in the cache across the whole cluster. A key
// is counted if at least one owner has a value for it.
//
// Each member counts its own keys, which takes about a second for 20 million
// entries. After the cache has started evicting, owners store different keys,
// and Len takes as long as iterating with [Cache.Keys]. In a [Linearizable]
// cache, Len is one request to the Raft leader.
func (c *Cache[V]) Len(ctx context.Context) (int, error) {
	start, r := c.beginRead(ctx)
	if r.Err != nil {
		return 0, c.wrapError(r.Err)
	}
	count, err := c.engine.Count(ctx, c.ns)
	return count, c.wrapError(cmp.Or(err, c.confirmMiss(ctx, start)))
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
		page, after, err := c.scanPage(ctx, protocol.Scan{From: from, Limit: limit})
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

// scanPage returns the page of keys that q selects, and the cursor of the next
// page. The returned cursor is zero after the last page.
func (c *Cache[V]) scanPage(ctx context.Context, q protocol.Scan) ([]read.ScanItem, protocol.Cursor, error) {
	start, r := c.beginRead(ctx)
	if err := cmp.Or(r.Err, checkKey(q.Prefix)); err != nil {
		return nil, q.From, c.wrapError(err)
	}
	q.Cache, q.Limit = c.ns.Name, min(max(q.Limit, 1), protocol.MaxScanKeys)
	found, next, err := c.engine.Scan(ctx, c.ns, q)
	for i, reads := 0, load.ReadsFrom(ctx); reads != nil && i < len(found); i++ {
		reads.Add(c.ns, &found[i].Entry)
	}
	return found, next, c.wrapError(cmp.Or(err, c.confirmMiss(ctx, start)))
}

// All returns an iterator over the entries whose keys start with prefix, across the
// whole cluster and in unspecified order. A key that has a value during the whole
// iteration is yielded exactly once, unless it was loaded by a release in which V
// has different fields. This includes loaded values that only a replica still
// stores, which a Get on another member may not find. The owners filter the keys,
// but have to examine every key of the cache to do so.
//
// If ctx is done or no owner of some keys is reachable, the iterator yields the zero
// Entry with the error, and stops. If a value cannot be decoded, the iterator yields
// an error with an Entry in which only Key is set, and continues.
//
// The iterator buffers about 100 KiB of values per member, or a single larger
// value. Iterating does not count as a read in the statistics or for
// [Options].IdleTTL.
func (c *Cache[V]) All(ctx context.Context, prefix string) iter.Seq2[Entry[V], error] {
	q := protocol.Scan{Prefix: strings.Clone(prefix), Values: true}
	return func(yield func(Entry[V], error) bool) {
		err := c.forEach(ctx, q, func(f *read.ScanItem) bool {
			e, err := c.newEntry(f.Key, &f.Entry)
			e.Key = f.Key
			return err == errOtherType || yield(e, c.wrapError(err))
		})
		if err != nil {
			yield(Entry[V]{}, err)
		}
	}
}

// Keys is like [Cache.All], but yields only the keys and does not transfer the
// values.
func (c *Cache[V]) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	q := protocol.Scan{Prefix: strings.Clone(prefix)}
	return func(yield func(string, error) bool) {
		if err := c.forEach(ctx, q, func(f *read.ScanItem) bool { return yield(f.Key, nil) }); err != nil {
			yield("", err)
		}
	}
}

// forEach calls f for each key that q selects, until f returns false.
func (c *Cache[V]) forEach(ctx context.Context, q protocol.Scan, f func(*read.ScanItem) bool) error {
	for q.Limit = 1000; ; {
		page, next, err := c.scanPage(ctx, q)
		if err != nil {
			return err
		}
		for i := range page {
			if ctx.Err() != nil {
				return c.wrapError(ctx.Err())
			}
			if !f(&page[i]) {
				return nil
			}
		}
		if q.From = next; next == (protocol.Cursor{}) {
			return nil
		}
	}
}
