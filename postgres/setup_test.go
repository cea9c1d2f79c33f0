//go:build unix

package postgres

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// refused checks that Follow reports exactly the given problems, and changes
// nothing. The server must have autovacuum off, so that nothing else uses an xid.
func (x *fixture) refused(rules []Rule, problems ...string) *SetupError {
	x.t.Helper()
	const state = `SELECT (pg_current_snapshot(), ARRAY(SELECT slot_name FROM pg_replication_slots),
		pg_read_file('postgresql.auto.conf'))`
	before := x.text(state)
	f, err := Follow(x.ctx(), x.node, x.config, rules...)
	if err == nil {
		f.Close()
	}
	require.Equal(x.t, before, x.text(state), "Follow changed the database, and returned %v", err)
	return requireProblems(x.t, err, problems...)
}

func requireProblems(t *testing.T, err error, problems ...string) (e *SetupError) {
	t.Helper()
	require.ErrorAs(t, err, &e)
	require.Len(t, e.Problems, len(problems))
	for _, text := range append(problems, e.SQL...) {
		require.ErrorContains(t, err, text)
	}
	return e
}

func TestInvalidArguments(t *testing.T) {
	_, err := Follow(t.Context(), nil, Config{ConnString: "?", Name: "Name", MaxLag: -1})
	requireProblems(t, err, "node is nil", "no rules", "Config.ConnString", "Config.Name", "Config.MaxLag")
	_, err = Follow(t.Context(), nil, Config{MaxLag: 30})
	require.ErrorContains(t, err, "time.Second is probably missing")

	node := startNode(t, peercache.Config{})
	c := newCache(t, node, "orders")
	foreign := newCache(t, startNode(t, peercache.Config{}), "orders")
	_, err = Follow(t.Context(), node, Config{ConnString: "host=/nonexistent"},
		Rule{}, Tags[int](nil, "t", ""), Keys(c, "t", "{id"), Keys(c, "t", "{}"), Keys(foreign, "t", "{id}"))
	requireProblems(t, err, "rule 1 has no cache", "rule 2 has no cache", `"{id"`, `"{}"`, "another node")
}

func TestSetupErrorFixesServer(t *testing.T) {
	x := newFixture(t, ordersSQL+"ALTER ROLE follower NOREPLICATION", "autovacuum=off", "wal_level=minimal",
		"max_wal_senders=0", "max_replication_slots=0", "synchronous_standby_names='*'")
	e := x.refused([]Rule{x.byID()}, "wal_level", "max_wal_senders", "no replication slot is free",
		"synchronous_standby_names", "REPLICATION attribute", `publication "peercache" does not exist`)
	x.exec(e.SQL...)
	x.server.Stop()
	x.server.Start()
	x.use(x.server)
	x.deletes(x.follow(x.byID()), "DELETE FROM orders", "1", "2")
	x.awaitLog("max_slot_wal_keep_size is unlimited")
}

func TestSetupErrorFixesTables(t *testing.T) {
	const (
		table     = "CREATE TABLE orders (id int PRIMARY KEY, v text NOT NULL);"
		generated = "ALTER TABLE orders ADD g int GENERATED ALWAYS AS (id) STORED;"
		publish   = "CREATE PUBLICATION peercache FOR TABLE "
		missing   = "does not exist"
	)
	x := newFixture(t, "", "autovacuum=off")
	for _, c := range []struct {
		name, schema, column string
		problems             []string
	}{
		{"unlisted", table + "CREATE PUBLICATION peercache WITH (publish = 'insert')", "id",
			[]string{"lacks public", "all operations"}},
		{"row filter", table + publish + "orders WHERE (id > 9)", "id", []string{"row filter"}},
		{"column list", table + publish + "orders (id)", "id", []string{"column list"}},
		{"unlogged", table + "ALTER TABLE orders SET UNLOGGED", "id", []string{"unlogged", missing}},
		{"deferrable key", "CREATE TABLE orders (id int PRIMARY KEY DEFERRABLE, v text)", "id",
			[]string{"no replica identity", missing}},
		{"identity nothing", table + "ALTER TABLE orders REPLICA IDENTITY NOTHING", "id",
			[]string{"no replica identity", missing}},
		{"nullable column", ordersSQL, "v", []string{`lacks "v"`, missing}},
		{"included column", "CREATE TABLE orders (id int, v text NOT NULL, PRIMARY KEY (id) INCLUDE (v))", "v",
			[]string{`lacks "v"`, missing}},
		// On 18.6, REPLICA IDENTITY FULL requires that the column is published.
		{"generated column", table + generated, "v", []string{`lacks "v"`, missing}},
		// On 15.18 and 18.6, the identity of the root does not reach the leaves.
		{"identity of root", partitionsSQL + "ALTER TABLE orders REPLICA IDENTITY FULL", "v",
			[]string{`"low" lacks`, `"high" lacks`, missing}},
		{"via root", partitionsSQL + publish + "orders WHERE (id > 9) WITH (publish_via_partition_root)", "id",
			[]string{"row filter", "publish_via_partition_root"}},
		{"one partition", partitionsSQL + publish + "high", "id", []string{"lacks public"}},
		{"child", table + publishSQL + `CREATE TABLE "A child" () INHERITS (orders)`, "id",
			[]string{"no replica identity", `lacks public."A child"`}},
	} {
		t.Run(c.name, func(t *testing.T) {
			x := *x
			x.t = t
			x.awaitSQL("NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'follower')")
			x.exec("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots",
				"DROP PUBLICATION IF EXISTS peercache; DROP TABLE IF EXISTS orders CASCADE", c.schema)
			rule := Keys(x.cache, "orders", "{"+c.column+"}")
			x.exec(x.refused([]Rule{rule}, c.problems...).SQL...)
			f := x.follow(rule)
			x.deletes(f, "INSERT INTO orders VALUES (5, '5')", "5")
			x.deletes(f, "UPDATE orders SET id = 6, v = '6' WHERE id = 5", "5", "6")
		})
	}
}

