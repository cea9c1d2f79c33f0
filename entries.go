package peercache

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"time"

	"github.com/peercache/peercache/internal/engine/read"
	"github.com/peercache/peercache/internal/engine/replication"
	"github.com/peercache/peercache/internal/model/protocol"
)

// An Entry is a value with what the cluster knows of it.
type Entry[V any] struct {
	Value   V         // as Get returns it
	Version Version   // for IfVersion
	Expires time.Time // by this node's wall clock; zero: never; with [Options].IdleTTL, unless it is read
}

// LookupEntry returns what an owner of the key holds, with its version for
// [IfVersion], and whether it holds a value. It never loads and never answers
// from a near copy. Without a value the Entry is zero.
func (c *Cache[V]) LookupEntry(ctx context.Context, key string) (Entry[V], bool, error) {
	if err := checkKey(key); err != nil {
		return Entry[V]{}, false, err
	}
	r := c.findEntry(ctx, key)
	return c.entryOf(key, &r)
}

// LookupEntries is [Cache.LookupEntry] for several keys, with one request to each owner. Keys
// without a value are absent from the result. When some keys failed the error is a
// [*KeysError], and the result has the others.
func (c *Cache[V]) LookupEntries(ctx context.Context, keys []string) (map[string]Entry[V], error) {
	entries, failed := make(map[string]Entry[V], len(keys)), make(map[string]error)
	good := make([]string, 0, len(keys))
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed[key] = err
			continue
		}
		good = append(good, key)
	}
	for i, r := range c.findMany(ctx, good, false) {
		if e, ok, err := c.entryOf(good[i], &r); err != nil {
			failed[good[i]] = err
		} else if ok {
			entries[good[i]] = e
		}
	}
	for key := range failed {
		delete(entries, key) // a duplicate key may have both succeeded and failed
	}
	return entries, keysError(failed)
}

func (c *Cache[V]) entryOf(key string, r *read.Result) (Entry[V], bool, error) {
	if r.Err != nil || !r.Found {
		return Entry[V]{}, false, c.errorOf(key, r.Err)
	}
	e, err := c.newEntry(&r.Entry)
	return e, err == nil, err
}

func (c *Cache[V]) newEntry(held *protocol.Entry) (e Entry[V], err error) {
	if e.Value, err = c.decode(held); err != nil {
		return Entry[V]{}, err
	}
	e.Version = Version{held.Version()}
	if held.Expires != 0 {
		e.Expires = c.n.local.Clock.Now().Add(held.Expires - c.n.local.Clock.Elapsed())
	}
	return e, nil
}

// Touch keeps the value that a key has for ttl from now on, instead of what it had left. 0: it
// does not expire. The error is [ErrNotFound] when the key has no value, else as for
// [Cache.Set]. The value gets a new version.
func (c *Cache[V]) Touch(ctx context.Context, key string, ttl time.Duration) error {
	_, err := c.touch(ctx, key, ttl)
	return err
}

// GetAndTouch is [Cache.Touch], and returns the value. It never loads. Beside [ErrPartialWrite] the
// value is there as well.
func (c *Cache[V]) GetAndTouch(ctx context.Context, key string, ttl time.Duration) (v V, err error) {
	e, failed := c.touch(ctx, key, ttl)
	if failed == nil || errors.Is(failed, ErrPartialWrite) {
		v, err = c.decode(e)
	}
	return v, cmp.Or(err, failed)
}

func (c *Cache[V]) touch(ctx context.Context, key string, ttl time.Duration) (*protocol.Entry, error) {
	o, err := c.setOptions([]SetOption{WithTTL(ttl)})
	if err != nil {
		return nil, err
	}
	if err := checkKey(key); err != nil {
		return nil, err
	}
	for round := 0; ; round++ {
		r := c.findEntry(ctx, key)
		if r.Err == nil && !r.Found {
			r.Err = ErrNotFound
		}
		if r.Err != nil {
			return nil, c.errorOf(key, r.Err)
		}
		e := &r.Entry
		w := replication.NewWrite(protocol.Write{Key: key, CodecID: e.CodecID, Value: e.Value, TTL: o.ttl, Idle: c.opts.IdleTTL, Cond: true, Base: e.Version()})
		c.write(ctx, w.AsBatch())
		if !errors.Is(w.Err, ErrConflict) || ctx.Err() != nil {
			return e, c.errorOf(key, w.Err)
		}
		replication.Backoff(ctx, round)
	}
}

