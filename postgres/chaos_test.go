//go:build unix

package postgres_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/rpc"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// Each test in this file runs three member processes, which keep reading and
// updating rows and never call Delete. Entries have no TTL. Throughout a fault,
// the test reads the tables, calls Sync on one member, and compares the tables
// with another member's entries. At the end, the writers stop, and all entries
// must become current without a Sync from the test.

func TestChaosKilledLeader(t *testing.T) {
	c := chaosNew(t).start()
	for range 3 {
		i := c.leader()
		c.kill(i)
		c.awaitChecks(chaosOthers(i)...)
		c.spawn(i)
		c.awaitHealthy()
	}
	require.Zero(t, c.finish(), "calls of Clear")
}

func TestChaosFrozenLeader(t *testing.T) {
	c := chaosNew(t).start()
	i := c.leader()
	c.isolated.Store(int32(i))
	c.signal(i, syscall.SIGSTOP)
	c.awaitChecks(chaosOthers(i)...)
	c.isolated.Store(chaosNobody)
	c.signal(i, syscall.SIGCONT)
	require.Zero(t, c.finish(), "calls of Clear")
}

func TestChaosPartitionedLeaderReturns(t *testing.T) {
	c := chaosNew(t).start()
	i := c.leader()
	c.partition(i)
	c.awaitChecks(i)
	c.heal()
	c.finish()
}

// The slot has moved past changes that the surviving members have never seen.
func TestChaosPartitionedLeaderDies(t *testing.T) {
	c := chaosNew(t).start()
	i := c.leader()
	c.partition(i)
	c.awaitChecks(i)
	c.awaitConfirmed()
	c.kill(i)
	c.awaitChecks(chaosOthers(i)...)
	c.reconnect(chaosOthers(i)...)
	c.spawn(i)
	c.heal()
	require.Positive(t, c.finish(), "calls of Clear")
}

// The checkpoint can reach the other side before the deletions that it covers.
// Trusting it left entries stale for good in 3 of 3 runs (15.18).
func TestChaosPartitionedLeaderDiesWhileReturning(t *testing.T) {
	run := func(t *testing.T, leaderIsStuck bool) {
		c := chaosNew(t).start()
		i := c.leader()
		other := chaosOthers(i)[0]
		c.partition(i)
		c.exec("UPDATE orders SET version = version + 1")
		c.awaitChecks(i)
		c.reconnect(chaosOthers(i)...)
		if leaderIsStuck {
			c.must(i, "Cut", []string{chaosSocket(c.server.Dir)})
			c.await("the leader is back", func() bool { return c.status(other).Members == 3 })
		} else {
			c.reconnect(i)
			c.must(other, "Sync", true)
		}
		c.kill(i)
		c.awaitChecks(chaosOthers(i)...)
		c.spawn(i)
		c.heal()
		c.finish()
	}
	t.Parallel()
	t.Run("before its next batch", func(t *testing.T) { run(t, true) })
	t.Run("after a Sync", func(t *testing.T) { run(t, false) })
}

func TestChaosPartitionedMemberReturns(t *testing.T) {
	c := chaosNew(t).start()
	i := chaosOthers(c.leader())[0]
	c.partition(i)
	c.awaitChecks(chaosOthers(i)...)
	c.heal()
	c.finish()
}

func TestChaosLeaderLosesDatabase(t *testing.T) {
	c := chaosNew(t).start()
	i := c.leader()
	c.must(i, "Cut", []string{chaosSocket(c.server.Dir)})
	c.awaitChecks(chaosOthers(i)...)
	c.reconnect(i)
	require.Zero(t, c.finish(), "calls of Clear")
}

func TestChaosOrdinaryDeploy(t *testing.T) {
	c := chaosNew(t).start()
	for i := range c.members {
		c.replace(i)
		c.awaitHealthy()
	}
	require.Zero(t, c.finish(), "calls of Clear")
}

