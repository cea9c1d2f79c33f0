package linear

import (
	"context"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache/internal/model/protocol"
)

// clearsAtOnce is how many keys are deleted at a time.
const clearsAtOnce = 64

// Clear deletes all keys that a cache has now, and has nothing kept that is being loaded.
//
// The primaries delete what they have, and then all members evict the rest. Both steps go by one epoch, or are repeated
// for what is evictable: a new primary may bring a copy to all holders that the one before it had evicted.
func (l *Caches) Clear(ctx context.Context, cache string) error {
	if err := l.abandoned.BeforeClear(ctx, cache); err != nil {
		return err
	}
	for again := false; ; again = true {
		began := l.plan.Load()
		if err := l.deleteAll(ctx, cache, again); err != nil {
			return err
		}
		ended, err := l.evictAll(ctx, cache) // last, when no load from before is kept any more
		if err != nil || began != nil && began.number() == ended {
			return err
		}
	}
}

// deleteAll deletes each key of a cache once that its primary has.
func (l *Caches) deleteAll(ctx context.Context, cache string, onlyEvictable bool) error {
	q := protocol.List{Scan: protocol.Scan{Cache: cache, Most: protocol.MaxScanned}, Ground: true}
	for {
		found, next, err := l.scan(ctx, q)
		if err != nil {
			return err
		}
		deleting, ctx := errgroup.WithContext(ctx)
		deleting.SetLimit(clearsAtOnce)
		for _, c := range found {
			if onlyEvictable && c.Flags&protocol.FlagEvictable == 0 {
				continue
			}
			deleting.Go(func() error {
				_, err := l.Change(ctx, &protocol.Change{LinearEntry: protocol.LinearEntry{Name: c.Name, Flags: protocol.FlagTombstone}})
				return err
			})
		}
		if err := deleting.Wait(); err != nil || next == (protocol.Cursor{}) {
			return err
		}
		q.From = next
	}
}

// evictAll has all members that may answer drop what they can of a cache: a primary that has evicted a value does not
// know any more that others have it. It returns the epoch in which they did.
func (l *Caches) evictAll(ctx context.Context, cache string) (epoch uint64, err error) {
	for began := l.Clock.Elapsed(); ; {
		changed := l.Group.Changed()
		if err := l.stopped(ctx, began); err != nil {
			return 0, err
		}
		if p := l.plan.Load(); p != nil {
			var open atomic.Bool
			var asking sync.WaitGroup
			for _, m := range p.answering() {
				asking.Go(func() {
					a, err := l.listAt(ctx, m, &protocol.List{Epoch: p.number(), Scan: protocol.Scan{Cache: cache}, Ground: true})
					if err != nil || len(a.Refused) > 0 {
						open.Store(true)
					}
				})
			}
			if asking.Wait(); !open.Load() {
				return p.number(), nil
			}
		}
		wait(ctx, changed, againTime)
	}
}

// evictShards drops what can be loaded again of a cache. It returns the shards that this member has yet to get, or holds
// by another epoch than the asker's.
//
// What a primary has was written after Clear began. What is pending elsewhere may be older: its note can be late.
func (l *Caches) evictShards(q *protocol.List) (refused []int) {
	for number := range l.shards {
		sh := &l.shards[number]
		sh.mu.Lock()
		if p := l.plan.Load(); p == nil || p.number() != q.Epoch || sh.epoch != q.Epoch || sh.since != 0 && !sh.filled {
			refused = append(refused, number)
		} else if !p.isPrimary(l.Incarnation, number) {
			for n, c := range sh.cells {
				if n.Cache == q.Cache && (c.evictable() || c.before != nil && c.before.evictable()) {
					l.evict(sh, c)
				}
			}
		}
		sh.mu.Unlock()
	}
	return refused
}
