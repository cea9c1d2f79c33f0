package main

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
)

const (
	localKeys  = 100_000
	localValue = 128
	localDraws = 1 << 20
	// localBytes is the memory limit of the benchmarked caches. It is large
	// enough for all entries and their copies in the near cache.
	localBytes = 256 << 20
)

// hitSection measures in-process cache hits.
func hitSection() *Section {
	return &Section{
		Name:  "hit",
		Title: "Local hits",
		Text: "100,000 entries with 128-byte values, read with Zipf 1.01. With the tiny near cache, four " +
			"reads in five go to the node's store.",
		Contenders: localContenders(),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 0)
		},
	}
}

// mixedSection measures an in-process workload of 75% reads and 25% writes.
func mixedSection() *Section {
	return &Section{
		Name:       "mixed",
		Title:      "Local reads and writes",
		Text:       "As above, but every fourth operation is a Set.",
		Contenders: localContenders("groupcache Get"),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 4)
		},
	}
}

// setSection measures an in-process workload of writes only.
func setSection() *Section {
	return &Section{
		Name:       "set",
		Title:      "Local writes",
		Text:       "As above, but every operation is a Set that replaces a value.",
		Contenders: localContenders("groupcache Get", "peercache lru, buffer", "freecache, buffer"),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 1)
		},
	}
}

func localColumns() []Column {
	return []Column{
		{Figure: "ns", Heading: "1 goroutine, ns/op"},
		{Figure: "cpu", Heading: "CPU, ns/op"},
		{Figure: "mops", Heading: "all cores, Mops/s", Digits: 1, HigherIsBetter: true},
		{Figure: "cpuAll", Heading: "CPU, ns/op"},
		{Figure: "allocs", Heading: "allocs/op", Digits: 2, NoRatio: true},
		{Figure: "bytes", Heading: "B/op", NoRatio: true},
	}
}

// zipf returns key indexes in [0, n) that follow a Zipf distribution with
// exponent s. Ranks are assigned to keys at random, because hot keys would
// otherwise be unrealistically close together in memory.
func zipf(seed uint64, n, draws int, s float64) []uint32 {
	out, _ := rankedZipf(seed, n, draws, s)
	return out
}

// rankedZipf is like zipf, but also returns all key indexes in order of
// decreasing popularity.
func rankedZipf(seed uint64, n, draws int, s float64) ([]uint32, []int) {
	r := rand.New(rand.NewPCG(seed, 1))
	z := rand.NewZipf(r, s, 1, uint64(n-1))
	byRank := r.Perm(n)
	out := make([]uint32, draws)
	for i := range out {
		out[i] = uint32(byRank[z.Uint64()])
	}
	return out, byRank
}

// newLoop creates the contender's cache, stores all keys in it and returns a
// benchmark loop for it. One in every writeEvery operations is a write. If
// writeEvery is 0, all operations are reads. The caller must close the cache.
func newLoop(contender string, s Settings, writeEvery int) (*loop, error) {
	m, err := factoryByName(contender)
	if err != nil {
		return nil, err
	}
	n := localKeys
	draws := localDraws
	if s.Quick {
		n = 2000
		draws = 1 << 14
	}
	c, err := m.New(Size{Entries: 2 * n, Bytes: localBytes})
	if err != nil {
		return nil, err
	}
	keys := numberedKeys(n)
	value := make([]byte, localValue)
	for i := range value {
		value[i] = byte(i)
	}
	for i := range keys {
		c.Set(&keys[i], value)
	}
	for i := range keys { // read every key once to warm the near cache
		c.Get(&keys[i], nil)
	}
	l := &loop{c: c, keys: keys, order: zipf(1, n, draws, 1.01), value: value, writeEvery: writeEvery}
	// Some caches drop writes that arrive in a burst, so set any missing keys
	// again.
	for range 3 {
		if l.runBatch(draws/4, 0) == 0 {
			break
		}
		time.Sleep(50 * time.Millisecond)
		for i := range keys {
			if _, ok := c.Get(&keys[i], nil); !ok {
				c.Set(&keys[i], value)
			}
		}
	}
	return l, nil
}

