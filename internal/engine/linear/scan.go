package linear

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file implements operations on all keys of a cache. Each shard is read
// from its primary.

// CursorOf returns the position of a key in scan order.
func CursorOf(n protocol.CacheKey) protocol.Cursor {
	return protocol.Cursor{Hash: ring.Hash(ring.Keyspace(n.Cache), n.Key), Key: n.Key}
}

// serveScan handles a scan, count or clear request for the shards in q. An empty
// cache name selects all caches.
func (l *Caches) serveScan(q *protocol.LinearScan) protocol.LinearScanResponse {
	a := protocol.LinearScanResponse{Epoch: l.redirect().Epoch}
	if q.ForClear {
		// Mark the cache as in use, which stops any restore in progress.
		l.Usage(q.Cache).inUse.Store(true)
	}
	if q.ForClear && q.Limit == 0 {
		a.Rejected = l.evictShards(q)
		return a
	}
	now := l.Clock.Elapsed()
	var found []*entry
	size := 0
	for shardID := range l.shards {
		if !q.Shards.Has(shardID) {
			continue
		}
		sh := &l.shards[shardID]
		sh.mu.Lock()
		if _, ok := l.canActAsPrimary(sh, shardID, q.Epoch); !ok {
			sh.mu.Unlock()
			a.Rejected = append(a.Rejected, shardID)
			continue
		}
		for n, e := range sh.entries {
			if e.pending() && e.decidedHere && (!q.ForClear || e.previous != nil) {
				e = e.previous // Use the previous entry until the new one is committed.
			}
			if e == nil || q.Cache != "" && n.Cache != q.Cache || CursorOf(n).Compare(q.From) < 0 {
				continue
			}
			// Clear must delete every entry that a member could serve,
			// including negative entries.
			if e.IsValue() && !e.expired(now) ||
				q.ForClear && (e.pending() || e.Flags&protocol.FlagTombstone == 0) {
				found = append(found, e)
				size += len(e.Key)
				if q.Values {
					size += len(e.Value)
				}
			}
		}
		if q.ForClear {
			for n := range sh.loadsByKey {
				if n.Cache == q.Cache {
					delete(sh.loadsByKey, n)
				}
			}
		}
		sh.mu.Unlock()
		if q.Limit > 0 && (len(found) >= q.Limit || size > pageBytes) && shardID < ring.Shards-1 {
			// Cursors are ordered by shard, so the next page starts at the next
			// shard.
			a.Next = protocol.Cursor{Hash: ring.FirstHash(shardID + 1)}
			break
		}
	}
	if a.Count = len(found); q.Limit == 0 {
		a.Used = l.Usage(q.Cache).inUse.Load()
		return a
	}
	slices.SortFunc(found, func(a, b *entry) int { return CursorOf(a.CacheKey).Compare(CursorOf(b.CacheKey)) })
	size = 0
	for _, e := range found {
		sent := e.toWire(now)
		if !q.Values {
			sent.Value = nil
		}
		size += len(sent.Value) + len(sent.Key)
		if len(a.Entries) == q.Limit || size > pageBytes && len(a.Entries) > 0 {
			a.Next = CursorOf(e.CacheKey)
			break
		}
		a.Entries = append(a.Entries, sent)
	}
	return a
}

// Scan returns the page of the cache's keys that starts at the given cursor. It
// also returns the cursor of the next page, or the zero Cursor after the last
// page. Each member contributes at most limit keys to a page.
func (l *Caches) Scan(
	ctx context.Context, cache string, from protocol.Cursor, limit int, values bool,
) (found []protocol.LinearEntry, next protocol.Cursor, err error) {
	return l.scan(ctx, protocol.LinearScan{Scan: protocol.Scan{
		Cache:  cache,
		From:   from,
		Limit:  min(limit, protocol.MaxScanKeys),
		Values: values,
	}})
}

