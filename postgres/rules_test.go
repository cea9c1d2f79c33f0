//go:build unix

package postgres

// 15.18 and 18.6 are the versions of PostgreSQL on which a behaviour was observed.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

func TestFollow(t *testing.T) {
	x := newFixture(t, ordersSQL+`CREATE TABLE customers (name text PRIMARY KEY);
		CREATE PUBLICATION peercache FOR ALL TABLES`)
	f := x.follow(x.byID(), Tags(x.cache, "customers", "customer:{name}"))
	x.deletes(f, "UPDATE orders SET v = 'new' WHERE id = 1", "1")
	x.deletes(f, "BEGIN; DELETE FROM orders; ROLLBACK")
	x.put("1", "customer:ann")
	x.put("2", "customer:bob")
	x.deletes(f, "INSERT INTO customers VALUES ('ann')")
	require.False(t, x.has("1"))
	require.True(t, x.has("2"))

	x.await("RetainedWAL", func() bool { return f.Stats().RetainedWAL > 0 })
	s := f.Stats()
	require.Equal(t, Stats{Leader: true, Lag: s.Lag, RetainedWAL: s.RetainedWAL, Keys: 1, Tags: 1, Clears: 1}, s)
	require.NoError(t, f.Close())
	require.ErrorIs(t, f.Sync(x.ctx()), peercache.ErrClosed)
	x.awaitSQL("SELECT NOT active FROM pg_replication_slots")
}

// While a commit waits for a synchronous standby, 15.18 and 18.6 already stream
// it, but other connections still read the old row.
func TestInvalidatesOnlyVisibleCommits(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL, "synchronous_standby_names=standby", "synchronous_commit=local")
	standby := *x
	writer := x.otherSession()
	standby.use(x.server.NewStandby())
	x.awaitSQL("SELECT sync_state = 'sync' FROM pg_stat_replication")
	f := x.follow(x.byID())
	standby.exec("SELECT pg_wal_replay_pause()")
	standby.awaitSQL("pg_get_wal_replay_pause_state() = 'paused'")

	writer.exec("SET synchronous_commit = remote_apply")
	commit := writer.conn.PgConn().Exec(x.ctx(), "UPDATE orders SET v = 'new' WHERE id = 1")
	x.awaitSQL("EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')")
	x.awaitDelivered()
	x.exec("SELECT pg_current_xact_id()") // The snapshot's xmax passes the writer.
	x.awaitDelivered()
	require.Equal(t, "old", x.load("1"))

	standby.exec("SELECT pg_wal_replay_resume()")
	require.NoError(t, commit.Close())
	x.sync(f)
	require.Equal(t, "new", x.load("1"))
}

func TestTransactionIDsWrapAround(t *testing.T) {
	s := snapshot{xmax: 5, running: []uint32{3}}
	for xid, want := range map[uint32]bool{math.MaxUint32: true, 3: false, 4: true, 5: false} {
		require.Equal(t, want, s.hasEnded(xid), "xid %d", xid)
	}
	require.False(t, snapshot{xmax: math.MaxUint32}.hasEnded(3))
}

// 15.18 and 18.6 send a message for each change of a row, also for repeated ones.
func TestBatchesInRuleOrderAndRetries(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	var calls logBuffer
	var failed atomic.Bool
	record := func(_ context.Context, keys []string) error {
		fmt.Fprintf(&calls, "%c:%d ", keys[0][0], len(keys))
		if !failed.Swap(true) {
			return errors.New("injected error")
		}
		return nil
	}
	f := x.follow(
		beforeDelete(Keys(x.cache, "orders", "b{id}"), record),
		beforeDelete(Keys(x.cache, "orders", "a{id}"), record))
	x.exec("INSERT INTO orders SELECT generate_series(3, 1500); UPDATE orders SET v = 'new'")
	x.sync(f)
	require.Equal(t, "b:1000 b:1000 b:500 a:1000 a:500 ", calls.String())
	require.NotContains(t, x.logs.String(), "injected error", "the error ended the leadership")
}

