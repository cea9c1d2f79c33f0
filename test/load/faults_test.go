package load

import (
	"context"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/collide"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// This file compares all read methods under faults.

// A rowSource runs one query for the rows of keys.
type rowSource func(ctx context.Context, keys []string) (map[string]string, error)

func (db rowSource) row(key string) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		rows, err := db(ctx, []string{key})
		return rows[key], err
	}
}

// A readMethod is the name of a method of Cache that reads keys.
type readMethod string

var (
	loadingMethods = []readMethod{"Get", "GetMany", "GetOrLoad", "GetManyOrLoad"}
	lookupMethods  = []readMethod{"Lookup", "LookupEntry", "LookupMany", "LookupEntries"}
)

func (m readMethod) isBatch() bool {
	return strings.Contains(string(m), "Many") || m == "LookupEntries"
}

// read returns the values of keys. A method for single keys reads only the first key.
func (m readMethod) read(
	c *peercache.Cache[string], db rowSource, timeout time.Duration, keys ...string,
) (values map[string]string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return m.readWith(ctx, c, db, keys...)
}

// readWith is like read, but takes a context.
func (m readMethod) readWith(
	ctx context.Context, c *peercache.Cache[string], db rowSource, keys ...string,
) (values map[string]string, err error) {
	key := keys[0]
	values = make(map[string]string)
	switch m {
	case "Get":
		values[key], err = c.Get(ctx, key)
	case "GetMany":
		return c.GetMany(ctx, keys)
	case "GetOrLoad":
		values[key], err = c.GetOrLoad(ctx, key, db.row(key))
	case "GetManyOrLoad":
		return c.GetManyOrLoad(ctx, keys, db)
	case "Lookup":
		values[key], _, err = c.Lookup(ctx, key)
	case "LookupMany":
		return c.LookupMany(ctx, keys)
	case "LookupEntry":
		entry, _, err := c.LookupEntry(ctx, key)
		return map[string]string{key: entry.Value}, err
	case "LookupEntries":
		entries, err := c.LookupEntries(ctx, keys)
		for key, entry := range entries {
			values[key] = entry.Value
		}
		return values, err
	}
	return values, err
}

// eachLoadingMethod runs test in virtual time for each method that loads.
func eachLoadingMethod(t *testing.T, test func(*testing.T, readMethod)) {
	for _, m := range loadingMethods {
		t.Run(string(m), func(t *testing.T) { clustertest.Bubble(t, func(t *testing.T) { test(t, m) }) })
	}
}

// A pooledDatabase runs queries in the order of their arrival on a fixed number of
// connections. Like some databases, it finishes the queries that their callers have abandoned.
// The value of a row is its version.
type pooledDatabase struct {
	queries, rows atomic.Int64

	mu        sync.Mutex
	queryTime time.Duration
	freeAt    []time.Time // when each connection has finished its queue
	// Until slowUntil, the database works at the given fraction of its speed.
	slowUntil time.Time
	speed     float64
	versions  map[string]int
}

func newPooledDatabase(connections int, queryTime time.Duration) *pooledDatabase {
	return &pooledDatabase{queryTime: queryTime, freeAt: make([]time.Time, connections), versions: make(map[string]int)}
}

func (db *pooledDatabase) slowDown(d time.Duration, speed float64) {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.slowUntil = time.Now().Add(d)
	db.speed = speed
}

// update changes a row, and returns its new value.
func (db *pooledDatabase) update(key string) string {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.versions[key]++
	return rowValue(db.versions[key])
}

func rowValue(version int) string { return fmt.Sprintf("%06d", version) }

func (db *pooledDatabase) query(ctx context.Context, keys []string) (map[string]string, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	db.queries.Add(1)
	db.rows.Add(int64(len(keys)))
	rows := make(map[string]string)
	db.mu.Lock()
	for _, key := range keys {
		rows[key] = rowValue(db.versions[key])
	}
	connection := slices.Index(db.freeAt, slices.MinFunc(db.freeAt, time.Time.Compare))
	start := time.Now().Add(max(time.Until(db.freeAt[connection]), 0))
	slowFor := max(db.slowUntil.Sub(start), 0)
	took := slowFor + db.queryTime - time.Duration(float64(slowFor)*db.speed)
	if took < slowFor {
		took = time.Duration(float64(db.queryTime) / db.speed)
	}
	db.freeAt[connection] = start.Add(took)
	db.mu.Unlock()
	task.Sleep(ctx, time.Until(start)+took)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return rows, nil
}

