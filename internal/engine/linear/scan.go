package linear

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file implements operations on all keys of a cache. Each shard is read
// from its primary, unless the primary has evicted entries of the shard. Replicas
// may still serve the evicted entries, so a second round of requests reads such a
// shard from all of its owners and merges their keys.

// CursorOf returns the position of a key in scan order.
func CursorOf(n protocol.CacheKey) protocol.Cursor {
	return protocol.Cursor{Hash: ring.Hash(ring.Keyspace(n.Cache), n.Key), Key: n.Key}
}

// serveScan handles a scan, count or clear request for the shards in q. An empty
// cache name selects all caches.
func (l *Caches) serveScan(ctx context.Context, q *protocol.LinearScan) protocol.LinearScanResponse {
	a := protocol.LinearScanResponse{Epoch: l.redirect().Epoch}
	if q.ClearID != 0 && q.ForClear {
		l.Usage(q.Cache).clears.setDeadline(q.ClearID, l.Clock.Elapsed()+clearTimeout)
	} else if q.ClearID != 0 {
		l.Usage(q.Cache).clears.setDeadline(q.ClearID, 0)
		return a
	}
	if q.ForClear {
		// Mark the cache as in use, which stops any restore in progress.
		l.Usage(q.Cache).inUse.Store(true)
	}
	if q.ForClear && q.Limit == 0 {
		a.Rejected = l.evictShards(q)
		return a
	}
	now := l.Clock.Elapsed()
	var found, pending []*entry
	size := 0
	for shardID := range q.Shards.All() {
		sh := &l.shards[shardID]
		sh.mu.Lock()
		_, isPrimary := l.canActAsPrimary(sh, shardID, q.Epoch)
		switch {
		case !isPrimary && (!q.AllOwners || !l.canActAsReplica(sh, shardID, q.Epoch)):
			a.Rejected = append(a.Rejected, shardID)
		case sh.incomplete && !q.AllOwners && !q.ForClear:
			a.Incomplete = append(a.Incomplete, shardID)
		default:
			sh.scan(q, isPrimary, now, func(e *entry) {
				if !isPrimary && e.pending() {
					pending = append(pending, e)
					return
				}
				found = append(found, e)
				size += len(e.Key)
				if q.Values {
					size += len(e.Value)
				}
			})
		}
		sh.mu.Unlock()
		if q.Limit > 0 && (len(found) >= q.Limit || size > pageBytes) && shardID < ring.Shards-1 {
			// Cursors are ordered by shard, so the next page starts at the next
			// shard.
			a.Next = protocol.Cursor{Hash: ring.FirstHash(shardID + 1)}
			break
		}
	}
	committed, undecided := l.awaitOutcomes(ctx, pending)
	found, a.Rejected = append(found, committed...), append(a.Rejected, undecided...)
	if a.Count = len(found); q.Limit == 0 {
		a.Used = l.Usage(q.Cache).inUse.Load()
		return a
	}
	slices.SortFunc(found, func(a, b *entry) int { return CursorOf(a.CacheKey).Compare(CursorOf(b.CacheKey)) })
	size, now = 0, l.Clock.Elapsed()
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

// canActAsReplica reports whether this member may serve reads of the shard as a
// replica in the given epoch. sh.mu must be held.
func (l *Caches) canActAsReplica(sh *shard, shardID int, epoch uint64) bool {
	p := l.placement.Load()
	return p != nil && l.Group.HasLease() && sh.servesReads() &&
		p.epochNumber() == epoch && sh.epoch == epoch &&
		!p.isPrimary(l.Incarnation, shardID)
}

// scan calls visit for each entry that q selects. A replica skips the entries
// that are not evictable, because the primary has all of them. If q is part of a
// Clear, scan also invalidates the loads in flight. sh.mu must be held.
func (sh *shard) scan(q *protocol.LinearScan, isPrimary bool, now time.Duration, visit func(*entry)) {
	for n, e := range sh.entries {
		if !strings.HasPrefix(n.Key, q.Prefix) {
			continue
		}
		if !isPrimary && !e.evictable() {
			continue
		}
		if isPrimary && e.pending() && e.decidedHere && (!q.ForClear || e.previous != nil) {
			e = e.previous // Use the previous entry until the new one is committed.
		}
		if e == nil || q.Cache != "" && n.Cache != q.Cache || CursorOf(n).Compare(q.From) < 0 {
			continue
		}
		// Clear must delete every entry that a member could serve, including
		// negative entries.
		if e.IsValue() && !e.expired(now) ||
			q.ForClear && (e.pending() || e.Flags&protocol.FlagTombstone == 0) {
			visit(e)
		}
	}
	if q.ForClear {
		for n := range sh.loadsByKey {
			if n.Cache == q.Cache {
				delete(sh.loadsByKey, n)
			}
		}
	}
}

// awaitOutcomes waits up to progressInterval for the outcomes of a replica's
// pending entries, which must be ordered by shard. It returns the committed
// values of their keys, and the shards in which an outcome is still unknown.
//
// A scan cannot list a pending entry, because the write may be rolled back. It
// cannot skip the entry either, because the primary may have committed and
// evicted the value while the commit notification is still in flight.
func (l *Caches) awaitOutcomes(ctx context.Context, pending []*entry) (committed []*entry, undecided []int) {
	deadline := l.Clock.Elapsed() + progressInterval
	for len(pending) > 0 {
		shardID := shardOf(pending[0].CacheKey)
		sh := &l.shards[shardID]
		sh.mu.RLock()
		e, servesReads := sh.entries[pending[0].CacheKey], sh.servesReads()
		sh.mu.RUnlock()
		switch now := l.Clock.Elapsed(); {
		case e == pending[0] && now < deadline && ctx.Err() == nil:
			task.Sleep(ctx, commitBatchWindow)
			continue
		case e == pending[0] || !servesReads:
			undecided = append(undecided, shardID)
		case e != nil && !e.pending() && e.IsValue() && !e.expired(now):
			committed = append(committed, e)
		}
		pending = pending[1:]
	}
	return committed, slices.Compact(undecided)
}

// Scan returns the page of the cache's keys that starts at the given cursor. It
// also returns the cursor of the next page, or the zero Cursor after the last
// page. Each member contributes at most limit keys per round of requests.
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

// scan returns one page of the entries that q selects.
func (l *Caches) scan(ctx context.Context, q protocol.LinearScan) ([]protocol.LinearEntry, protocol.Cursor, error) {
	return l.scanPage(ctx, q, allShards())
}

// allShards returns the IDs of all shards.
func allShards() []int {
	shards := make([]int, ring.Shards)
	for i := range shards {
		shards[i] = i
	}
	return shards
}

// scanPage is like scan, but reads only the given shards.
func (l *Caches) scanPage(
	ctx context.Context, q protocol.LinearScan, shards []int,
) (found []protocol.LinearEntry, next protocol.Cursor, err error) {
	var incomplete []int
	collect := func(a *protocol.LinearScanResponse) {
		found, incomplete = append(found, a.Entries...), append(incomplete, a.Incomplete...)
		if a.Next != (protocol.Cursor{}) && (next == protocol.Cursor{} || a.Next.Compare(next) < 0) {
			next = a.Next
		}
	}
	if err = l.scanAllShards(ctx, q, shards, collect); err == nil {
		q.AllOwners = true
		err = l.scanAllShards(ctx, q, incomplete, collect)
	}
	if err != nil {
		return nil, protocol.Cursor{}, err
	}
	// If several owners have listed a key, keep its latest version.
	slices.SortFunc(found, func(a, b protocol.LinearEntry) int {
		return cmp.Or(CursorOf(a.CacheKey).Compare(CursorOf(b.CacheKey)), b.Stamp.Compare(a.Stamp))
	})
	found = slices.CompactFunc(found, func(a, b protocol.LinearEntry) bool { return a.CacheKey == b.CacheKey })
	if next != (protocol.Cursor{}) {
		found = slices.DeleteFunc(found, func(e protocol.LinearEntry) bool {
			return CursorOf(e.CacheKey).Compare(next) >= 0
		})
	}
	return found, next, nil
}

// Count returns the number of keys in the cache that have a value. It has to
// list the keys of incomplete shards, because their owners store different keys.
func (l *Caches) Count(ctx context.Context, cache string) (count int, err error) {
	var incomplete []int
	q := protocol.LinearScan{Scan: protocol.Scan{Cache: cache}}
	err = l.scanAllShards(ctx, q, allShards(), func(a *protocol.LinearScanResponse) {
		count, incomplete = count+a.Count, append(incomplete, a.Incomplete...)
	})
	q.AllOwners, q.Limit = true, protocol.MaxScanKeys
	for more := len(incomplete) > 0; more && err == nil; more = q.From != (protocol.Cursor{}) {
		var found []protocol.LinearEntry
		found, q.From, err = l.scanPage(ctx, q, incomplete)
		count += len(found)
	}
	return count, err
}

// scanAllShards calls scanShards until all of the given shards are covered,
// except for the shards that precede the cursor q.From.
func (l *Caches) scanAllShards(
	ctx context.Context, q protocol.LinearScan, shards []int, handle func(*protocol.LinearScanResponse),
) error {
	first := ring.ShardOfHash(q.From.Hash)
	remaining := slices.DeleteFunc(slices.Clone(shards), func(shardID int) bool { return shardID < first })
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
			task.SleepOr(ctx, task.Jitter(minBackoff), changed)
		} else {
			start = l.Clock.Elapsed()
		}
	}
	return nil
}

