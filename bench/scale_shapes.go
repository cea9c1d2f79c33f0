package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

const (
	scaleKeys     = 1000
	scaleReadRate = 200 // per second and member

	unreadPrefix = "unread" // of the keys of a scaleWriter
)

// A scaleShape is a workload of the scale section. README.md describes each shape.
type scaleShape struct {
	name    string
	title   string
	run     func(*scaleCluster) Figures
	metrics []Column
}

func (s scaleShape) figure(metric string, members int) string {
	return fmt.Sprintf("%s/%d/%s", s.name, members, metric)
}

func scaleShapes() []scaleShape {
	metric := func(figure, heading string, digits int) Column {
		return Column{Figure: figure, Heading: heading, Digits: digits}
	}
	return []scaleShape{
		{"reads", "Unchanged keys", scaleReads, []Column{
			metric("local", "reads in process, %", 1),
			metric("requests", "requests/s per member (Redis: 200)", 0),
			metric("sent", "KB/s sent per member", 1),
		}},
		{"counter", "One shared counter", scaleCounter, []Column{metric("median", "median Increment, ms", 0)}},
		{"join", "One member joins", scaleJoin, []Column{metric("lost", "near copies lost, %", 1)}},
		{"deploy", "Rolling deploy", scaleDeploy, []Column{
			metric("local", "reads in process, %", 1),
			metric("applies", "replication requests per Set", 1),
		}},
		{"newcomer", "A new member", scaleNewcomer, []Column{metric("excess", "writes received, × its share", 1)}},
		{"set", "Keys without holders", scaleSet, []Column{metric("requests", "requests per Set", 2)}},
		{"silent", "One silent holder", scaleSilent, []Column{
			metric("slowed", "hot Sets slowed in the next 4 s, %", 1),
			metric("slowest", "slowest Set, ms", 0),
		}},
	}
}

// A scaleReader reads random keys and counts the reads that stay in the process.
type scaleReader struct {
	keys         []string
	reads, local atomic.Int64
}

func (r *scaleReader) read(cache *peercache.Cache[int64], random int) error {
	start := time.Now()
	_, err := cache.Get(context.Background(), r.keys[random%len(r.keys)])
	r.reads.Add(1)
	// A near hit that has waited for a lease renewal is not local.
	if err == nil && time.Since(start) == 0 {
		r.local.Add(1)
	}
	return err
}

// takeShare returns the percentage of local reads since the previous call.
func (r *scaleReader) takeShare() float64 {
	return 100 * float64(r.local.Swap(0)) / float64(r.reads.Swap(0))
}

// A scaleWriter sets keys that no member reads.
type scaleWriter struct{ sets atomic.Int64 }

func (w *scaleWriter) set(cache *peercache.Cache[int64], _ int) error {
	return cache.Set(context.Background(), fmt.Sprint(unreadPrefix, w.sets.Add(1)), 1)
}

// latencies drives call for the given period and returns the durations of the calls
// in milliseconds, sorted.
func (c *scaleCluster) latencies(
	members []*peercache.Cache[int64], rate float64, period time.Duration, call scaleCall,
) (ms []float64) {
	var mu sync.Mutex
	stop := c.drive(members, rate, func(cache *peercache.Cache[int64], random int) error {
		start := time.Now()
		err := call(cache, random)
		mu.Lock()
		defer mu.Unlock()
		ms = append(ms, 1e3*time.Since(start).Seconds())
		return err
	})
	c.wait(period)
	stop()
	slices.Sort(ms)
	return ms
}

func scaleReads(c *scaleCluster) Figures {
	r := scaleReader{keys: c.fill("key", scaleKeys, c.caches)}
	defer c.drive(c.caches, scaleReadRate, r.read)()
	c.wait(3 * time.Second)
	r.takeShare()
	t := c.observe(func() { c.wait(10 * time.Second) })
	memberSeconds := t.seconds * float64(len(c.caches))
	return Figures{
		"local": r.takeShare(), "requests": t.requests / memberSeconds, "sent": t.bytes / 1e3 / memberSeconds,
	}
}

func scaleCounter(c *scaleCluster) Figures {
	ms := c.latencies(c.caches, 20, 5*time.Second, func(cache *peercache.Cache[int64], _ int) error {
		_, err := peercache.Increment(context.Background(), cache, "counter", 1, peercache.WithTTL(time.Hour))
		return err
	})
	return Figures{"median": summarize(ms).median}
}

