package postgres

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/peercache/peercache"
)

// senderTimeout is how long the server waits before it disconnects a silent leader.
const senderTimeout = "10s"

// runElections leads whenever the slot is free, until ctx is done. The slot acts as a lock,
// because the server lets only one connection read it. A former leader that still deletes
// keys does no harm.
func (f *Follower) runElections(ctx context.Context) {
	// A node that has not joined its cluster would not find the checkpoint, and would clear
	// the caches.
	_ = f.node.WaitReady(ctx)
	for delay := time.Duration(0); sleep(ctx, delay); {
		began := time.Now()
		led, err := f.campaign(ctx)
		delay = pollInterval
		switch {
		case ctx.Err() != nil:
			return
		case errors.Is(err, peercache.ErrClosed):
			f.report(began, err)
			return
		case hasCode(err, codeObjectInUse): // Another member was faster.
			err = nil
		case err != nil && led:
			delay += pollInterval / 2 // Let the other members go first.
		}
		f.report(began, err)
	}
}

// campaign takes the slot if it is free, and then leads until an error occurs.
func (f *Follower) campaign(ctx context.Context) (led bool, err error) {
	const query = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active " +
		"AND database = current_database())"
	var taken bool
	if f.db.queryRow(ctx, query, []any{f.name}, &taken) == nil && taken {
		return false, nil
	}
	f.db.Reset() // After a failover, the connection may lead to the wrong server.
	l := &leader{Follower: f, connectedAt: time.Now()}
	if canLead, err := f.checkSetup(ctx); !canLead {
		return false, err
	}
	f.report(time.Now(), nil)
	defer f.leaderDB.Reset()
	if err := l.createSlotOnPrimary(ctx); err != nil {
		return false, fmt.Errorf("postgres: create slot: %w", err)
	}
	// Never reuse a connection. After a refused START_REPLICATION, pglogrepl returns each
	// reply one command late.
	if l.conn, err = f.connectReplication(ctx); err != nil {
		return false, err
	}
	defer func() {
		l.release()
		if led && ctx.Err() == nil {
			l.dropSlotIfStuck(ctx, err)
		}
	}()
	if err := l.acquire(ctx); err != nil {
		return false, fmt.Errorf("postgres: start replication: %w", err)
	}
	f.log.Info("following the database as the leader")
	f.update(func(s *Stats) { s.Leader = true })
	defer f.update(func(s *Stats) { s.Leader = false })
	return true, l.run(ctx)
}

// createSlotOnPrimary is like createSlot, but stops waiting if another server becomes the primary.
func (l *leader) createSlotOnPrimary(ctx context.Context) error {
	var s server
	if err := l.leaderDB.queryRow(ctx, "SELECT "+serverSQL, nil, &s); err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	l.tasks.Go(func() {
		for sleep(ctx, pollInterval) {
			if err := l.checkPrimary(s.History); err != nil {
				cancel(err)
			}
		}
	})
	if err := l.createSlot(ctx); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return nil
}

// createSlot creates the slot if it is missing or has lost its write-ahead log. It waits for
// the open write transactions of all databases. A new slot starts beyond the checkpoint,
// which makes the next leader clear the caches.
func (f *Follower) createSlot(ctx context.Context) error {
	_, err := f.leaderDB.Exec(ctx, dropSlotSQL+"wal_status = 'lost'", f.name)
	if err == nil {
		_, err = f.leaderDB.Exec(ctx, `SELECT pg_create_logical_replication_slot($1, 'pgoutput')
			WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1)`, f.name)
	}
	if hasCode(err, codeDuplicateObject) {
		return nil
	}
	return err
}

// dropSlotSQL drops the slot $1 under the condition that is appended to it.
const dropSlotSQL = `SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
	WHERE slot_name = $1 AND database = current_database() AND NOT active AND `

func (f *Follower) connectReplication(ctx context.Context) (*pgconn.PgConn, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	config := &f.db.Config().ConnConfig.Config // a copy
	config.RuntimeParams["replication"] = "database"
	config.RuntimeParams["wal_sender_timeout"] = senderTimeout
	return pgconn.ConnectConfig(ctx, config)
}

// acquire starts the stream at the slot's confirmed position.
func (l *leader) acquire(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	results, err := l.conn.Exec(ctx, "SELECT "+serverSQL).ReadAll()
	if err != nil {
		return err
	}
	var s server
	if err := json.Unmarshal(results[0].Rows[0][0], &s); err != nil {
		return err
	}
	if s.ReadOnly {
		return errReadOnly
	}
	l.state.History = s.History
	return pglogrepl.StartReplication(ctx, l.conn, quote(l.name), 0, pglogrepl.StartReplicationOptions{
		PluginArgs: []string{"proto_version '1'", "publication_names '" + l.name + "'", "messages 'true'"},
	})
}

// release closes the stream, and waits briefly until the server has released the slot.
func (l *leader) release() {
	ctx, cancel := context.WithTimeout(context.Background(), pollInterval)
	defer cancel()
	l.conn.Close(ctx)
	const query = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = $1)"
	for held, start := true, time.Now(); held && sleep(ctx, pollDelay(start)); {
		if l.leaderDB.queryRow(ctx, query, []any{l.conn.PID()}, &held) != nil {
			return
		}
	}
}

// dropSlotIfStuck records why a leadership has ended, and drops the slot if no leader can
// get past its position, because the server would keep its log forever. The slot
// is stuck after a SetupError, and if the stream fails twice with the same
// SQLSTATE, as with text in an invalid encoding. Version 15 can also never decode
// a change that was made while the publication was missing. If another member has
// taken the slot already, that member will get the same error.
func (l *leader) dropSlotIfStuck(ctx context.Context, cause error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	repeated := l.shareFailure(ctx, cause)
	if !repeated && !hasCode(cause, codeUndefinedObject) && !errors.As(cause, new(*SetupError)) {
		return
	}
	tag, _ := l.leaderDB.Exec(ctx, dropSlotSQL+"confirmed_flush_lsn <= $2::text::pg_lsn", l.name, l.state.LSN.String())
	if tag.RowsAffected() > 0 {
		l.log.Warn("dropped a slot that cannot advance; the next leader replaces it and clears the caches",
			"err", cause)
	}
}