func TestChaosDeployAddsRule(t *testing.T) {
	c := chaosNew(t)
	c.config.Tables = chaosTables[:1]
	c.start()
	c.config.Tables = chaosTables
	leader := c.leader()
	for _, i := range chaosOthers(leader) {
		c.replace(i)
		require.ErrorContains(t, c.call(i, "Sync", true, nil), postgres.ErrNotFollowed.Error())
		c.awaitChecks(leader)
	}
	c.replace(leader)
	require.EqualValues(t, 1, c.finish(), "calls of Clear")
}

func TestChaosDatabaseRestart(t *testing.T) {
	c := chaosNew(t).start()
	c.server.Stop()
	c.server.Start()
	require.Positive(t, c.finish(), "calls of Clear")
}

// While the database is unreachable, no leader can replace an evicted checkpoint.
func TestChaosFullCache(t *testing.T) {
	c := chaosNew(t).start()
	for i := range c.members {
		c.must(i, "Cut", []string{chaosSocket(c.server.Dir)})
	}
	c.must(0, "Fill", 4*chaosMaxBytes)
	c.reconnect(0, 1, 2)
	require.Zero(t, c.finish(), "calls of Clear")
}

// The standby misses the last commits, so cached rows go back to older versions.
func TestChaosPromotedStandby(t *testing.T) {
	c := chaosNew(t)
	standby := c.server.NewStandby()
	c.config.Servers = append(c.config.Servers, standby.Dir)
	c.start()
	standby.Stop()
	c.exec("UPDATE orders SET version = version + 1000000")
	c.awaitHealthy()
	c.server.Stop()
	standby.Start()
	standby.Promote()
	require.Positive(t, c.finish(), "calls of Clear")
}

func TestChaosLostSlot(t *testing.T) {
	c := chaosNew(t).start()
	c.exec("ALTER SYSTEM SET max_slot_wal_keep_size = 0", "SELECT pg_reload_conf()")
	c.await("the slot is lost", func() bool {
		c.exec("SELECT pg_switch_wal()", "CHECKPOINT")
		return c.slotHas("wal_status = 'lost'")
	})
	c.exec("UPDATE orders SET version = version + 1", "ALTER SYSTEM RESET ALL", "SELECT pg_reload_conf()")
	require.Positive(t, c.finish(), "calls of Clear")
}

func TestChaosTruncate(t *testing.T) {
	c := chaosNew(t).start()
	c.exec("TRUNCATE orders_a")
	c.awaitHealthy()
	c.exec("TRUNCATE customers")
	require.Positive(t, c.finish(), "calls of Clear")
}

func TestChaosDetachedPartition(t *testing.T) {
	c := chaosNew(t).start()
	c.exec("ALTER TABLE orders DETACH PARTITION orders_a")
	c.awaitHealthy()
	c.exec("ALTER TABLE orders ATTACH PARTITION orders_a FOR VALUES FROM (0) TO (100)")
	require.Positive(t, c.finish(), "calls of Clear")
}

// The rows disappear in the first of the two transactions of the statement. The
// second one waits for older readers, and may never run. Meanwhile the partition
// is still in pg_inherits, but no longer published (15.18).
func TestChaosPartitionDetachedConcurrently(t *testing.T) {
	c := chaosNew(t).start()
	reader, err := c.db.Begin(t.Context())
	require.NoError(t, err)
	defer reader.Rollback(t.Context())
	_, err = reader.Exec(t.Context(), "SELECT FROM orders")
	require.NoError(t, err)
	detached := make(chan error, 1)
	go func() {
		_, err := c.db.Exec(t.Context(), "ALTER TABLE orders DETACH PARTITION orders_a CONCURRENTLY")
		detached <- err
	}()
	c.await("the rows are gone", func() bool { return c.isTrue("SELECT min(id) > 0 FROM orders") })
	c.awaitHealthy()
	require.NoError(t, reader.Rollback(t.Context()))
	require.NoError(t, <-detached)
	require.Positive(t, c.finish(), "calls of Clear")
}

