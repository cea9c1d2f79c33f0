package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/peercache/peercache"
)

const (
	// connectionLifetime is how long a member uses one connection for its markers and
	// checks. Only a new connection shows that the database's name has moved to another
	// server, if the former primary stays up.
	connectionLifetime = 10 * time.Second
	// takeoverTimeout is how long the members wait for a leader on a new primary, before
	// they clear the caches without one.
	takeoverTimeout = 5 * time.Second
)

const reasonNewHistory = "the database has failed over, restarted or been restored"

var (
	errReadOnly = errors.New("the server is a standby or read-only, so another server may be the primary")
	errMoved    = errors.New("postgres: another server has become the primary")
)

// A history identifies one run of a primary. Log positions are comparable only within one
// history. After a failover or a restore, rows may have gone back to older values without
// any change in the stream. A restore from a base backup or a disk snapshot keeps the
// system identifier and the timeline, so it cannot be told from a restart.
type history struct {
	System   string
	Timeline int32 // 0 on a standby
	Started  int64 // start of the server, in microseconds since 1970
}

// A server is the result of serverSQL.
type server struct {
	History    history
	InRecovery bool
	ReadOnly   bool   // also true in recovery
	Host       string // address of the server's end of the connection, or "" for a Unix socket
	Port       int
}

// serverSQL is an expression that describes the server.
const serverSQL = `json_build_object(
  'History', json_build_object(
    'System', (pg_control_system()).system_identifier::text,
    'Timeline', CASE WHEN NOT pg_is_in_recovery()
      THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END,
    'Started', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8),
  'InRecovery', pg_is_in_recovery(), 'ReadOnly', current_setting('transaction_read_only')::bool,
  'Host', host(inet_server_addr()), 'Port', inet_server_port())`

// A primary is a writable server to which Config.ConnString has led. It is immutable.
type primary struct {
	server
	dialed net.Addr // may belong to a proxy
	// since and askedAt are the times at which the first and the latest query began that
	// found this history.
	since, askedAt time.Time
	// isSuccessor is true if this member has seen another primary before.
	isSuccessor bool
}

// inspect returns the status of the slot, and updates f.primary. If the primary has
// changed, it starts to look for the slot on the former primary.
func (f *Follower) inspect(ctx context.Context) (slot slotStatus, err error) {
	now := &primary{since: time.Now(), askedAt: time.Now()}
	queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	err = f.db.AcquireFunc(queryCtx, func(c *pgxpool.Conn) error {
		now.dialed = c.Conn().PgConn().Conn().RemoteAddr()
		return c.QueryRow(queryCtx, "SELECT "+slotStatusSQL+", "+serverSQL, f.name).Scan(&slot, &now.server)
	})
	if err != nil {
		return slot, err
	}
	if now.ReadOnly {
		f.db.Reset() // A new connection may lead to the new primary.
		return slot, nil
	}
	before := f.primary.Load()
	changed := before != nil && before.History != now.History
	if before != nil && !changed {
		now.since, now.isSuccessor = before.since, before.isSuccessor
	} else {
		now.isSuccessor = changed
	}
	f.primary.Store(now)
	if changed && !now.isRestartOf(before) {
		f.tasks.Go(func() { f.dropFormerSlot(ctx, before) })
	}
	return slot, nil
}

// isRestartOf reports whether p seems to be the same server as before.
func (p *primary) isRestartOf(before *primary) bool {
	return p.hasTimelineOf(before) && p.Host == before.Host && p.Port == before.Port &&
		p.dialed.String() == before.dialed.String()
}

func (p *primary) hasTimelineOf(other *primary) bool {
	return p.History.System == other.History.System && p.History.Timeline == other.History.Timeline
}

// checkPrimary returns errMoved if Config.ConnString no longer leads to the server whose
// stream the leader reads. A stream can outlast a change of the primary indefinitely.
func (l *leader) checkPrimary() error {
	p := l.primary.Load()
	if p != nil && p.askedAt.After(l.connectedAt) && p.History != l.state.History {
		return errMoved
	}
	return nil
}

// clearIfUnfollowed clears the caches if the checkpoint belongs to another history than p,
// and no leader has appeared to do so. They may hold rows that the database has lost.
// clearIfUnfollowed reports whether the checkpoint now belongs to p.
func (f *Follower) clearIfUnfollowed(ctx context.Context, p *primary) (settled bool) {
	if time.Since(p.since) < takeoverTimeout && f.setupErrorSince(p.since) == nil {
		return false
	}
	c, found, err := f.checkpoints.Lookup(ctx, checkpointKey)
	switch {
	case err != nil || (!found && !p.isSuccessor):
		return false
	case c.History == p.History:
		return true
	case !f.claim(ctx, "unfollowed/"+hash(p.History), retryTimeout):
		return false // If the other member fails, its claim expires.
	}
	b := newBatch(len(f.rules))
	for rule := range f.rules {
		b.clear(rule, reasonNewHistory)
	}
	err = f.invalidate(ctx, b)
	if err == nil {
		err = f.recordClear(ctx, p.History)
	}
	if err != nil && ctx.Err() == nil {
		f.log.Warn("cannot clear caches", "err", err)
	}
	return err == nil
}

// recordClear moves the checkpoint to the start of history h, unless a leader has already
// done so. No other member then clears the caches, except for the next leader, which finds
// the slot ahead of the checkpoint.
func (f *Follower) recordClear(ctx context.Context, h history) error {
	_, err := f.checkpoints.Update(ctx, checkpointKey, func(c checkpoint, _ bool) (checkpoint, error) {
		if c.History != h {
			c.History, c.LSN = h, 0
		}
		return c, nil
	})
	if err != nil && !errors.Is(err, peercache.ErrPartialWrite) {
		return fmt.Errorf("postgres: store checkpoint: %w", err)
	}
	return nil
}
