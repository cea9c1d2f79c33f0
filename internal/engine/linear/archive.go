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
	return l.Scan(ctx, "", from, protocol.MaxScanned, true)
}

// Restore writes cells of a snapshot, and says what became of them. With dry set it writes nothing.
func (l *Caches) Restore(ctx context.Context, cells []protocol.LinearEntry, dry bool) (did protocol.Restored, err error) {
	used := make(map[string]bool)
	for i := range cells {
		cache := cells[i].Cache
		if _, known := used[cache]; !known {
			if used[cache], err = l.isUsed(ctx, cache); err != nil {
				return did, err
			}
		}
	}
	errs := make([]error, len(cells))
	turns := make(chan struct{}, clearsAtOnce)
	var writing sync.WaitGroup
	for i := range cells {
		if used[cells[i].Cache] {
			continue
		}
		turns <- struct{}{}
		writing.Go(func() {
			defer func() { <-turns }()
			errs[i] = l.restore(ctx, cells[i], dry)
		})
	}
	writing.Wait()
	for i, err := range errs {
		switch c := &cells[i]; {
		case used[c.Cache]:
			did.Counts[protocol.RestoredInUse]++
		case err == nil:
			did.Counts[protocol.RestoredNew]++
			did.Bytes += int64(len(c.Key) + len(c.Value))
		case errors.Is(err, errInUse):
			did.Counts[protocol.RestoredInUse]++
		case errors.Is(err, protocol.ErrConflict):
			did.Counts[protocol.RestoredHeld]++
		case errors.Is(err, protocol.ErrFull):
			did.Counts[protocol.RestoredTooLarge]++
		default:
			return did, err
		}
	}
	return did, nil
}

// restore writes one cell, unless there is a value.
func (l *Caches) restore(ctx context.Context, c protocol.LinearEntry, dry bool) error {
	if dry {
		got, err := l.Get(ctx, c.Name, nil)
		if err == nil && got.Found {
			err = protocol.ErrConflict
		}
		return err
	}
	c.Flags = c.Flags&protocol.FlagEvictable | protocol.FlagRestored
	_, err := l.Change(ctx, &protocol.Change{Cond: true, LinearEntry: c})
	if errors.Is(err, protocol.ErrConflict) {
		if used, usedErr := l.isUsed(ctx, c.Cache); usedErr == nil && used { // others have begun meanwhile
			return errInUse
		}
	}
	return err
}

// Holds reports whether this member has entries of a cache.
func (l *Caches) Holds(cache string) bool {
	account, ok := l.accounts.Load(cache)
	return ok && account.(*Account).Entries.Load() > 0
}

var errInUse = errors.New("peercache: the cache is in use")

// usedCaches lists the caches that were used as far as this member knows.
func (l *Caches) usedCaches() (names []string) {
	l.accounts.Range(func(cache, a any) bool {
		if a.(*Account).used.Load() {
			names = append(names, cache.(string))
		}
		return true
	})
	return names
}

// isUsed reports whether something was written to a cache since the group began, or loaded, but for what a snapshot
// brought back.
func (l *Caches) isUsed(ctx context.Context, cache string) (bool, error) {
	var used atomic.Bool
	err := l.askAll(ctx, protocol.List{Scan: protocol.Scan{Cache: cache}}, func(a *protocol.Listed) {
		if a.Used {
			used.Store(true)
		}
	})
	return used.Load(), err
}
