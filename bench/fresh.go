package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	freshTries   = 500 // writes per round for each kind of reader
	freshMembers = 3
	freshTimeout = 10 * time.Second // for any one step

	freshGoRedis = "go-redis, client-side caching"
	freshRueidis = "rueidis, DoCache"

	oldValue, newValue = "old", "new"
)

// freshSection counts the reads that return the old value although a write has
// already returned.
func freshSection() *Section {
	s := &Section{
		Name:  "fresh",
		Title: "Reads after a write",
		Text: fmt.Sprintf("In each of %d tries, a reader with a local copy reads the key as soon as a write has "+
			"returned. The reader is the writer itself, or another process that is notified "+
			"through a pipe. The time runs until the reader gets the new value. go-redis %s and "+
			"rueidis %s are set up as in their READMEs, and neither promises that such a read "+
			"sees the write.",
			freshTries, moduleVersion("github.com/redis/go-redis/v9"), moduleVersion("github.com/redis/rueidis")),
		Contenders: []string{"peercache"},
		Columns: []Column{
			{Figure: "writer stale", Heading: "writer, stale reads", NoRatio: true},
			{Figure: "writer ms", Heading: "p99 time, ms", Digits: 2, NoRatio: true},
			{Figure: "other stale", Heading: "other process, stale reads", NoRatio: true},
			{Figure: "other ms", Heading: "p99 time, ms", Digits: 2, NoRatio: true},
		},
		DefaultRounds: 3,
		Measure:       measureFresh,
		Serve:         serveFreshReader,
	}
	if _, err := exec.LookPath("redis-server"); err == nil {
		s.Contenders = append(s.Contenders, freshGoRedis, freshRueidis)
	}
	return s
}

// moduleVersion returns the version of a dependency of this program.
func moduleVersion(path string) string {
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, module := range info.Deps {
			if module.Path == path {
				return module.Version
			}
		}
	}
	return "(unknown version)"
}

// A freshClient is a cache that keeps copies of values in its process.
type freshClient interface {
	set(ctx context.Context, key, value string) error
	get(ctx context.Context, key string) (string, error)
	// localHits returns the number of reads that the local copies have served.
	localHits() int64
	close()
}

// A freshReader reads a key before and after a write.
type freshReader interface {
	// warm reads key until the value comes from the reader's own memory.
	warm(key string) error
	// await reads key until it has the new value. It reports whether the first read
	// was stale, and how long all reads took.
	await(key string) (stale bool, took time.Duration, err error)
}

func measureFresh(contender string, s Settings) (f Figures, err error) {
	var addrs []string    // of the Redis server, or of the members, starting with this process
	var others [][]string // the addrs of each other process
	if isPeercache(contender) {
		var release func()
		if addrs, release, err = loopback.Reserve(freshMembers); err != nil {
			return nil, err
		}
		defer release()
		for i := 1; i < freshMembers; i++ {
			others = append(others, slices.Concat(addrs[i:], addrs[:i]))
		}
	} else {
		server, startErr := startServer("batch", "redis", nil)
		if startErr != nil {
			return nil, startErr
		}
		defer func() { err = errors.Join(err, server.stop()) }()
		addrs = strings.Fields(server.readyLine)[:1]
		others = append(others, addrs)
	}

	writer, err := openFreshClient(contender, addrs)
	if err != nil {
		return nil, err
	}
	defer writer.close()
	var other *server
	for _, args := range others {
		process, startErr := startServer("fresh", contender, nil, args...)
		if startErr != nil {
			return nil, startErr
		}
		defer func() { err = errors.Join(err, process.stop()) }()
		other = process
	}
	if member, ok := writer.(peercacheClient); ok {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		if err := waitPeercacheMembers(ctx, &peercacheGetter{node: member.cache.Node()}, freshMembers); err != nil {
			return nil, err
		}
		time.Sleep(time.Second) // wait for the child processes to see all members
	}

	tries := freshTries
	if s.Quick {
		tries = 5
	}
	f = Figures{}
	for name, reader := range map[string]freshReader{"writer": localReader{writer}, "other": remoteReader{other}} {
		var times latencies
		staleReads := 0
		for i := range tries {
			stale, took, err := overwrite(writer, reader, fmt.Sprint(name, i))
			if err != nil {
				return nil, err
			}
			if stale {
				staleReads++
			}
			times.times = append(times.times, took)
		}
		slices.Sort(times.times)
		f[name+" stale"] = float64(staleReads)
		f[name+" ms"] = times.quantile(0.99).Seconds() * 1e3
	}
	return f, nil
}

