//go:build unix

package postgres

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// A name stands for a DNS name or a proxy that can move to another server. Open connections
// stay with their server.
type name struct {
	listener net.Listener
	target   atomic.Pointer[pgtest.Server]
}

// useName directs later followers to a name that leads to x.server.
func (x *fixture) useName() *name {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(x.t, err)
	n := &name{listener: listener}
	n.target.Store(x.server)
	var wg sync.WaitGroup
	x.t.Cleanup(func() {
		listener.Close()
		wg.Wait()
	})
	wg.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			wg.Go(func() { forward(client, n.target.Load()) })
		}
	})
	x.config.ConnString = n.connString()
	return n
}

func (n *name) connString() string {
	return fmt.Sprintf("postgres://follower@%s/postgres?sslmode=disable", n.listener.Addr())
}

// forward connects a client to a server until either side hangs up.
func forward(client net.Conn, s *pgtest.Server) {
	defer client.Close()
	network, address := s.Addr()
	server, err := net.Dial(network, address)
	if err != nil {
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		defer server.Close()
		_, _ = io.Copy(server, client)
	})
	_, _ = io.Copy(client, server)
	client.Close()
}

// bothHosts returns a connection string that lists two servers.
func bothHosts(first, second *pgtest.Server) string {
	return fmt.Sprintf("host='%s,%s' port=%d,%d user=follower dbname=postgres sslmode=disable",
		first.Dir, second.Dir, first.Port, second.Port)
}

// on returns a copy of x whose queries go to another server.
func (x *fixture) on(s *pgtest.Server) *fixture {
	y := *x
	y.server = s
	y.conn = x.connect(s.ConnString())
	return &y
}

// makeReadOnly returns once the setting applies to the existing sessions.
func (x *fixture) makeReadOnly() {
	x.exec("ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()")
	x.awaitSQL("current_setting('transaction_read_only')::bool")
}

// requireNoSync checks that Sync does not succeed.
func (x *fixture) requireNoSync(f *Follower) {
	x.t.Helper()
	ctx, cancel := context.WithTimeout(x.ctx(), 2*pollInterval)
	defer cancel()
	require.Error(x.t, f.Sync(ctx))
}

func (x *fixture) awaitLog(text string) {
	x.t.Helper()
	x.await(text, func() bool { return strings.Contains(x.logs.String(), text) })
}

const (
	hasSlotSQL    = "SELECT count(*) = 1 FROM pg_replication_slots WHERE slot_name = 'peercache'"
	formerWarning = "the slot may remain on the former primary"
)

// On 15.18 and 18.6, default_transaction_read_only ends no connection, and does not prevent
// pg_logical_emit_message. The former primary would keep confirming each Sync.
func TestCutoverFromReadOnlyPrimary(t *testing.T) {
	for _, route := range []string{"name", "", "target_session_attrs=read-write", "target_session_attrs=primary"} {
		t.Run(route, func(t *testing.T) {
			x := newFixture(t, ordersSQL+publishSQL)
			standby := x.server.NewStandby()
			moveName := func() {}
			x.config.ConnString = bothHosts(x.server, standby) + " " + route
			if route == "name" {
				n := x.useName()
				moveName = func() { n.target.Store(standby) }
			}
			a, b := x.twoMembers()
			first := a.follow(a.byID())
			second := b.follow(b.byID())
			require.Equal(t, "old", a.load("1"))

			x.makeReadOnly()
			x.requireNoSync(first)
			x.requireNoSync(second)
			standby.Promote()
			moveName()
			promoted := b.on(standby)
			promoted.exec("UPDATE orders SET v = 'new'")
			x.sync(second)
			require.Equal(t, "new", promoted.load("1"))
			x.sync(first)
			x.await("the end of the former stream", func() bool {
				return x.text("SELECT active FROM pg_replication_slots") == "false"
			})
			promoted.deletes(promoted.leaderOf(first, second), "DELETE FROM orders", "1", "2")
			require.EqualValues(t, 2, first.Stats().Clears+second.Stats().Clears)
		})
	}
}

