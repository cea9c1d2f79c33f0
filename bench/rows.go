package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

const (
	rowsPacked    = "peercache"
	rowsPlain     = "peercache, DisableCompression"
	rowsRedis     = "Redis"
	rowsMemcached = "memcached"

	rowsStructs  = "accounts per MiB, as structs"
	rowsJSON     = "accounts per MiB, as JSON"
	rowsResident = "accounts per MiB of resident memory"

	rowsMiB     = 64 // memory limit of a member or server that is filled
	rowsMembers = 3  // size of the cluster that replays a trace
	rowsTTL     = time.Hour
)

// rowsSection measures how many database rows fit in the same memory.
func rowsSection() *Section {
	s := &Section{
		Name:  "rows",
		Title: "Database rows in the same memory",
		Text: "One member or server with a limit of 64 MiB is filled with loaded values that have a TTL of an " +
			"hour. An account has twelve columns, most of them random, and is about 390 bytes as JSON. Redis " +
			"and memcached hold one copy of each row as JSON, and ran without compression. Resident memory " +
			"is the peak beyond that of the empty process; peercache holds structs and has a full near cache. " +
			"Higher is better, except for loads.\n\n" +
			"A trace is replayed with orders as rows, for at most a million reads and 10,000 reads a second. " +
			"The total memory is a quarter of the JSON of the distinct keys. peercache divides it among three " +
			"members in virtual time. For Redis, the better of `allkeys-lru` and `allkeys-lfu` is shown.",
		Contenders:    []string{rowsPacked, rowsPlain},
		DefaultRounds: 1,
		Tables:        rowsTables,
		Measure:       measureRows,
	}
	for _, c := range [][2]string{{rowsRedis, redisBackend}, {rowsMemcached, memcachedBackend}} {
		if backend, _ := backendByName(c[1]); backend.isInstalled() {
			s.Contenders = append(s.Contenders, c[0])
		} else {
			s.Text += fmt.Sprintf(" %s is omitted because %s is not installed.", c[0], backend.Requires)
		}
	}
	return s
}

// rowsTables returns a table with a row for each figure and a column for each contender.
func rowsTables(r *Result) [][][]string {
	figures := Figures{}
	rows := [][]string{{""}}
	for _, c := range r.Section.Contenders {
		rows[0] = append(rows[0], displayName(c))
		for _, f := range r.Figures[c] {
			maps.Copy(figures, f)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(figures)) {
		row := []string{name}
		for _, c := range r.Section.Contenders {
			row = append(row, r.cell(c, Column{Figure: name, HigherIsBetter: strings.Contains(name, "per MiB")}))
		}
		rows = append(rows, row)
	}
	return [][][]string{rows}
}

// A rowsFill is a workload that stores more rows than fit.
type rowsFill[V any] struct {
	mib    int // memory limit
	perMiB int // rows to store for each MiB, about twice as many as fit
	row    func(id int) V
}

// rowsHeld is the result of a rowsFill.
type rowsHeld struct {
	rows     int
	resident int64 // peak in bytes beyond the empty process, or 0 if unknown
}

// recordResident adds the number of rows per MiB of resident memory to f, if it is known.
func (h rowsHeld) recordResident(f Figures) {
	if h.resident > 0 {
		f[rowsResident] = float64(h.rows) / float64(h.resident) * (1 << 20)
	}
}

func measureRows(contender string, set Settings) (Figures, error) {
	source, err := newRowSource()
	if err != nil {
		return nil, err
	}
	mib := rowsMiB
	if set.Quick {
		mib = 1
	}
	f := Figures{}
	if isPeercache(contender) { // This comes first, because the peak of a process cannot be reset.
		held, err := fillMember(contender, rowsFill[accountRow]{mib, 7000, source.account}, set)
		if err != nil {
			return nil, err
		}
		f[rowsStructs] = float64(held.rows) / float64(mib)
		held.recordResident(f)
	}
	random := func(size int) func(int) []byte { return func(id int) []byte { return source.rand(id).bytes(size) } }
	for figure, w := range map[string]rowsFill[[]byte]{
		rowsJSON:                             {mib, 7000, func(id int) []byte { return rowJSON(source.account(id)) }},
		"random values of 40 bytes per MiB":  {mib, 18_000, random(40)},
		"random values of 400 bytes per MiB": {mib, 4000, random(400)},
	} {
		var held rowsHeld
		if isPeercache(contender) {
			held, err = fillMember(contender, w, set)
		} else {
			held, err = fillServer(contender, w)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", figure, err)
		}
		f[figure] = float64(held.rows) / float64(mib)
		if figure == rowsJSON && !isPeercache(contender) { // A server can hold a struct only as JSON.
			f[rowsStructs] = f[figure]
			held.recordResident(f)
		}
	}
	if set.Traces != "" && contender != rowsMemcached { // Its pages of 1 MiB are too coarse for a trace.
		err = measureRowTraces(contender, source, set, f)
	}
	return f, err
}

// rowsOptions returns the options of a cache that loads its values from row.
func rowsOptions[V any](contender string, row func(id int) V) peercache.Options[V] {
	return peercache.Options[V]{
		TTL:                rowsTTL,
		DisableCompression: contender == rowsPlain,
		Load: func(_ context.Context, key string) (V, error) {
			id, err := strconv.Atoi(strings.TrimPrefix(key, rowKeyPrefix))
			return row(id), err
		},
	}
}

// fillMember runs w on a node in this process, in real time.
func fillMember[V any](contender string, w rowsFill[V], set Settings) (rowsHeld, error) {
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{MaxBytes: int64(w.mib) << 20})
	if err != nil {
		return rowsHeld{}, err
	}
	defer n.Close()
	c, err := peercache.New(n, "rows", rowsOptions(contender, w.row))
	if err != nil {
		return rowsHeld{}, err
	}
	empty := residentBytes()
	rows := w.mib * w.perMiB
	for id := range rows {
		if _, err := c.Get(ctx, rowKey(id)); err != nil {
			return rowsHeld{}, err
		}
	}
	for i := range rows / 2 { // Fill the near cache, by reading each of the latest rows twice.
		if _, _, err := c.Lookup(ctx, rowKey(rows-1-i/2)); err != nil {
			return rowsHeld{}, err
		}
	}
	held := rowsHeld{resident: peakResidentBytes() - empty}
	held.rows, err = c.Len(ctx)
	if held.rows == rows {
		return held, errors.New("the member is not full")
	}
	if set.Verbose {
		s := c.Stats()
		fmt.Fprintf(os.Stderr, "  %d of %d rows held in %d KiB, and %d in %d KiB of near cache\n",
			held.rows, rows, s.Bytes>>10, s.NearEntries, s.NearBytes>>10)
	}
	return held, err
}