func TestQueuedTransactionsFormOneBatch(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	q := make(queue, 1)
	for xid, key := range []string{"a", "b", "a"} {
		b := newBatch(1)
		b.add(0, key)
		b.xids = []uint32{uint32(xid)}
		q.push(ctx, b)
	}
	b := <-q
	require.Equal(t, []uint32{0, 1, 2}, b.xids)
	require.Equal(t, map[string]struct{}{"a": {}, "b": {}}, b.changes[0].names)
}

func TestLargeTransactionClears(t *testing.T) {
	x := newFixture(t, `CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE customers (id int PRIMARY KEY);
		CREATE PUBLICATION peercache FOR ALL TABLES`)
	f := x.follow(x.byID(), Tags(x.cache, "customers", "{id}"))
	x.clears(f, "INSERT INTO orders SELECT generate_series(0, 100000)")
	x.clears(f, "INSERT INTO customers SELECT generate_series(0, 10000)")
	require.Zero(t, f.Stats().Keys+f.Stats().Tags)
}

// A key or tag that the cache rejects would block the stream forever.
func TestSkipsNamesThatCannotExist(t *testing.T) {
	x := newFixture(t, "CREATE TABLE orders (id text); ALTER TABLE orders REPLICA IDENTITY FULL;"+publishSQL)
	f := x.follow(x.byID(), Tags(x.cache, "orders", "{id}"))
	x.put("tagged", strings.Repeat("x", 255))
	for _, n := range []int{0, 255, 256, 64 << 10} {
		x.deletes(f, fmt.Sprintf("INSERT INTO orders VALUES (repeat('x', %d))", n), strings.Repeat("x", n))
	}
	require.False(t, x.has("tagged"))
	x.deletes(f, "INSERT INTO orders VALUES (repeat('x', 65537))")
}

// 15.18 and 18.6 never resend a confirmed transaction. The other cluster
// stands for a leader that is cut off from its peers and then dies.
func TestClearsIfSlotIsAheadOfCheckpoint(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.put("1")
	f := x.follow(x.byID())
	require.False(t, x.has("1"), "there was no checkpoint")
	require.Equal(t, "old", x.load("1"))
	f.Close()

	other := x.otherCluster()
	f = other.follow(other.byID())
	x.exec("UPDATE orders SET v = 'new'")
	x.awaitConfirmed()
	f.Close()

	x.follow(x.byID())
	require.Equal(t, "new", x.load("1"))
	x.awaitLog("the slot is ahead")
}

// Neither the checkpoint nor the slot may pass a change before its Delete. Even
// reporting the received position would, because pglogrepl (2025-12-13) sends the
// write position in place of a flush position of zero.
func TestReplaysUnfinishedBatch(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	f := x.follow(beforeDelete(x.byID(), func(ctx context.Context, _ []string) error {
		<-ctx.Done()
		return ctx.Err()
	}))
	x.put("1")
	x.exec("UPDATE orders SET v = 'new'")
	x.awaitDelivered()
	f.Close()

	f = x.follow(x.byID())
	require.Equal(t, "new", x.load("1"))
	require.Zero(t, f.Stats().Clears)
}

func TestFullCacheKeepsCheckpoint(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL).withNode(peercache.Config{MaxBytes: 4 << 20})
	x.follow(x.byID()).Close()
	for i := range 50_000 {
		key := fmt.Sprint(i)
		require.NoError(t, x.cache.Set(t.Context(), key, strings.Repeat("x", 1000)))
		for range 3 { // Be more popular than the checkpoint.
			_, _, err := x.cache.Lookup(t.Context(), key)
			require.NoError(t, err)
		}
	}
	require.Positive(t, x.cache.Stats().Evictions)
	require.Zero(t, x.follow(x.byID()).Stats().Clears)
}