// 15.18 and 18.6 print the refused types as 1.50, padded text, t, or a time in the
// connection's zone.
func TestSetupErrorWithoutFix(t *testing.T) {
	x := newFixture(t, `CREATE EXTENSION citext; CREATE VIEW report AS SELECT 1 AS id;
		CREATE TABLE orders (id int PRIMARY KEY, a numeric, b char(3), c bool, d timestamptz, e citext, v text,
			g int GENERATED ALWAYS AS (id) STORED);`+publishSQL,
		"autovacuum=off")
	x.exec("SELECT pg_create_physical_replication_slot('peercache')")
	rules := []Rule{
		Keys(x.cache, "orders", "{a}{b}{c}{d}{e}{g}{ID}"), Keys(x.cache, "report", "{id}"),
		Keys(x.cache, "absent", "{id}"),
	}
	problems := []string{
		"type numeric", "type character(3)", "type boolean", "type timestamp", "type citext", "is generated",
		`no column "ID"`, "is a view", "absent does not exist", "another database or program",
	}
	require.Empty(t, x.refused(rules, problems...).SQL)
	x.refused(append(rules, Rule{}), append(problems, "rule 4 has no cache")...)
	x.refused(append(rules, Keys(x.cache, "a b", "")), append(problems, "a b")...)
}

// 15.18 and 18.6 find the row "Ann" under the key "ann" too, but stream only "Ann".
func TestCaseInsensitiveCollation(t *testing.T) {
	x := newFixture(t, `CREATE COLLATION nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
		CREATE DOMAIN login AS text COLLATE nocase;
		CREATE TABLE orders (a text COLLATE nocase, b login, PRIMARY KEY (a, b));`+publishSQL, "autovacuum=off")
	x.refused([]Rule{Keys(x.cache, "orders", "{a}{b}")}, `column "a"`, `"b" of public."orders" has a nondeterministic`)
	x.follow(Tags(x.cache, "orders", "{a}{b}"))
}

// On 15.18 and 18.6, to_regclass fails for a role that may not use the schema.
func TestRoleNeedsOnlyReplication(t *testing.T) {
	x := newFixture(t, `CREATE SCHEMA "Shop"; CREATE TABLE "Shop"."Orders" (id int PRIMARY KEY);
		ALTER ROLE follower NOREPLICATION; ALTER ROLE follower SET default_transaction_read_only = on`,
		"autovacuum=off")
	rule := Keys(x.cache, `"Shop"."Orders"`, "{id}")
	x.exec(x.refused([]Rule{rule}, "REPLICATION attribute", "does not exist").SQL...)
	x.deletes(x.follow(rule), `INSERT INTO "Shop"."Orders" VALUES (1)`, "1")
}

func TestSetupErrorWithStandby(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL,
		"autovacuum=off", "synchronous_standby_names='ANY 1 (*)'", "synchronous_commit=local")
	standby := x.server.NewStandby()
	x.awaitSQL("SELECT state = 'streaming' FROM pg_stat_replication")
	x.exec(x.refused([]Rule{x.byID()}, "synchronous_standby_names").SQL...)
	x.awaitSQL(`current_setting('synchronous_standby_names') = 'ANY 1 ("standby")'`)
	x.use(standby) // It still has the old setting.
	x.refused([]Rule{x.byID()}, "is a standby", "synchronous_standby_names")
}

func TestPasswordIsNeverShown(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+"ALTER ROLE follower PASSWORD 'hunter2'")
	x.server.Stop()
	require.NoError(t, os.WriteFile(filepath.Join(x.server.Dir, "pg_hba.conf"), []byte("local all all md5"), 0o600))
	x.server.Start()
	valid := x.config.ConnString + " password=hunter2"
	for _, connString := range []string{
		valid, valid + "-wrong", valid + " dbname=absent", valid + " port=1", valid + " sslmode=wrong",
		"password = 'hunter2", "host=/nonexistent user= password=hunter2", "host=/nonexistent dbname= password=hunter2",
		"postgres://follower:hunter2@127.0.0.1:1/db", "postgres://follower:hunter2%@127.0.0.1:port/db",
		"postgres://127.0.0.1:1/db?password=hunter2", "postgres://localhost:1/hunter2@127.0.0.1/db",
		"postgres://follower:a@hunter2@127.0.0.1:1/db",
	} {
		x.config.ConnString = connString
		f, err := Follow(x.ctx(), x.node, x.config, x.byID())
		shown := fmt.Sprintf("%+v", err)
		if err == nil {
			ctx, cancel := context.WithTimeout(t.Context(), pollInterval/10)
			shown = fmt.Sprintf("%+v %+v", f.Sync(ctx), f.Stats())
			cancel()
			f.Close()
		}
		assert.NotContains(t, shown, "hunter2", connString)
	}
	require.NotContains(t, x.logs.String(), "hunter2")
}
