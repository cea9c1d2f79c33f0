//go:build unix

package postgres

// These tests check that following does no harm to the database or the application.

import (
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// fix runs the statements of e, and checks after each that a write still works.
func (x *fixture) fix(e *SetupError, write string) {
	x.t.Helper()
	for _, statement := range e.SQL {
		x.exec(statement, write)
	}
}

func (x *fixture) setupError(rules ...Rule) (e *SetupError) {
	x.t.Helper()
	_, err := Follow(x.ctx(), x.node, x.config, rules...)
	require.ErrorAs(x.t, err, &e)
	return e
}

func (x *fixture) isVersion18() bool {
	return x.text("current_setting('server_version_num')::int >= 180000") == "true"
}

// On 15.18 and 18.6, a second unique index makes concurrent INSERT ... ON CONFLICT fail with
// 23505. Every UPDATE fails if the identity index is dropped, a published partition has no
// identity, or a publication lacks a column of the identity.
func TestSuggestedSQLKeepsWritesWorking(t *testing.T) {
	const (
		table   = "CREATE TABLE orders (id int PRIMARY KEY, v text NOT NULL, w int);"
		stored  = table + "ALTER TABLE orders ADD g int GENERATED ALWAYS AS (id) STORED;"
		write   = "UPDATE orders SET id = id"
		full    = "REPLICA IDENTITY FULL;"
		warning = "every UPDATE fails if a migration drops the index"
	)
	x := newFixture(t, "")
	type testCase struct{ name, schema, want, later string }
	cases := []testCase{
		{"column outside the key", table, "100 times", "ALTER TABLE orders DROP v"},
		{"own column list", table + "CREATE PUBLICATION peercache FOR TABLE orders (id, v)", full, ""},
		{"other column list", table + "CREATE PUBLICATION other FOR TABLE orders (id, v)", `"other" has a column`, ""},
		{"stored column", stored + publishSQL, full, ""},
		{"later stored column", table, full, strings.TrimPrefix(stored, table)},
		{"unlogged", "CREATE UNLOGGED TABLE orders (id int, v text); CREATE PUBLICATION peercache FOR ALL TABLES",
			full, ""},
		{"unrelated table", table + `CREATE TABLE log (id int);
			CREATE PUBLICATION peercache FOR ALL TABLES WITH (publish = 'insert')`, "Config.Name", "DELETE FROM log"},
		{"partitions without a key", `CREATE TABLE orders (id int, v text) PARTITION BY LIST (id);
			CREATE TABLE first PARTITION OF orders FOR VALUES IN (1)`, full,
			"CREATE TABLE rest PARTITION OF orders DEFAULT"},
	}
	if x.isVersion18() {
		cases = append(cases,
			testCase{"virtual column", table + "ALTER TABLE orders ADD g int GENERATED ALWAYS AS (id)", warning, ""},
			testCase{"stored column elsewhere", stored + "CREATE PUBLICATION other FOR TABLE orders", warning, ""})
	}
	for _, c := range cases {
		t.Log(c.name)
		x.exec("DROP PUBLICATION IF EXISTS peercache, other; DROP TABLE IF EXISTS orders", c.schema)
		e := x.setupError(Keys(x.cache, "orders", "{v}"))
		require.ErrorContains(t, e, c.want)
		require.Equal(t, c.want == warning, strings.Contains(e.Error(), "UNIQUE INDEX"))
		x.fix(e, write)
		x.exec(c.later, write)
	}
}

// 15.18 and 18.6 leave the identity at "index" when that index is dropped.
func TestRepairsDroppedIdentityIndex(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+
		"CREATE UNIQUE INDEX i ON orders (id); ALTER TABLE orders REPLICA IDENTITY USING INDEX i")
	f := x.follow(x.byID())
	x.exec("DROP INDEX i")
	x.fix(requireProblems(t, f.Sync(x.ctx()), "no replica identity"), "DELETE FROM orders")
	x.sync(f)
}

// 18.6 accepts the invalid index of an interrupted build as an identity, and then rejects updates.
func TestSuggestedIndexSurvivesRetry(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	if !x.isVersion18() {
		t.Skip("this version needs no index")
	}
	x.exec("ALTER TABLE orders ALTER v SET NOT NULL, ADD g int GENERATED ALWAYS AS (id)", "SET lock_timeout = 10")
	rule := Keys(x.cache, "orders", "{v}")
	writer := x.otherSession()
	e := x.setupError(rule)
	writer.exec("BEGIN; DELETE FROM orders")
	_, err := x.conn.Exec(x.ctx(), e.SQL[0])
	require.Error(t, err)
	writer.exec("COMMIT")
	writer.fix(e, "DELETE FROM orders")
	x.follow(rule)
}

