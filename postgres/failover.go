package postgres

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	// probeInterval is the time between a member's checks of where Config.ConnString leads.
	probeInterval = 10 * time.Second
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
// system identifier and the timeline, so the follower cannot distinguish it from a restart.
type history struct {
	System   string
	Timeline int32 // 0 on a standby
	Started  int64 // start of the server, in microseconds since 1970
}

// A server is the result of serverSQL.
type server struct {
	History    history
	InRecovery bool
	ReadOnly   bool   // see readOnlySQL
	Host       string // address of the server's end of the connection, or "" for a Unix socket
	Port       int
}

// readOnlySQL is an expression that tells whether the server is a standby or has been made
// read-only. A setting that applies only to the follower's role or connection says nothing about
// the server. Reading pg_settings is slow, so it is avoided in the usual case.
const readOnlySQL = `CASE WHEN NOT current_setting('transaction_read_only')::bool THEN false
  ELSE pg_is_in_recovery() OR (SELECT source NOT IN ('user', 'database user', 'client')
    FROM pg_settings WHERE name = 'default_transaction_read_only') END`

// requireWritable is a [pgconn.ValidateConnectFunc] that rejects a server by readOnlySQL.
func requireWritable(ctx context.Context, conn *pgconn.PgConn) error {
	results, err := conn.Exec(ctx, "SELECT "+readOnlySQL).ReadAll()
	if err == nil && string(results[0].Rows[0][0]) == "t" {
		return errReadOnly
	}
	return err
}

// serverSQL is an expression that describes the server.
const serverSQL = `json_build_object(
  'History', json_build_object(
    'System', (pg_control_system()).system_identifier::text,
    'Timeline', CASE WHEN NOT pg_is_in_recovery()
      THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END,
    'Started', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8),
  'InRecovery', pg_is_in_recovery(), 'ReadOnly', ` + readOnlySQL + `,
  'Host', host(inet_server_addr()), 'Port', inet_server_port())`

// A primary is a writable server to which Config.ConnString has led. It is immutable.
type primary struct {
	server
	dialed net.Addr // may belong to a proxy
	// since is when this member first saw this history. askedAt is when its latest check
	// began.
	since, askedAt time.Time
	// isSuccessor is true if this member has seen another primary before.
	isSuccessor bool
}

// runProbes renews the connection for markers and checks if Config.ConnString no longer leads
// to its server. If the former primary stays up, only a new connection shows that the name has
// moved. The probe has a connection of its own, so that a host that is down delays no Sync.
func (f *Follower) runProbes(ctx context.Context) {
	for sleep(ctx, probeInterval) {
		s, err := f.probe(ctx)
		p := f.primary.Load()
		if err != nil || s.ReadOnly || p == nil || s.History != p.History {
			f.db.Reset()
		}
	}
}

// probe describes the server to which a new connection leads.
func (f *Follower) probe(ctx context.Context) (s server, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, f.db.Config().ConnConfig)
	if err != nil {
		return s, err
	}
	defer conn.Close(ctx)
	err = conn.QueryRow(ctx, "SELECT "+serverSQL).Scan(&s)
	return s, err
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
		now.since = before.since
		now.isSuccessor = before.isSuccessor
	} else {
		now.isSuccessor = changed
	}
	f.primary.Store(now)
	if changed && !now.isRestartOf(before) {
		f.tasks.Go(func() { f.dropFormerSlot(ctx, before) })
	}
	return slot, nil
}

// isRestartOf reports whether p seems to run in the place of before, which therefore has left
// no slot behind. That includes an upgrade or a restore in place.
func (p *primary) isRestartOf(before *primary) bool {
	if p.Host != before.Host || p.Port != before.Port {
		return false
	}
	if ip, err := netip.ParseAddr(p.Host); err == nil && !ip.IsLoopback() {
		return true
	}
	// Each server may have a proxy of its own that connects locally.
	return p.hasTimelineOf(before) && p.dialed.String() == before.dialed.String()
}

func (p *primary) hasTimelineOf(other *primary) bool {
	return p.History.System == other.History.System && p.History.Timeline == other.History.Timeline
}

// checkPrimary returns errMoved if Config.ConnString leads to a primary with another history
// than h, which the leader is connected to. A connection can outlast a change of the primary
// indefinitely.
func (l *leader) checkPrimary(h history) error {
	p := l.primary.Load()
	if p != nil && p.askedAt.After(l.connectedAt) && p.History != h {
		return errMoved
	}
	return nil
}

// clearIfUnfollowed clears the caches if the checkpoint belongs to another history than p,
// and no leader has appeared to do so. They may hold rows that the database has lost.
// clearIfUnfollowed reports whether p needs no further Clear.
func (f *Follower) clearIfUnfollowed(ctx context.Context, p *primary, slot slotStatus) (settled bool) {
	mayGetLeader := time.Since(p.since) < takeoverTimeout && f.setupErrorSince(p.since) == nil
	if mayGetLeader || (slot.PID != 0 && slot.Blockers == nil) {
		return false
	}
	// During a rollout, the members have different rules, and each set needs its own Clear.
	b := newBatch(len(f.rules))
	ids := []string(nil)
	for i, r := range f.rules {
		b.clear(i, reasonNewHistory)
		ids = append(ids, r.id())
	}
	doneKey := "unfollowed/" + hash(ids)
	stored, err := f.checkpoints.LookupMany(ctx, []string{checkpointKey, doneKey})
	c, hasCheckpoint := stored[checkpointKey]
	switch {
	case err != nil || (!hasCheckpoint && !p.isSuccessor):
		return false
	case c.History == p.History && (c.LSN != 0 || stored[doneKey].History == p.History):
		return true
	case !f.claim(ctx, doneKey+"/"+hash(p.History), retryTimeout):
		return false // If the other member fails, its claim expires.
	}
	err = f.invalidate(ctx, b)
	if err == nil {
		err = f.recordClear(ctx, p.History, doneKey)
	}
	if err != nil && ctx.Err() == nil {
		f.log.Warn("cannot clear caches", "err", err)
	}
	return err == nil
}

// recordClear stores history h under doneKey. It also moves the checkpoint to the start of h,
// unless a leader has stored a checkpoint of h. Whichever server the next leader follows, it
// then finds a gap, and clears the entries that have been loaded in the meantime.
func (f *Follower) recordClear(ctx context.Context, h history, doneKey string) error {
	_, err := f.checkpoints.Update(ctx, checkpointKey, func(c checkpoint, _ bool) (checkpoint, error) {
		if c.History != h {
			c.History = h
			c.LSN = 0
		}
		return c, nil
	})
	if err != nil {
		return err
	}
	return f.checkpoints.Set(ctx, doneKey, checkpoint{History: h})
}
