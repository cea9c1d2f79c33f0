package linear

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/peercache/peercache/internal/model/protocol"
)

// This file reads and restores snapshots of linearizable caches. Entries are
// restored with ordinary writes, and only into caches that have not been
// written to since the group was created. Tombstones are short-lived, so
// restoring into a cache that is in use could resurrect deleted keys.

// Pages returns one page of the entries of all caches, starting at the given
// cursor. It also returns the cursor of the next page, or the zero Cursor after
// the last page.
func (l *Caches) Pages(ctx context.Context, from protocol.Cursor) ([]protocol.LinearEntry, protocol.Cursor, error) {
	return l.Scan(ctx, "", from, protocol.MaxScanKeys, true)
}

// Restore writes entries from a snapshot and counts the outcomes. Entries of
// caches that are already in use are skipped. If dryRun is set, Restore only
// reports what it would do.
func (l *Caches) Restore(
	ctx context.Context, entries []protocol.LinearEntry, dryRun bool,
) (result protocol.RestoreResponse, err error) {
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

// restoreEntry writes one snapshot entry. It returns ErrConflict if the key
// already has a value, or errInUse if the cache has been written to.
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
		// The conflict may mean that the application started writing to the
		// cache during the restore.
		if used, usedErr := l.isInUse(ctx, e.Cache); usedErr == nil && used {
			return errInUse
		}
	}
	return err
}

// HasEntries reports whether this member stores any entries of the cache.
func (l *Caches) HasEntries(cache string) bool {
	usage, ok := l.usage.Load(cache)
	return ok && usage.(*Usage).Entries.Load() > 0
}

var errInUse = errors.New("peercache: cannot restore into a cache that is in use")

// cachesInUse returns the names of the caches that this member has marked as in
// use.
func (l *Caches) cachesInUse() (names []string) {
	l.usage.Range(func(cache, a any) bool {
		if a.(*Usage).inUse.Load() {
			names = append(names, cache.(string))
		}
		return true
	})
	return names
}

// isInUse reports whether any write or load has gone to the cache since the
// group was created. Entries restored from a snapshot do not count.
func (l *Caches) isInUse(ctx context.Context, cache string) (bool, error) {
	var used atomic.Bool
	q := protocol.LinearScan{Scan: protocol.Scan{Cache: cache}}
	err := l.scanAllShards(ctx, q, allShards(), func(a *protocol.LinearScanResponse) {
		if a.Used {
			used.Store(true)
		}
	})
	return used.Load(), err
}
