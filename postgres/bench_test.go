//go:build unix

package postgres_test

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/postgres"
	"github.com/peercache/peercache/postgres/internal/pgtest"
)

// BenchmarkKeepUp commits single-row updates as fast as the server can without
// fsync. The follower keeps up if the final Sync takes no longer with a larger
// -benchtime.
func BenchmarkKeepUp(b *testing.B) {
	const rows = 100_000
	benchEachRule(b, rows, func(b *testing.B, c *benchCluster) {
		clears := c.clears()
		var next atomic.Int64
		b.SetParallelism(2)
		b.RunParallel(func(pb *testing.PB) {
			for pb.Next() {
				if _, err := c.db.Exec(b.Context(), benchUpdate, next.Add(1)%rows); err != nil {
					b.Error(err)
					return
				}
			}
		})
		writing := b.Elapsed()
		require.NoError(b, c.followers[0].Sync(b.Context()))
		b.ReportMetric(float64(b.N)/writing.Seconds(), "commits/s")
		b.ReportMetric((b.Elapsed()-writing).Seconds()*1000, "final-sync-ms")
		require.Equal(b, clears, c.clears(), "calls of Clear")
	})
}

// BenchmarkDelay measures the time from sending an update until no member has the
// entry, without Sync.
func BenchmarkDelay(b *testing.B) {
	const rows = 1000
	benchEachRule(b, rows, func(b *testing.B, c *benchCluster) {
		ctx := b.Context()
		var delays []time.Duration
		for id := 0; b.Loop(); id = (id + 1) % rows {
			key := strconv.Itoa(id)
			for _, cache := range c.caches {
				_, err := cache.Get(ctx, key)
				require.NoError(b, err)
			}
			start := time.Now()
			_, err := c.db.Exec(ctx, benchUpdate, id)
			require.NoError(b, err)
			for pending := c.caches; len(pending) > 0; {
				_, cached, err := pending[0].Lookup(ctx, key)
				require.NoError(b, err)
				require.Less(b, time.Since(start), time.Minute, "the entry was not invalidated")
				if cached {
					time.Sleep(100 * time.Microsecond)
				} else {
					pending = pending[1:]
				}
			}
			delays = append(delays, time.Since(start))
		}
		slices.Sort(delays)
		b.ReportMetric(delays[len(delays)/2].Seconds()*1000, "p50-ms")
		b.ReportMetric(delays[len(delays)*99/100].Seconds()*1000, "p99-ms")
	})
}

// BenchmarkMillionRows measures how much one large transaction grows the heap of
// all members together, including uncollected garbage.
func BenchmarkMillionRows(b *testing.B) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	benchEachRule(b, 1_000_000, func(b *testing.B, c *benchCluster) {
		runtime.GC()
		base := benchHeap()
		peak := base
		for b.Loop() {
			done := make(chan error, 1)
			go func() {
				_, err := c.db.Exec(b.Context(), "UPDATE orders SET version = version + 1")
				if err == nil {
					err = c.followers[0].Sync(b.Context())
				}
				done <- err
			}()
			for ; len(done) == 0; time.Sleep(5 * time.Millisecond) {
				peak = max(peak, benchHeap())
			}
			require.NoError(b, <-done)
		}
		b.ReportMetric(float64(peak-base)/(1<<20), "peak-MiB")
	})
}

// BenchmarkPartitions measures the cost to the database of following a second table with
// many partitions. An operation is a Sync.
func BenchmarkPartitions(b *testing.B) {
	for _, partitions := range []int{0, 100, 365} {
		b.Run(strconv.Itoa(partitions), func(b *testing.B) {
			c := benchStart(b, 1, partitions, false)
			ctx := b.Context()
			// cost returns the buffer reads and the milliseconds of the followers' queries.
			cost := func(work func()) (buffers, ms float64) {
				_, err := c.db.Exec(ctx, "SELECT pg_stat_statements_reset()")
				require.NoError(b, err)
				work()
				require.NoError(b, c.db.QueryRow(ctx, `SELECT sum(shared_blks_hit + shared_blks_read),
					sum(total_exec_time) FROM pg_stat_statements WHERE query NOT LIKE 'UPDATE%'`).Scan(&buffers, &ms))
				return buffers, ms
			}
			for b.Loop() {
				require.NoError(b, c.followers[1].Sync(ctx))
			}
			_, ms := cost(func() { time.Sleep(5 * time.Second) })
			b.ReportMetric(ms/5000*100, "idle-%core")
			buffers, _ := cost(func() {
				for range 100 {
					_, err := c.db.Exec(ctx, benchUpdate, 0)
					require.NoError(b, err)
					time.Sleep(50 * time.Millisecond)
				}
			})
			b.ReportMetric(buffers/100, "buffers/commit")
		})
	}
}

