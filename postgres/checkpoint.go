package postgres

import (
	"cmp"
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"
)

const (
	checkpointKey = "checkpoint"
	// checkpointReserve keeps a full node from evicting the checkpoint.
	checkpointReserve = 64 << 10

	reasonTableChanged = "the table or its publication has changed"
)

// A checkpoint records how far the cluster's caches have been invalidated. It is stored in
// the cluster itself, because the slot's position does not show which members have seen
// the invalidations:
//
//  1. The leader is cut off from the other members, but still reaches the database.
//  2. Its Deletes succeed on its own side, and it confirms their position.
//  3. The leader dies, and the other members never see the Deletes.
//
// The other members do not see its checkpoints either, so the next leader notices the gap.
type checkpoint struct {
	History   history
	LSN       pglogrepl.LSN
	Rules     map[string]fingerprint // by Rule.id
	Isolation isolation
}

// A history identifies a database system and its timeline. Log positions are comparable
// only within one history. After a failover, rows may have gone back to older values
// without any change in the stream.
type history struct {
	System   string
	Timeline int32
}

// resume compares the stored checkpoint with the slot, which this member must hold, and
// clears the caches that may have missed changes.
func (l *leader) resume(ctx context.Context) error {
	var old checkpoint
	if err := retry(ctx, func(ctx context.Context) (err error) {
		old, _, err = l.checkpoints.Lookup(ctx, checkpointKey)
		return err
	}); err != nil {
		return err
	}
	const query = `SELECT confirmed_flush_lsn::text, pg_current_wal_lsn()::text
		FROM pg_replication_slots WHERE slot_name = $1`
	var end pglogrepl.LSN
	if err := l.queryRow(ctx, query, []any{l.name}, &l.state.LSN, &end); err != nil {
		return fmt.Errorf("postgres: read slot: %w", err)
	}
	var gap string
	switch {
	case old.Rules == nil:
		gap = "the cluster has no checkpoint"
	case old.History != l.state.History || old.LSN > end:
		gap = "the database has failed over or was restored"
	case old.LSN < l.state.LSN:
		gap = "the slot is ahead of the cluster's checkpoint"
	case l.crossedPartition(old):
		gap = reasonIsolated
	default:
		l.state.LSN = old.LSN
		if old.Isolation.Leader == l.node.Self().Incarnation {
			l.state.Isolation = old.Isolation
		}
	}
	b := newBatch(len(l.rules))
	var unstreamed []uint32 // relations whose earlier changes may not be in the stream
	l.state.Rules = make(map[string]fingerprint)
	for rule, t := range l.catalog.tables {
		id, now := l.rules[rule].id(), t.fingerprint()
		l.state.Rules[id] = now
		before, known := old.Rules[id]
		if gap != "" || !known {
			b.clear(rule, cmp.Or(gap, "the rule is new"))
		} else if before != now {
			b.clear(rule, reasonTableChanged)
		}
		if gap != "" || before.Publication != now.Publication {
			for _, r := range t {
				unstreamed = append(unstreamed, r.OID)
			}
		}
	}
	if err := l.awaitWriters(ctx, unstreamed); err != nil {
		return err
	}
	if err := l.invalidate(ctx, b); err != nil {
		return err
	}
	if err := l.trackIsolation(ctx); err != nil {
		return err
	}
	return retry(ctx, func(ctx context.Context) error { return l.checkpoints.Set(ctx, checkpointKey, l.state) })
}

// awaitWriters waits for the transactions that have written to the given relations and are
// not visible yet. A Clear would not cover their changes.
func (l *leader) awaitWriters(ctx context.Context, relations []uint32) error {
	const query = `WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted)
		SELECT ARRAY(SELECT transactionid FROM locks WHERE locktype = 'transactionid' AND virtualtransaction IN (
		  SELECT virtualtransaction FROM locks WHERE relation = ANY($1) AND mode = 'RowExclusiveLock'))`
	var xids []uint32
	if err := l.queryRow(ctx, query, []any{relations}, &xids); err != nil {
		return fmt.Errorf("postgres: read locks: %w", err)
	}
	if len(xids) > 0 {
		l.log.Info("waiting for open transactions before clearing caches", "xids", fmt.Sprint(xids))
	}
	return l.awaitVisible(ctx, xids)
}

// save stores the checkpoint, unless a later leader has stored a newer checkpoint.
func (l *leader) save(ctx context.Context) error {
	err := retry(ctx, func(ctx context.Context) error {
		_, err := l.checkpoints.Update(ctx, checkpointKey, func(old checkpoint, _ bool) (checkpoint, error) {
			if old.History == l.state.History && old.LSN > l.state.LSN {
				return old, errDeposed
			}
			return l.state, nil
		})
		return err
	})
	if err == nil {
		l.saved.Store(uint64(l.state.LSN))
	}
	return err
}