// A promoted standby of 15.18 or 18.6 reuses the positions of the commits it has
// missed, so the old checkpoint is ahead of new markers and of the new slot.
func TestFailoverClears(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	standby := x.server.NewStandby()
	standby.Stop()
	f := x.follow(x.byID())
	x.exec("SELECT pg_switch_wal()", "UPDATE orders SET v = 'lost'")
	x.sync(f)
	require.Equal(t, "lost", x.load("1"))
	f.Close()
	x.server.Stop()

	standby.Start()
	standby.Promote()
	x.use(standby)
	x.exec("SELECT pg_create_logical_replication_slot('peercache', 'pgoutput')")
	release := x.holdSlot()
	f = x.start(x.byID())
	ctx, cancel := context.WithTimeout(t.Context(), pollInterval)
	defer cancel()
	require.ErrorIs(t, f.Sync(ctx), context.DeadlineExceeded)
	for range 3 { // Pass the old checkpoint, so that only the timeline reveals the failover.
		x.exec("SELECT pg_logical_emit_message(true, '', '')", "SELECT pg_switch_wal()")
	}
	release()
	x.sync(f)
	require.Equal(t, "old", x.load("1"))
}

// 15.18 and 18.6 refuse a second reader of a slot with error 55006. They evict a
// silent reader after its own wal_sender_timeout, which any role may set.
func TestSlotElectsLeader(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL, "wal_sender_timeout=0").twoMembers()
	first := a.follow(a.byID())
	second := b.follow(b.byID())
	require.True(t, first.Stats().Leader)
	require.False(t, second.Stats().Leader)
	require.NoError(t, second.Stats().Err)

	conn, err := second.connectReplication(b.ctx())
	require.NoError(t, err)
	defer conn.Close(b.ctx())
	results, err := conn.Exec(b.ctx(), "SHOW wal_sender_timeout").ReadAll()
	require.NoError(t, err)
	require.Equal(t, "10s", string(results[0].Rows[0][0]))
	err = (&leader{Follower: second, conn: conn}).acquire(b.ctx())
	require.True(t, hasCode(err, codeObjectInUse), "got %v", err)

	first.Close()
	b.deletes(second, "UPDATE orders SET v = 'new'", "1", "2")
	require.True(t, second.Stats().Leader)
	require.Zero(t, second.Stats().Clears)
}

func TestErrNotFollowedDuringRollout(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL).twoMembers()
	old := a.follow(a.byID())
	added := *b
	added.cache = newCache(t, b.node, "added")
	f := b.start(b.byID(), added.byID())
	require.ErrorIs(t, f.Sync(b.ctx()), ErrNotFollowed)
	require.ErrorIs(t, f.Stats().Err, ErrNotFollowed)
	a.sync(old)
	b.put("1")
	added.put("1")

	old.Close()
	b.sync(f)
	require.NoError(t, f.Stats().Err)
	require.False(t, added.has("1"))
	require.True(t, b.has("1"))
	a.follow(a.byID()) // A leader with more rules is enough.
}

// On 15.18 and 18.6, pg_current_wal_lsn() is behind an asynchronous commit, which
// is not streamed until the server flushes its log.
func TestSyncCoversAsynchronousCommits(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL, "synchronous_commit=off", "wal_writer_delay=10s")
	f := x.follow(x.byID())
	x.otherSession().exec("BEGIN; DELETE FROM orders WHERE id = 2")
	for range 20 {
		x.deletes(f, "UPDATE orders SET v = 'new' WHERE id = 1", "1")
	}
}

func TestSyncDoesNotWaitForStandby(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+"ALTER ROLE follower SET synchronous_commit = on",
		"synchronous_standby_names=absent", "synchronous_commit=local")
	x.follow(x.byID())
}

// For a transaction on other tables, 15.18 and 18.6 send only a keepalive, and
// keep its log until that position is confirmed. Markers would hide this.
func TestKeepalivesAdvanceSlot(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.follow(x.byID())
	x.exec("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC") // Markers fail from now on.
	x.exec("CREATE TABLE other AS SELECT generate_series(1, 1000)")
	x.awaitConfirmed()
}