const (
	chaosEnv      = "PEERCACHE_POSTGRES_MEMBER" // holds the chaosConfig of a member
	chaosRows     = 300
	chaosMaxBytes = 8 << 20
	chaosTimeout  = 90 * time.Second
	chaosNobody   = -1
	chaosSchema   = `
		CREATE TABLE orders (id int PRIMARY KEY, version int8) PARTITION BY RANGE (id);
		CREATE TABLE orders_a PARTITION OF orders FOR VALUES FROM (0) TO (100);
		CREATE TABLE orders_b PARTITION OF orders FOR VALUES FROM (100) TO (MAXVALUE);
		INSERT INTO orders SELECT generate_series(0, %d - 1), 1;
		CREATE TABLE customers (id int PRIMARY KEY, version int8);
		INSERT INTO customers TABLE orders;
		CREATE PUBLICATION peercache FOR TABLE orders, customers`
)

// Each table has a cache. Orders are invalidated by key, and customers by tag.
var chaosTables = []string{"orders", "customers"}

// chaosVersions holds the version of each row by table and ID, or 0 for a
// missing row.
type chaosVersions = map[string]map[string]int64

type chaosConfig struct {
	Index   int
	Addrs   []string // of all members
	Servers []string // directories of the primary and its standby
	Tables  []string // tables for which the member has a rule
}

type chaosStatus = struct {
	Leader  bool
	Clears  int64
	Members int
	Settled bool // whether no shard is waiting for a transfer or a repair
	Routing uint64
}

// A chaosCluster controls the members and checks their answers.
type chaosCluster struct {
	t       *testing.T
	server  *pgtest.Server
	db      *pgxpool.Pool
	log     *os.File
	config  chaosConfig // for new members
	members [3]atomic.Pointer[chaosProcess]
	clears  int64 // calls of Clear by former members, minus those during start

	isolated     atomic.Int32    // member that is cut off from its peers, or chaosNobody
	checks       [3]atomic.Int64 // completed checks, by the member that called Sync
	stopCheckers func()
}

type chaosProcess struct {
	cmd    *exec.Cmd
	client *rpc.Client
	tables []string
}

func chaosNew(t *testing.T) *chaosCluster {
	pgtest.SkipUnlessSelected(t)
	t.Parallel()
	c := &chaosCluster{t: t, server: pgtest.New(t)}
	c.config = chaosConfig{Addrs: pgtest.ReserveAddrs(t, 3), Servers: []string{c.server.Dir}, Tables: chaosTables}
	c.isolated.Store(chaosNobody)
	var err error
	c.log, err = os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	t.Cleanup(func() {
		c.log.Close()
		if text, _ := os.ReadFile(c.log.Name()); t.Failed() || strings.Contains(string(text), "DATA RACE") {
			t.Errorf("output of the members:\n%s", text)
		}
	})
	return c
}

func (c *chaosCluster) start() *chaosCluster {
	c.db = chaosPool(c.t, c.config.Servers)
	c.exec(fmt.Sprintf(chaosSchema, chaosRows))
	for i := range c.members {
		c.spawn(i)
	}
	c.awaitSettled()
	ctx, cancel := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	for i := range c.members {
		wg.Go(func() { chaosRepeat(ctx, 100*time.Millisecond, func() { c.check(ctx, i) }) })
	}
	c.stopCheckers = func() { cancel(); wg.Wait() }
	c.t.Cleanup(c.stopCheckers)
	c.awaitHealthy()
	c.clears = -c.countClears()
	return c
}

// check verifies the promise of one Sync on member i. A check in which a call
// fails is not counted.
func (c *chaosCluster) check(ctx context.Context, i int) {
	// Both reads use one connection, so there is no failover between them.
	conn, err := c.db.Acquire(ctx)
	if err != nil {
		return
	}
	defer conn.Release()
	p := c.members[i].Load()
	before, err := chaosReadTables(ctx, conn)
	if err != nil || p.call(ctx, "Sync", true, nil) != nil {
		return
	}
	reader := rand.N(len(c.members))
	if isolated := int(c.isolated.Load()); isolated == i || isolated == reader {
		reader = i
	}
	var cached chaosVersions
	// The reader may be frozen during the call, which must not stop the checks of member i.
	readCtx, cancelRead := context.WithTimeout(ctx, chaosTimeout/4)
	defer cancelRead()
	if c.members[reader].Load().call(readCtx, "Read", true, &cached) != nil {
		return
	}
	after, err := chaosReadTables(ctx, conn)
	if err != nil {
		return
	}
	if stale := chaosStale(p.tables, before, cached, after); stale != nil && !c.t.Failed() {
		c.t.Errorf("%s: after Sync on member %d, member %d served %d stale entries, such as %s",
			time.Now().Format(time.StampMilli), i, reader, len(stale), stale[0])
	}
	c.checks[i].Add(1)
}