func TestGuideRetiresWholeSetup(t *testing.T) {
	guide, err := os.ReadFile("../docs/POSTGRESQL.md")
	require.NoError(t, err)
	x := newFixture(t, ordersSQL+"CREATE TABLE customers (id int PRIMARY KEY)")
	run := func(heading string) {
		script := regexp.MustCompile("(?s)## " + heading + ".*?```sql(.*?)```").FindSubmatch(guide)[1]
		x.fix(&SetupError{SQL: strings.Split(string(script), "\n")}, "UPDATE orders SET id = id")
	}
	const state = `SELECT (ARRAY(SELECT relname || relreplident::text FROM pg_class ORDER BY 1),
		ARRAY(SELECT rolname FROM pg_roles), ARRAY(SELECT pubname FROM pg_publication),
		ARRAY(SELECT slot_name FROM pg_replication_slots), pg_read_file('postgresql.auto.conf'))`
	before := x.text(state)
	run("Set-up")
	x.config.ConnString += " user=peercache"
	rule := Keys(x.cache, "orders", "{v}")
	x.exec(x.setupError(rule).SQL...)
	x.follow(rule).Close()
	x.awaitSQL("SELECT NOT active FROM pg_replication_slots")
	run("Retire the cache")
	require.Equal(t, before, x.text(state))
}

// 15.18 and 18.6 write a new version of the column's row or a new file for each of these
// statements. GORM 1.31 sends the first statement in every AutoMigrate. A restarted stream
// would decode the log again from the slot's restart position.
func TestHarmlessDDL(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+"ALTER TABLE orders ADD code char(3), ADD name varchar(5)")
	f := x.follow(x.byID())
	const sender = "SELECT active_pid FROM pg_replication_slots"
	before := x.text(sender)
	for _, script := range []string{
		"ALTER TABLE orders ALTER code TYPE char(3) USING code::char(3)",
		"ALTER TABLE orders ALTER v SET DEFAULT 'x'", "ALTER TABLE orders ALTER v SET STATISTICS 50",
		"ALTER TABLE orders ALTER v SET NOT NULL", "ALTER TABLE orders ALTER v SET STORAGE MAIN",
		"ALTER TABLE orders ALTER name TYPE varchar(9)", "ALTER TABLE orders ALTER name TYPE text",
		"GRANT SELECT (v) ON orders TO PUBLIC", "VACUUM FULL orders", "CREATE PUBLICATION other FOR TABLE orders",
	} {
		x.deletes(f, script)
	}
	x.clears(f, "ALTER TABLE orders ALTER v TYPE text USING upper(v)")
	x.clears(f, `ALTER TABLE orders ALTER v TYPE text COLLATE "POSIX"`)
	x.clears(f, "ALTER TABLE orders ENABLE ROW LEVEL SECURITY")
	x.clears(f, "ALTER TABLE orders RENAME v TO w")
	if x.isVersion18() {
		x.clears(f, "ALTER TABLE orders ADD g int GENERATED ALWAYS AS (id)")
		// 18.6 refuses a new expression for a table that is published by name.
		x.clears(f, "DROP PUBLICATION peercache, other; CREATE PUBLICATION peercache FOR ALL TABLES")
		x.clears(f, "ALTER TABLE orders ALTER g SET EXPRESSION AS (-id)")
	}
	require.Equal(t, before, x.text(sender))
}

// 15.18 and 18.6 let a table become unlogged unless a publication lists it by name.
func TestUnloggedPeriodClears(t *testing.T) {
	x := newFixture(t, ordersSQL+"CREATE PUBLICATION peercache FOR ALL TABLES")
	x.clears(x.follow(x.byID()), "ALTER TABLE orders SET UNLOGGED; DELETE FROM orders; ALTER TABLE orders SET LOGGED")
}

// With 100 partitions, a description of the tables with every batch cost 15.18 about 6,600
// buffer reads per commit.
func TestCatalogCost(t *testing.T) {
	const partitions, commits = 100, 100
	x := newFixture(t, ordersSQL+"CREATE TABLE events (id int PRIMARY KEY) PARTITION BY LIST (id);"+
		"CREATE PUBLICATION peercache FOR TABLE orders, events", "log_statement=all")
	for i := range partitions {
		x.exec(fmt.Sprintf("CREATE TABLE events_%d PARTITION OF events FOR VALUES IN (%[1]d)", i))
	}
	began := time.Now()
	f := x.follow(x.byID(), Keys(x.cache, "events", "event:{id}"))
	for range commits {
		keys := f.Stats().Keys
		x.exec("UPDATE orders SET v = 'new' WHERE id = 1")
		x.await("the Delete", func() bool { return f.Stats().Keys > keys })
	}
	checks := strings.Count(x.text("pg_read_file('log')"), "WITH RECURSIVE roots")
	require.Less(t, checks, 10+2*int(time.Since(began)/pollInterval))

	var plan []struct{ Plan map[string]json.RawMessage }
	require.NoError(t, f.db.queryRow(x.ctx(), "EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) "+catalogSQL,
		[]any{f.name, []string{"orders", "events"}, f.catalog.Load().Stamp}, &plan))
	buffers, err := strconv.Atoi(string(plan[0].Plan["Shared Hit Blocks"]))
	require.NoError(t, err)
	require.Less(t, buffers, 8*partitions, "buffer reads for an unchanged catalog")
}

func TestConnectionsPerMember(t *testing.T) {
	a, b := newFixture(t, ordersSQL+publishSQL).twoMembers()
	a.follow(a.byID())
	b.config.ConnString += " application_name=second"
	f := b.follow(b.byID())
	for range 100 {
		b.sync(f)
	}
	b.awaitSQL("SELECT count(*) = 1 FROM pg_stat_activity WHERE application_name = 'second'")
	a.awaitSQL("SELECT count(*) = 3 FROM pg_stat_activity WHERE application_name = 'peercache'")
}
