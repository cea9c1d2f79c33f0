package main

import (
	"fmt"
	"strings"
)

// ratioValue is the value size, in bytes, used to replay traces.
const ratioValue = 64

// ratioSection compares the hit ratios of eviction policies.
func ratioSection() *Section {
	is := func(kind string) func(string) bool {
		return func(f string) bool { return strings.HasPrefix(f, kind+" ") }
	}
	return &Section{
		Name:  "ratio",
		Title: "Hit ratio",
		Text: "The percentage of Gets that hit. Each row names the capacity as a share of the distinct " +
			"keys.",
		Contenders: []string{
			"peercache lru, buffer", "golang-lru", "2Q", "SIEVE", "S3-FIFO",
			"otter", "theine", "ristretto",
		},
		Rounds:     1,
		Transposed: true,
		Means: []Mean{
			{"mean of synthetic workloads", is("synthetic")},
			{"mean of traces", is("trace")},
		},
		Measure: measureRatio,
	}
}

// measureRatio replays every trace at several cache capacities.
func measureRatio(contender string, s Settings) (Figures, error) {
	m, err := policyByName(contender)
	if err != nil {
		return nil, err
	}
	f := Figures{}
	play := func(kind, name string, trace []uint32) error {
		keys, n := keysOf(trace)
		percents := []float64{1, 5, 10}
		if s.Quick {
			percents = percents[2:]
		} else if kind == "synthetic" {
			percents = []float64{0.5, 1, 5, 10, 20}
		}
		for _, percent := range percents {
			r, ok, err := hitRatio(m, trace, keys, max(int(float64(n)*percent/100), 1))
			if err != nil {
				return err
			}
			if !ok {
				continue
			}
			f[fmt.Sprintf("%s %s %4.1f%%", kind, name, percent)] = r
		}
		return nil
	}
	length := 1_000_000
	if s.Quick {
		length = 20_000
	}
	for _, w := range workloads() {
		if err := play("synthetic", w.name, w.generate(length)); err != nil {
			return nil, err
		}
	}
	if s.Traces != "" {
		if err := eachTrace(s.Traces, func(name string, trace []uint32) error {
			return play("trace", name, trace)
		}); err != nil {
			return nil, err
		}
	}
	return f, nil
}

// keysOf returns the keys that appear in trace, indexed by key number, and the
// number of distinct keys.
func keysOf(trace []uint32) (keys []Key, distinct int) {
	maxKey := uint32(0)
	for _, k := range trace {
		maxKey = max(maxKey, k)
	}
	keys = make([]Key, int(maxKey)+1)
	for _, k := range trace {
		if keys[k].Name == "" {
			keys[k] = numberedKey(int(k))
			distinct++
		}
	}
	return keys, distinct
}

// hitRatio returns the percentage of hits when trace is replayed on a cache
// that holds at most capacity entries. If the cache is limited by bytes,
// hitRatio searches for the byte limit at which the cache holds that many
// entries. ok is false if the cache cannot be made that small.
func hitRatio(m Factory, trace []uint32, keys []Key, capacity int) (ratio float64, ok bool, err error) {
	if !m.ByteBounded {
		hits, _, err := replay(m, Size{Entries: capacity, Synchronous: true}, trace, keys)
		return 100 * float64(hits) / float64(len(trace)), true, err
	}
	// Search for the byte limit. It cannot be computed directly, because hash
	// tables grow in steps and so the memory per entry varies. The peak entry
	// count does rise almost monotonically with the limit. The first few
	// attempts scale the limit proportionally, and later attempts use
	// bisection.
	low := int64(capacity) * (ratioValue + 16)
	high := int64(capacity)*(ratioValue+16+200) + 16<<10
	found := -1
	bound := (low + high) / 2
	for try := range 12 {
		hits, peak, err := replay(m, Size{Bytes: bound, Synchronous: true}, trace, keys)
		if err != nil {
			return 0, false, err
		}
		if peak > capacity {
			high = bound
		} else {
			found = hits
			low = bound
			if peak >= capacity-capacity/200 {
				break
			}
		}
		bound = bound * int64(capacity-capacity/400) / int64(max(peak, 1))
		if try > 2 || bound <= low || bound >= high {
			bound = (low + high) / 2
		}
	}
	return 100 * float64(found) / float64(len(trace)), found >= 0, nil
}

// replay runs trace against a new cache and returns the number of hits. For a
// cache limited by bytes, it also returns the highest entry count sampled.
func replay(m Factory, size Size, trace []uint32, keys []Key) (hits, peak int, err error) {
	c, err := m.New(size)
	if err != nil {
		return 0, 0, err
	}
	defer c.Close()
	value := make([]byte, ratioValue)
	buf := make([]byte, 0, ratioValue)
	every := max(len(trace)/100, 1)
	for i, n := range trace {
		k := &keys[n]
		if _, ok := c.Get(k, buf); ok {
			hits++
		} else {
			c.Set(k, value)
		}
		if m.ByteBounded && i%every == 0 {
			peak = max(peak, c.Len())
		}
	}
	return hits, peak, nil
}
