package postgres

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pglogrepl"
)

const (
	checkpointKey = "checkpoint"
	// checkpointReserve keeps a full node from evicting the checkpoint.
	checkpointReserve = 64 << 10
	// maxStoredProblems limits the problems, and the statements, in a checkpoint.
	maxStoredProblems = 400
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
	PID       uint32               // server process that sends the stream to the leader
	Rules     map[string]ruleState // by Rule.id
	Problems  SetupError           // of the broken rules
	Isolation isolation

	Failure failure // set only in the entry under failureKey
}

// A ruleState is the progress of one rule. The checkpoint's position holds for the rule
// only if the rule is neither broken nor waiting for a Clear.
type ruleState struct {
	Table       fingerprint
	Broken      bool
	ClearReason string   // why a Clear is due, or ""
	Writers     []uint32 // transactions that must end before the Clear
}

// resume compares the stored checkpoint with the slot, which this member must hold, and
// schedules a Clear of the caches that may have missed changes.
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
	if err := l.leaderDB.queryRow(ctx, query, []any{l.name}, &l.state.LSN, &end); err != nil {
		return fmt.Errorf("postgres: read slot: %w", err)
	}
	var gap string
	switch {
	case old.Rules == nil:
		gap = "the cluster has no checkpoint"
	case old.History != l.state.History || old.LSN > end:
		gap = reasonNewHistory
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
	l.state.PID = l.conn.PID()
	l.state.Rules = make(map[string]ruleState)
	for _, r := range l.rules {
		s, known := old.Rules[r.id()]
		if gap != "" || !known {
			s = ruleState{ClearReason: cmp.Or(gap, "the rule is new")}
		}
		l.state.Rules[r.id()] = s
	}
	l.catalog.Store(new(catalog)) // Stamps are not comparable across a failover.
	if err := l.process(ctx, l.markedBatch()); err != nil {
		return err
	}
	return retry(ctx, func(ctx context.Context) error { return l.checkpoints.Set(ctx, checkpointKey, l.state) })
}

// checkCatalog updates the states of the rules if the catalog has changed.
//
// A Clear does not cover a transaction that is still open, so it must wait for each writer
// whose rows the leader may not get. Such a writer changed a relation before the relation
// was published, or before the decoder knew that it belongs to the rule. readCatalog
// informs the decoder, so later writers need no wait.
func (l *leader) checkCatalog(ctx context.Context) error {
	c, err := l.readCatalog(ctx, l.leaderDB)
	if err != nil || c == l.checked {
		return err
	}
	writers, err := l.readWriters(ctx)
	if err != nil {
		return err
	}
	watched := l.checked != nil
	states := make(map[string]ruleState)
	for rule, t := range c.Tables {
		id := l.rules[rule].id()
		before := l.state.Rules[id]
		s := ruleState{t.fingerprint(), c.broken[rule], before.ClearReason, slices.Clone(before.Writers)}
		repaired := before.Broken && !s.Broken
		if repaired {
			s.ClearReason = "the rule's set-up has been repaired"
		} else if s.Table.differs(before.Table, watched) {
			s.ClearReason = cmp.Or(s.ClearReason, "the table or its publication has changed")
		}
		republished := repaired || s.Table.Publication != before.Table.Publication
		for _, r := range t {
			isNewRelation := watched && !l.checked.Tables[rule].includes(r.OID)
			if republished || isNewRelation {
				for _, xid := range writers[r.OID] {
					s.Writers = appendNew(s.Writers, xid)
				}
			}
		}
		if s.Broken {
			s.Writers = nil // The repair causes another Clear.
		}
		states[id] = s
	}
	limit := func(list []string) []string { return list[:min(len(list), maxStoredProblems)] }
	l.checked = c
	l.state.Rules = states
	l.state.Problems = SetupError{limit(c.problems.Problems), limit(c.problems.SQL)}
	return nil
}

// readWriters returns the transactions that have written to each relation and are not visible yet.
func (l *leader) readWriters(ctx context.Context) (writers map[uint32][]uint32, err error) {
	const query = `WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted)
		SELECT json_object_agg(relation, xids) FROM (
		  SELECT r.relation, json_agg(x.transactionid::text::int8) xids
		  FROM locks r JOIN locks x USING (virtualtransaction)
		  WHERE r.locktype = 'relation' AND r.mode = 'RowExclusiveLock' AND x.locktype = 'transactionid'
		    AND r.database = (SELECT oid FROM pg_database WHERE datname = current_database())
		  GROUP BY 1) writers`
	if err := l.leaderDB.queryRow(ctx, query, nil, &writers); err != nil {
		return nil, fmt.Errorf("postgres: read locks: %w", err)
	}
	return writers, nil
}

// addDueClears moves a rule's scheduled Clear into b if the rule's Writers have
// ended.
func (l *leader) addDueClears(b *batch, now snapshot) {
	states := make(map[string]ruleState, len(l.rules)) // Readers of a stored checkpoint may share the old map.
	for rule := range l.rules {
		id := l.rules[rule].id()
		s := l.state.Rules[id]
		s.Writers = slices.DeleteFunc(slices.Clone(s.Writers), now.hasEnded)
		if s.ClearReason != "" && len(s.Writers) == 0 {
			l.checked.clearWithDerived(b, rule, s.ClearReason)
			s.ClearReason = ""
		}
		states[id] = s
	}
	l.state.Rules = states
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