// startWithSource starts a settled cluster whose caches load from db.
func startWithSource(
	t *testing.T, members int, db rowSource, opts peercache.Options[string],
) (*peercachetest.Cluster, []*peercache.Cache[string]) {
	c := peercachetest.NewCluster(t, members)
	opts.LoadMany = db
	all := clustertest.NewCaches(t, c, opts)
	c.Network.DelayAll(time.Millisecond / 2)
	clustertest.WaitGracePeriod(c)
	return c, all
}

// A memberFault affects member 0. Its function may block.
type memberFault struct {
	name   string
	inject func(c *peercachetest.Cluster, caller int)
}

var memberFaults = []memberFault{
	{"kill", func(c *peercachetest.Cluster, _ int) { c.Kill(0) }},
	{"power loss", func(c *peercachetest.Cluster, _ int) { c.Vanish(0) }},
	{"cut link", func(c *peercachetest.Cluster, caller int) { c.Network.Cut(c.Host(0), c.Host(caller)) }},
	{"pause", func(c *peercachetest.Cluster, _ int) {
		c.Pause(0)
		time.Sleep(1500 * time.Millisecond)
		c.Resume(0)
	}},
	{"slow link", func(c *peercachetest.Cluster, caller int) {
		c.Network.Delay(c.Host(0), c.Host(caller), 200*time.Millisecond)
	}},
	{"deploy", func(c *peercachetest.Cluster, _ int) { c.Shutdown(0) }},
}

// start injects the fault, and returns a function that waits for its end.
func (f memberFault) start(c *peercachetest.Cluster, caller int) (wait func()) {
	var wg sync.WaitGroup
	wg.Go(func() { f.inject(c, caller) })
	synctest.Wait()
	return wg.Wait
}

// Each method reads its own cache at the same moment, both from the replica of the keys and
// from a member that does not own them.
func TestAllReadMethodsMatchGetUnderFaults(t *testing.T) {
	for _, fault := range memberFaults {
		for _, state := range []string{"cached", "cold", "loading"} {
			for caller := 1; caller <= 2; caller++ {
				t.Run(fmt.Sprintf("%s/%s/caller %d", fault.name, state, caller), func(t *testing.T) {
					if fault.name != "power loss" || caller == 1 {
						long.Medium(t)
					}
					clustertest.Bubble(t, func(t *testing.T) { compareReadMethods(t, fault, state, caller) })
				})
			}
		}
	}
}

func compareReadMethods(t *testing.T, fault memberFault, state string, caller int) {
	type trial struct {
		method readMethod
		db     *pooledDatabase
		cache  *peercache.Cache[string]
		keys   []string
		took   time.Duration
	}
	c := peercachetest.NewCluster(t, 3)
	var trials []*trial
	for _, m := range slices.Concat(loadingMethods, lookupMethods) {
		tr := &trial{method: m, db: newPooledDatabase(10, 20*time.Millisecond)}
		trials = append(trials, tr)
		for i, node := range c.Nodes {
			cache, err := peercache.New(node, string(m), peercache.Options[string]{LoadMany: tr.db.query})
			require.NoError(t, err)
			if i == caller {
				tr.cache = cache
			}
		}
		for n := 0; len(tr.keys) == 0 || (m.isBatch() && len(tr.keys) < 20); n++ {
			// The keys of a pair have the same placement hash.
			pair := collide.Keys(uint64(n), 2)
			owners := c.Nodes[0].Owners(string(m), pair[0])
			if owners[0].Name == "node-0" && owners[1].Name == "node-1" {
				tr.keys = append(tr.keys, pair...)
			}
		}
		for i, key := range tr.keys {
			tr.db.versions[key] = i
			if state == "cached" {
				require.NoError(t, tr.cache.Set(t.Context(), key, fmt.Sprint("written ", i)))
			}
		}
		if !m.isBatch() {
			tr.keys = tr.keys[:1]
		}
	}
	c.Network.DelayAll(time.Millisecond / 2)
	clustertest.WaitGracePeriod(c)
	if state != "loading" {
		defer fault.start(c, caller)()
	}
	var wg sync.WaitGroup
	for _, tr := range trials {
		wg.Go(func() {
			timeout := time.Second
			if state == "cached" {
				timeout = 150 * time.Millisecond
			}
			start := time.Now()
			values, err := tr.method.read(tr.cache, tr.db.query, timeout, tr.keys...)
			tr.took = time.Since(start)
			assert.NoError(t, err, tr.method)
			for i, key := range tr.keys {
				want := ""
				if state == "cached" {
					want = fmt.Sprint("written ", i)
				} else if slices.Contains(loadingMethods, tr.method) {
					want = rowValue(i)
				}
				assert.Equal(t, want, values[key], tr.method)
			}
		})
	}
	if state == "loading" {
		time.Sleep(10 * time.Millisecond)
		defer fault.start(c, caller)()
	}
	wg.Wait()
	get := trials[0]
	for _, tr := range trials {
		t.Log(tr.method, tr.took, tr.db.queries.Load())
		// Only some of the calls get a hedge before the primary counts as stalled.
		limit := get.took + 35*time.Millisecond
		if strings.HasSuffix(string(tr.method), "OrLoad") && state != "cached" {
			limit += (time.Second - get.took) / 2 // The caller waits for its report.
		}
		assert.LessOrEqual(t, tr.took, limit, tr.method)
		assert.LessOrEqual(t, tr.db.queries.Load(), get.db.queries.Load(), tr.method)
	}
}