// measureLocal benchmarks an in-process cache, first from one goroutine and
// then on all cores.
func measureLocal(contender string, s Settings, writeEvery int) (Figures, error) {
	l, err := newLoop(contender, s, writeEvery)
	if err != nil {
		return nil, err
	}
	defer l.c.Close()
	if !s.Quick {
		growHeap()
	}

	f := Figures{}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	ops, took, misses := l.timed(f, "cpu", 1, s.Time)
	runtime.ReadMemStats(&after)
	f["ns"] = float64(took.Nanoseconds()) / float64(ops)
	f["allocs"] = float64(after.Mallocs-before.Mallocs) / float64(ops)
	f["bytes"] = float64(after.TotalAlloc-before.TotalAlloc) / float64(ops)
	if err := l.check(ops, misses); err != nil {
		return nil, err
	}
	ops, took, _ = l.timed(f, "cpuAll", 2*runtime.GOMAXPROCS(0), s.Time)
	f["mops"] = float64(ops) / 1e6 / took.Seconds()
	return f, nil
}

// growHeap allocates garbage until a collection runs, which brings the heap to
// its steady-state size. Otherwise the timings of a contender with a large heap
// would include one-time page faults.
func growHeap() {
	runtime.GC()
	var before, now debug.GCStats
	debug.ReadGCStats(&before)
	for i := 0; i < 2*localBytes>>20 && now.NumGC <= before.NumGC; i++ {
		runtime.KeepAlive(bytes.Repeat([]byte{1}, 1<<20))
		debug.ReadGCStats(&now)
	}
}

// A loop runs a precomputed sequence of operations against a cache.
type loop struct {
	c          Cache
	keys       []Key
	order      []uint32
	value      []byte
	writeEvery int
}

// runBatch runs the given number of operations from l.order and returns the
// number of misses. The from argument is the index of the first operation.
func (l *loop) runBatch(ops, from int) (misses int) {
	buf := make([]byte, 0, 2*localValue)
	for i := from; i < from+ops; i++ {
		k := &l.keys[l.order[i&(len(l.order)-1)]]
		if l.writeEvery > 0 && i%l.writeEvery == 0 {
			l.c.Set(k, l.value)
		} else if v, ok := l.c.Get(k, buf); !ok || len(v) != len(l.value) {
			misses++
		}
	}
	return misses
}

// check returns an error if too many operations missed the cache. The timing
// would then no longer measure the cost of a hit.
func (l *loop) check(ops, misses int) error {
	// Workloads with writes may miss more often, because ring-buffer caches
	// evict entries that are not rewritten.
	if misses > ops/1000 && (l.writeEvery == 0 || misses > ops/100) {
		return fmt.Errorf("%d of %d operations missed the cache", misses, ops)
	}
	return nil
}

// timed is like run, but also measures the process's CPU time per operation, if
// the platform reports it. The result is stored in f under the key cpu. CPU
// time is more reliable than wall time on a busy machine.
func (l *loop) timed(
	f Figures, cpu string, goroutines int, length time.Duration,
) (ops int, took time.Duration, misses int) {
	before, known := processTime()
	ops, took, misses = l.run(goroutines, length)
	after, _ := processTime()
	if known {
		f[cpu] = float64((after - before).Nanoseconds()) / float64(ops)
	}
	return ops, took, misses
}

// run runs the loop on the given number of goroutines for roughly the given
// duration. Each goroutine runs at least one batch. run returns the number of
// operations, the elapsed time and the number of misses.
func (l *loop) run(goroutines int, length time.Duration) (ops int, took time.Duration, misses int) {
	const batch = 1 << 13
	var done, missed atomic.Int64
	var wg sync.WaitGroup
	start := time.Now()
	for g := range goroutines {
		wg.Go(func() {
			n := 0
			m := 0
			for from := g * 7919; n == 0 || time.Since(start) < length; from += batch {
				m += l.runBatch(batch, from)
				n += batch
			}
			done.Add(int64(n))
			missed.Add(int64(m))
		})
	}
	wg.Wait()
	return int(done.Load()), time.Since(start), int(missed.Load())
}