func scaleJoin(c *scaleCluster) Figures {
	holders := c.caches[:min(5, len(c.caches))]
	// Reads of other keys keep the leases alive without restoring a lost copy.
	other := scaleReader{keys: c.fill("other", scaleKeys, holders)}
	defer c.drive(holders, 40*float64(len(c.caches)), other.read)()
	keys := c.fill("key", scaleKeys, holders)
	isNear := func(cache *peercache.Cache[int64], key string) bool {
		_, from, err := cache.GetWithSource(context.Background(), key)
		c.check(err)
		return from == peercache.SourceNear
	}
	var copies, lost atomic.Int64
	var wg sync.WaitGroup
	joined := make(chan struct{})
	for _, cache := range holders {
		for _, key := range keys {
			wg.Go(func() {
				if ownsKey(cache.Node(), key) || !isNear(cache, key) {
					return
				}
				copies.Add(1)
				<-joined
				if !isNear(cache, key) {
					lost.Add(1)
				}
			})
		}
	}
	c.wait(time.Second)
	c.grow(1)
	c.WaitAgree()
	c.wait(3 * time.Second)
	close(joined)
	wg.Wait()
	return Figures{"lost": 100 * float64(lost.Load()) / float64(copies.Load()), "copies": float64(copies.Load())}
}

func ownsKey(node *peercache.Node, key string) bool {
	return slices.ContainsFunc(node.Owners(scaleCache, key), func(m peercache.Member) bool {
		return m.Incarnation == node.Self().Incarnation
	})
}

func scaleDeploy(c *scaleCluster) Figures {
	n := len(c.caches)
	surge := (n + 3) / 4
	r := scaleReader{keys: c.fill("key", scaleKeys, c.caches)}
	w := scaleWriter{}
	var stops []func() // by wave
	serve := func(wave []*peercache.Cache[int64]) {
		stopReads := c.drive(wave, scaleReadRate, r.read)
		stopSets := c.drive(wave, 20/float64(n), w.set)
		stops = append(stops, func() { stopSets(); stopReads() })
	}
	waves := slices.Collect(slices.Chunk(c.caches, surge))
	for _, wave := range waves {
		serve(wave)
	}
	t := c.observe(func() {
		for i, wave := range waves {
			serve(c.grow(len(wave)))
			stops[i]()
			var wg sync.WaitGroup
			for _, cache := range wave {
				wg.Go(func() { c.check(cache.Node().Shutdown(context.Background())) })
			}
			c.wait(10 * time.Second)
			wg.Wait()
		}
		for _, stop := range stops {
			stop()
		}
	})
	return Figures{"local": r.takeShare(), "applies": t.applies / float64(w.sets.Load())}
}

func scaleNewcomer(c *scaleCluster) Figures {
	old := c.caches
	c.fill("key", scaleKeys, nil)
	newcomer := c.grow(1)[0].Node()
	var w scaleWriter
	t := c.observe(func() { c.latencies(old, 50, time.Second, w.set) })
	owned := 0.0
	for i := range w.sets.Load() {
		if ownsKey(newcomer, fmt.Sprint(unreadPrefix, i+1)) {
			owned++
		}
	}
	return Figures{"excess": t.writesTo[newcomer.Self().Addr] / owned}
}

func scaleSet(c *scaleCluster) Figures {
	var w scaleWriter
	defer c.drive(c.caches, 20, w.set)()
	c.wait(3 * time.Second)
	before := w.sets.Load()
	t := c.observe(func() { c.wait(10 * time.Second) })
	return Figures{"requests": t.requests / float64(w.sets.Load()-before)}
}

func scaleSilent(c *scaleCluster) Figures {
	const slow = 50 // ms
	last := len(c.caches) - 1
	others := c.caches[:last]
	r := scaleReader{keys: c.fill("key", scaleKeys, c.caches)}
	defer c.drive(others, scaleReadRate, r.read)()
	stop := c.drive(c.caches[last:], scaleReadRate, r.read)
	c.wait(2 * time.Second)
	held := slices.DeleteFunc(slices.Clone(r.keys), func(key string) bool { return ownsKey(c.Nodes[last], key) })
	stop()
	c.Pause(last)
	ms := c.latencies(others, 100/float64(last), 4*time.Second, func(cache *peercache.Cache[int64], random int) error {
		return cache.Set(context.Background(), held[random%len(held)], 2)
	})
	fast, _ := slices.BinarySearch(ms, slow)
	return Figures{"slowed": 100 * float64(len(ms)-fast) / float64(len(ms)), "slowest": slices.Max(ms)}
}
