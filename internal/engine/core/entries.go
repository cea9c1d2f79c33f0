package core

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
	"github.com/peercache/peercache/internal/model/version"
)

// An Entry is a peercache.Entry whose Value is the scratch argument of the call, or nil
// if the entry has no value.
type Entry struct {
	Key     string
	Value   any
	Version version.Version
	Expires time.Time
	Tags    protocol.Tags
}

// LookupEntry implements Cache.LookupEntry.
func (h *Handle) LookupEntry(ctx context.Context, key string, scratch any) (Entry, bool, error) {
	c := h.impl.(*core)
	if err := checkKey(key); err != nil {
		return Entry{}, false, err
	}
	r := c.findEntry(ctx, key)
	return c.entryFromResult(key, &r, scratch)
}

// LookupEntries calls found for each key that has a value, and returns the errors of the
// keys that have failed.
func (h *Handle) LookupEntries(
	ctx context.Context, keys []string, scratch any, found func(Entry),
) (failed KeyErrors) {
	c := h.impl.(*core)
	keys = clone.Packed(keys)
	valid := keys[:0]
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			failed.add(key, err)
			continue
		}
		valid = append(valid, key)
	}
	start, results := c.findMany(ctx, valid, read.Options{})
	took := c.n.Local.Pauses.Since(start.at)
	for i, r := range results {
		c.endRead(ctx, start, took, valid[i], &r)
		if e, ok, err := c.entryFromResult(valid[i], &r, scratch); err != nil {
			failed.add(valid[i], err)
		} else if ok {
			found(e)
		}
	}
	return failed
}

// entryFromResult converts the result of a read to the return values of
// LookupEntry.
func (c *core) entryFromResult(key string, r *read.Result, scratch any) (Entry, bool, error) {
	if r.Err != nil || !r.Found {
		return Entry{}, false, c.wrapError(r.Err)
	}
	e, err := c.newEntry(strings.Clone(key), &r.Entry, scratch)
	if err == errOtherType {
		return e, false, nil
	}
	return e, err == nil, c.wrapError(err)
}

// newEntry decodes a stored entry and converts its expiry to wall clock time.
func (c *core) newEntry(key string, stored *protocol.Entry, scratch any) (Entry, error) {
	if err := c.decode(stored, scratch, mustCopy); err != nil {
		return Entry{}, err
	}
	return Entry{
		Key: key, Value: scratch, Version: stored.Version(), Expires: c.expiryOf(stored), Tags: stored.Tags(),
	}, nil
}

// maxExpiryShift is the largest expected difference between the time that was passed to
// WithExpiry and the time at which the entry expires. It covers the clock offset that
// members tolerate, and the latency of a write.
const maxExpiryShift = time.Second

// expiryOf returns the value of Entry.Expires for a stored entry. It returns the time
// that was passed to WithExpiry, unless that time differs from the computed expiry by
// more than maxExpiryShift, for example because a clock is wrong.
func (c *core) expiryOf(stored *protocol.Entry) time.Time {
	computed := c.wallTime(stored.FreshUntil())
	given, ok := stored.WallExpiry()
	if !ok {
		return computed
	}
	// If more than half of MaxTTL remains, the TTL may have been clamped to MaxTTL, so
	// the two times cannot be compared.
	clamped := given.After(computed) && stored.FreshUntil()-c.n.Local.Clock.Elapsed() > protocol.MaxTTL/2
	if clamped || given.Sub(computed).Abs() <= maxExpiryShift {
		return given
	}
	return computed
}

// wallTime converts an expiry time on the node's monotonic clock. 0 becomes the zero Time.
func (c *core) wallTime(expires time.Duration) time.Time {
	if expires == 0 {
		return time.Time{}
	}
	return c.n.Local.Clock.Now().Add(expires - c.n.Local.Clock.Elapsed())
}

// Count implements Cache.Len.
func (h *Handle) Count(ctx context.Context) (int, error) {
	c := h.impl.(*core)
	start, r := c.beginRead(ctx)
	if r.Err != nil {
		return 0, c.wrapError(r.Err)
	}
	count, err := c.engine.Count(ctx, c.ns)
	return count, c.wrapError(cmp.Or(err, c.confirmMiss(ctx, start)))
}

// Scan implements Cache.Scan.
func (h *Handle) Scan(ctx context.Context, cursor uint64, limit int) (keys []string, next uint64, err error) {
	c := h.impl.(*core)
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
func (c *core) scanPage(ctx context.Context, q protocol.Scan) ([]read.ScanItem, protocol.Cursor, error) {
	start, r := c.beginRead(ctx)
	if err := cmp.Or(r.Err, checkKey(q.Prefix)); err != nil {
		return nil, q.From, c.wrapError(err)
	}
	q.Cache = c.ns.Name
	q.Limit = min(max(q.Limit, 1), protocol.MaxScanKeys)
	found, next, err := c.engine.Scan(ctx, c.ns, q)
	for i, reads := 0, load.ReadsFrom(ctx); reads != nil && i < len(found); i++ {
		reads.Add(c.ns, &found[i].Entry)
	}
	return found, next, c.wrapError(cmp.Or(err, c.confirmMiss(ctx, start)))
}

// All runs the iterator of Cache.All. It may keep prefix.
func (h *Handle) All(ctx context.Context, prefix string, scratch any, yield func(Entry, error) bool) {
	c := h.impl.(*core)
	err := c.forEach(ctx, protocol.Scan{Prefix: prefix, Values: true}, func(f *read.ScanItem) bool {
		e, err := c.newEntry(f.Key, &f.Entry, scratch)
		e.Key = f.Key
		return err == errOtherType || yield(e, c.wrapError(err))
	})
	if err != nil {
		yield(Entry{}, err)
	}
}

// Keys implements Cache.Keys.
//
//go:noinline
func (h *Handle) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	c := h.impl.(*core)
	q := protocol.Scan{Prefix: strings.Clone(prefix)}
	return func(yield func(string, error) bool) {
		if err := c.forEach(ctx, q, func(f *read.ScanItem) bool { return yield(f.Key, nil) }); err != nil {
			yield("", err)
		}
	}
}

// forEach calls f for each key that q selects, until f returns false.
func (c *core) forEach(ctx context.Context, q protocol.Scan, f func(*read.ScanItem) bool) error {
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
		q.From = next
		if next == (protocol.Cursor{}) {
			return nil
		}
	}
}
