package load

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

var errDatabaseDown = errors.New("database is down")

// noRow is the value of a row that does not exist in a fakeDatabase.
const noRow = "no row"

// A fakeDatabase is a data source that can be slow, down or lagging. Every row
// has the value "v1" until it is changed. The zero value is ready to use.
type fakeDatabase struct {
	mu      sync.Mutex
	rows    map[string]string
	down    bool
	delay   time.Duration          // duration of each query
	queries map[string][]time.Time // start times, by key
	batches [][]string             // keys of each call of LoadMany
}

func (db *fakeDatabase) update(f func()) {
	db.mu.Lock()
	defer db.mu.Unlock()
	f()
}

func (db *fakeDatabase) setDown(down bool)        { db.update(func() { db.down = down }) }
func (db *fakeDatabase) setDelay(d time.Duration) { db.update(func() { db.delay = d }) }

func (db *fakeDatabase) set(key, value string) {
	db.update(func() {
		if db.rows == nil {
			db.rows = make(map[string]string)
		}
		db.rows[key] = value
	})
}

// setAfter changes a row after the given replication lag.
func (db *fakeDatabase) setAfter(lag time.Duration, key, value string) {
	time.AfterFunc(lag, func() { db.set(key, value) })
}

// count returns the number of queries for a key.
func (db *fakeDatabase) count(key string) (n int) {
	db.update(func() { n = len(db.queries[key]) })
	return n
}

// starts returns the times at which the queries for key have started.
func (db *fakeDatabase) starts(key string) []time.Time {
	db.mu.Lock()
	defer db.mu.Unlock()
	return slices.Clone(db.queries[key])
}

// Load reads a row at the start of the query, and returns it at the end.
func (db *fakeDatabase) Load(ctx context.Context, key string) (string, error) {
	db.mu.Lock()
	if db.queries == nil {
		db.queries = make(map[string][]time.Time)
	}
	db.queries[key] = append(db.queries[key], time.Now())
	value, changed := db.rows[key]
	down := db.down
	delay := db.delay
	db.mu.Unlock()
	task.Sleep(ctx, delay)
	switch {
	case ctx.Err() != nil:
		return "", ctx.Err()
	case down:
		return "", errDatabaseDown
	case value == noRow:
		return "", peercache.ErrNotFound
	case !changed:
		return "v1", nil
	}
	return value, nil
}

func (db *fakeDatabase) LoadMany(ctx context.Context, keys []string) (map[string]string, error) {
	db.update(func() { db.batches = append(db.batches, keys) })
	values := make(map[string]string)
	for _, key := range keys {
		if v, err := db.Load(ctx, key); err == nil {
			values[key] = v
		} else if !errors.Is(err, peercache.ErrNotFound) {
			return nil, err
		}
	}
	return values, nil
}

// tagByPrefix tags a key such as "ada/1" with the part before the slash.
func tagByPrefix(key, _ string) []string {
	if prefix, _, ok := strings.Cut(key, "/"); ok {
		return []string{prefix}
	}
	return nil
}

// A databaseCluster is a cluster whose cache "things" reads a fakeDatabase.
type databaseCluster struct {
	*peercachetest.Cluster
	t      *testing.T
	db     *fakeDatabase
	opts   peercache.Options[string]
	logs   clustertest.LogRecorder
	mu     sync.Mutex                 // guards caches against concurrent readers
	caches []*peercache.Cache[string] // by node index; nil while a node is down
}

// newDatabaseCluster starts five members, and waits until the grace period ends.
// opts.Load is set to the database.
func newDatabaseCluster(
	t *testing.T, opts peercache.Options[string], mutate ...func(int, *peercache.Config),
) *databaseCluster {
	c := &databaseCluster{t: t, db: new(fakeDatabase), opts: opts}
	c.opts.Load = c.db.Load
	mutate = append(mutate, func(_ int, cfg *peercache.Config) { cfg.Logger = c.logs.Logger() })
	c.Cluster = peercachetest.NewCluster(t, 5, mutate...)
	c.caches = clustertest.NewCaches(t, c.Cluster, c.opts)
	clustertest.WaitGracePeriod(c.Cluster)
	return c
}

