//go:build unix

package postgres

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const customersSQL = "CREATE TABLE customers (id int PRIMARY KEY); ALTER PUBLICATION peercache ADD TABLE customers;"

// withCustomers returns a copy of x with a second cache, and the rule of that cache.
func (x *fixture) withCustomers() (*fixture, Rule) {
	y := *x
	y.cache = newCache(x.t, x.node, "customers")
	return &y, Keys(y.cache, "customers", "{id}")
}

// awaitReport waits until the followers have reported a cause in Stats.Err and the log.
func (x *fixture) awaitReport(cause string, followers ...*Follower) {
	x.t.Helper()
	for _, f := range followers {
		x.await(cause, func() bool { return strings.Contains(fmt.Sprint(f.Stats().Err), cause) })
	}
	x.await("the log", func() bool { return strings.Count(x.logs.String(), cause) >= len(followers) })
}

// On 15.18 and 18.6, a new partition has the default identity, as with pg_partman 4.7, and a
// table that is swapped in or restored is not in the publication.
func TestBrokenRuleDoesNotStopOtherRules(t *testing.T) {
	const (
		full  = "ALTER TABLE low REPLICA IDENTITY FULL; ALTER TABLE high REPLICA IDENTITY FULL;"
		table = "CREATE TABLE orders (id int PRIMARY KEY, v text)"
	)
	a, b := newFixture(t, partitionsSQL+full+publishSQL+customersSQL).twoMembers()
	_, rule := a.withCustomers()
	first := a.follow(Keys(a.cache, "orders", "{v}"), rule)
	customers, rule := b.withCustomers()
	f := b.follow(Keys(b.cache, "orders", "{v}"), rule)
	customers.put("bystander")
	for i, script := range []string{
		"CREATE TABLE rest PARTITION OF orders DEFAULT",
		"ALTER TABLE orders RENAME TO former;" + table,
		"DROP TABLE orders;" + table,
	} {
		b.exec(script)
		require.ErrorContains(t, f.Sync(b.ctx()), `cannot follow Keys("orders", "orders", "{v}"):`)
		first.Close() // A broken rule does not keep a member from leading.
		customers.put(fmt.Sprint(i))
		b.put("unknown")
		b.exec(fmt.Sprintf("INSERT INTO customers VALUES (%d)", i),
			"INSERT INTO orders VALUES (21); DELETE FROM orders")
		var e *SetupError
		require.ErrorAs(t, f.Sync(b.ctx()), &e)
		require.ErrorAs(t, f.Stats().Err, &e)
		require.False(t, customers.has(fmt.Sprint(i)))
		require.True(t, b.has("unknown"), "every change of a broken table clears the cache")
		b.awaitConfirmed()

		b.clears(f, strings.Join(e.SQL, ""))
		require.NoError(t, f.Stats().Err)
		b.deletes(f, "INSERT INTO orders VALUES (22, 'a')", "a")
	}
	require.True(t, customers.has("bystander"))
}

func TestMemberStartsWhileRuleIsBroken(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL).twoMembers()
	a.follow(a.byID()).Close()
	a.exec("ALTER PUBLICATION peercache DROP TABLE orders")
	b.setupError(b.byID(), Keys(b.cache, "misspelled", "{id}"))
	f := b.start(b.byID())
	b.clears(f, strings.Join(requireProblems(t, f.Sync(b.ctx()), "lacks").SQL, ""))
}

func TestRepairClearsDerivedCache(t *testing.T) {
	const full = "ALTER TABLE orders REPLICA IDENTITY FULL"
	x := newFixture(t, ordersSQL+publishSQL+full)
	f := x.follow(Keys(newCache(t, x.node, "input"), "orders", "{v}"), x.byID())
	x.exec("ALTER TABLE orders REPLICA IDENTITY DEFAULT")
	requireProblems(t, f.Sync(x.ctx()), "lacks")
	x.clears(f, full)
}

func TestMaxLagAppliesWhileRoleIsLockedOut(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.config.MaxLag = time.Second
	x.follow(x.byID())
	x.exec("ALTER ROLE follower NOLOGIN",
		"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'follower'")
	x.put("1")
	x.await("a Clear", func() bool { return !x.has("1") })
}

func TestMaxLagAppliesToBrokenRule(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+customersSQL)
	x.config.MaxLag = 10 * time.Second
	customers, rule := x.withCustomers()
	f := x.follow(x.byID(), rule)
	x.exec("DROP TABLE orders")
	require.ErrorContains(t, f.Sync(x.ctx()), "does not exist")
	customers.put("1")
	x.put("1")
	x.await("a Clear", func() bool { return !x.has("1") })
	require.Greater(t, f.Stats().Lag, x.config.MaxLag)
	require.True(t, customers.has("1"))
}