// scanShards sends q to the primaries of the given shards, or to all owners if
// q.AllOwners is set. It passes the responses to handle, one at a time, and
// returns the shards for which any request failed or was rejected.
func (l *Caches) scanShards(
	ctx context.Context, q protocol.LinearScan, shards []int, handle func(*protocol.LinearScanResponse),
) (remaining []int) {
	p := l.placement.Load()
	if p == nil {
		return shards
	}
	q.Epoch = p.epochNumber()
	table := p.current().view.Current
	parts := make(map[uint16]*protocol.ShardSet) // keyed by the member's index in table
	var failed protocol.ShardSet
	for _, shardID := range shards {
		owners := table.Owners(shardID)
		if len(owners) == 0 {
			failed.Add(shardID)
		} else if !q.AllOwners {
			owners = owners[:1]
		}
		for _, owner := range owners {
			if parts[owner] == nil {
				parts[owner] = new(protocol.ShardSet)
			}
			parts[owner].Add(shardID)
		}
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for owner, part := range parts {
		wg.Go(func() {
			req := q
			req.Shards = *part
			a, err := l.scanAt(ctx, table.Member(int(owner)), &req)
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				handle(&a)
			}
			for shardID := range part.All() {
				if err != nil || slices.Contains(a.Rejected, shardID) {
					failed.Add(shardID)
				}
			}
		})
	}
	wg.Wait()
	return slices.Collect(failed.All())
}

func (l *Caches) scanAt(
	ctx context.Context, m ring.Member, q *protocol.LinearScan,
) (a protocol.LinearScanResponse, err error) {
	if m.Incarnation == l.Incarnation {
		return l.serveScan(ctx, q), nil
	}
	reply, err := l.call(ctx, m, protocol.OpLinearScan, q.Append(nil))
	if err != nil {
		return a, err
	}
	return protocol.ReadLinearScanResponse(reply.Body)
}

// Survey calls visit for each entry in a shard that [Usage] counts, if this
// member is the shard's primary. It passes the name of the cache and whether the
// entry is an unexpired value. The function visit runs with a lock held.
func (s *Engine) Survey(shardID int, visit func(cache string, live bool)) {
	l := s.caches.Load()
	if l == nil {
		return
	}
	if p := l.placement.Load(); p == nil || !p.isPrimary(l.Incarnation, shardID) {
		return
	}
	sh, now := &l.shards[shardID], l.Clock.Elapsed()
	sh.mu.RLock()
	defer sh.mu.RUnlock()
	for n, e := range sh.entries {
		if !e.deleted() {
			visit(n.Cache, e.IsValue() && !e.expired(now))
		}
	}
}
