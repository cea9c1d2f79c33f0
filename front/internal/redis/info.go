package redis

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/backend"
	"github.com/peercache/peercache/front/internal/clientconn"
	"github.com/peercache/peercache/front/internal/resp"
	"github.com/peercache/peercache/internal/base/glob"
)

// evictionPolicy is the Redis policy that is closest to the behavior of the cache.
func (h *Handler) evictionPolicy() string {
	if h.databases.opened(0).Cache.Options().Consistency == peercache.Linearizable {
		return "noeviction"
	}
	return "allkeys-lru"
}

// cmdInfo handles the INFO command. It returns only the sections that apply to
// peercache. The keyspace section covers the cluster, and the other sections cover
// this member.
func (c call) cmdInfo(words [][]byte) (resp.Value, error) {
	wanted := func(name string) bool {
		return len(words) == 1 || slices.ContainsFunc(words[1:], func(w []byte) bool {
			return isOption(w, name) || isOption(w, "ALL") || isOption(w, "DEFAULT") || isOption(w, "EVERYTHING")
		})
	}
	var sections []string
	add := func(name, format string, args ...any) {
		if wanted(name) {
			sections = append(sections, "# "+name+"\n"+fmt.Sprintf(format, args...))
		}
	}
	counters, open, total, rejected := c.Manager.TotalCounters()
	of := func(i clientconn.Counter) int64 { return counters[i].Load() }
	node := c.databases.opened(0).Cache.Node().Stats()
	uptime := int64(time.Since(c.Manager.StartTime) / time.Second)
	var expired, evicted int64
	for index := range numDatabases {
		if db := c.databases.opened(index); db != nil {
			stats := db.Cache.Stats()
			expired += stats.Expirations
			evicted += stats.Evictions
		}
	}
	add("Server", "redis_version:%s\nredis_mode:standalone\nserver_name:peercache\n"+
		"process_id:%d\nuptime_in_seconds:%d\nuptime_in_days:%d\n", redisVersion, os.Getpid(), uptime, uptime/86400)
	add("Clients", "connected_clients:%d\nmaxclients:%d\nblocked_clients:0\n", open, c.Manager.MaxConns)
	add("Memory", "used_memory:%d\nmaxmemory:%d\nmaxmemory_policy:%s\n", node.Bytes, node.MaxBytes, c.evictionPolicy())
	add("Persistence", "loading:0\n")
	add("Stats", "total_connections_received:%d\ntotal_commands_processed:%d\n"+
		"total_net_input_bytes:%d\ntotal_net_output_bytes:%d\n"+
		"rejected_connections:%d\nexpired_keys:%d\nevicted_keys:%d\n"+
		"keyspace_hits:%d\nkeyspace_misses:%d\n",
		total, of(clientconn.Requests),
		of(clientconn.BytesRead), of(clientconn.BytesWritten),
		rejected, expired, evicted,
		of(clientconn.GetHits), max(of(clientconn.Gets)-of(clientconn.GetHits), 0))
	add("Replication", "role:master\nconnected_slaves:0\n")
	add("Cluster", "cluster_enabled:0\n")
	if wanted("Keyspace") {
		add("Keyspace", "%s", c.keyCounts.report(c.Manager.Ctx, c.databases))
	}
	text := strings.ReplaceAll(strings.Join(sections, "\n"), "\n", "\r\n")
	return resp.Value{Kind: resp.KindVerbatim, Bytes: []byte(text)}, nil
}