// leaderOf waits until exactly one of two followers leads, and returns that follower.
func (x *fixture) leaderOf(a, b *Follower) *Follower {
	x.await("one leader", func() bool { return a.Stats().Leader != b.Stats().Leader })
	if a.Stats().Leader {
		return a
	}
	return b
}

// On 15.18 and 18.6, nothing on a former primary shows that its standby has been promoted.
func TestCutoverFromWritablePrimary(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.server.ListenOnTCP()
	x.use(x.server)
	standby := x.server.NewStandby()
	n := x.useName()
	f := x.follow(x.byID())
	x.put("1")
	standby.Promote()
	n.target.Store(standby)
	x.await("a Clear", func() bool { return !x.has("1") })
	x.sync(f)
	x.on(standby).deletes(f, "DELETE FROM orders", "1", "2")

	x.awaitLog(formerWarning)
	require.Contains(t, x.logs.String(), fmt.Sprintf("server=127.0.0.1:%d", x.server.Port))
	require.Contains(t, x.logs.String(), "SELECT pg_drop_replication_slot('peercache');")
	require.Equal(t, "true", x.text(hasSlotSQL), "only a standby may lose the slot")
}

func TestNameMovesBack(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.server.ListenOnTCP()
	x.use(x.server)
	standby := x.server.NewStandby()
	n := x.useName()
	f := x.follow(x.byID())
	x.await("the first check", func() bool { return f.primary.Load() != nil })
	standby.Promote()
	for _, s := range []*pgtest.Server{standby, x.server} {
		x.put("1")
		n.target.Store(s)
		f.db.Reset() // Do not wait for the probe.
		x.await("a Clear", func() bool { return !x.has("1") })
		x.sync(f)
	}
	x.deletes(f, "DELETE FROM orders", "1", "2")
	x.awaitLog(formerWarning) // The promoted standby is a former primary now.
	require.NotContains(t, x.logs.String(), fmt.Sprintf("server=127.0.0.1:%d", x.server.Port))
}

// On 15.18 and 18.6, the creation of a slot waits for open write transactions without a limit.
func TestCutoverWhileSlotCreationIsBlocked(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	standby := x.server.NewStandby()
	n := x.useName()
	x.on(x.server).exec("BEGIN; DELETE FROM orders")
	f := x.start(x.byID())
	x.awaitReport("waits for open write transactions", f)
	x.makeReadOnly()
	standby.Promote()
	n.target.Store(standby)
	x.sync(f)
}

// On 15.18 and 18.6, a server that starts from a base backup keeps the system identifier and
// the timeline. A disk snapshot also keeps the slot.
func TestRestoreOnSameTimelineClears(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	restored := x.server.NewBackup()
	n := x.useName()
	f := x.follow(x.byID())
	restored.Start()
	y := x.on(restored)
	y.exec("SELECT pg_create_logical_replication_slot('peercache', 'pgoutput')")
	x.exec("SELECT pg_switch_wal()", "SELECT pg_logical_emit_message(true, '', '')", "SELECT pg_switch_wal()",
		"UPDATE orders SET v = 'lost'")
	x.sync(f)
	require.Equal(t, "lost", x.load("1"))
	require.Equal(t, "true", y.text("SELECT confirmed_flush_lsn < '"+x.text("pg_current_wal_lsn()")+
		"' FROM pg_replication_slots"), "the slot must not reveal the restore")
	for range 5 { // Pass the checkpoint, so that the position does not reveal it either.
		y.exec("SELECT pg_logical_emit_message(true, '', '')", "SELECT pg_switch_wal()")
	}

	x.server.Stop()
	n.target.Store(restored)
	x.sync(f)
	require.Equal(t, "old", y.load("1"))
}