// chaosStale describes the cached versions that the rows did not have at any time
// between two reads of the tables.
func chaosStale(tables []string, before, cached, after chaosVersions) (stale []string) {
	for _, table := range tables {
		for _, id := range chaosIDs() {
			first := before[table][id]
			got := cached[table][id]
			last := after[table][id]
			removed := first != 0 && last == 0
			if got != last && (got < first || (got > last && !removed)) {
				stale = append(stale, fmt.Sprintf("%s/%s: version %d, want %d to %d", table, id, got, first, last))
			}
		}
	}
	return stale
}

// finish checks the final state, and returns the number of calls of Clear since
// start.
func (c *chaosCluster) finish() int64 {
	c.awaitHealthy()
	c.stopCheckers()
	for i := range c.members {
		c.must(i, "StopWriting", true)
	}
	c.awaitConfirmed()
	rows, err := chaosReadTables(c.t.Context(), c.db)
	require.NoError(c.t, err)
	for i := range c.members {
		var cached chaosVersions
		require.NoError(c.t, c.call(i, "Read", true, &cached))
		require.Empty(c.t, chaosStale(chaosTables, rows, cached, rows), "stale entries of member %d", i)
	}
	require.True(c.t, c.isTrue("SELECT count(DISTINCT version) > 1 FROM orders"), "the writers have changed no row")
	clears := c.countClears()
	c.t.Logf("%d checks, %d calls of Clear", c.checks[0].Load()+c.checks[1].Load()+c.checks[2].Load(), clears)
	return clears
}

func (c *chaosCluster) countClears() int64 {
	return c.clears + c.status(0).Clears + c.status(1).Clears + c.status(2).Clears
}

func (c *chaosCluster) await(what string, condition func() bool) {
	c.t.Helper()
	for start := time.Now(); !condition(); time.Sleep(50 * time.Millisecond) {
		require.Less(c.t, time.Since(start), chaosTimeout, "waiting until %s", what)
	}
}

// awaitChecks waits until each of the members has completed several more checks.
func (c *chaosCluster) awaitChecks(members ...int) {
	want := make(map[int]int64)
	for _, i := range members {
		want[i] = c.checks[i].Load() + 8
	}
	for i, n := range want {
		c.await(fmt.Sprint("Sync succeeds on member ", i), func() bool { return c.checks[i].Load() >= n })
	}
}

func (c *chaosCluster) awaitSettled() {
	c.await("the members agree and their shards are synced", func() bool {
		all := []chaosStatus{c.status(0), c.status(1), c.status(2)}
		return !slices.ContainsFunc(all, func(s chaosStatus) bool {
			return s.Members != len(all) || !s.Settled || s.Routing != all[0].Routing
		})
	})
}

func (c *chaosCluster) awaitHealthy() {
	c.awaitSettled()
	c.awaitChecks(0, 1, 2)
}

// awaitConfirmed waits until the slot has passed all earlier commits.
func (c *chaosCluster) awaitConfirmed() {
	var lsn string
	require.NoError(c.t, c.db.QueryRow(c.t.Context(), "SELECT pg_current_wal_flush_lsn()::text").Scan(&lsn))
	c.await("the slot reaches "+lsn, func() bool { return c.slotHas("confirmed_flush_lsn >= '" + lsn + "'") })
}

func (c *chaosCluster) leader() (i int) {
	c.await("there is a leader", func() bool {
		i = (i + 1) % len(c.members)
		return c.status(i).Leader
	})
	return i
}

func chaosOthers(i int) []int { return []int{(i + 1) % 3, (i + 2) % 3} }

