package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/peercachetest"
)

const scaleCache = "scale"

// A scaleCluster is a cluster in virtual time that counts its requests.
type scaleCluster struct {
	*peercachetest.Cluster
	t      *testing.T
	set    Settings
	caches []*peercache.Cache[int64] // by node index
	seeds  atomic.Uint64             // number of random sources created
	failed atomic.Int64              // number of failed calls

	mu       sync.Mutex
	requests [256]float64       // by operation
	writesTo map[string]float64 // writes of a scaleWriter, by receiver's address
}

func newScaleCluster(t *testing.T, n int, set Settings) *scaleCluster {
	c := &scaleCluster{t: t, set: set, writesTo: map[string]float64{}}
	c.Cluster = peercachetest.NewCluster(t, 0, func(_ int, config *peercache.Config) {
		dial := config.DialContext
		config.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := dial(ctx, network, addr)
			if err != nil {
				return nil, err
			}
			return &requestConn{Conn: conn, onRequest: func(op byte, b []byte) { c.count(addr, op, b) }}, nil
		}
	})
	c.Network.DelayAll(time.Millisecond)
	c.grow(n)
	c.WaitAgree()
	c.wait(10 * time.Second) // until no member is treated as a newcomer
	return c
}

// grow starts n members together and returns their caches when all are ready.
func (c *scaleCluster) grow(n int) []*peercache.Cache[int64] {
	first := len(c.Nodes)
	indexes := make([]int, n)
	for i := range indexes {
		indexes[i] = first + i
	}
	c.StartTogether(indexes...)
	for _, node := range c.Nodes[first:] {
		cache, err := peercache.New(node, scaleCache, peercache.Options[int64]{})
		c.must(err)
		c.caches = append(c.caches, cache)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for _, node := range c.Nodes[first:] {
		c.must(node.WaitReady(ctx))
	}
	return c.caches[first:]
}

func (c *scaleCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// check counts a failed call, and prints the first error.
func (c *scaleCluster) check(err error) {
	if err != nil && c.failed.Add(1) == 1 {
		fmt.Fprintln(os.Stderr, "first failed call:", err)
	}
}

// wait sleeps for d, or for a tenth of d in a smoke test.
func (c *scaleCluster) wait(d time.Duration) {
	if c.set.Quick {
		d /= 10
	}
	time.Sleep(d)
}

// fill stores n keys and reads each key on the given members, which keep copies.
func (c *scaleCluster) fill(prefix string, n int, readers []*peercache.Cache[int64]) []string {
	keys := make([]string, n)
	values := map[string]int64{}
	for i := range keys {
		keys[i] = fmt.Sprint(prefix, i)
		values[keys[i]] = 1
	}
	c.must(c.caches[0].SetMany(context.Background(), values))
	c.wait(2 * time.Second)
	var wg sync.WaitGroup
	for _, cache := range readers {
		wg.Go(func() {
			for range 3 {
				_, err := cache.GetMany(context.Background(), keys)
				c.check(err)
			}
		})
	}
	wg.Wait()
	return keys
}

// A scaleCall is one operation of a workload. random is a non-negative random number.
type scaleCall func(cache *peercache.Cache[int64], random int) error

// drive makes rate calls per second on each member, as a Poisson process. A slow
// call does not delay later calls. stop waits for the calls in flight.
func (c *scaleCluster) drive(members []*peercache.Cache[int64], rate float64, call scaleCall) (stop func()) {
	var stopped atomic.Bool
	var wg sync.WaitGroup
	random := rand.New(rand.NewPCG(1, c.seeds.Add(1)))
	wg.Go(func() {
		// Calls start on whole milliseconds, because each distinct instant of virtual
		// time costs CPU.
		for due := 0.0; !stopped.Load() && c.t.Context().Err() == nil; due-- {
			for ; due < 1; due += random.ExpFloat64() * 1000 / (rate * float64(len(members))) {
				cache := members[random.IntN(len(members))]
				number := random.Int()
				wg.Go(func() { c.check(call(cache, number)) })
			}
			time.Sleep(time.Millisecond)
		}
	})
	return func() {
		stopped.Store(true)
		wg.Wait()
	}
}

func (c *scaleCluster) count(addr string, op byte, frame []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.requests[op]++
	if op == protocol.OpWrite || op == protocol.OpApply {
		c.writesTo[addr] += float64(bytes.Count(frame, []byte(unreadPrefix)))
	}
}

// scaleTraffic describes the traffic of a whole cluster during a period.
type scaleTraffic struct {
	seconds, bytes    float64
	requests, applies float64
	writesTo          map[string]float64
}

// observe returns the traffic while f runs.
func (c *scaleCluster) observe(f func()) scaleTraffic {
	start := time.Now()
	before := c.bytesSent()
	c.mu.Lock()
	clear(c.requests[:])
	clear(c.writesTo)
	c.mu.Unlock()
	f()
	t := scaleTraffic{seconds: time.Since(start).Seconds(), bytes: c.bytesSent() - before}
	c.mu.Lock()
	defer c.mu.Unlock()
	t.applies = c.requests[protocol.OpApply]
	t.writesTo = c.writesTo
	c.writesTo = map[string]float64{}
	var details strings.Builder
	for op, n := range c.requests {
		t.requests += n
		if n > 0 {
			fmt.Fprintf(&details, " %d:%.0f", op, n)
		}
	}
	if c.set.Verbose {
		fmt.Fprintf(os.Stderr, "  requests in %.1f s, by operation code:%s\n", t.seconds, details.String())
	}
	return t
}

func (c *scaleCluster) bytesSent() (sum float64) {
	for from := range c.Nodes {
		for to := range c.Nodes {
			sum += float64(c.Network.Bytes(c.Host(from), c.Host(to)))
		}
	}
	return sum
}

// A requestConn is a dialed connection that reports the requests written to it.
type requestConn struct {
	net.Conn
	onRequest func(op byte, frame []byte) // a large frame may be truncated

	writes   int
	unframed bool
	missing  int // bytes of the current frame that later writes contain
}

// Write implements [net.Conn]. The first three writes are the HTTP request, the hello
// message and the identity message. No later write ends within a frame header.
func (c *requestConn) Write(b []byte) (int, error) {
	const purposeOffset = 15 // in the hello message
	c.writes++
	switch {
	case c.writes == 2:
		c.unframed = mux.Purpose(b[purposeOffset]) == mux.PurposeStream
	case c.writes > 3 && !c.unframed:
		at := c.missing
		for at < len(b) {
			end := at + 4 + int(binary.BigEndian.Uint32(b[at:]))
			switch kind := wire.Kind(b[at+4]); {
			case !kind.Valid():
				panic("bench: cannot count requests: unknown framing")
			case kind == wire.KindRequest:
				c.onRequest(b[at+5], b[at:min(end, len(b))])
			}
			at = end
		}
		c.missing = at - len(b)
	}
	return c.Conn.Write(b)
}