// On 15.18 and 18.6, ALTER SYSTEM does not reach a standby, which can follow a primary with a
// higher wal_level.
func TestFailoverToServerThatCannotBeFollowed(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	standby := x.server.NewStandby()
	n := x.useName()
	standby.Stop()
	standby.Configure("wal_level=replica")
	a, b := x.twoMembers()
	first := a.follow(a.byID())
	x.exec("UPDATE orders SET v = 'lost'")
	x.sync(first)
	require.Equal(t, "lost", a.load("1"))

	x.server.Stop()
	standby.Start()
	n.target.Store(standby)
	second := b.start(b.byID())
	requireProblems(t, second.Sync(x.ctx()), "is a standby", "wal_level")
	x.await("the time for a Clear", func() bool { return first.Stats().Lag > 2*takeoverTimeout })
	require.True(t, a.has("1"), "a standby is not a new primary")

	standby.Promote()
	x.await("a Clear", func() bool { return !a.has("1") })
	x.await("the record of the Clear", func() bool {
		c, _, _ := first.checkpoints.Lookup(x.ctx(), "unfollowed/"+hash([]string{first.rules[0].id()}))
		return c.History.Started != 0
	})
	a.put("1")
	second.Close()
	clears := first.Stats().Clears + second.Stats().Clears
	require.EqualValues(t, 2, clears)

	b.setupError(b.byID(), Keys(b.cache, "misspelled", "{id}"))
	other := b.otherCluster()
	other.setupError(other.byID())
	second = b.start(b.byID())
	requireProblems(t, second.Stats().Err, "wal_level")
	x.await("the time for another Clear", func() bool { return second.Stats().Lag > retryTimeout+takeoverTimeout })
	require.True(t, a.has("1"), "the caches must be cleared only once")

	standby.Stop()
	standby.Configure("wal_level=logical")
	standby.Start()
	x.await("the repair", func() bool { return second.Sync(x.ctx()) == nil })
	require.False(t, a.has("1"))
}

// With pgx 5.13 and its default target_session_attrs, the first host that accepts a connection
// is used, even if it is a standby.
func TestFirstHostIsStandby(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	x.config.ConnString = bothHosts(x.server.NewStandby(), x.server)
	x.exec("ALTER ROLE follower SET default_transaction_read_only = on") // This hardening is allowed.
	x.deletes(x.follow(x.byID()), "DELETE FROM orders", "1", "2")
}

func TestReadOnlyServerIsRefused(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL+"ALTER DATABASE postgres SET default_transaction_read_only = on",
		"autovacuum=off")
	x.refused([]Rule{x.byID()}, "default_transaction_read_only")
	x.config.ConnString = bothHosts(x.server, x.server.NewStandby())
	x.refused([]Rule{x.byID()}, "no host in ConnString is a writable primary")
}

// On 15.18 and 18.6, a primary keeps its logical slots when it is restarted as a standby. With
// hot_standby_feedback, their catalog_xmin holds back VACUUM on the new primary.
func TestSwitchoverDropsSlotOnDemotedPrimary(t *testing.T) {
	for _, route := range []string{"name", "both hosts"} {
		t.Run(route, func(t *testing.T) {
			x := newFixture(t, ordersSQL+publishSQL)
			if route == "name" {
				x.server.ListenOnTCP()
				x.use(x.server)
			}
			former := x.server
			standby := x.server.NewStandby()
			x.awaitSQL("SELECT state = 'streaming' FROM pg_stat_replication")
			x.exec("SELECT pg_create_logical_replication_slot('other', 'pgoutput')")
			n := x.useName()
			if route != "name" {
				x.config.ConnString = bothHosts(former, standby)
			}
			f := x.follow(x.byID())
			x.await("the first check", func() bool { return f.primary.Load() != nil })

			former.Stop()
			standby.Promote()
			n.target.Store(standby)
			x.sync(f)
			former.Demote(standby, "hot_standby_feedback=on")
			x.awaitLog("dropped the slot on the former primary")
			require.Equal(t, "other", x.on(former).text("SELECT string_agg(slot_name, ' ') FROM pg_replication_slots"))
			x.on(standby).deletes(f, "DELETE FROM orders", "1", "2")
		})
	}
}

// A Unix socket has no address that the server could report, so the only address of the former
// primary now leads to the new primary.
func TestFormerAddressLeadsToNewPrimary(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	standby := x.server.NewStandby()
	n := x.useName()
	f := x.follow(x.byID())
	x.await("the first check", func() bool { return f.primary.Load() != nil })
	x.server.Stop()
	standby.Promote()
	n.target.Store(standby)
	x.sync(f)
	x.awaitLog(formerWarning)
	x.awaitLog("its address leads to another server")
	x.on(standby).deletes(f, "DELETE FROM orders", "1", "2")
	require.EqualValues(t, 2, f.Stats().Clears)
}