// 15.18 and 18.6 omit an unchanged TOAST value from the new row, even if it is in
// the replica identity, and send no rows for TRUNCATE.
func TestExpandsOldAndNewRows(t *testing.T) {
	x := newFixture(t, `CREATE TABLE orders (id int, name text, v text, PRIMARY KEY (id, name));
		ALTER TABLE orders ALTER name SET STORAGE EXTERNAL;`+publishSQL)
	f := x.follow(Keys(x.cache, "orders", "{{{id}}}{name}"))
	x.deletes(f, "INSERT INTO orders VALUES (1, 'a')", "{1}a")
	x.deletes(f, "UPDATE orders SET name = 'b'", "{1}a", "{1}b")
	x.deletes(f, "DELETE FROM orders", "{1}b")

	toast := strings.Repeat("x", 2500)
	x.deletes(f, "INSERT INTO orders VALUES (1, repeat('x', 2500))", "{1}"+toast)
	x.deletes(f, "UPDATE orders SET v = 'new'", "{1}"+toast)
	x.deletes(f, "UPDATE orders SET id = 2", "{1}"+toast, "{2}"+toast)
	x.clears(f, "TRUNCATE orders")

	x.deletes(f, "ALTER TABLE orders REPLICA IDENTITY FULL, DROP CONSTRAINT orders_pkey, ALTER name DROP NOT NULL")
	x.deletes(f, "INSERT INTO orders VALUES (1, NULL)")
	x.deletes(f, "UPDATE orders SET name = 'a'", "{1}a")
}

// On DELETE, 15.18 and 18.6 send NULL for a column outside the replica identity.
func TestMissingValueClears(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+"ALTER TABLE orders REPLICA IDENTITY FULL")
	f := x.follow(Keys(x.cache, "orders", "{v}"))
	x.clears(f, `ALTER TABLE orders REPLICA IDENTITY DEFAULT; DELETE FROM orders;
		ALTER TABLE orders REPLICA IDENTITY FULL`)
}

// 15.18 and 18.6 send each row under its leaf partition, in the leaf's column order.
func TestFollowsLeafPartitions(t *testing.T) {
	x := newFixture(t, partitionsSQL+publishSQL)
	f := x.follow(x.byID())
	x.deletes(f, "UPDATE orders SET v = 'new'", "1", "11")
	x.deletes(f, "UPDATE orders SET id = 12 WHERE id = 1", "1", "12")
	x.clears(f, "TRUNCATE high")
	x.clears(f, `CREATE TABLE middle PARTITION OF orders DEFAULT PARTITION BY RANGE (id);
		CREATE TABLE leaf PARTITION OF middle DEFAULT`)
	x.deletes(f, "INSERT INTO orders VALUES (21)", "21")
}

// 15.18 and 18.6 stream nothing for these statements, although most of them change
// the results of queries.
func TestCatalogChangesClear(t *testing.T) {
	x := newFixture(t, partitionsSQL+`CREATE TABLE next (id int PRIMARY KEY, a text, b text);
		CREATE PUBLICATION peercache FOR TABLE orders, next`)
	f := x.follow(x.byID())
	for _, harmless := range []string{
		"VACUUM ANALYZE orders", "CREATE INDEX ON orders (v)", "REINDEX TABLE low", "GRANT SELECT ON orders TO PUBLIC",
		"CREATE TABLE other (id int PRIMARY KEY); ALTER PUBLICATION peercache ADD TABLE other",
		"INSERT INTO other VALUES (1)",
	} {
		x.deletes(f, harmless)
	}
	const (
		detach = "ALTER TABLE orders DETACH PARTITION high;"
		attach = "ALTER TABLE orders ATTACH PARTITION high FOR VALUES FROM (10) TO (20);"
		swap   = "ALTER TABLE orders RENAME TO t; ALTER TABLE next RENAME TO orders; ALTER TABLE t RENAME TO next;"
	)
	for _, script := range []string{
		detach, attach, detach + "DELETE FROM high;" + attach, "DROP TABLE high",
		"ALTER TABLE orders ALTER v TYPE text USING upper(v)",
		"ALTER TABLE orders ADD w int DEFAULT 1",
		"ALTER TABLE orders DROP w, ADD w int DEFAULT 2",
		`ALTER PUBLICATION peercache DROP TABLE orders; UPDATE orders SET v = 'new';
			ALTER PUBLICATION peercache ADD TABLE orders`,
		`ALTER PUBLICATION peercache SET (publish = 'insert'); DELETE FROM orders;
			ALTER PUBLICATION peercache SET (publish = 'insert, update, delete, truncate')`,
		swap + swap, swap,
	} {
		x.clears(f, script)
	}
	x.deletes(f, "INSERT INTO orders VALUES (1)", "1")
}

