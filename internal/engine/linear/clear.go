package linear

import (
	"context"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
)

// maxConcurrentWrites limits the number of concurrent writes issued by one
// Clear or Restore call.
const maxConcurrentWrites = 64

// A clearTable tracks the Clears of one cache that are in progress. The zero value
// is ready to use, and is safe for concurrent use.
//
// A Clear deletes one key after another. In the meantime, a loader could read a key
// that is about to be deleted, and store a derived value under a key that has been
// deleted already. A derived value whose load begins during a Clear is therefore
// not stored, and serves only the calls that began before the load.
type clearTable struct {
	mu        sync.Mutex
	deadlines map[uint64]time.Duration // by ID of the Clear
}

// clearTimeout is how long after its last request a Clear counts as failed.
const clearTimeout = time.Minute

func (t *clearTable) setDeadline(id uint64, deadline time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.deadlines == nil {
		t.deadlines = make(map[uint64]time.Duration)
	}
	if t.deadlines[id] = deadline; deadline == 0 {
		delete(t.deadlines, id)
	}
}

func (t *clearTable) inProgress(now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.deadlines, func(_ uint64, deadline time.Duration) bool { return deadline <= now })
	return len(t.deadlines) > 0
}

// endClear tells the members that a Clear has ended. It waits for their replies
// unless ctx is done.
func (l *Caches) endClear(ctx context.Context, cache string, id uint64) {
	p, done := l.placement.Load(), make(chan struct{})
	if p != nil && l.Go(func(ctx context.Context) {
		defer close(done)
		q := &protocol.LinearScan{Scan: protocol.Scan{Cache: cache}, ClearID: id}
		var wg sync.WaitGroup
		for _, m := range p.possibleReaders() {
			wg.Go(func() { _, _ = l.scanAt(ctx, m, q) })
		}
		wg.Wait()
	}) {
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
}

// Clear deletes every key currently in the cache and invalidates the loads in
// flight, so that their results are not stored.
//
// It works in two steps. First the primaries delete the keys that they store.
// That misses any entry that a primary has evicted but a replica still has, so
// in the second step every member drops its remaining evictable entries.
//
// If the epoch changes while Clear runs, both steps are repeated for evictable
// entries. The reason is that a new primary may replicate an entry again that
// the previous primary had evicted.
func (l *Caches) Clear(ctx context.Context, cache string) error {
	if err := l.abandoned.BeforeClear(ctx, cache); err != nil {
		return err
	}
	id := newID()
	defer l.endClear(ctx, cache, id)
	for retry := false; ; retry = true {
		startPlacement := l.placement.Load()
		if err := l.deleteAll(ctx, cache, id, retry); err != nil {
			return err
		}
		// Evict after deleting. By then, loads that started before Clear have
		// been invalidated and cannot store new entries.
		endEpoch, err := l.evictAll(ctx, cache)
		if err != nil || startPlacement != nil && startPlacement.epochNumber() == endEpoch {
			return err
		}
	}
}

// deleteAll scans the cache on the primaries and deletes each key once. If
// onlyEvictable is set, it skips entries that are not evictable.
func (l *Caches) deleteAll(ctx context.Context, cache string, id uint64, onlyEvictable bool) error {
	q := protocol.LinearScan{
		Scan: protocol.Scan{Cache: cache, Limit: protocol.MaxScanKeys}, ForClear: true, ClearID: id,
	}
	for {
		found, next, err := l.scan(ctx, q)
		if err != nil {
			return err
		}
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(maxConcurrentWrites)
		for _, e := range found {
			if onlyEvictable && e.Flags&protocol.FlagEvictable == 0 {
				continue
			}
			g.Go(func() error {
				tombstone := protocol.LinearEntry{CacheKey: e.CacheKey, Flags: protocol.FlagTombstone}
				_, err := l.Change(ctx, &protocol.LinearWrite{LinearEntry: tombstone})
				return err
			})
		}
		if err := g.Wait(); err != nil || next == (protocol.Cursor{}) {
			return err
		}
		q.From = next
	}
}

// evictAll makes every member that may serve reads drop its evictable entries
// of the cache, and returns the epoch in which they all did so. Deleting
// through the primaries is not enough. Once a primary has evicted a key, it has
// no record of the key, although replicas may still store the value.
func (l *Caches) evictAll(ctx context.Context, cache string) (epoch uint64, err error) {
	for start := l.Clock.Elapsed(); ; {
		changed := l.Group.Changed()
		if err := l.checkRetry(ctx, start); err != nil {
			return 0, err
		}
		if p := l.placement.Load(); p != nil {
			var incomplete atomic.Bool
			var wg sync.WaitGroup
			for _, m := range p.possibleReaders() {
				wg.Go(func() {
					a, err := l.scanAt(ctx, m, &protocol.LinearScan{
						Epoch:    p.epochNumber(),
						Scan:     protocol.Scan{Cache: cache},
						ForClear: true,
					})
					if err != nil || len(a.Rejected) > 0 {
						incomplete.Store(true)
					}
				})
			}
			if wg.Wait(); !incomplete.Load() {
				return p.epochNumber(), nil
			}
		}
		task.SleepOr(ctx, task.Jitter(minBackoff), changed)
	}
}

// evictShards drops this member's evictable entries of the cache named in q. It
// returns the shards that it could not process because they are still syncing
// or are in a different epoch than the request.
//
// Shards for which this member is the primary are skipped. Clear has already
// deleted their keys, so any entries were written after Clear started. On a
// replica, an entry is dropped even if it is still pending. Commit
// notifications can be delayed, so a pending entry may be older than the Clear.
func (l *Caches) evictShards(q *protocol.LinearScan) (rejected []int) {
	for shardID := range l.shards {
		sh := &l.shards[shardID]
		sh.mu.Lock()
		p := l.placement.Load()
		syncing := sh.since != 0 && !sh.synced
		if p == nil || p.epochNumber() != q.Epoch || sh.epoch != q.Epoch || syncing {
			rejected = append(rejected, shardID)
		} else if !p.isPrimary(l.Incarnation, shardID) {
			for n, e := range sh.entries {
				if n.Cache == q.Cache && (e.evictable() || e.previous != nil && e.previous.evictable()) {
					l.evict(sh, e)
				}
			}
		}
		sh.mu.Unlock()
	}
	return rejected
}