// reopen replaces the cache of node i with one that has the given options.
func (c *databaseCluster) reopen(i int, opts peercache.Options[string]) {
	require.NoError(c.t, c.caches[i].Close())
	c.caches[i] = clustertest.NewCache(c.t, c.Nodes[i], opts)
}

// stop takes node i out of service, and stops it with the given method.
func (c *databaseCluster) stop(i int, method func(int)) {
	c.mu.Lock()
	c.caches[i] = nil
	c.mu.Unlock()
	time.Sleep(50 * time.Millisecond) // Let the node finish its requests.
	method(i)
}

// start starts node i, which may be a new node, and puts it into service.
func (c *databaseCluster) start(i int) {
	cache := clustertest.NewCache(c.t, c.Start(i), c.opts)
	c.WaitAgree()
	c.mu.Lock()
	defer c.mu.Unlock()
	if i == len(c.caches) {
		c.caches = append(c.caches, nil)
	}
	c.caches[i] = cache
}

// serving returns the caches of the nodes that are in service.
func (c *databaseCluster) serving() (all []*peercache.Cache[string]) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, cache := range c.caches {
		if cache != nil {
			all = append(all, cache)
		}
	}
	return all
}

// requireAll fails the test unless every node in service returns want for key.
func (c *databaseCluster) requireAll(key, want string) {
	c.t.Helper()
	clustertest.RequireAll(c.t, key, want, c.serving()...)
}

// requireAllFail fails the test unless every node in service returns the error.
func (c *databaseCluster) requireAllFail(key string, want error) {
	c.t.Helper()
	for i, cache := range c.serving() {
		_, err := cache.Get(c.t.Context(), key)
		require.ErrorIs(c.t, err, want, "cache %d", i)
	}
}

// requireFrom reads key on node i, and checks the value and its source.
func (c *databaseCluster) requireFrom(i int, key, want string, source peercache.Source) {
	c.t.Helper()
	v, from, err := c.caches[i].GetWithSource(c.t.Context(), key)
	require.NoError(c.t, err)
	require.Equal(c.t, want, v)
	require.Equal(c.t, source, from, "got %v, want %v", from, source)
}

// warm reads key until every node in service has a near copy.
func (c *databaseCluster) warm(key, want string) {
	c.t.Helper()
	for _, cache := range c.serving() {
		clustertest.Eventually(c.t, "a near copy of "+key, func() bool {
			for range 100 {
				v, from, err := cache.GetWithSource(c.t.Context(), key)
				require.NoError(c.t, err)
				require.Equal(c.t, want, v)
				if from == peercache.SourceNear {
					return true
				}
			}
			return false
		})
	}
}

// total returns the sum of a statistic over the nodes in service.
func (c *databaseCluster) total(field func(peercache.CacheStats) int64) (sum int64) {
	for _, cache := range c.serving() {
		sum += field(cache.Stats())
	}
	return sum
}

// A readRecord describes one Get of a background workload.
type readRecord struct {
	start time.Time
	took  time.Duration
	key   string
	value string
	from  peercache.Source
	err   error
}

// readInBackground starts one Get per interval, cycling through the keys and the
// nodes in service. The returned function stops the reads and returns them.
func (c *databaseCluster) readInBackground(interval time.Duration, keys ...string) (stop func() []readRecord) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	var mu sync.Mutex
	var reads []readRecord
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			caches := c.serving()
			cache := caches[i/len(keys)%len(caches)]
			r := readRecord{start: time.Now(), key: keys[i%len(keys)]}
			wg.Go(func() {
				r.value, r.from, r.err = cache.GetWithSource(c.t.Context(), r.key)
				r.took = time.Since(r.start)
				mu.Lock()
				defer mu.Unlock()
				reads = append(reads, r)
			})
			task.Sleep(ctx, interval)
		}
	})
	return func() []readRecord {
		cancel()
		wg.Wait()
		return reads
	}
}