// cmdConfig handles CONFIG GET for the parameters that monitoring tools read.
func (c call) cmdConfig(words [][]byte) (resp.Value, error) {
	switch {
	case isOption(words[1], "HELP"):
		return resp.Strings("CONFIG GET <pattern> [<pattern> ...]"), nil
	case !isOption(words[1], "GET"):
		return fail(unknownSubcommand("CONFIG", words[1]))
	case len(words) < 3:
		return fail(arityError("config|get"))
	}
	parameters := map[string]any{
		"databases":          numDatabases,
		"maxclients":         c.Manager.MaxConns,
		"maxmemory":          c.databases.opened(0).Cache.Node().Stats().MaxBytes,
		"maxmemory-policy":   c.evictionPolicy(),
		"proto-max-bulk-len": c.Manager.MaxValueBytes,
		"timeout":            int64(c.Manager.IdleTimeout / time.Second),
	}
	var pairs []resp.Value
	for _, name := range slices.Sorted(maps.Keys(parameters)) {
		if slices.ContainsFunc(words[2:], func(w []byte) bool { return glob.Match(strings.ToLower(string(w)), name) }) {
			pairs = append(pairs, resp.String(name), resp.String(fmt.Sprint(parameters[name])))
		}
	}
	return resp.Map(pairs...), nil
}

const (
	// The expiry statistics of a database are extrapolated from a sample of at most
	// this many keys and bytes of values.
	maxSampleKeys  = 2000
	maxSampleBytes = 4 << 20

	countWait = time.Second // how long INFO waits before it uses the previous count

	// The count of a database that exceeds the sample is reused. Counting visits
	// every key, so the period grows with the number of keys.
	countReusePerKey = time.Second / 10_000
	minCountReuse    = time.Second
	maxCountReuse    = 30 * time.Second
)

// A keyCounter produces the keyspace section of INFO. Counting involves all
// members, and some clients send INFO on every new connection. Concurrent requests
// therefore share one count, and do not wait long for it.
type keyCounter struct {
	wg sync.WaitGroup

	mu     sync.Mutex
	done   chan struct{} // closed when the running count ends; nil if there is none
	counts [numDatabases]keyCount
}

// A keyCount is the result of counting one database.
type keyCount struct {
	keys, expiring int
	averageTTL     int64 // in milliseconds
	reuseUntil     time.Time
}

// report returns a line for each open database that is not empty.
func (k *keyCounter) report(ctx context.Context, dbs *databases) string {
	k.mu.Lock()
	if k.done == nil {
		k.done = make(chan struct{})
		previous := k.counts
		k.wg.Go(func() { k.refresh(ctx, dbs, previous) })
	}
	done := k.done
	k.mu.Unlock()
	select {
	case <-done:
	case <-time.After(countWait):
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	var text strings.Builder
	for index, n := range k.counts {
		if n.keys > 0 {
			fmt.Fprintf(&text, "db%d:keys=%d,expires=%d,avg_ttl=%d\n", index, n.keys, n.expiring, n.averageTTL)
		}
	}
	return text.String()
}

// refresh counts the open databases. If a count fails, the previous count is kept.
func (k *keyCounter) refresh(ctx context.Context, dbs *databases, counts [numDatabases]keyCount) {
	for index := range counts {
		if db := dbs.opened(index); db != nil && time.Now().After(counts[index].reuseUntil) {
			if n, err := countKeys(ctx, db.Cache); err == nil {
				counts[index] = n
			}
		}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	close(k.done)
	k.done = nil
	k.counts = counts
}

func countKeys(ctx context.Context, cache *peercache.Cache[backend.Item]) (n keyCount, err error) {
	if n.keys, err = cache.Len(ctx); err != nil || n.keys == 0 {
		return n, err
	}
	var sampled, size, expiring, totalTTL int64
	for entry, err := range cache.All(ctx, "") { // in hash order, so the sample is unbiased
		if err != nil {
			return n, err
		}
		sampled++
		size += int64(len(entry.Value.Value))
		if !entry.Expires.IsZero() {
			ttl := backend.TimeLeft(time.Now(), entry.Expires)
			expiring++
			totalTTL += ttl.Milliseconds()
		}
		if sampled > maxSampleKeys || size > maxSampleBytes {
			reuse := min(max(time.Duration(n.keys)*countReusePerKey, minCountReuse), maxCountReuse)
			n.reuseUntil = time.Now().Add(reuse)
			break
		}
	}
	if expiring > 0 {
		n.expiring = int(int64(n.keys) * expiring / sampled)
		n.averageTTL = totalTTL / expiring
	}
	return n, err
}