func keyRange(prefix any, count int) (keys []string) {
	for i := range count {
		keys = append(keys, fmt.Sprint(prefix, "/", i))
	}
	return keys
}

func TestBatchFailsOverAsABatch(t *testing.T) {
	names := []string{"plain", "ReadReplicas", "stale", "refresh", "one copy", "syncing", "during the load"}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			if name != "plain" {
				long.Medium(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				db := newPooledDatabase(10, 20*time.Millisecond)
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
					if name == "one copy" {
						cfg.ReplicationFactor = 1
					}
				})
				all := clustertest.NewCaches(t, c, peercache.Options[string]{
					LoadMany: db.query, ReadReplicas: name == "ReadReplicas",
					TTL: 4 * time.Second, RefreshAfter: 2 * time.Second, StaleIfError: time.Hour,
				})
				c.Network.DelayAll(time.Millisecond)
				keys := keyRange("key", 300)
				if age, ok := map[string]time.Duration{"stale": 5, "refresh": 3}[name]; ok {
					require.NoError(t, clustertest.Err(all[1].GetMany(t.Context(), keys)))
					time.Sleep(age * time.Second)
					db.queries.Store(0)
					db.rows.Store(0)
				}
				if name == "during the load" {
					time.AfterFunc(10*time.Millisecond, func() { c.Kill(0) })
				} else {
					c.Kill(0)
				}
				for name == "syncing" && clustertest.InternalsOf(c.Nodes[2]).Synced() {
					time.Sleep(time.Millisecond)
				}
				values, err := all[2].GetMany(t.Context(), keys)
				require.NoError(t, err)
				require.Len(t, values, len(keys))
				time.Sleep(time.Second)
				t.Log(db.queries.Load(), "queries")
				require.LessOrEqual(t, db.queries.Load(), int64(6))
				require.GreaterOrEqual(t, db.rows.Load(), int64(len(keys)))
			})
		})
	}
}

func TestColdBatchesSurviveFaults(t *testing.T) {
	long.Medium(t)
	for _, fault := range memberFaults[:3] {
		t.Run(fault.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				db := newPooledDatabase(10, 20*time.Millisecond)
				c, all := startWithSource(t, 3, db.query, peercache.Options[string]{})
				var wg sync.WaitGroup
				const calls = 160
				for i := range calls {
					if i == 10 {
						fault.inject(c, 2)
					}
					wg.Go(func() {
						_, err := readMethod("GetMany").read(all[1+i%2], nil, time.Second, keyRange(i, 100)...)
						assert.NoError(t, err)
					})
					time.Sleep(25 * time.Millisecond)
				}
				wg.Wait()
				require.LessOrEqual(t, db.queries.Load(), int64(4*calls))
			})
		})
	}
}

// TestRandomReadsKeepThePromise runs random workloads and faults in which every query takes
// less than a call's wait. It runs the same calls against cache-aside with a singleflight in
// each process, and a shared cache that has no latency and never fails.
func TestRandomReadsKeepThePromise(t *testing.T) {
	long.Medium(t)
	for seed := range uint64(*promiseSeeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { runRandomReads(t, seed) })
		})
	}
}

