package linear

import (
	"context"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/model/protocol"
)

// clearsAtOnce is how many keys are deleted at a time.
const maxConcurrentWrites = 64

// Clear deletes all keys that a cache has now, and has nothing kept that is being loaded.
//
// The primaries delete what they have, and then all members evict the rest. Both steps go by one epoch, or are repeated
// for what is evictable: a new primary may bring a copy to all holders that the one before it had evicted.
func (l *Caches) Clear(ctx context.Context, cache string) error {
	if err := l.abandoned.BeforeClear(ctx, cache); err != nil {
		return err
	}
	for retry := false; ; retry = true {
		startPlacement := l.placement.Load()
		if err := l.deleteAll(ctx, cache, retry); err != nil {
			return err
		}
		endEpoch, err := l.evictAll(ctx, cache) // last, when no load from before is kept any more
		if err != nil || startPlacement != nil && startPlacement.epochNumber() == endEpoch {
			return err
		}
	}
}

// deleteAll deletes each key of a cache once that its primary has.
func (l *Caches) deleteAll(ctx context.Context, cache string, onlyEvictable bool) error {
	q := protocol.LinearScan{Scan: protocol.Scan{Cache: cache, Limit: protocol.MaxScanKeys}, ForClear: true}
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
				_, err := l.Change(ctx, &protocol.LinearWrite{LinearEntry: protocol.LinearEntry{CacheKey: e.CacheKey, Flags: protocol.FlagTombstone}})
				return err
			})
		}
		if err := g.Wait(); err != nil || next == (protocol.Cursor{}) {
			return err
		}
		q.From = next
	}
}

// evictAll has all members that may answer drop what they can of a cache: a primary that has evicted a value does not
// know any more that others have it. It returns the epoch in which they did.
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
					a, err := l.listAt(ctx, m, &protocol.LinearScan{Epoch: p.epochNumber(), Scan: protocol.Scan{Cache: cache}, ForClear: true})
					if err != nil || len(a.Rejected) > 0 {
						incomplete.Store(true)
					}
				})
			}
			if wg.Wait(); !incomplete.Load() {
				return p.epochNumber(), nil
			}
		}
		waitBackoff(ctx, changed, minBackoff)
	}
}

// evictShards drops what can be loaded again of a cache. It returns the shards that this member has yet to get, or holds
// by another epoch than the asker's.
//
// What a primary has was written after Clear began. What is pending elsewhere may be older: its note can be late.
func (l *Caches) evictShards(q *protocol.LinearScan) (refused []int) {
	for shardID := range l.shards {
		sh := &l.shards[shardID]
		sh.mu.Lock()
		if p := l.placement.Load(); p == nil || p.epochNumber() != q.Epoch || sh.epoch != q.Epoch || sh.since != 0 && !sh.synced {
			refused = append(refused, shardID)
		} else if !p.isPrimary(l.Incarnation, shardID) {
			for n, e := range sh.entries {
				if n.Cache == q.Cache && (e.evictable() || e.previous != nil && e.previous.evictable()) {
					l.evict(sh, e)
				}
			}
		}
		sh.mu.Unlock()
	}
	return refused
}
