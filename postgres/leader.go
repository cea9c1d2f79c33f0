package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"golang.org/x/sync/errgroup"

	"github.com/peercache/peercache"
)

const (
	// maxNamesPerCall is the number of keys or tags in one Delete or DeleteTag.
	maxNamesPerCall = 1000
	// retryTimeout is how long the leader retries a call to a cache before it leaves the
	// slot to another member.
	retryTimeout = 10 * time.Second
)

var (
	errDeposed = errors.New("postgres: this member no longer holds the slot")
	errStream  = errors.New("postgres: read the stream")
)

// A leader is the state of a Follower while it reads the slot. For each batch it takes
// these steps, in this order:
//
//  1. Wait until the transactions are visible.
//  2. Invalidate the entries.
//  3. Store the checkpoint in the cluster.
//  4. Confirm the position to the server.
//
// Step 3 happens only when a Sync waits for it, or once per pollInterval. A batch
// with step 3 is called marked, and begins with a check of the catalog.
type leader struct {
	*Follower
	conn        *pgconn.PgConn
	connectedAt time.Time     // time after which all connections of the Follower were opened
	checked     *catalog      // catalog that state reflects
	state       checkpoint    // progress of step 2
	saved       atomic.Uint64 // position of the stored checkpoint
}

// run follows the stream until an error occurs or ctx is done.
func (l *leader) run(parent context.Context) error {
	g, ctx := errgroup.WithContext(parent)
	socket := l.conn.Conn()
	batches := make(queue, 1)
	g.Go(func() error { return l.confirm(ctx) })
	g.Go(func() error {
		if err := l.resume(ctx); err != nil {
			return err
		}
		start := l.state.LSN
		g.Go(func() error { return fmt.Errorf("%w: %w", errStream, l.receive(ctx, start, batches)) })
		return l.apply(ctx, batches)
	})
	<-ctx.Done()
	socket.SetDeadline(time.Now())
	err := g.Wait()
	if errors.Is(err, errDeposed) {
		return cmp.Or(l.unreadError(), err)
	}
	return err
}

// unreadError returns the error with which the server has ended the stream, or nil. The
// server releases the slot at once, which the leader can notice before it reads the error.
func (l *leader) unreadError() error {
	l.conn.Conn().SetDeadline(time.Now().Add(pollInterval))
	for {
		if _, _, err := l.readMessage(); errors.As(err, new(*pgconn.PgError)) {
			return fmt.Errorf("%w: %w", errStream, err)
		} else if err != nil {
			return nil
		}
	}
}

// receive decodes the stream, and queues the transactions that end after start.
func (l *leader) receive(ctx context.Context, start pglogrepl.LSN, batches queue) error {
	d := decoder{
		name: l.name, rules: l.rules,
		layouts: make(map[uint32]*pglogrepl.RelationMessage), bindings: make(map[uint32][]binding),
	}
	var keepaliveAt time.Time
	for ctx.Err() == nil {
		kind, body, err := l.readMessage()
		if err != nil {
			return err
		}
		var b *batch
		switch {
		case kind == pglogrepl.XLogDataByteID:
			data, err := pglogrepl.ParseXLogData(body)
			if err != nil {
				return err
			}
			message, err := pglogrepl.Parse(data.WALData)
			if err != nil {
				return err
			}
			d.use(l.catalog.Load())
			b = d.decode(message)
		case kind == pglogrepl.PrimaryKeepaliveMessageByteID &&
			d.current == nil && time.Since(keepaliveAt) >= pollInterval:
			// The server keeps the log of other tables and databases until it is confirmed too.
			keepalive, err := pglogrepl.ParsePrimaryKeepaliveMessage(body)
			if err != nil {
				return err
			}
			b = newBatch(len(l.rules))
			b.end = keepalive.ServerWALEnd
			keepaliveAt = time.Now()
		}
		if b != nil && b.end > start {
			batches.push(ctx, b)
		}
	}
	return ctx.Err()
}

// readMessage returns the next message of the replication protocol. body is valid until the
// next call.
func (l *leader) readMessage() (kind byte, body []byte, err error) {
	for {
		message, err := l.conn.ReceiveMessage(context.Background()) // run sets a deadline to end the call.
		if err != nil {
			return 0, nil, err
		}
		switch m := message.(type) {
		case *pgproto3.CopyData:
			if len(m.Data) > 0 {
				return m.Data[0], m.Data[1:], nil
			}
		case *pgproto3.ErrorResponse:
			return 0, nil, pgconn.ErrorResponseToPgError(m)
		case *pgproto3.CopyDone, *pgproto3.CommandComplete:
			return 0, nil, io.EOF
		}
	}
}

// confirm keeps reporting the position of the stored checkpoint, which also prevents a
// timeout on the server while the other goroutines wait. It only writes to the socket, so
// it can run alongside receive. It ends the leadership if the primary has changed.
func (l *leader) confirm(ctx context.Context) error {
	for sleep(ctx, pollInterval/2) {
		if err := l.checkPrimary(l.state.History); err != nil {
			return err
		}
		// pglogrepl also sends the write position as the flush position.
		status := pglogrepl.StandbyStatusUpdate{WALWritePosition: pglogrepl.LSN(l.saved.Load()), ReplyRequested: true}
		if err := pglogrepl.SendStandbyStatusUpdate(ctx, l.conn, status); err != nil {
			return fmt.Errorf("postgres: confirm position: %w", err)
		}
	}
	return ctx.Err()
}

