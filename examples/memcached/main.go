// Memcached shows how to use a peercache cluster from a memcached client.
//
// The client is the usual gomemcache setup, which picks one of three servers by
// the CRC-32 of the key. The servers are three peers of one cache, each in a
// child process, so every key can be read through any of them. When one peer is
// killed with SIGKILL, the client fails over to the next server and no value is
// lost. The run takes about six seconds, and the exit status is 0 if all checks
// pass.
//
// With the -serve flag, the peers keep running on ports 11211 to 11213, where
// you can try them with telnet or any memcached, Redis or HTTP client.
package main

import (
	"context"
	"flag"
	"fmt"
	"hash/crc32"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
)

const (
	keys      = 3000
	workers   = 8
	workTime  = 4 * time.Second
	killAfter = workTime / 3
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	run := runDemo
	if os.Getenv(listenEnv) != "" {
		run = runPeer
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "memcached:", err)
		os.Exit(1)
	}
}

// A cache is a memcached client that shards keys across several servers.
type cache struct {
	servers []*memcache.Client
	ports   []string
}

func newCache(addrs []string) *cache {
	c := &cache{ports: addrs}
	for _, addr := range addrs {
		client := memcache.New(addr)
		client.Timeout = 10 * time.Second
		client.MaxIdleConns = workers
		c.servers = append(c.servers, client)
	}
	return c
}

// serverIndex returns the index of the preferred server for key.
func (c *cache) serverIndex(key string) int {
	return int(crc32.ChecksumIEEE([]byte(key)) % uint32(len(c.servers)))
}

// withFailover calls op on the preferred server for key. If that fails, it
// tries the other servers in turn, which works because every peer can serve
// every key. It returns the number of failed attempts.
func (c *cache) withFailover(key string, op func(*memcache.Client) error) (failed int, err error) {
	for i := range c.servers {
		err = op(c.servers[(c.serverIndex(key)+i)%len(c.servers)])
		if err == nil || err == memcache.ErrCacheMiss {
			return failed, err
		}
		failed++
	}
	return failed, err
}

func (c *cache) set(key, value string) (failed int, err error) {
	return c.withFailover(key, func(s *memcache.Client) error {
		return s.Set(&memcache.Item{Key: key, Value: []byte(value)})
	})
}

func (c *cache) get(key string) (value string, failed int, err error) {
	failed, err = c.withFailover(key, func(s *memcache.Client) error {
		item, err := s.Get(key)
		if err == nil {
			value = string(item.Value)
		}
		return err
	})
	return value, failed, err
}

func keyOf(i int) string { return fmt.Sprintf("user:%d", i) }

// runDemo runs the demonstration in the parent process.
func runDemo(ctx context.Context) error {
	serve := flag.Bool("serve", false, "run three peers on ports 11211 to 11213 until interrupted")
	flag.Parse()
	peers, err := startPeers(ctx, *serve)
	defer stopPeers(peers)
	if err != nil {
		return err
	}
	c := newCache([]string{peers[0].clientAddr, peers[1].clientAddr, peers[2].clientAddr})
	fmt.Printf("Three peers accept clients at %v.\n", c.ports)
	if *serve {
		fmt.Println("Try: redis-cli -p 11212 set a 1; curl localhost:11213/v1/keys/a")
		<-ctx.Done()
		return nil
	}

	for i := range keys {
		if _, err := c.set(keyOf(i), "0"); err != nil {
			return err
		}
	}
	for i := range keys {
		for port, server := range c.servers {
			item, err := server.Get(keyOf(i))
			if err != nil || string(item.Value) != "0" {
				//nolint:errorlint // err is nil if the value is wrong
				return fmt.Errorf("get %s from %s: %v", keyOf(i), c.ports[port], err)
			}
		}
	}
	fmt.Printf("Set %d keys, sharded by CRC-32, and read each key from all three peers.\n", keys)

	total := c.runWorkload(ctx, func() {
		fmt.Printf("Killing the peer at %s with SIGKILL.\n", c.ports[1])
		peers[1].Kill()
	})
	fmt.Printf("Made %d requests in %v; the slowest took %v.\n",
		total.requests, workTime, total.slowest.Round(time.Millisecond))
	fmt.Printf("%d requests failed over to another peer, %d failed, and %d values were lost.\n",
		total.failovers, total.failed, total.lost)
	if total.failed > 0 || total.lost > 0 {
		//nolint:errorlint // total.err may be nil
		return fmt.Errorf("requests failed or values were lost: %v", total.err)
	}
	return nil
}

// stats summarizes the requests of one or more workers.
type stats struct {
	requests, failovers, failed, lost int
	slowest                           time.Duration
	err                               error
}

// runWorkload runs the workers for workTime and returns their combined
// statistics. Once the killAfter delay has elapsed, it calls the kill function.
func (c *cache) runWorkload(ctx context.Context, kill func()) (total stats) {
	ctx, cancel := context.WithTimeout(ctx, workTime)
	defer cancel()
	perWorker := make([]stats, workers)
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() { perWorker[w] = c.runWorker(ctx, w) })
	}
	time.AfterFunc(killAfter, kill)
	wg.Wait()
	for _, t := range perWorker {
		total.requests += t.requests
		total.failovers += t.failovers
		total.failed += t.failed
		total.lost += t.lost
		total.slowest = max(total.slowest, t.slowest)
		if t.err != nil {
			total.err = t.err
		}
	}
	return total
}

// runWorker repeatedly writes and reads back this worker's share of the keys
// until ctx is done. It checks that each read returns the value just written.
func (c *cache) runWorker(ctx context.Context, worker int) (t stats) {
	record := func(start time.Time, failovers int, err error) {
		t.requests++
		t.failovers += failovers
		t.slowest = max(t.slowest, time.Since(start))
		if err != nil {
			t.failed++
			t.err = err
		}
	}
	for round := 1; ctx.Err() == nil; round++ {
		for i := worker; i < keys && ctx.Err() == nil; i += workers {
			key := keyOf(i)
			value := fmt.Sprint(round)
			start := time.Now()
			failovers, err := c.set(key, value)
			record(start, failovers, err)
			start = time.Now()
			got, failovers, err := c.get(key)
			record(start, failovers, err)
			if err == nil && got != value {
				t.lost++
				t.err = fmt.Errorf("%s is %q after %q was set", key, got, value)
			}
		}
	}
	return t
}