var promiseSeeds = flag.Int("promise.seeds", 14, "number of seeds for TestRandomReadsKeepThePromise")

func runRandomReads(t *testing.T, seed uint64) {
	rng := rand.New(rand.NewPCG(seed, 1))
	members := 3 + rng.IntN(3)
	timeout := time.Duration(300+rng.IntN(1700)) * time.Millisecond
	queryTime := timeout * time.Duration(10+rng.IntN(30)) / 100
	interval := 5 * time.Millisecond // average time between two calls
	if seed%2 == 1 {                 // The query is expensive.
		timeout = 30 * time.Second
		queryTime = time.Duration(3000+rng.IntN(11000)) * time.Millisecond
		interval = 30 * time.Millisecond
	}
	db := newPooledDatabase(1000, queryTime)
	c, all := startWithSource(t, members, db.query, peercache.Options[string]{ReadReplicas: rng.IntN(3) == 0})
	aside := &cacheAside{queryTime: queryTime, started: make(map[string]map[int]time.Time)}
	methods := loadingMethods
	if rng.IntN(2) == 0 {
		methods = []readMethod{loadingMethods[rng.IntN(len(methods))]}
	}
	faultIndex := int(seed) % (len(memberFaults) + 1)
	hasFault := faultIndex < len(memberFaults)
	writeEvery := []int{20, 100, math.MaxInt}[rng.IntN(3)]
	const calls = 1000
	faultAt := rng.IntN(calls / 2)

	var acknowledged sync.Map // for each key, a value that is no longer stale
	var failed atomic.Int64
	var wg sync.WaitGroup
	for i := range calls {
		time.Sleep(time.Duration(rng.ExpFloat64() * float64(interval)))
		if hasFault && i == faultAt {
			defer memberFaults[faultIndex].start(c, 1)()
		}
		node := rng.IntN(members)
		if hasFault && i >= faultAt {
			node = 1 + rng.IntN(members-1)
		}
		method := methods[rng.IntN(len(methods))]
		keys := []string{fmt.Sprint(i/10 + rng.IntN(2))} // The hot keys change over time.
		for method.isBatch() && rng.IntN(4) > 0 {
			keys = append(keys, fmt.Sprint(i/10+rng.IntN(4)))
		}
		if rng.IntN(writeEvery) == 0 {
			delete(aside.started, keys[0])
			wg.Go(func() {
				value := db.update(keys[0])
				if all[node].Delete(t.Context(), keys[0]) == nil {
					acknowledged.Store(keys[0], value)
				}
			})
			continue
		}
		aside.read(node, keys)
		wg.Go(func() {
			oldest := make([]any, len(keys))
			for n, key := range keys {
				oldest[n], _ = acknowledged.LoadOrStore(key, rowValue(0))
			}
			values, err := method.read(all[node], db.query, timeout, keys...)
			if err != nil && (node != 0 || !hasFault) {
				failed.Add(1)
				t.Logf("call %d, %s on member %d: %v", i, method, node, err)
			}
			for n, key := range keys {
				if err == nil {
					assert.GreaterOrEqual(t, values[key], oldest[n], "stale read by %s", method)
				}
			}
		})
	}
	wg.Wait()
	t.Logf("%v on %d members, query %v, timeout %v, fault %d at call %d: %d rows, cache-aside %d",
		methods, members, queryTime, timeout, faultIndex, faultAt, db.rows.Load(), aside.rows)
	assert.LessOrEqual(t, failed.Load(), int64(calls/1000))
	assert.Less(t, db.rows.Load(), aside.rows)
	if !hasFault && writeEvery == math.MaxInt {
		assert.EqualValues(t, len(aside.started), db.rows.Load(), "each key is loaded once")
	}
}

// A cacheAside counts the rows that cache-aside would query.
type cacheAside struct {
	queryTime time.Duration
	started   map[string]map[int]time.Time // when each process has queried each key
	rows      int64
}

func (a *cacheAside) read(process int, keys []string) {
	for _, key := range keys {
		needsQuery := true
		for other, at := range a.started[key] {
			if other == process || time.Since(at) >= a.queryTime {
				needsQuery = false
			}
		}
		if a.started[key] == nil {
			a.started[key] = make(map[int]time.Time)
		}
		if needsQuery {
			a.started[key][process] = time.Now()
			a.rows++
		}
	}
}
