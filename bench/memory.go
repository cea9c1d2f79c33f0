package main

import (
	"bytes"
	"runtime"
	"time"
)

// memorySection measures the memory overhead per entry and the cost of garbage
// collection.
func memorySection() *Section {
	return &Section{
		Name:  "memory",
		Title: "Memory and GC",
		Text: "5 million entries with 16-byte keys and 100-byte values. Overhead is the memory beyond the " +
			"keys and values. peercache and fastcache allocate outside the Go heap.",
		Contenders: localContenders("peercache Cache, tiny near cache", "peercache lru, buffer",
			"freecache, buffer", "groupcache Get"),
		Rounds: 3,
		Columns: []Column{
			{Figure: "heap", Heading: "heap overhead, B/entry"},
			{Figure: "rss", Heading: "resident overhead, B/entry"},
			{Figure: "gc", Heading: "GC cycle, ms", Digits: 1},
			{Figure: "set", Heading: "Set, ns/op"},
			{Figure: "entries", Heading: "entries stored", NoRatio: true},
		},
		Measure: measureMemory,
	}
}

func measureMemory(contender string, s Settings) (Figures, error) {
	m, err := factoryByName(contender)
	if err != nil {
		return nil, err
	}
	const keyLen, valueLen = 16, 100
	entries := 5_000_000
	if s.Quick {
		entries = 20_000
	}
	heapBefore := heapBytes()
	rssBefore := residentBytes()
	c, err := m.New(Size{Entries: entries, Bytes: int64(entries) * 400})
	if err != nil {
		return nil, err
	}
	defer c.Close()
	start := time.Now()
	for i := range entries {
		k := numberedKey(i)
		c.Set(&k, bytes.Repeat([]byte{byte(i)}, valueLen))
	}
	took := time.Since(start)
	n := c.Len()
	heapAfter := heapBytes()
	rssAfter := residentBytes()
	best := time.Hour
	for range 5 {
		t := time.Now()
		runtime.GC()
		best = min(best, time.Since(t))
	}
	runtime.KeepAlive(c)
	overhead := func(before, after int64) float64 { return float64(after-before)/float64(n) - keyLen - valueLen }
	return Figures{
		"heap":    overhead(heapBefore, heapAfter),
		"rss":     overhead(rssBefore, rssAfter),
		"gc":      float64(best.Microseconds()) / 1000,
		"set":     float64(took.Nanoseconds()) / float64(entries),
		"entries": float64(n),
	}, nil
}

func heapBytes() int64 {
	runtime.GC()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
