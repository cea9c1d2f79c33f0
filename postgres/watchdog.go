package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/peercache/peercache"
)

const (
	// stallTimeout is the lag at which a member reports that it has lost progress.
	stallTimeout = 3 * syncInterval
	failureKey   = "failure"
)

// interval returns d, or less if that is necessary to enforce Config.MaxLag.
func (f *Follower) interval(d time.Duration) time.Duration {
	if f.maxLag == 0 {
		return d
	}
	return min(d, max(f.maxLag/3, 10*time.Millisecond))
}

// runSyncs measures the lag of each rule periodically.
func (f *Follower) runSyncs(ctx context.Context) {
	for ok := true; ok; ok = sleep(ctx, f.interval(syncInterval)) {
		_ = f.syncOnce(ctx)
	}
}

// slotStatus is the result of slotStatusSQL. It is zero if the slot does not exist.
type slotStatus struct {
	Retained int64
	PID      uint32   // server process that holds the slot, or 0
	Blockers []uint32 // processes for which the creation of the slot waits
}

const slotStatusSQL = `coalesce((
  SELECT json_build_object('PID', active_pid,
    'Retained', CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() - restart_lsn END,
    'Blockers', CASE WHEN confirmed_flush_lsn IS NULL THEN pg_blocking_pids(active_pid) END)
  FROM pg_get_replication_slots() WHERE slot_name = $1), '{}')`

// runWatchdog updates Stats.RetainedWAL, notices a change of the primary, reports a stalled
// stream and enforces Config.MaxLag.
func (f *Follower) runWatchdog(ctx context.Context) {
	var settled time.Time // primary.since of the last primary that needs no further Clear
	for ok := true; ok; ok = sleep(ctx, f.interval(pollInterval)) {
		slot, err := f.inspect(ctx)
		if err == nil {
			f.update(func(s *Stats) { s.RetainedWAL = slot.Retained })
			p := f.primary.Load()
			if p != nil && !p.since.Equal(settled) && f.clearIfUnfollowed(ctx, p, slot) {
				settled = p.since
			}
		}
		// Do not clear while the database is down, because nothing could be reloaded. A server
		// that rejects the follower's role is up.
		if err == nil || hasCode(err, "28", codeInsufficientPrivilege) {
			f.clearLaggingRules(ctx)
		}
		var progressAt time.Time
		f.update(func(*Stats) {
			progressAt = f.progressAt
			err = cmp.Or(err, f.markerErr)
		})
		if time.Since(progressAt) < stallTimeout {
			continue
		}
		if err == nil {
			err = f.explainStall(ctx, slot)
		}
		f.updateErr(func() {
			if ctx.Err() == nil && f.progressAt.Equal(progressAt) {
				f.stallErr = fmt.Errorf("postgres: invalidation has stalled: %w", err)
			}
		})
	}
}

// explainStall returns the reason why no checkpoint reaches this member's markers. The text
// has no figure that keeps changing, because each new text is logged.
func (f *Follower) explainStall(ctx context.Context, slot slotStatus) error {
	ctx, cancel := context.WithTimeout(ctx, pollInterval)
	defer cancel()
	c, _, err := f.checkpoints.Lookup(ctx, checkpointKey)
	if err != nil {
		return err
	}
	switch {
	case slot.Blockers != nil:
		return fmt.Errorf("the creation of slot %s waits for open write transactions of the server processes %v "+
			"(0 stands for a prepared transaction)", f.name, slot.Blockers)
	case slot.PID == 0:
		err = fmt.Errorf("no member reads slot %s; a member leads only once its node is ready", f.name)
	case slot.PID != c.PID:
		err = fmt.Errorf("slot %s is read by another cluster, or by a leader that this member cannot reach "+
			"(server process %d); each cluster needs its own Config.Name", f.name, slot.PID)
	default:
		err = errBehind
	}
	last, ok, _ := f.checkpoints.Lookup(ctx, failureKey)
	if ok && last.History == c.History && last.LSN >= c.LSN {
		return fmt.Errorf("%w; latest report from a leader: %s", err, last.Failure.Text)
	}
	return err
}

// A failure tells the other members why a leader could not get past a position.
type failure struct {
	Text string
	Code string // SQLSTATE, if the server could not send the stream
}

// shareFailure stores cause in the cluster, if possible. It reports whether the server has
// ended the previous stream with the same SQLSTATE, and the position has not
// advanced since.
func (l *leader) shareFailure(ctx context.Context, cause error) (repeated bool) {
	now := checkpoint{History: l.state.History, LSN: l.state.LSN, Failure: failure{Text: cause.Error()}}
	// Errors of the connection, deadlocks, lock timeouts and interventions of an operator do
	// not depend on the position.
	e, ok := errors.AsType[*pgconn.PgError](cause)
	if ok && errors.Is(cause, errStream) && !hasCode(cause, "08", "40", "55P03", "57") {
		now.Failure.Code = e.Code
	}
	last, _, _ := l.checkpoints.Lookup(ctx, failureKey)
	_ = l.checkpoints.Set(ctx, failureKey, now)
	// The new stream may have failed before the leader had applied as much as the last time.
	return now.Failure.Code != "" && now.Failure.Code == last.Failure.Code &&
		now.History == last.History && now.LSN <= last.LSN
}

// clearLaggingRules clears the caches of the rules that exceed MaxLag, unless a
// member has done so for the same rules within MaxLag.
func (f *Follower) clearLaggingRules(ctx context.Context) {
	b := newBatch(len(f.rules))
	var ids []string
	f.update(func(*Stats) {
		now := time.Now()
		for i, r := range f.rules {
			if f.maxLag > 0 && now.Sub(f.syncedAt[i]) > f.maxLag {
				f.catalog.Load().clearWithDerived(b, i, "the lag exceeds Config.MaxLag")
				ids = append(ids, r.id())
			}
		}
	})
	if ids == nil || !f.claim(ctx, "cleared/"+hash(ids), f.maxLag) {
		return
	}
	if err := f.invalidate(ctx, b); err != nil && ctx.Err() == nil {
		f.log.Warn("cannot clear caches", "err", err)
	}
}

// claim reports whether this member is the first to claim a task within ttl.
func (f *Follower) claim(ctx context.Context, task string, ttl time.Duration) bool {
	err := f.checkpoints.Set(ctx, task, checkpoint{}, peercache.IfAbsent(), peercache.WithTTL(ttl))
	return err == nil || errors.Is(err, peercache.ErrPartialWrite)
}