// On 15.18 and 18.6, these statements change the results of queries, but not the
// table's own rows in the catalog.
func TestDependencyChangesClear(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+`CREATE TYPE mood AS ENUM ('glad'); CREATE DOMAIN moods AS mood[];
		CREATE TYPE size AS ENUM ('s'); CREATE TYPE sizes AS RANGE (subtype = size);
		CREATE TYPE pair AS (a moods, b sizes); CREATE TYPE unused AS ENUM ('a');
		ALTER TABLE orders ADD p pair, ENABLE ROW LEVEL SECURITY`)
	f := x.follow(x.byID())
	for _, script := range []string{
		"ALTER SCHEMA public RENAME TO other; ALTER SCHEMA other RENAME TO public",
		"CREATE POLICY p ON orders USING (true)", "ALTER POLICY p ON orders USING (id = 1)", "DROP POLICY p ON orders",
		"ALTER TYPE mood RENAME VALUE 'glad' TO 'happy'", "ALTER TYPE size RENAME VALUE 's' TO 'small'",
		"ALTER TYPE pair ADD ATTRIBUTE c int", "ALTER TYPE pair RENAME ATTRIBUTE c TO d",
		"ALTER TYPE pair DROP ATTRIBUTE d",
	} {
		x.clears(f, script)
	}
	for _, harmless := range []string{
		"ALTER TYPE unused RENAME VALUE 'a' TO 'b'", "ALTER TABLE orders ALTER p TYPE pair USING p::pair",
		"CREATE SCHEMA IF NOT EXISTS public", "CREATE TABLE other (p pair)", "VACUUM (FULL, FREEZE) pg_namespace",
	} {
		x.deletes(f, harmless)
	}
}

// A schema change that is made and undone while there is no leader can leave
// stale entries.
func TestUndoneCatalogChangesClear(t *testing.T) {
	x := newFixture(t, partitionsSQL+publishSQL)
	x.follow(x.byID()).Close()
	for _, c := range []struct{ do, undo string }{
		{"ALTER TABLE orders ADD w int DEFAULT 1", "ALTER TABLE orders DROP w"},
		{"ALTER TABLE orders RENAME v TO w", "ALTER TABLE orders RENAME w TO v"},
	} {
		x.exec(c.do)
		x.put("1")
		x.exec(c.undo)
		x.follow(x.byID()).Close()
		require.False(t, x.has("1"), "stale after: %s; %s", c.do, c.undo)
	}
}

// The catalog keeps no trace of a partition that was created and dropped while
// there was no leader, but 15.18 and 18.6 still stream its rows.
func TestShortLivedPartition(t *testing.T) {
	x := newFixture(t, partitionsSQL+publishSQL)
	x.follow(x.byID()).Close()
	x.exec("CREATE TABLE top PARTITION OF orders FOR VALUES FROM (20) TO (30)", "INSERT INTO orders VALUES (21, 'old')")
	require.Equal(t, "old", x.load("21"))
	x.exec("DROP TABLE top")
	x.follow(x.byID())
	require.False(t, x.has("21"))
}

// Without the publication, 18.6 skips rows but still delivers markers. 15.18 fails
// with error 42704, even after the publication is back.
func TestDroppedPublication(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	f := x.follow(x.byID())
	x.exec("DROP PUBLICATION peercache", "UPDATE orders SET v = 'newer'")
	require.ErrorAs(t, f.Sync(x.ctx()), new(*SetupError))
	require.ErrorAs(t, f.Stats().Err, new(*SetupError))
	x.awaitSQL("NOT EXISTS (SELECT FROM pg_replication_slots)") // The slot would only retain the log.
	x.put("1")
	x.exec("UPDATE orders SET v = 'newest'", publishSQL)
	x.sync(f)
	require.Equal(t, "newest", x.load("1"))
	x.deletes(f, "DELETE FROM orders", "1", "2")
}