// overwrite replaces a value of which reader has a local copy, and returns the
// result of the reads that follow.
func overwrite(writer freshClient, reader freshReader, key string) (stale bool, took time.Duration, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), freshTimeout)
	defer cancel()
	if err := writer.set(ctx, key, oldValue); err != nil {
		return false, 0, err
	}
	if err := reader.warm(key); err != nil {
		return false, 0, err
	}
	if err := writer.set(ctx, key, newValue); err != nil {
		return false, 0, err
	}
	return reader.await(key)
}

// A localReader is a freshReader in this process.
type localReader struct{ client freshClient }

func (r localReader) warm(key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), freshTimeout)
	defer cancel()
	hits := r.client.localHits()
	for ctx.Err() == nil {
		if _, err := r.client.get(ctx, key); err != nil {
			return err
		}
		if r.client.localHits() > hits {
			return nil
		}
	}
	return errors.New("the reader keeps no local copy")
}

func (r localReader) await(key string) (stale bool, took time.Duration, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), freshTimeout)
	defer cancel()
	start := time.Now()
	for ctx.Err() == nil {
		value, err := r.client.get(ctx, key)
		if value == newValue || err != nil {
			return stale, time.Since(start), err
		}
		stale = true
		time.Sleep(10 * time.Microsecond) // Spinning would delay the invalidation.
	}
	return true, 0, errors.New("the reader never got the new value")
}

// A remoteReader is a freshReader in a process that runs serveFreshReader.
type remoteReader struct{ process *server }

func (r remoteReader) warm(key string) error {
	_, err := r.process.request("warm " + key)
	return err
}

func (r remoteReader) await(key string) (stale bool, took time.Duration, err error) {
	reply, err := r.process.request("await " + key)
	if err != nil {
		return false, 0, err
	}
	_, err = fmt.Sscan(reply, &stale, &took)
	return stale, took, err
}

// serveFreshReader executes the requests of a remoteReader.
func serveFreshReader(contender string, addrs []string) error {
	client, err := openFreshClient(contender, addrs)
	if err != nil {
		return err
	}
	defer client.close()
	reader := localReader{client}
	fmt.Println("ready")
	for in := bufio.NewScanner(os.Stdin); in.Scan(); {
		var stale bool
		var took time.Duration
		method, key, _ := strings.Cut(in.Text(), " ")
		if method == "warm" {
			err = reader.warm(key)
		} else {
			stale, took, err = reader.await(key)
		}
		if err != nil {
			return err
		}
		fmt.Println(stale, took.Nanoseconds())
	}
	return nil
}

// openFreshClient connects to the Redis server at addrs[0], or starts a member
// there that joins the other addresses.
func openFreshClient(contender string, addrs []string) (freshClient, error) {
	switch contender {
	case freshGoRedis:
		return goRedisClient{redis.NewClient(&redis.Options{
			Addr:                  addrs[0],
			Protocol:              3,
			ClientSideCacheConfig: &redis.ClientSideCacheConfig{MaxEntries: 10_000},
		})}, nil
	case freshRueidis:
		client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: addrs})
		return &rueidisClient{client: client}, err
	}
	node, err := peercache.Start(context.Background(), peercache.Config{Listen: addrs[0], Join: addrs})
	if err != nil {
		return nil, err
	}
	cache, err := peercache.New(node, "bench", peercache.Options[string]{})
	if err != nil {
		return nil, errors.Join(err, node.Close())
	}
	return peercacheClient{cache}, nil
}

type peercacheClient struct{ cache *peercache.Cache[string] }

func (c peercacheClient) set(ctx context.Context, key, value string) error {
	return c.cache.Set(ctx, key, value)
}

func (c peercacheClient) get(ctx context.Context, key string) (string, error) {
	return c.cache.Get(ctx, key)
}

func (c peercacheClient) localHits() int64 { return c.cache.Stats().NearHits }

func (c peercacheClient) close() { _ = c.cache.Node().Close() }

type goRedisClient struct{ client *redis.Client }

func (c goRedisClient) set(ctx context.Context, key, value string) error {
	return c.client.Set(ctx, key, value, 0).Err()
}

func (c goRedisClient) get(ctx context.Context, key string) (string, error) {
	return c.client.Get(ctx, key).Result()
}

func (c goRedisClient) localHits() int64 { return int64(c.client.CSCStats().Hits) }

func (c goRedisClient) close() { _ = c.client.Close() }

type rueidisClient struct {
	client rueidis.Client
	hits   int64
}

func (c *rueidisClient) set(ctx context.Context, key, value string) error {
	return c.client.Do(ctx, c.client.B().Set().Key(key).Value(value).Build()).Error()
}

func (c *rueidisClient) get(ctx context.Context, key string) (string, error) {
	result := c.client.DoCache(ctx, c.client.B().Get().Key(key).Cache(), time.Minute)
	if result.IsCacheHit() {
		c.hits++
	}
	return result.ToString()
}

func (c *rueidisClient) localHits() int64 { return c.hits }

func (c *rueidisClient) close() { c.client.Close() }
