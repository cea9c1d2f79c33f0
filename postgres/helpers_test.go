//go:build unix

package postgres

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// patience bounds every wait. Only a failing test reaches it.
const patience = time.Minute

const (
	ordersSQL  = "CREATE TABLE orders (id int PRIMARY KEY, v text); INSERT INTO orders VALUES (1, 'old'), (2, 'old');"
	publishSQL = "CREATE PUBLICATION peercache FOR TABLE orders;"

	// One partition has its columns in another order.
	partitionsSQL = `CREATE TABLE orders (id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
		CREATE TABLE low PARTITION OF orders FOR VALUES FROM (0) TO (10);
		CREATE TABLE high (v text, id int PRIMARY KEY);
		ALTER TABLE orders ATTACH PARTITION high FOR VALUES FROM (10) TO (20);
		INSERT INTO orders VALUES (1, 'old'), (11, 'old');`
)

// A fixture is a server, a standalone node and a cache. Its followers connect as
// the role "follower", which has no privilege but REPLICATION.
type fixture struct {
	t      *testing.T
	server *pgtest.Server
	conn   *pgx.Conn // of the superuser
	node   *peercache.Node
	cache  *peercache.Cache[string]
	config Config
	logs   *logBuffer
}

func newFixture(t *testing.T, schema string, settings ...string) *fixture {
	pgtest.SkipUnlessSelected(t)
	t.Parallel()
	x := &fixture{t: t, logs: new(logBuffer)}
	x.config.Logger = slog.New(slog.NewTextHandler(x.logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(x.logs)
		}
	})
	x.use(pgtest.New(t, settings...))
	x.exec("CREATE ROLE follower LOGIN REPLICATION", schema)
	return x.otherCluster()
}

// use connects to a server, and directs later followers to it.
func (x *fixture) use(s *pgtest.Server) {
	x.server = s
	x.config.ConnString = s.ConnString() + " user=follower"
	x.conn = x.connect(s.ConnString())
}

// otherCluster returns a copy of x with an unrelated node.
func (x *fixture) otherCluster() *fixture { return x.withNode(peercache.Config{}) }

func (x *fixture) withNode(cfg peercache.Config) *fixture {
	y := *x
	y.node = startNode(x.t, cfg)
	y.cache = newCache(x.t, y.node, "orders")
	return &y
}

// twoMembers returns copies of x whose nodes form a cluster.
func (x *fixture) twoMembers() (a, b *fixture) {
	cfg := peercache.Config{Name: "a", Listen: "127.0.0.1:0", Secret: strings.Repeat("s", 32)}
	a = x.withNode(cfg)
	cfg.Name = "b"
	cfg.Join = []string{a.node.Members()[0].Addr}
	b = x.withNode(cfg)
	require.NoError(x.t, b.node.WaitReady(x.ctx()))
	return a, b
}