// partition cuts member i off from its peers, but not from the database.
func (c *chaosCluster) partition(i int) {
	c.isolated.Store(int32(i))
	for _, other := range chaosOthers(i) {
		c.must(other, "Cut", c.config.Addrs[i:i+1])
	}
	c.must(i, "Cut", c.config.Addrs)
	c.await("both sides notice the partition", func() bool {
		return c.status(i).Members == 1 && c.status(chaosOthers(i)[0]).Members == 2
	})
}

func (c *chaosCluster) reconnect(members ...int) {
	for _, i := range members {
		c.must(i, "Cut", []string{})
	}
}

func (c *chaosCluster) heal() {
	c.reconnect(0, 1, 2)
	c.awaitSettled()
	c.isolated.Store(chaosNobody)
}

// spawn starts member i, and waits until it is ready.
func (c *chaosCluster) spawn(i int) {
	c.config.Index = i
	config, err := json.Marshal(c.config)
	require.NoError(c.t, err)
	replies, replyWriter, err := os.Pipe()
	require.NoError(c.t, err)
	cmd := exec.Command(os.Args[0], "-test.run=^TestChaosMemberProcess$")
	cmd.Env = append(os.Environ(), chaosEnv+"="+string(config))
	cmd.Stdout = c.log
	cmd.Stderr = c.log
	cmd.ExtraFiles = []*os.File{replyWriter}
	requests, err := cmd.StdinPipe()
	require.NoError(c.t, err)
	require.NoError(c.t, errors.Join(cmd.Start(), replyWriter.Close()))
	p := &chaosProcess{cmd, rpc.NewClient(chaosPipe{replies, requests}), c.config.Tables}
	c.t.Cleanup(func() { p.kill(); replies.Close() })
	require.NoError(c.t, p.call(c.t.Context(), "Status", true, nil))
	c.members[i].Store(p)
}

func (c *chaosCluster) kill(i int) {
	c.clears += c.status(i).Clears
	c.members[i].Load().kill()
}

// replace stops member i gracefully, and starts it with the current config.
func (c *chaosCluster) replace(i int) {
	c.must(i, "Shutdown", true)
	c.kill(i)
	c.spawn(i)
}

func (c *chaosCluster) signal(i int, s os.Signal) {
	require.NoError(c.t, c.members[i].Load().cmd.Process.Signal(s))
}

func (c *chaosCluster) status(i int) (s chaosStatus) {
	require.NoError(c.t, c.call(i, "Status", true, &s))
	return s
}

func (c *chaosCluster) must(i int, method string, arg any) {
	require.NoError(c.t, c.call(i, method, arg, nil))
}

func (c *chaosCluster) call(i int, method string, arg, reply any) error {
	return c.members[i].Load().call(c.t.Context(), method, arg, reply)
}

func (c *chaosCluster) exec(statements ...string) {
	for _, s := range statements {
		_, err := c.db.Exec(c.t.Context(), s)
		require.NoError(c.t, err, s)
	}
}

func (c *chaosCluster) isTrue(query string) (result bool) {
	require.NoError(c.t, c.db.QueryRow(c.t.Context(), query).Scan(&result))
	return result
}

func (c *chaosCluster) slotHas(condition string) bool {
	return c.isTrue("SELECT count(*) > 0 FROM pg_replication_slots WHERE " + condition)
}