const benchUpdate = "UPDATE orders SET version = version + 1 WHERE id = $1"

// A benchCluster has three members in this process, which are connected by TCP.
type benchCluster struct {
	db        *pgxpool.Pool
	caches    []*peercache.Cache[int64]
	followers []*postgres.Follower
}

// benchEachRule runs a benchmark with a Keys rule and with a Tags rule.
func benchEachRule(b *testing.B, rows int, run func(*testing.B, *benchCluster)) {
	for _, name := range []string{"Keys", "Tags"} {
		b.Run(name, func(b *testing.B) {
			c := benchStart(b, rows, 0, name == "Tags")
			b.ResetTimer()
			run(b, c)
			b.StopTimer()
		})
	}
}

func benchStart(b *testing.B, rows, partitions int, tags bool) *benchCluster {
	server := pgtest.New(b, "shared_preload_libraries=pg_stat_statements")
	ctx := b.Context()
	connString := server.ConnString()
	log := slog.New(slog.DiscardHandler)
	db, err := pgxpool.New(ctx, connString)
	require.NoError(b, err)
	b.Cleanup(db.Close)
	_, err = db.Exec(ctx, fmt.Sprintf(`CREATE TABLE orders (id int PRIMARY KEY, version int8);
		INSERT INTO orders SELECT generate_series(0, %d), 1;
		CREATE TABLE events (LIKE orders INCLUDING ALL) PARTITION BY LIST (id);
		CREATE PUBLICATION peercache FOR TABLE orders, events; CREATE EXTENSION pg_stat_statements`, rows-1))
	require.NoError(b, err)
	for i := range partitions {
		_, err = db.Exec(ctx, fmt.Sprintf("CREATE TABLE events_%d PARTITION OF events FOR VALUES IN (%[1]d)", i))
		require.NoError(b, err)
	}
	rule := postgres.Keys[int64]
	options := peercache.Options[int64]{
		Load: func(ctx context.Context, id string) (version int64, err error) {
			err = db.QueryRow(ctx, "SELECT version FROM orders WHERE id = $1", id).Scan(&version)
			return version, err
		},
	}
	if tags {
		rule = postgres.Tags[int64]
		options.TagsFor = func(id string, _ int64) []string { return []string{id} }
	}
	c := &benchCluster{db: db}
	addrs := pgtest.ReserveAddrs(b, 3)
	for _, addr := range addrs {
		node, err := peercache.Start(ctx, peercache.Config{Listen: addr, Join: addrs, Logger: log})
		require.NoError(b, err)
		b.Cleanup(func() { node.Close() })
		cache, err := peercache.New(node, "orders", options)
		require.NoError(b, err)
		c.caches = append(c.caches, cache)
	}
	config := postgres.Config{ConnString: connString, Logger: log}
	for _, cache := range c.caches {
		require.NoError(b, cache.Node().WaitMembers(ctx, len(addrs)))
		f, err := postgres.Follow(ctx, cache.Node(), config,
			rule(cache, "orders", "{id}"), rule(cache, "events", "event:{id}"))
		require.NoError(b, err)
		b.Cleanup(func() { f.Close() })
		require.NoError(b, f.Sync(ctx))
		c.followers = append(c.followers, f)
	}
	return c
}

func (c *benchCluster) clears() (total int64) {
	for _, f := range c.followers {
		total += f.Stats().Clears
	}
	return total
}

func benchHeap() uint64 {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapInuse
}