// 15.18 can fail and release a stuck slot before the leader reads the stream. The
// leader must still get the server's error, or it would never replace the slot.
func TestLeaderLearnsWhyStreamEnded(t *testing.T) {
	x := newFixture(t, ordersSQL)
	if x.isVersion18() {
		t.Skip("this version tolerates a missing publication")
	}
	x.exec("SELECT pg_create_logical_replication_slot('peercache', 'pgoutput')", "DELETE FROM orders", publishSQL)
	log := newLogQueue(x.config.Logger, "peercache")
	defer log.Close()
	l := &leader{Follower: &Follower{node: x.node, name: "peercache", rules: []Rule{x.byID()}, log: log}}
	require.NoError(t, l.open(x.config.ConnString))
	defer l.db.Close()
	require.NoError(t, l.setUp(x.ctx()))
	defer l.leaderDB.Close()
	var err error
	l.conn, err = l.connectReplication(x.ctx())
	require.NoError(t, err)
	defer l.conn.Close(x.ctx())
	require.NoError(t, l.acquire(x.ctx()))
	x.awaitSQL("SELECT NOT active FROM pg_replication_slots")
	require.ErrorContains(t, l.run(x.ctx()), codeUndefinedObject)
}

// 15.18 and 18.6 print values with the settings of the replication connection, so
// this date would arrive as 31.01.2026.
func TestKeysAreServerText(t *testing.T) {
	x := newFixture(t, `CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('Glad'); CREATE DOMAIN number AS int8;
		CREATE TABLE orders (a int2, b number, c varchar(9), d uuid, e mood, f date, "G" citext);
		ALTER TABLE orders REPLICA IDENTITY FULL; ALTER ROLE follower SET client_encoding = LATIN1;`+publishSQL,
		"datestyle=German")
	x.config.ConnString += " datestyle=SQL"
	f := x.follow(Keys(x.cache, "orders", "{a}/{b}/{c}/{d}/{e}/{f}"), Tags(x.cache, "orders", "{G}"))
	x.put("tagged", "Ann")
	x.deletes(f, `INSERT INTO orders
		VALUES ('007', -1, 'é ', 'A0EEBC999C0B4EF8BB6D6BB9BD380A11', 'Glad', '2026-01-31', 'Ann')`,
		"7/-1/é /a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11/Glad/2026-01-31")
	require.False(t, x.has("tagged"))
}

// 15.18 and 18.6 end the stream with error 57P01 when its process is terminated.
// The slot survives that and a restart, so no Clear is needed.
func TestReconnectsAfterErrors(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	f := x.follow(x.byID())
	const update = "UPDATE orders SET v = 'new' WHERE id = 1"
	for _, kind := range []string{"walsender", "client backend"} {
		x.exec(`SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity
			WHERE usename = 'follower' AND backend_type = '` + kind + "'")
		x.deletes(f, update, "1")
	}
	x.server.Stop()
	x.await("an error", func() bool { return f.Stats().Err != nil })
	x.server.Start()
	x.use(x.server)
	x.sync(f)
	x.deletes(f, update, "1")
	require.EqualValues(t, 2, f.Stats().Clears, "a restart cannot be told from a restore")
}

func TestMaxLag(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.follow(x.byID()).Close()
	x.holdSlot()
	x.config.MaxLag = 300 * time.Millisecond
	began := time.Now()
	a, b := x.twoMembers()
	fa := a.start(a.byID())
	fb := b.start(b.byID())
	for range 8 {
		a.put("1")
		a.await("a Clear", func() bool { return !a.has("1") })
	}
	// A slow machine can only make the Clears rarer.
	require.LessOrEqual(t, fa.Stats().Clears+fb.Stats().Clears, int64(time.Since(began)/x.config.MaxLag))
}

func TestMaxLagKeepsEntriesWhileDatabaseIsDown(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.server.Stop()
	x.config.MaxLag = 100 * time.Millisecond
	x.put("1")
	f := x.start(x.byID())
	x.await("the lag", func() bool { return f.Stats().Lag > 10*x.config.MaxLag })
	require.True(t, x.has("1"))
	require.Error(t, f.Stats().Err)
	x.server.Start()
	x.sync(f)
}