func (p *chaosProcess) call(ctx context.Context, method string, arg, reply any) error {
	ctx, cancel := context.WithTimeout(ctx, chaosTimeout)
	defer cancel()
	select {
	case call := <-p.client.Go("member."+method, arg, reply, nil).Done:
		return call.Error
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (p *chaosProcess) kill() {
	_ = p.cmd.Process.Kill()
	_ = p.cmd.Wait()
}

type chaosPipe struct {
	io.Reader
	io.WriteCloser
}

// TestChaosMemberProcess is the main function of a member. It serves the methods
// of chaosMember until its standard input is closed.
func TestChaosMemberProcess(t *testing.T) {
	if os.Getenv(chaosEnv) == "" {
		return
	}
	var config chaosConfig
	require.NoError(t, json.Unmarshal([]byte(os.Getenv(chaosEnv)), &config))
	ctx := t.Context()
	db := chaosPool(t, config.Servers)
	log := slog.New(slog.NewTextHandler(os.Stderr, nil)).With("process", config.Index)
	m := &chaosMember{caches: make(map[string]*peercache.Cache[int64])}
	m.cut.Store(new([]string))
	var err error
	m.node, err = peercache.Start(ctx, peercache.Config{
		Name: strconv.Itoa(config.Index), Listen: config.Addrs[config.Index], Join: config.Addrs,
		MaxBytes: chaosMaxBytes, DialContext: m.dial, Logger: log,
	})
	require.NoError(t, err)
	for _, table := range chaosTables {
		options := peercache.Options[int64]{
			LoadMany: func(ctx context.Context, ids []string) (map[string]int64, error) {
				defer time.Sleep(rand.N(5 * time.Millisecond)) // Let invalidations overtake the load.
				return chaosReadRows(ctx, db, table, ids)
			},
		}
		if table == "customers" {
			options.TagsFor = func(id string, _ int64) []string { return []string{"customer:" + id} }
		}
		m.caches[table], err = peercache.New(m.node, table, options)
		require.NoError(t, err)
	}
	rules := []postgres.Rule{
		postgres.Keys(m.caches["orders"], "orders", "{id}"),
		postgres.Tags(m.caches["customers"], "customers", "customer:{id}"),
	}[:len(config.Tables)]
	var proxies []string
	for _, dir := range config.Servers {
		proxies = append(proxies, m.proxy(t, dir))
	}
	m.follower, err = postgres.Follow(ctx, m.node,
		postgres.Config{ConnString: chaosConnString(proxies), Logger: log}, rules...)
	require.NoError(t, err)
	require.NoError(t, m.node.WaitReady(ctx))

	writing, cancel := context.WithCancel(ctx)
	var writers sync.WaitGroup
	m.stopWriting = func() { cancel(); writers.Wait() }
	for table, cache := range m.caches {
		go chaosRepeat(ctx, 10*time.Millisecond, func() { _, _ = cache.Get(ctx, strconv.Itoa(chaosRandomID())) })
		writers.Go(func() {
			chaosRepeat(writing, 50*time.Millisecond, func() {
				_, _ = db.Exec(ctx, "UPDATE "+table+" SET version = version + 1 WHERE id = $1", chaosRandomID())
			})
		})
	}
	require.NoError(t, rpc.RegisterName("member", m))
	rpc.ServeConn(chaosPipe{os.Stdin, os.NewFile(3, "replies")})
}

// chaosRandomID returns one of a few contended rows half of the time. The other
// rows change rarely, so a later change does not hide a lost invalidation.
func chaosRandomID() int {
	if rand.N(2) == 0 {
		return rand.N(3) * chaosRows / 3
	}
	return rand.N(chaosRows)
}

// A chaosMember is the application. Its exported methods are called with net/rpc.
type chaosMember struct {
	node        *peercache.Node
	follower    *postgres.Follower
	caches      map[string]*peercache.Cache[int64]
	cut         atomic.Pointer[[]string] // unreachable addresses
	stopWriting func()
}

func (m *chaosMember) Sync(bool, *bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*chaosTimeout)
	defer cancel()
	return m.follower.Sync(ctx)
}

func (m *chaosMember) Read(_ bool, reply *chaosVersions) (err error) {
	for table, cache := range m.caches {
		if (*reply)[table], err = cache.GetMany(context.Background(), chaosIDs()); err != nil {
			return err
		}
	}
	return nil
}

func (m *chaosMember) Status(_ bool, reply *chaosStatus) error {
	f := m.follower.Stats()
	n := m.node.Stats()
	*reply = chaosStatus{
		Leader: f.Leader, Clears: f.Clears, Members: len(m.node.Members()), Routing: n.TableDigest,
		Settled: n.ShardsOwned > 0 && n.ShardsSynced == n.ShardsOwned && n.ShardsSyncing+n.ReplicasBehind == 0,
	}
	return nil
}

// Fill writes the given number of bytes to another cache, and reads them.
func (m *chaosMember) Fill(bytes int, _ *bool) error {
	value := make([]byte, 8<<10)
	filler, err := peercache.New(m.node, "filler", peercache.Options[[]byte]{})
	for i := 0; err == nil && i < bytes/len(value); i++ {
		if err = filler.Set(context.Background(), strconv.Itoa(i), value); err == nil {
			_, _, err = filler.Lookup(context.Background(), strconv.Itoa(i))
		}
	}
	return err
}

func (m *chaosMember) StopWriting(bool, *bool) error {
	m.stopWriting()
	return nil
}

func (m *chaosMember) Shutdown(bool, *bool) error {
	return errors.Join(m.follower.Close(), m.node.Shutdown(context.Background()))
}

// Cut replaces the list of addresses that this member cannot reach.
func (m *chaosMember) Cut(addrs []string, _ *bool) error {
	m.cut.Store(&addrs)
	return nil
}

func (m *chaosMember) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	isCut := func() bool { return slices.Contains(*m.cut.Load(), addr) }
	if isCut() {
		return nil, os.ErrDeadlineExceeded
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return &chaosConn{Conn: conn, isCut: isCut}, nil
}

// proxy returns a directory with a socket that leads through dial to the server
// in the given directory.
func (m *chaosMember) proxy(t *testing.T, server string) string {
	dir, err := os.MkdirTemp(server, "")
	require.NoError(t, err)
	require.NoError(t, os.Chmod(dir, 0o755)) // The server may run as another user.
	listener, err := net.Listen("unix", chaosSocket(dir))
	require.NoError(t, err)
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		to.Close()
	}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			conn, err := m.dial(t.Context(), "unix", chaosSocket(server))
			if err != nil {
				client.Close()
				continue
			}
			go forward(client, conn)
			go forward(conn, client)
		}
	}()
	return dir
}

