package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/peercache/peercache"
)

// syncInterval is the longest time between the calls of Sync that measure the lag.
const syncInterval = 5 * time.Second

// ErrNotFollowed is returned by [Follower.Sync] if the leader lacks one of this member's
// rules, as during a rollout that adds a rule. The entries of that rule can be stale until
// a member that has the rule becomes the leader, and clears their cache.
var ErrNotFollowed = errors.New("postgres: the leader does not follow all rules of this member")

// Sync waits until the caches reflect every commit that returned before the call. After it
// returns nil, no member serves an entry that such a commit has made stale, with the same
// exceptions as for [peercache.Cache.Delete]. During a network partition, that covers only
// the caller's side. Sync commits a small transaction, which concurrent calls share.
//
// While the database or the stream is down, Sync waits until ctx is done, and then returns
// the context's error together with the cause. It also fails with [ErrNotFollowed], a
// [*SetupError] or [peercache.ErrClosed].
func (f *Follower) Sync(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(f.ctx, cancel)()
	began := time.Now()
	m := f.mark(ctx)
	for sleep(ctx, pollDelay(began)) {
		c, _, err := f.checkpoints.Lookup(ctx, checkpointKey)
		if errors.Is(err, peercache.ErrClosed) {
			return err
		}
		if m.err == nil && c.History == m.history && c.LSN >= m.lsn && !f.crossedPartition(c) {
			return f.finishSync(began, c)
		}
		if err := f.setupErrorSince(began); err != nil {
			return err
		}
		// A failover can lose the marker.
		if (m.err != nil || c.History != m.history) && time.Since(m.sentAt) > pollInterval/2 {
			m = f.mark(ctx)
		}
	}
	if f.ctx.Err() != nil {
		return peercache.ErrClosed
	}
	return fmt.Errorf("postgres: sync: %w", errors.Join(ctx.Err(), cmp.Or(f.Stats().Err, m.err)))
}

func (f *Follower) finishSync(began time.Time, c checkpoint) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, r := range f.rules {
		if _, ok := c.Rules[r.id()]; !ok {
			f.syncErr = fmt.Errorf("%w: %s", ErrNotFollowed, r.id())
			return f.syncErr
		}
	}
	if f.stats.Err, f.syncErr = nil, nil; began.After(f.syncedAt) {
		f.syncedAt = began
	}
	return nil
}

// setupErrorSince returns the SetupError of a check that began after the given time, or nil.
// An older problem may have been fixed.
func (f *Follower) setupErrorSince(t time.Time) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.checkedAt.After(t) && errors.As(f.stats.Err, new(*SetupError)) {
		return f.stats.Err
	}
	return nil
}

// A marker is a message in the log that follows all earlier commits. The server's current
// position is no substitute: its write position misses asynchronous commits, and its insert
// position may not be flushed for seconds.
type marker struct {
	history history
	lsn     pglogrepl.LSN
	sentAt  time.Time
	err     error
}

var errNoMarker = errors.New("the database has not answered")

// mark returns a marker that was sent after the call began.
func (f *Follower) mark(ctx context.Context) marker {
	reply := make(chan marker, 1)
	for requests := f.markers; ; requests = nil {
		select {
		case requests <- reply:
		case m := <-reply:
			return m
		case <-ctx.Done():
			return marker{err: errNoMarker}
		}
	}
}

// runMarkers sends one marker at a time, for all callers that are waiting by then.
func (f *Follower) runMarkers(ctx context.Context) {
	const query = `SELECT lsn::text, system_identifier::text, ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::int
		FROM pg_logical_emit_message(true, $1, ''::text) lsn, pg_control_system()`
	for {
		var callers []chan<- marker
		select {
		case first := <-f.markers:
			callers = append(callers, first)
		case <-ctx.Done():
			return
		}
		for range len(f.markers) {
			callers = append(callers, <-f.markers)
		}
		m := marker{sentAt: time.Now()}
		m.err = f.queryRow(ctx, query, []any{f.name}, &m.lsn, &m.history.System, &m.history.Timeline)
		for _, reply := range callers {
			reply <- m
		}
	}
}

// maxSharedSyncs is the number of calls that can wait for the next marker.
const maxSharedSyncs = 1024

// interval returns d, or less if that is necessary to enforce Config.MaxLag.
func (f *Follower) interval(d time.Duration) time.Duration {
	if f.maxLag == 0 {
		return d
	}
	return min(d, max(f.maxLag/3, 10*time.Millisecond))
}

// runSyncs calls Sync periodically, which updates Stats.Lag and Stats.Err.
func (f *Follower) runSyncs(ctx context.Context) {
	for ok := true; ok; ok = sleep(ctx, f.interval(syncInterval)) {
		_ = f.Sync(ctx)
	}
}

// runWatchdog updates Stats.RetainedWAL and enforces Config.MaxLag.
func (f *Follower) runWatchdog(ctx context.Context) {
	const query = `SELECT coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::int8
		FROM pg_replication_slots WHERE slot_name = $1`
	for ok := true; ok; ok = sleep(ctx, f.interval(pollInterval)) {
		var retained int64
		if f.queryRow(ctx, query, []any{f.name}, &retained) != nil {
			continue // Do not clear while the database is down, because nothing could be reloaded.
		}
		f.update(func(s *Stats) { s.RetainedWAL = retained })
		if f.maxLag > 0 && f.Stats().Lag > f.maxLag {
			f.clearForLag(ctx)
		}
	}
}

// clearForLag clears the caches, unless a member with the same rules has done so within MaxLag.
func (f *Follower) clearForLag(ctx context.Context) {
	b := newBatch(len(f.rules))
	var ids []string
	for i, r := range f.rules {
		b.clear(i, "the lag exceeds Config.MaxLag")
		ids = append(ids, r.id())
	}
	err := f.checkpoints.Set(ctx, "cleared/"+hash(ids), checkpoint{}, peercache.IfAbsent(), peercache.WithTTL(f.maxLag))
	if err != nil && !errors.Is(err, peercache.ErrPartialWrite) {
		return
	}
	if err := f.invalidate(ctx, b); err != nil && ctx.Err() == nil {
		f.log.Warn("cannot clear caches", "err", err)
	}
}
