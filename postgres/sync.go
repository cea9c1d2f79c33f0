package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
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
// the caller's side. If the database's name moves while the former primary stays writable,
// Sync can miss commits to the new primary for 10 seconds plus the time to live of the DNS
// record. Sync commits a small transaction, which concurrent calls share.
//
// While the database or the stream is down, Sync waits until ctx is done, and then returns
// the context's error together with the cause. If a table's set-up is broken or the leader
// lacks a rule, Sync waits for the other rules, and returns a [*SetupError] or
// [ErrNotFollowed]. It also returns a SetupError if no member can follow the server, for
// example because the only host is a standby. After Close, it returns [peercache.ErrClosed].
func (f *Follower) Sync(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(f.ctx, cancel)()
	began := time.Now()
	err := f.syncOnce(ctx)
	// Each marker makes the leader check whether the writers have ended.
	for errors.Is(err, errOpenWriters) && sleep(ctx, min(time.Since(began), pollInterval)) {
		err = f.syncOnce(ctx)
	}
	switch {
	case err == nil || ctx.Err() == nil:
		return err
	case f.ctx.Err() != nil:
		return peercache.ErrClosed
	}
	return fmt.Errorf("postgres: sync: %w: %w", ctx.Err(), err)
}

var (
	errOpenWriters = errors.New("postgres: waiting for open write transactions before clearing a cache")
	errBehind      = errors.New("the leader has not caught up")
)

// syncOnce sends a marker, and waits for a checkpoint beyond it. If ctx is done first, it
// returns the cause of the delay.
func (f *Follower) syncOnce(ctx context.Context) error {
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
	return cmp.Or(f.Stats().Err, m.err, errBehind)
}

// finishSync updates syncedAt for each rule that c covers. It returns an error if
// a rule is waiting for a Clear, is broken, or is missing from c.
func (f *Follower) finishSync(began time.Time, c checkpoint) error {
	var broken []string
	var missing, waiting, overdue, setup error
	f.mu.Lock()
	for i, r := range f.rules {
		switch s, ok := c.Rules[r.id()]; {
		case !ok:
			missing = fmt.Errorf("%w: %s", ErrNotFollowed, r.id())
		case s.Broken:
			broken = append(broken, r.id())
		case s.ClearReason != "":
			waiting = fmt.Errorf("%w: %s waits for the transactions %v", errOpenWriters, r.id(), s.Writers)
			if time.Since(f.syncedAt[i]) > stallTimeout {
				overdue = waiting
			}
		case began.After(f.syncedAt[i]):
			f.syncedAt[i] = began
		}
	}
	f.mu.Unlock()
	if broken != nil {
		setup = fmt.Errorf("postgres: cannot follow %s: %w", strings.Join(broken, ", "),
			&SetupError{slices.Clone(c.Problems.Problems), slices.Clone(c.Problems.SQL)})
	}
	f.updateErr(func() {
		if began.After(f.progressAt) {
			f.progressAt = began
			f.campaignErr = nil
			f.stallErr = nil
			f.rulesErr = errors.Join(setup, missing, overdue)
		}
	})
	return cmp.Or(waiting, setup, missing)
}

// setupErrorSince returns the SetupError of a check that began after the given time, or nil.
// An older problem may have been fixed.
func (f *Follower) setupErrorSince(t time.Time) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.checkedAt.After(t) && errors.As(f.campaignErr, new(*SetupError)) {
		return f.campaignErr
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
		m := f.sendMarker(ctx)
		f.update(func(*Stats) { f.markerErr = m.err })
		for _, reply := range callers {
			reply <- m
		}
	}
}

// sendMarker writes a marker to the log. A read-only server would accept the marker, but
// must not confirm a Sync, because the application may commit to another server by now.
func (f *Follower) sendMarker(ctx context.Context) marker {
	const query = `SELECT CASE WHEN ` + readOnlySQL + ` THEN '0/0'
		ELSE pg_logical_emit_message(true, $1, ''::text)::text END, ` + serverSQL
	m := marker{sentAt: time.Now()}
	var s server
	m.err = f.db.queryRow(ctx, query, []any{f.name}, &m.lsn, &s)
	m.history = s.History
	if s.ReadOnly {
		m.err = errReadOnly
		f.db.Reset() // A new connection may lead to the new primary.
	}
	return m
}

// maxSharedSyncs is the number of calls that can wait for the next marker.
const maxSharedSyncs = 1024
