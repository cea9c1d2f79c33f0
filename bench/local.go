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
	localBytes = 256 << 20 // everything fits, decoded copies too
)

// hitSection measures hits.
func hitSection() *Section {
	return &Section{
		Name:  "hit",
		Title: "Local hit",
		Text: "100,000 keys of 16 bytes with values of 128 bytes, all of which fit, drawn by zipf 1.01. \"peercache Cache\" is the whole path of " +
			"`Cache[[]byte].Get`; past the near tier that holds some 30 keys, and four reads in five go to the node's own store. CPU is the processor time of the whole process, background work included, for one operation. All cores: two goroutines for each. What has \"buffer\" in its name, and fastcache, copy into a buffer of the caller's. " +
			"Caches of objects on the heap, such as otter, keep the key and the value that they are given; the others copy both.",
		Contenders: names(),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 0)
		},
	}
}

// mixedSection measures reads and writes together.
func mixedSection() *Section {
	return &Section{
		Name:       "mixed",
		Title:      "Local, three reads to a write",
		Text:       "As above, with a Set of the drawn key in place of each fourth Get.",
		Contenders: names("groupcache Get"),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 4)
		},
	}
}

// setSection measures writes alone.
func setSection() *Section {
	return &Section{
		Name:       "set",
		Title:      "Local Set",
		Text:       "As above, with Sets only: each replaces a value.",
		Contenders: names("groupcache Get", "peercache lru, buffer", "freecache, buffer"),
		Columns:    localColumns(),
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureLocal(contender, s, 1)
		},
	}
}

func localColumns() []Column {
	return []Column{
		{Figure: "ns", Head: "1 goroutine, ns"},
		{Figure: "cpu", Head: "CPU, ns"},
		{Figure: "mops", Head: "all cores, Mops/s", Digits: 1, More: true},
		{Figure: "cpuAll", Head: "CPU, ns"},
		{Figure: "allocs", Head: "allocs", Digits: 2, Plain: true},
		{Figure: "bytes", Head: "B/op", Plain: true},
	}
}

// zipf draws key numbers below n: the i-th most frequent one with a probability as 1/(i+1)^s. Which one that is, is
// random: else the hot keys lie next to each other in memory, as those of no program do.
func zipf(seed uint64, n, draws int, s float64) []uint32 {
	r := rand.New(rand.NewPCG(seed, 1))
	z, byRank := rand.NewZipf(r, s, 1, uint64(n-1)), r.Perm(n)
	out := make([]uint32, draws)
	for i := range out {
		out[i] = uint32(byRank[z.Uint64()])
	}
	return out
}

// newLoop returns a loop over a contender that holds all keys, in which each writes-th operation is a write; 0: none. The
// caller closes its cache.
func newLoop(contender string, s Settings, writes int) (*loop, error) {
	m, err := makerOf(contender)
	if err != nil {
		return nil, err
	}
	n, draws := localKeys, localDraws
	if s.Quick {
		n, draws = 2000, 1<<14
	}
	c, err := m.Make(Size{Entries: 2 * n, Bytes: localBytes})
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
	for i := range keys { // once around, so that what is to be near is near
		c.Get(&keys[i], nil)
	}
	l := &loop{c: c, keys: keys, order: zipf(1, n, draws, 1.01), value: value, writes: writes}
	// Some caches lose what they are given in a hurry.
	for range 3 {
		if l.once(draws/4, 0) == 0 {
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

// measureLocal times the loop over a contender.
func measureLocal(contender string, s Settings, writes int) (Figures, error) {
	l, err := newLoop(contender, s, writes)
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

// growHeap lets the heap grow to where the collector keeps it in a program that runs for long. Else a contender with a
// large heap would be timed while it touches new pages, and never again.
func growHeap() {
	runtime.GC()
	var before, now debug.GCStats
	debug.ReadGCStats(&before)
	for i := 0; i < 2*localBytes>>20 && now.NumGC <= before.NumGC; i++ {
		runtime.KeepAlive(bytes.Repeat([]byte{1}, 1<<20))
		debug.ReadGCStats(&now)
	}
}

// loop is one timed loop.
type loop struct {
	c      Cache
	keys   []Key
	order  []uint32
	value  []byte
	writes int
}

// once does some operations from a place in the order on, and returns the misses.
func (l *loop) once(ops, from int) (misses int) {
	buf := make([]byte, 0, 2*localValue)
	for i := from; i < from+ops; i++ {
		k := &l.keys[l.order[i&(len(l.order)-1)]]
		if l.writes > 0 && i%l.writes == 0 {
			l.c.Set(k, l.value)
		} else if v, ok := l.c.Get(k, buf); !ok || len(v) != len(l.value) {
			misses++
		}
	}
	return misses
}

// check fails when so many operations missed that their time says nothing of hits.
func (l *loop) check(ops, misses int) error {
	if misses > ops/1000 && (l.writes == 0 || misses > ops/100) { // a ring of bytes pushes out what is not written again
		return fmt.Errorf("%d of %d missed", misses, ops)
	}
	return nil
}

// timed is run that also notes, where the system tells, the processor time that the whole process took for an operation:
// when the machine is busy with other things, that is the figure to compare.
func (l *loop) timed(f Figures, cpu string, goroutines int, length time.Duration) (ops int, took time.Duration, misses int) {
	before, known := processTime()
	ops, took, misses = l.run(goroutines, length)
	if after, _ := processTime(); known {
		f[cpu] = float64((after - before).Nanoseconds()) / float64(ops)
	}
	return ops, took, misses
}

// run works for about the given time, each goroutine for one batch at least, and returns how many operations were done in
// which time.
func (l *loop) run(goroutines int, length time.Duration) (ops int, took time.Duration, misses int) {
	const batch = 1 << 13
	var done, missed atomic.Int64
	var wg sync.WaitGroup
	start := time.Now()
	for g := range goroutines {
		wg.Go(func() {
			n, m := 0, 0
			for from := g * 7919; n == 0 || time.Since(start) < length; from += batch {
				m += l.once(batch, from)
				n += batch
			}
			done.Add(int64(n))
			missed.Add(int64(m))
		})
	}
	wg.Wait()
	return int(done.Load()), time.Since(start), int(missed.Load())
}
