package linear

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// What snapshots have of linearizable caches, and how that comes back: by writes, and only into a cache that has
// not been written to since the group began. Nobody remembers for long what was deleted, so it could come back
// otherwise.

// Pages goes through what all caches hold, from a place on, and returns the place to go on from; zero: that was all.
func (l *Caches) Pages(ctx context.Context, from protocol.Cursor) ([]protocol.LinearEntry, protocol.Cursor, error) {
	return l.Scan(ctx, "", from, protocol.MaxScanKeys, true)
}

// Restore writes cells of a snapshot, and says what became of them. With dry set it writes nothing.
func (l *Caches) Restore(ctx context.Context, entries []protocol.LinearEntry, dryRun bool) (result protocol.RestoreResponse, err error) {
	used := make(map[string]bool)
	for i := range entries {
		cache := entries[i].Cache
		if _, known := used[cache]; !known {
			if used[cache], err = l.isInUse(ctx, cache); err != nil {
				return result, err
			}
		}
	}
	errs := make([]error, len(entries))
	sem := make(chan struct{}, maxConcurrentWrites)
	var wg sync.WaitGroup
	for i := range entries {
		if used[entries[i].Cache] {
			continue
		}
		sem <- struct{}{}
		wg.Go(func() {
			defer func() { <-sem }()
			errs[i] = l.restoreEntry(ctx, entries[i], dryRun)
		})
	}
	wg.Wait()
	for i, err := range errs {
		switch e := &entries[i]; {
		case used[e.Cache]:
			result.Counts[protocol.RestoredInUse]++
		case err == nil:
			result.Counts[protocol.RestoredNew]++
			result.Bytes += int64(len(e.Key) + len(e.Value))
		case errors.Is(err, errInUse):
			result.Counts[protocol.RestoredInUse]++
		case errors.Is(err, protocol.ErrConflict):
			result.Counts[protocol.RestoredPresent]++
		case errors.Is(err, protocol.ErrFull):
			result.Counts[protocol.RestoredTooLarge]++
		default:
			return result, err
		}
	}
	return result, nil
}

// restore writes one cell, unless there is a value.
func (l *Caches) restoreEntry(ctx context.Context, e protocol.LinearEntry, dryRun bool) error {
	if dryRun {
		got, err := l.Get(ctx, e.CacheKey, nil)
		if err == nil && got.Found {
			err = protocol.ErrConflict
		}
		return err
	}
	e.Flags = e.Flags&protocol.FlagEvictable | protocol.FlagRestored
	_, err := l.Change(ctx, &protocol.LinearWrite{Cond: true, LinearEntry: e})
	if errors.Is(err, protocol.ErrConflict) {
		if used, usedErr := l.isInUse(ctx, e.Cache); usedErr == nil && used { // others have begun meanwhile
			return errInUse
		}
	}
	return err
}

// Holds reports whether this member has entries of a cache.
func (l *Caches) HasEntries(cache string) bool {
	usage, ok := l.usage.Load(cache)
	return ok && usage.(*Usage).Entries.Load() > 0
}

var errInUse = errors.New("peercache: the cache is in use")

// usedCaches lists the caches that were used as far as this member knows.
func (l *Caches) cachesInUse() (names []string) {
	l.usage.Range(func(cache, a any) bool {
		if a.(*Usage).inUse.Load() {
			names = append(names, cache.(string))
		}
		return true
	})
	return names
}

// isUsed reports whether something was written to a cache since the group began, or loaded, but for what a snapshot
// brought back.
func (l *Caches) isInUse(ctx context.Context, cache string) (bool, error) {
	var used atomic.Bool
	err := l.listAll(ctx, protocol.LinearScan{Scan: protocol.Scan{Cache: cache}}, func(a *protocol.LinearScanResponse) {
		if a.Used {
			used.Store(true)
		}
	})
	return used.Load(), err
}