// Len returns the number of keys that have a value on at least one owner, in the
// whole cluster. Each member counts the keys that it holds, which takes about a
// second for 20 million entries. Once the cache evicts, owners hold different keys,
// and Len takes as long as listing them with [Cache.Keys].
func (c *Cache[V]) Len(ctx context.Context) (int, error) {
	if c.life.Err() != nil {
		return 0, ErrClosed
	}
	count, err := c.engine.Count(ctx, c.ns)
	return count, c.scanError(err)
}

func (c *Cache[V]) scanError(err error) error {
	if err == nil || errors.Is(err, ErrClosed) {
		return err
	}
	return protocol.Errorf("cache %q: %w", c.ns.Name, err)
}

// Scan returns some keys of the cache, about as many as most and not many more than 4,096, and the cursor to go on with. The
// first call has cursor 0; after the last next is 0. A call may return no keys and yet not be the
// last. A key that has a value all the while is returned once. Any member may be asked for any
// part: a cursor is a place in an order that all members share, and never grows old.
func (c *Cache[V]) Scan(ctx context.Context, cursor uint64, most int) (keys []string, next uint64, err error) {
	for from := (protocol.Cursor{Hash: cursor}); ; {
		page, after, err := c.page(ctx, from, most, false)
		if err != nil {
			return nil, 0, err
		}
		for i := range page {
			keys = append(keys, page[i].Key)
		}
		if after.Key == "" || len(page) == 0 || page[len(page)-1].Hash != after.Hash {
			return keys, after.Hash, nil
		}
		from = after // a cursor stands between two hashes, and some keys have the same
	}
}

// page returns some keys from a place on, and the place to go on from; zero: that was all.
func (c *Cache[V]) page(ctx context.Context, from protocol.Cursor, most int, values bool) ([]read.ScanItem, protocol.Cursor, error) {
	if c.life.Err() != nil {
		return nil, from, ErrClosed
	}
	found, next, err := c.engine.Scan(ctx, c.ns, from, max(most, 1), values)
	return found, next, c.scanError(err)
}

// All goes through the cache, in the whole cluster. It includes keys that only a replica still
// holds, which a Get on another member may not find. Each key that has a value all the while comes
// once, in no order that means anything. It ends early when ctx ends or an owner of some keys
// cannot be reached: [Cache.AllErr] tells. It holds some 100 KiB of values of each member at a time,
// or one that is larger. Going through a cache does not count as reading its values: not in
// the statistics, and not for [Options].IdleTTL.
func (c *Cache[V]) All(ctx context.Context) iter.Seq2[string, Entry[V]] {
	return c.AllErr(ctx, new(error))
}

// AllErr is [Cache.All] that sets err when it is over: nil, or why not all keys came. A value that
// cannot be decoded does not come, and the others do.
func (c *Cache[V]) AllErr(ctx context.Context, err *error) iter.Seq2[string, Entry[V]] {
	return func(yield func(string, Entry[V]) bool) {
		var odd error
		*err = c.each(ctx, true, func(f *read.ScanItem) bool {
			e, failed := c.newEntry(&f.Entry)
			if failed != nil {
				odd = cmp.Or(odd, failed)
				return true
			}
			return yield(f.Key, e)
		})
		*err = cmp.Or(*err, odd)
	}
}

// Keys is [Cache.All] without the values, which stay where they are.
func (c *Cache[V]) Keys(ctx context.Context) iter.Seq[string] { return c.KeysErr(ctx, new(error)) }

// KeysErr is [Cache.Keys] that sets err when it is over: nil, or why not all keys came.
func (c *Cache[V]) KeysErr(ctx context.Context, err *error) iter.Seq[string] {
	return func(yield func(string) bool) {
		*err = c.each(ctx, false, func(f *read.ScanItem) bool { return yield(f.Key) })
	}
}

// each calls f with the keys of the cache for as long as it wants more.
func (c *Cache[V]) each(ctx context.Context, values bool, f func(*read.ScanItem) bool) error {
	for from := (protocol.Cursor{}); ; {
		page, next, err := c.page(ctx, from, 1000, values)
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
