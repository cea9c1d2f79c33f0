package peercache

import (
	"context"
	"iter"
	"strings"
	"time"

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
	scratch := c.borrow()
	untyped, ok, err := c.core.lookupEntry(ctx, key, scratch)
	e := typedEntry[V](untyped)
	c.release(scratch)
	return e, ok, err
}

// LookupEntries is like [Cache.LookupEntry] for several keys, and sends one
// request to each owner. Keys that have no value are omitted from the result.
// If some keys fail, LookupEntries returns the remaining entries together with
// a [*KeysError].
func (c *Cache[V]) LookupEntries(ctx context.Context, keys []string) (map[string]Entry[V], error) {
	entries := make(map[string]Entry[V], len(keys))
	scratch := c.borrow()
	failed := c.core.lookupEntries(ctx, keys, scratch, func(e Entry[any]) { entries[e.Key] = typedEntry[V](e) })
	c.release(scratch)
	for key := range failed {
		delete(entries, key) // a duplicate key may have both succeeded and failed
	}
	return entries, keysError(failed)
}

// Len returns the number of keys in the cache across the whole cluster. A key
// is counted if at least one owner has a value for it.
//
// Each member counts its own keys, which takes about a second for 20 million
// entries. After the cache has started evicting, owners store different keys,
// and Len takes as long as iterating with [Cache.Keys]. In a [Linearizable]
// cache, Len is one request to the Raft leader.
func (c *Cache[V]) Len(ctx context.Context) (int, error) { return c.core.count(ctx) }

// Scan returns one page of the cache's keys and the cursor of the next page.
// Pass cursor 0 to start. The scan is complete when the returned cursor is 0;
// an empty page does not indicate the end. limit is the approximate page size,
// and is capped at about 4,096.
//
// A key that has a value during the whole scan is returned exactly once. A
// cursor is a position in a key order that is the same on all members, so a
// cursor never expires and is valid on any node.
func (c *Cache[V]) Scan(ctx context.Context, cursor uint64, limit int) (keys []string, next uint64, err error) {
	return c.core.scan(ctx, cursor, limit)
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
	prefix = strings.Clone(prefix)
	return func(yield func(Entry[V], error) bool) {
		scratch := c.borrow()
		c.core.all(ctx, prefix, scratch, func(e Entry[any], err error) bool { return yield(typedEntry[V](e), err) })
		c.release(scratch)
	}
}

// Keys is like [Cache.All], but yields only the keys and does not transfer the
// values.
func (c *Cache[V]) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	return c.core.keys(ctx, prefix)
}
