package main

import (
	"container/list"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

const (
	capacityContender = "peercache"
	capacityMembers   = 5
	capacityBytes     = 8 << 20 // Config.MaxBytes of each member
	capacityTotal     = capacityMembers * capacityBytes
)

func capacitySection() *Section {
	return &Section{
		Name:  "capacity",
		Title: "Loads from the same memory",
		Text: "Five members of 8 MiB in virtual time, with random values that do not compress. The LRU is " +
			"one ideal cache of 40 MiB that is charged only for keys and values. For a trace, the values are " +
			"sized so that 40 MiB hold a quarter of the keys that the replayed part reads. The " +
			"share of MaxBytes is for three members of 64 MiB and values of 100 to 1,000 bytes.",
		Contenders:    []string{capacityContender},
		DefaultRounds: 1,
		Tables:        capacityTables,
		Measure:       measureCapacity,
	}
}

// capacityTables returns a table with a row for each figure.
func capacityTables(r *Result) [][][]string {
	rows := [][]string{{"", displayName(capacityContender)}}
	if rounds := r.Figures[capacityContender]; len(rounds) > 0 {
		for _, name := range slices.Sorted(maps.Keys(rounds[0])) {
			column := Column{Figure: name, Digits: 2, NoRatio: true}
			rows = append(rows, []string{name, r.cell(capacityContender, column)})
		}
	}
	return [][][]string{rows}
}

func measureCapacity(_ string, set Settings) (Figures, error) {
	f := Figures{}
	scale := 1
	if set.Quick {
		scale = 200
	}
	workloads := []func(*testing.T){
		func(t *testing.T) { measureDeploy(t, f, scale) },
		func(t *testing.T) { measureFitsOnce(t, f, scale) },
		func(t *testing.T) { measureFirstCopies(t, f, scale) },
	}
	if set.Traces != "" {
		err := eachTrace(set.Traces, func(name string, trace []uint32) error {
			for _, reads := range []int{100_000, 1_000_000} {
				part := trace[:min(len(trace), reads/scale)]
				workloads = append(workloads, func(t *testing.T) { measureTrace(t, f, name, part) })
				if len(part) == len(trace) || set.Quick {
					break
				}
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	inVirtualTime(workloads...)
	return f, nil
}

// measureDeploy replaces each member, and starts the new member before it stops the old.
func measureDeploy(t *testing.T, f Figures, scale int) {
	const size = 4000
	keys := capacityTotal * 42 / 100 / size / scale
	c := newCapacityCluster(t, capacityMembers, capacityBytes, func(uint32) int { return size })
	c.replay(sequence(keys))
	for old := range capacityMembers {
		c.add()
		c.WaitAgree()
		c.Shutdown(old)
		c.caches = c.caches[1:]
		c.WaitAgree()
	}
	f["data of 42% of the memory: keys lost in a rolling deploy, %"] = percent(c.replay(sequence(keys)), int64(keys))
}

func measureFitsOnce(t *testing.T, f Figures, scale int) {
	const size = 4000
	keys := capacityTotal * 55 / 100 / size / scale
	c := newCapacityCluster(t, capacityMembers, capacityBytes, func(uint32) int { return size })
	zipf := rand.NewZipf(rand.New(rand.NewPCG(1, 2)), 1.01, 1, uint64(keys-1))
	trace := make([]uint32, 30*keys)
	for i := range trace {
		trace[i] = uint32(zipf.Uint64())
	}
	extra := c.replay(trace) - lruLoads(trace, size)
	f["data of 55% of the memory: more loads than the LRU, % of reads"] = percent(extra, int64(len(trace)))
}

func measureFirstCopies(t *testing.T, f Figures, scale int) {
	const members, maxBytes = 3, 64 << 20
	c := newCapacityCluster(t, members, maxBytes, func(key uint32) int { return 100 + int(key*7919%901) })
	keys := members * maxBytes / 550 / scale
	random := rand.New(rand.NewPCG(1, 2))
	trace := make([]uint32, 3*keys/2)
	for i := range trace {
		trace[i] = uint32(random.IntN(keys))
	}
	c.replay(trace)
	var held int64
	for e, err := range c.caches[0].All(context.Background(), "") {
		if err != nil {
			t.Fatal(err)
		}
		held += int64(len(e.Key) + len(e.Value))
	}
	f["share of MaxBytes that holds distinct keys and values, %"] = percent(held, members*maxBytes)
}

func measureTrace(t *testing.T, f Figures, name string, trace []uint32) {
	var last uint32
	for _, key := range trace {
		last = max(last, key) // The keys are numbered in order of first appearance.
	}
	size := min(4*capacityTotal/int(last+1), 64<<10)
	c := newCapacityCluster(t, capacityMembers, capacityBytes, func(uint32) int { return size })
	figure := fmt.Sprintf("trace %s, %s reads: loads relative to the LRU", name, withCommas(float64(len(trace))))
	f[figure] = float64(c.replay(trace)) / float64(lruLoads(trace, size))
}

// sequence returns a trace that reads each of n keys once.
func sequence(n int) []uint32 {
	trace := make([]uint32, n)
	for i := range trace {
		trace[i] = uint32(i)
	}
	return trace
}

// lruLoads returns the misses of an LRU cache of capacityTotal bytes, for values of the
// given size.
func lruLoads(trace []uint32, size int) (loads int64) {
	cost := func(key uint32) int { return size + len(capacityKey(key)) }
	order := list.New()
	elements := map[uint32]*list.Element{}
	used := 0
	for _, key := range trace {
		if e := elements[key]; e != nil {
			order.MoveToFront(e)
			continue
		}
		loads++
		elements[key] = order.PushFront(key)
		used += cost(key)
		for used > capacityTotal {
			oldest := order.Remove(order.Back()).(uint32)
			delete(elements, oldest)
			used -= cost(oldest)
		}
	}
	return loads
}

func capacityKey(key uint32) string { return strconv.FormatUint(uint64(key), 10) }

// A capacityCluster is a cluster in virtual time with one cache of random values.
type capacityCluster struct {
	*peercachetest.Cluster
	t      *testing.T
	sizeOf func(key uint32) int
	caches []*peercache.Cache[[]byte] // of the running members
	loads  atomic.Int64
}

func newCapacityCluster(t *testing.T, members int, maxBytes int64, sizeOf func(key uint32) int) *capacityCluster {
	c := &capacityCluster{t: t, sizeOf: sizeOf}
	c.Cluster = peercachetest.NewCluster(t, 0, func(_ int, config *peercache.Config) { config.MaxBytes = maxBytes })
	for range members {
		c.add()
	}
	c.WaitAgree()
	time.Sleep(time.Minute) // until the previous owners have stopped receiving copies
	return c
}

// add starts a member.
func (c *capacityCluster) add() {
	cache, err := peercache.New(c.Start(len(c.Nodes)), "capacity", peercache.Options[[]byte]{Load: c.load})
	if err != nil {
		c.t.Fatal(err)
	}
	c.caches = append(c.caches, cache)
}

func (c *capacityCluster) load(_ context.Context, key string) ([]byte, error) {
	c.loads.Add(1)
	number, err := strconv.ParseUint(key, 10, 32)
	if err != nil {
		return nil, err
	}
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], number)
	value := make([]byte, c.sizeOf(uint32(number)))
	_, err = rand.NewChaCha8(seed).Read(value)
	return value, err
}

// replay reads the keys of a trace on random members, at 10,000 reads a second, and returns
// the number of loads.
func (c *capacityCluster) replay(trace []uint32) (loads int64) {
	before := c.loads.Load()
	random := rand.New(rand.NewPCG(3, 4))
	for i, key := range trace {
		cache := c.caches[random.IntN(len(c.caches))]
		if _, err := cache.Get(context.Background(), capacityKey(key)); err != nil {
			c.t.Fatal(err)
		}
		if i%100 == 99 {
			time.Sleep(10 * time.Millisecond)
		}
	}
	return c.loads.Load() - before
}