func (l *Caches) scan(
	ctx context.Context, q protocol.LinearScan,
) (found []protocol.LinearEntry, next protocol.Cursor, err error) {
	var mu sync.Mutex
	err = l.scanAllShards(ctx, q, func(a *protocol.LinearScanResponse) {
		mu.Lock()
		defer mu.Unlock()
		found = append(found, a.Entries...)
		if a.Next != (protocol.Cursor{}) && (next == protocol.Cursor{} || a.Next.Compare(next) < 0) {
			next = a.Next
		}
	})
	if err != nil {
		return nil, protocol.Cursor{}, err
	}
	slices.SortFunc(found, func(a, b protocol.LinearEntry) int {
		return CursorOf(a.CacheKey).Compare(CursorOf(b.CacheKey))
	})
	if next != (protocol.Cursor{}) {
		found = slices.DeleteFunc(found, func(e protocol.LinearEntry) bool {
			return CursorOf(e.CacheKey).Compare(next) >= 0
		})
	}
	return found, next, nil
}

// Count returns the number of keys in the cache that have a value.
func (l *Caches) Count(ctx context.Context, cache string) (count int, err error) {
	var mu sync.Mutex
	q := protocol.LinearScan{Scan: protocol.Scan{Cache: cache}}
	err = l.scanAllShards(ctx, q, func(a *protocol.LinearScanResponse) {
		mu.Lock()
		defer mu.Unlock()
		count += a.Count
	})
	return count, err
}

// scanAllShards sends q to the primary of every shard, starting with the shard
// of the cursor q.From, and retries until all these shards are covered. It
// passes each response to the callback, possibly concurrently.
func (l *Caches) scanAllShards(
	ctx context.Context, q protocol.LinearScan, handle func(*protocol.LinearScanResponse),
) error {
	var remaining []int
	for shardID := ring.ShardOfHash(q.From.Hash); shardID < ring.Shards; shardID++ {
		remaining = append(remaining, shardID)
	}
	for start := l.Clock.Elapsed(); len(remaining) > 0; {
		changed := l.Group.Changed()
		if err := l.checkRetry(ctx, start); err == errTimeout {
			return fmt.Errorf("%w (%d shards remaining)", err, len(remaining))
		} else if err != nil {
			return err
		}
		before := len(remaining)
		remaining = l.scanShards(ctx, q, remaining, handle)
		if len(remaining) == before {
			waitBackoff(ctx, changed, minBackoff)
		} else {
			start = l.Clock.Elapsed()
		}
	}
	return nil
}

// scanShards sends q to the primaries of the given shards. It returns the
// shards for which the request failed or was rejected.
func (l *Caches) scanShards(
	ctx context.Context, q protocol.LinearScan, shards []int, handle func(*protocol.LinearScanResponse),
) (remaining []int) {
	p := l.placement.Load()
	if p == nil {
		return shards
	}
	q.Epoch = p.epochNumber()
	parts := make(map[uint64]*protocol.ShardSet)
	members := make(map[uint64]ring.Member)
	for _, shardID := range shards {
		m, ok := p.primary(shardID)
		if !ok {
			remaining = append(remaining, shardID)
			continue
		}
		if parts[m.Incarnation] == nil {
			parts[m.Incarnation], members[m.Incarnation] = new(protocol.ShardSet), m
		}
		parts[m.Incarnation].Add(shardID)
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for id, part := range parts {
		wg.Go(func() {
			req := q
			req.Shards = *part
			a, err := l.scanAt(ctx, members[id], &req)
			if err == nil {
				handle(&a)
			}
			mu.Lock()
			defer mu.Unlock()
			for shardID := range ring.Shards {
				if part.Has(shardID) && (err != nil || slices.Contains(a.Rejected, shardID)) {
					remaining = append(remaining, shardID)
				}
			}
		})
	}
	wg.Wait()
	return remaining
}

func (l *Caches) scanAt(
	ctx context.Context, m ring.Member, q *protocol.LinearScan,
) (a protocol.LinearScanResponse, err error) {
	if m.Incarnation == l.Incarnation {
		return l.serveScan(q), nil
	}
	reply, err := l.call(ctx, m, protocol.OpLinearScan, q.Append(nil))
	if err != nil {
		return a, err
	}
	return protocol.ReadLinearScanResponse(reply.Body)
}