// 15.18 and 18.6 show the second cluster only that the slot is active. Meanwhile, the first
// cluster has an idle database with a long transaction, which is no problem.
func TestReportsSlotOfAnotherCluster(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	first := x.follow(x.byID())
	x.otherSession().exec("BEGIN; DELETE FROM orders")
	a, b := x.twoMembers()
	x.awaitReport("each cluster needs its own Config.Name", a.start(a.byID()), b.start(b.byID()))
	require.NoError(t, first.Stats().Err)
	x.await("the log", func() bool { return strings.Count(x.logs.String(), "cannot follow") >= 2 })
	require.Equal(t, 2, strings.Count(x.logs.String(), "cannot follow"))
}

// 15.18 and 18.6 create a slot only after all open write transactions have ended.
func TestReportsBlockedCreationOfSlot(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL).twoMembers()
	writer := a.otherSession()
	writer.exec("BEGIN; DELETE FROM orders")
	f := a.start(a.byID())
	a.awaitReport(fmt.Sprintf("server processes [%d]", writer.conn.PgConn().PID()), f, b.start(b.byID()))
	writer.exec("COMMIT")
	a.sync(f)
	require.NoError(t, f.Stats().Err)
}

// 15.18 and 18.6 do not stream a change that was made before its table was
// published, even if it commits afterwards.
func TestKeepsStreamingWhileClearWaitsForWriter(t *testing.T) {
	a, b := newFixture(t, ordersSQL+"CREATE PUBLICATION peercache").twoMembers()
	a.exec("SELECT pg_create_logical_replication_slot('peercache', 'pgoutput')")
	writer := a.otherSession()
	writer.exec("BEGIN; UPDATE orders SET v = 'new' WHERE id = 1")
	a.exec("ALTER PUBLICATION peercache ADD TABLE orders")
	first := a.start(a.byID())
	a.await("a leader", func() bool { return first.Stats().Leader })
	f := b.start(b.byID())
	b.awaitReport(fmt.Sprintf("transactions [%s]", writer.text("pg_current_xact_id()")), first, f)
	first.Close() // The next leader continues the wait.
	b.put("2")
	b.exec("DELETE FROM orders WHERE id = 2")
	b.awaitConfirmed()
	require.False(t, b.has("2"))
	require.Equal(t, "old", b.load("1"))
	ctx, cancel := context.WithTimeout(t.Context(), pollInterval)
	defer cancel()
	require.ErrorIs(t, f.Sync(ctx), context.DeadlineExceeded)

	writer.exec("COMMIT")
	b.sync(f)
	require.Equal(t, "new", b.load("1"))
	require.NoError(t, f.Stats().Err)
}

func TestReportsCommitThatWaitsForStandby(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL,
		"synchronous_standby_names=absent", "synchronous_commit=local").twoMembers()
	first := a.follow(a.byID())
	second := b.follow(b.byID())
	a.otherSession().conn.PgConn().Exec(a.ctx(), "SET synchronous_commit = on; DELETE FROM orders")
	a.awaitReport("waiting for a synchronous standby", first, second)
}

// In a SQL_ASCII database, 15.18 and 18.6 end every stream with error 22021 at a row that
// has Latin-1 text.
func TestReplacesSlotThatCannotAdvance(t *testing.T) {
	x := newFixture(t, "CREATE DATABASE legacy ENCODING SQL_ASCII TEMPLATE template0")
	x.conn = x.connect(x.server.ConnString() + " dbname=legacy")
	x.config.ConnString += " dbname=legacy"
	x.exec(ordersSQL + publishSQL)
	a, b := x.twoMembers()
	a.follow(a.byID())
	f := b.follow(b.byID())
	for range 2 {
		b.clears(f, `UPDATE orders SET v = E'caf\xe9'`)
	}
	x.awaitLog("dropped a slot that cannot advance")
	b.put("bystander")
	for range 3 { // An error that does not depend on the position may repeat.
		b.awaitSQL("SELECT pg_terminate_backend(active_pid, 60000) FROM pg_replication_slots")
	}
	b.sync(f)
	require.True(t, b.has("bystander"))
	b.clears(f, `DO $$ BEGIN EXECUTE format('ALTER TABLE orders ADD %I int', E'caf\xe9'); END $$`)
}