func startNode(t *testing.T, cfg peercache.Config) *peercache.Node {
	cfg.Logger = slog.New(slog.DiscardHandler)
	node, err := peercache.Start(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	return node
}

func newCache(t *testing.T, node *peercache.Node, name string) *peercache.Cache[string] {
	c, err := peercache.New(node, name, peercache.Options[string]{})
	require.NoError(t, err)
	return c
}

func (x *fixture) ctx() context.Context {
	ctx, cancel := context.WithTimeout(x.t.Context(), patience)
	x.t.Cleanup(cancel)
	return ctx
}

func (x *fixture) connect(connString string) *pgx.Conn {
	conn, err := pgx.Connect(x.ctx(), connString)
	require.NoError(x.t, err)
	x.t.Cleanup(func() { conn.PgConn().Conn().Close() })
	return conn
}

// otherSession returns a copy of x with its own connection.
func (x *fixture) otherSession() *fixture {
	y := *x
	y.use(x.server)
	return &y
}

// exec runs each script in its own transaction.
func (x *fixture) exec(scripts ...string) {
	x.t.Helper()
	for _, script := range scripts {
		_, err := x.conn.Exec(x.ctx(), script)
		require.NoError(x.t, err, script)
	}
}

// text returns the value of a query as text, or "" if there is none.
func (x *fixture) text(query string) (value string) {
	x.t.Helper()
	require.NoError(x.t, x.conn.QueryRow(x.ctx(), "SELECT coalesce(("+query+")::text, '')").Scan(&value), query)
	return value
}

func (x *fixture) await(what string, condition func() bool) {
	x.t.Helper()
	for ctx := x.ctx(); !condition(); {
		require.True(x.t, sleep(ctx, 20*time.Millisecond), "timed out waiting for: %s", what)
	}
}

func (x *fixture) awaitSQL(format string, args ...any) {
	x.t.Helper()
	query := fmt.Sprintf(format, args...)
	x.await(query, func() bool { return x.text(query) == "true" })
}

// awaitConfirmed waits until the slot has passed everything written so far.
func (x *fixture) awaitConfirmed() {
	x.t.Helper()
	x.awaitSQL("SELECT confirmed_flush_lsn >= '%s' FROM pg_replication_slots", x.text("pg_current_wal_lsn()"))
}

// awaitDelivered waits until the leader has received everything flushed so far,
// and has had the time of three status updates to act on it.
func (x *fixture) awaitDelivered() {
	x.t.Helper()
	const leader = " FROM pg_stat_replication WHERE pid IN (SELECT active_pid FROM pg_replication_slots)"
	x.awaitSQL("SELECT sent_lsn >= '%s'"+leader, x.text("pg_current_wal_flush_lsn()"))
	for range 3 {
		x.awaitSQL("SELECT reply_time > '%s'"+leader, x.text("now()"))
	}
}

// holdSlot reads the slot like a leader that makes no progress.
func (x *fixture) holdSlot() (release func()) {
	x.awaitSQL("SELECT NOT active FROM pg_replication_slots")
	conn := x.connect(x.config.ConnString + " replication=database wal_sender_timeout=0").PgConn()
	require.NoError(x.t, pglogrepl.StartReplication(x.ctx(), conn, "peercache", 0, pglogrepl.StartReplicationOptions{
		PluginArgs: []string{"proto_version '1'", "publication_names 'peercache'"},
	}))
	return func() { conn.Close(x.ctx()) }
}

func (x *fixture) byID() Rule { return Keys(x.cache, "orders", "{id}") }

func (x *fixture) start(rules ...Rule) *Follower {
	x.t.Helper()
	f, err := Follow(x.ctx(), x.node, x.config, rules...)
	require.NoError(x.t, err)
	x.t.Cleanup(func() { f.Close() })
	return f
}

// follow starts a follower, and waits until it has caught up.
func (x *fixture) follow(rules ...Rule) *Follower {
	x.t.Helper()
	f := x.start(rules...)
	x.sync(f)
	return f
}

func (x *fixture) sync(f *Follower) {
	x.t.Helper()
	require.NoError(x.t, f.Sync(x.ctx()))
}

// load reads an order through the cache.
func (x *fixture) load(id string) string {
	v, err := x.cache.GetOrLoad(x.ctx(), id, func(ctx context.Context) (v string, err error) {
		err = x.conn.QueryRow(ctx, "SELECT v FROM orders WHERE id = $1", id).Scan(&v)
		return v, err
	})
	require.NoError(x.t, err)
	return v
}

func (x *fixture) put(key string, tags ...string) {
	require.NoError(x.t, x.cache.Set(x.ctx(), key, "old", peercache.WithTags(tags...)))
}

func (x *fixture) has(key string) bool {
	_, ok, err := x.cache.Lookup(x.ctx(), key)
	require.NoError(x.t, err)
	return ok
}

// deletes checks that script deletes exactly the given keys.
func (x *fixture) deletes(f *Follower, script string, keys ...string) {
	x.t.Helper()
	for _, key := range keys {
		x.put(key)
	}
	x.put("bystander")
	before := f.Stats().Keys
	x.exec(script)
	x.sync(f)
	require.False(x.t, slices.ContainsFunc(keys, x.has), "stale after: %s", script)
	require.True(x.t, x.has("bystander"), "cleared after: %s", script)
	require.EqualValues(x.t, len(keys), f.Stats().Keys-before, "keys deleted after: %s", script)
}

// clears checks that script clears the cache.
func (x *fixture) clears(f *Follower, script string) {
	x.t.Helper()
	x.put("bystander")
	x.exec(script)
	x.sync(f)
	require.False(x.t, x.has("bystander"), "not cleared after: %s", script)
}

// A hookedCache calls a hook before each Delete, and fails if the hook does.
type hookedCache struct {
	cache
	hook func(ctx context.Context, keys []string) error
}

func (c *hookedCache) Delete(ctx context.Context, keys ...string) error {
	if err := c.hook(ctx, keys); err != nil {
		return err
	}
	return c.cache.Delete(ctx, keys...)
}

func beforeDelete(r Rule, hook func(ctx context.Context, keys []string) error) Rule {
	r.cache = &hookedCache{r.cache, hook}
	return r
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