// measureRowTraces adds the number of loads for each trace to f.
func measureRowTraces(contender string, source *rowSource, set Settings, f Figures) error {
	var replays []func(*testing.T)
	err := eachTrace(set.Traces, func(name string, trace []uint32) error {
		trace = trace[:min(len(trace), 1_000_000)]
		if set.Quick {
			trace = trace[:min(len(trace), 1000)]
		}
		var size int64
		for id := range int(slices.Max(trace)) + 1 { // The keys are numbered in order of first appearance.
			size += int64(len(rowJSON(source.order(id))))
		}
		maxBytes := max(size/4/rowsMembers, 256<<10)
		figure := fmt.Sprintf("trace %s, %.1f MiB: loads", name, float64(rowsMembers*maxBytes)/(1<<20))
		if contender == rowsRedis {
			loads, err := replayOnRedis(source, trace, rowsMembers*maxBytes, set)
			f[figure] = float64(loads)
			return err
		}
		replays = append(replays, func(t *testing.T) {
			f[figure] = float64(replayOnMembers(t, contender, source, trace, maxBytes))
		})
		return nil
	})
	if err == nil && len(replays) > 0 {
		inVirtualTime(replays...)
	}
	return err
}

// replayOnMembers reads the keys of a trace on random members, and returns the number of loads.
func replayOnMembers(t *testing.T, contender string, source *rowSource, trace []uint32, maxBytes int64) int64 {
	var loads atomic.Int64
	options := rowsOptions(contender, func(id int) orderRow {
		loads.Add(1)
		return source.order(id)
	})
	cluster := peercachetest.NewCluster(t, rowsMembers, func(_ int, c *peercache.Config) { c.MaxBytes = maxBytes })
	var caches []*peercache.Cache[orderRow]
	for _, n := range cluster.Nodes {
		c, err := peercache.New(n, "rows", options)
		if err != nil {
			t.Fatal(err)
		}
		caches = append(caches, c)
	}
	cluster.WaitAgree()
	time.Sleep(time.Minute) // until the previous owners have stopped receiving copies
	random := rand.New(rand.NewPCG(3, 4))
	err := replayRows(trace, func(id int) error {
		_, err := caches[random.IntN(len(caches))].Get(context.Background(), rowKey(id))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return loads.Load()
}

// replayRows calls read for each key of a trace, at most 10,000 times a second. The rate
// matters to Redis, whose LRU clock counts seconds.
func replayRows(trace []uint32, read func(id int) error) error {
	start := time.Now()
	for i, id := range trace {
		if i%100 == 0 {
			time.Sleep(time.Until(start.Add(time.Duration(i) * 100 * time.Microsecond)))
		}
		if err := read(int(id)); err != nil {
			return err
		}
	}
	return nil
}