// A chaosConn delays all traffic for as long as its link is cut, as TCP does.
type chaosConn struct {
	net.Conn
	isCut  func() bool
	closed atomic.Bool
}

func (c *chaosConn) awaitLink() error {
	for ; !c.closed.Load(); time.Sleep(10 * time.Millisecond) {
		if !c.isCut() {
			return nil
		}
	}
	return net.ErrClosed
}

func (c *chaosConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if err := c.awaitLink(); err != nil {
		return 0, err
	}
	return n, err
}

func (c *chaosConn) Write(p []byte) (int, error) {
	if err := c.awaitLink(); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}

func (c *chaosConn) Close() error {
	c.closed.Store(true)
	return c.Conn.Close()
}

func chaosSocket(dir string) string { return filepath.Join(dir, ".s.PGSQL.5432") }

func chaosConnString(dirs []string) string {
	return fmt.Sprintf("host='%s' port=5432 user=postgres dbname=postgres target_session_attrs=primary",
		strings.Join(dirs, ","))
}

func chaosPool(t *testing.T, dirs []string) *pgxpool.Pool {
	db, err := pgxpool.New(t.Context(), chaosConnString(dirs)+" pool_max_conns=8")
	require.NoError(t, err)
	t.Cleanup(db.Close)
	return db
}

type chaosQuerier interface {
	QueryRow(ctx context.Context, query string, args ...any) pgx.Row
}

func chaosReadRows(ctx context.Context, db chaosQuerier, table string, ids []string) (v map[string]int64, err error) {
	err = db.QueryRow(ctx, "SELECT json_object_agg(id, coalesce(version, 0)) "+
		"FROM unnest($1::text[]::int[]) id LEFT JOIN "+table+" USING (id)", ids).Scan(&v)
	return v, err
}

func chaosReadTables(ctx context.Context, db chaosQuerier) (v chaosVersions, err error) {
	v = make(chaosVersions)
	for _, table := range chaosTables {
		if v[table], err = chaosReadRows(ctx, db, table, chaosIDs()); err != nil {
			return nil, err
		}
	}
	return v, nil
}

func chaosIDs() (ids []string) {
	for id := range chaosRows {
		ids = append(ids, strconv.Itoa(id))
	}
	return ids
}

// chaosRepeat calls f until ctx is done, with random pauses of the given mean.
func chaosRepeat(ctx context.Context, pause time.Duration, f func()) {
	for ; ctx.Err() == nil; time.Sleep(rand.N(2 * pause)) {
		f()
	}
}