// On 18.6, pg_sync_replication_slots copies a slot with the failover option to a standby.
func TestKeepsSlotsOfOtherStandbys(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL, "hot_standby_feedback=on")
	if !x.isVersion18() {
		t.Skip("slots are synchronized from version 17")
	}
	standby := x.server.NewStandby()
	x.exec("SELECT pg_create_physical_replication_slot('standby')")
	standby.Stop()
	standby.Configure("primary_slot_name=standby", "sync_replication_slots=on")
	standby.Start()
	x.awaitSQL("SELECT xmin IS NOT NULL FROM pg_replication_slots")
	x.exec("SELECT pg_create_logical_replication_slot('peercache', 'pgoutput', failover => true)")
	f := x.follow(x.byID())
	x.await("the first check", func() bool { return f.primary.Load() != nil })
	y := x.on(standby)
	y.awaitSQL(hasSlotSQL)

	network, address := standby.Addr()
	addr := &net.UnixAddr{Net: network, Name: address}
	require.ErrorIs(t, f.dropSlotAt(x.ctx(), addr, "1"), errNotReached)
	require.ErrorIs(t, f.dropSlotAt(x.ctx(), addr, f.primary.Load().History.System), errSlotInUse)
	require.Equal(t, "true", y.text(hasSlotSQL))
}

// On 18.6, pg_upgrade refuses a cluster whose logical slot has unread changes. On 15.18 and
// 18.6, it copies neither postgresql.conf nor the settings of ALTER SYSTEM.
func TestGuideUpgradesServer(t *testing.T) {
	guide, err := os.ReadFile("../docs/POSTGRESQL.md")
	require.NoError(t, err)
	script := regexp.MustCompile("(?s)### Major upgrades.*?```sql(.*?)```").FindSubmatch(guide)[1]
	before, after, _ := strings.Cut(string(script), "-- Run pg_upgrade")
	_, after, _ = strings.Cut(after, "\n")
	run := func(x *fixture, statements string) {
		x.exec(strings.Split(strings.ReplaceAll(statements, "ROLE peercache", "ROLE follower"), ";")...)
	}

	x := newFixture(t, ordersSQL+publishSQL)
	n := x.useName()
	f := x.follow(x.byID())
	x.put("1")
	run(x, strings.ReplaceAll(before, "usename = 'peercache'", "usename = 'follower'"))
	x.exec("UPDATE orders SET v = 'new'")
	x.await("a failed election", func() bool { return hasText(f.Stats().Err, "not permitted to log in") })
	require.Equal(t, "false", x.text(hasSlotSQL))
	x.server.Stop()

	upgraded, err := x.server.Upgrade()
	require.NoError(t, err)
	upgraded.Start()
	n.target.Store(upgraded)
	y := x.on(upgraded)
	require.Equal(t, "replica", y.text("current_setting('wal_level')"))
	settings, login, _ := strings.Cut(after, "-- Restart")
	run(y, settings)
	upgraded.Stop()
	upgraded.Start()
	y = x.on(upgraded)
	run(y, "--"+login)
	x.await("the upgrade", func() bool { return f.Sync(x.ctx()) == nil })
	require.Equal(t, "new", y.load("1"))
}

func hasText(err error, text string) bool { return err != nil && strings.Contains(err.Error(), text) }

// A restart must not be mistaken for a switchover.
func TestRestartLeavesNoFormerPrimary(t *testing.T) {
	x := newFixture(t, ordersSQL+publishSQL)
	f := x.follow(x.byID())
	x.await("the first check", func() bool { return f.primary.Load() != nil })
	before := f.primary.Load()
	x.server.Stop()
	x.server.Start()
	x.await("the new history", func() bool { return f.primary.Load().History != before.History })
	require.True(t, f.primary.Load().isRestartOf(before))
}