// apply processes the batches, and stores the checkpoints.
func (l *leader) apply(ctx context.Context, batches queue) error {
	for due := time.After(pollInterval); ; {
		var b *batch
		select {
		case b = <-batches:
		case <-due:
			b = l.markedBatch()
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := l.process(ctx, b); err != nil {
			return err
		}
		if b.marked {
			if err := l.save(ctx); err != nil {
				return err
			}
			due = time.After(pollInterval)
		}
	}
}

func (l *leader) markedBatch() *batch {
	b := newBatch(len(l.rules))
	b.marked = true
	return b
}

// process invalidates the entries of a batch, and advances l.state. After an error, l.state
// must not be stored.
func (l *leader) process(ctx context.Context, b *batch) error {
	if b.marked {
		if err := l.checkCatalog(ctx); err != nil {
			return err
		}
	}
	now, err := l.awaitVisible(ctx, b.xids)
	if err != nil {
		return err
	}
	if b.marked {
		l.addDueClears(b, now)
	}
	if err := l.invalidate(ctx, b); err != nil {
		return err
	}
	if l.checked.Publication == nil {
		return l.checked.problems
	}
	l.state.LSN = max(l.state.LSN, b.end)
	return l.trackIsolation(ctx)
}

// awaitVisible waits until new snapshots see the given transactions as ended, and returns
// such a snapshot. It fails if this member has lost the slot or may be a synchronous standby.
//
// The stream delivers a commit once it is flushed, which can be long before it is visible,
// for example while it waits for a synchronous standby. After an earlier invalidation, a
// loader would cache the old row again.
func (l *leader) awaitVisible(ctx context.Context, xids []uint32) (s snapshot, err error) {
	const query = `SELECT pg_snapshot_xmax(s)::xid, ARRAY(SELECT pg_snapshot_xip(s)::xid),
		EXISTS (SELECT FROM pg_get_replication_slots() WHERE slot_name = $1 AND active_pid = $2),
		current_setting('synchronous_standby_names'), current_setting('application_name')
		FROM pg_current_snapshot() s`
	for start, shared := time.Now(), false; ; sleep(ctx, pollDelay(start)) {
		var holdsSlot bool
		var server settings
		err := l.leaderDB.queryRow(ctx, query, []any{l.name, l.conn.PID()},
			&s.xmax, &s.running, &holdsSlot, &server.StandbyNames, &server.Application)
		var problems SetupError
		checkStandbyNames(&problems, &server)
		switch {
		case err != nil:
			return s, fmt.Errorf("postgres: read snapshot: %w", err)
		case problems.Problems != nil:
			_, err = l.checkSetup(ctx) // The fix depends on the other standbys.
			return s, cmp.Or(err, errDeposed)
		case !holdsSlot:
			return s, errDeposed
		}
		xids = slices.DeleteFunc(xids, s.hasEnded)
		if len(xids) == 0 {
			return s, nil
		}
		if !shared && time.Since(start) > syncInterval {
			shared = true
			l.shareFailure(ctx, fmt.Errorf("transaction %d has committed but is not visible; "+
				"it may be waiting for a synchronous standby", xids[0]))
		}
	}
}

// A snapshot holds the low 32 bits of the transaction IDs in a pg_snapshot.
type snapshot struct {
	xmax    uint32
	running []uint32
}

func (s snapshot) hasEnded(xid uint32) bool {
	return int32(xid-s.xmax) < 0 && !slices.Contains(s.running, xid)
}

// invalidate applies a batch to the caches, in the order of the rules.
func (f *Follower) invalidate(ctx context.Context, b *batch) error {
	var cleared cache // cache that the previous call has cleared, or nil
	for i, c := range b.changes {
		rule := &f.rules[i]
		if rule.cache == cleared || (c.clearReason == "" && len(c.names) == 0) {
			continue
		}
		cleared = nil
		if c.clearReason != "" {
			cleared = rule.cache
			f.log.Warn("clearing cache", "cache", rule.cache.Name(), "table", rule.table, "reason", c.clearReason)
			if err := retry(ctx, rule.cache.Clear); err != nil {
				return err
			}
			f.update(func(s *Stats) { s.Clears++ })
		}
		remove := rule.cache.Delete
		counter := &f.stats.Keys
		if rule.tags {
			remove = rule.cache.DeleteTag
			counter = &f.stats.Tags
		}
		for names := range slices.Chunk(slices.Collect(maps.Keys(c.names)), maxNamesPerCall) {
			if err := retry(ctx, func(ctx context.Context) error { return remove(ctx, names...) }); err != nil {
				return err
			}
			f.update(func(*Stats) { *counter += int64(len(names)) })
		}
	}
	return nil
}

// retry repeats a call to a cache until it succeeds or retryTimeout has passed.
func retry(ctx context.Context, call func(context.Context) error) error {
	for start := time.Now(); ; {
		err := call(ctx)
		if err == nil || errors.Is(err, peercache.ErrClosed) || errors.Is(err, errDeposed) ||
			time.Since(start) > retryTimeout || !sleep(ctx, pollDelay(start)) {
			return err
		}
	}
}
