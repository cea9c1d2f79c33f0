// Memcached is the program that many an article about distributed caches ends with: gomemcache, three
// servers, and the CRC-32 of a key, modulo three, to choose one. Here the servers are three peers of
// one cache, as processes of their own on this machine. So every key that is set through one port is
// there through all of them, and when a peer is killed with kill -9 in the middle, the program goes
// on with another port: no value is lost, and no more fails than the connections to that peer.
//
// It takes about six seconds, and ends with status 0 if all is as promised. With -serve the peers
// stay, at ports 11211 to 11213, for telnet and any client of memcached's, Redis's or HTTP.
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
	run := show
	if os.Getenv(asPeer) != "" {
		run = bePeer
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "memcached:", err)
		os.Exit(1)
	}
}

// A cache is the three servers, as the article has them.
type cache struct {
	servers []*memcache.Client
	ports   []string
}

func newCache(addrs []string) *cache {
	c := &cache{ports: addrs}
	for _, addr := range addrs {
		client := memcache.New(addr)
		client.Timeout, client.MaxIdleConns = 10*time.Second, workers
		c.servers = append(c.servers, client)
	}
	return c
}

// choose returns the number of the server for a key.
func (c *cache) choose(key string) int {
	return int(crc32.ChecksumIEEE([]byte(key)) % uint32(len(c.servers)))
}

// try asks the server for a key, and when that does not answer the next one: here each has all keys.
// It returns how many did not answer.
func (c *cache) try(key string, ask func(*memcache.Client) error) (failed int, err error) {
	for i := range c.servers {
		err = ask(c.servers[(c.choose(key)+i)%len(c.servers)])
		if err == nil || err == memcache.ErrCacheMiss {
			return failed, err
		}
		failed++
	}
	return failed, err
}

func (c *cache) set(key, value string) (failed int, err error) {
	return c.try(key, func(s *memcache.Client) error {
		return s.Set(&memcache.Item{Key: key, Value: []byte(value)})
	})
}

func (c *cache) get(key string) (value string, failed int, err error) {
	failed, err = c.try(key, func(s *memcache.Client) error {
		item, err := s.Get(key)
		if err == nil {
			value = string(item.Value)
		}
		return err
	})
	return value, failed, err
}

func keyOf(i int) string { return fmt.Sprintf("user:%d", i) }

// show runs the whole story.
func show(ctx context.Context) error {
	stay := flag.Bool("serve", false, "keep three peers at ports 11211 to 11213")
	flag.Parse()
	peers, err := startPeers(ctx, *stay)
	defer endPeers(peers)
	if err != nil {
		return err
	}
	c := newCache([]string{peers[0].clients, peers[1].clients, peers[2].clients})
	fmt.Printf("three peers, for clients at %v\n", c.ports)
	if *stay {
		fmt.Println("try: redis-cli -p 11212 set a 1; curl localhost:11213/v1/keys/a")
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
				return fmt.Errorf("%s through %s: %v", keyOf(i), c.ports[port], err)
			}
		}
	}
	fmt.Printf("%d keys set through the port that crc32 chooses, and read through each of the three\n", keys)

	all := c.work(ctx, func() {
		fmt.Printf("kill -9 of the peer at %s\n", c.ports[1])
		peers[1].Kill()
	})
	fmt.Printf("%d requests in %v, the slowest %v\n", all.requests, workTime, all.slowest.Round(time.Millisecond))
	fmt.Printf("%d went to the killed peer and then to the next port; %d failed, %d values were lost\n", all.moved, all.failed, all.lost)
	if all.failed > 0 || all.lost > 0 {
		return fmt.Errorf("that is not as promised: %v", all.err)
	}
	return nil
}

// A tally is what came of the requests of a worker, or of all.
type tally struct {
	requests, moved, failed, lost int
	slowest                       time.Duration
	err                           error
}

// work has workers write and read their keys all the time, and see that each read gives what was
// written last. kill is called in the middle.
func (c *cache) work(ctx context.Context, kill func()) (all tally) {
	ctx, cancel := context.WithTimeout(ctx, workTime)
	defer cancel()
	tallies := make([]tally, workers)
	var wait sync.WaitGroup
	for w := range workers {
		wait.Go(func() { tallies[w] = c.workOn(ctx, w) })
	}
	time.AfterFunc(killAfter, kill)
	wait.Wait()
	for _, t := range tallies {
		all.requests, all.moved = all.requests+t.requests, all.moved+t.moved
		all.failed, all.lost = all.failed+t.failed, all.lost+t.lost
		all.slowest = max(all.slowest, t.slowest)
		if t.err != nil {
			all.err = t.err
		}
	}
	return all
}

// workOn writes and reads each workers'th key.
func (c *cache) workOn(ctx context.Context, worker int) (t tally) {
	note := func(began time.Time, moved int, err error) {
		t.requests++
		t.moved += moved
		t.slowest = max(t.slowest, time.Since(began))
		if err != nil {
			t.failed++
			t.err = err
		}
	}
	for round := 1; ctx.Err() == nil; round++ {
		for i := worker; i < keys && ctx.Err() == nil; i += workers {
			key, value := keyOf(i), fmt.Sprint(round)
			began := time.Now()
			moved, err := c.set(key, value)
			note(began, moved, err)
			began = time.Now()
			got, moved, err := c.get(key)
			note(began, moved, err)
			if err == nil && got != value {
				t.lost++
				t.err = fmt.Errorf("%s is %q after %q was set", key, got, value)
			}
		}
	}
	return t
}
