package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

func waitingSection() *Section {
	return &Section{
		Name:  "waiting",
		Title: "Timeouts and queries",
		Text: "Five members in virtual time, with 200 reads a second and deadlines of 1 s. Cache-aside uses " +
			"an ideal shared cache, and singleflight also merges the queries of each process.",
		Contenders:    []string{getOrLoadContender, optionsLoadContender, cacheAsideContender, singleflightContender},
		DefaultRounds: 1,
		Tables:        waitingTables,
		Measure:       measureWaiting,
	}
}

// A waitingWorkload is a situation in which callers may wait for each other's queries.
type waitingWorkload struct {
	name      string
	members   int
	releases  int           // number of releases, whose structs differ
	ttl       time.Duration // 0 for no expiry
	queryTime time.Duration
	run       func(*waitingRun)
}

func waitingWorkloads() []waitingWorkload {
	const ms = time.Millisecond
	deletes := func(r *waitingRun) {
		r.wg.Go(func() {
			for range 50 {
				time.Sleep(200 * ms)
				r.store.delete(hotKey)
			}
		})
		r.readSteadily(10*time.Second, 1)
	}
	return []waitingWorkload{
		{"deletes, 300 ms query", 5, 1, 0, 300 * ms, deletes},
		{"deletes, 700 ms query", 5, 1, 0, 700 * ms, deletes},
		{"missing row", 5, 1, 0, 200 * ms, (*waitingRun).readMissingRow},
		{"hang, no deadlines", 5, 1, 0, 20 * ms, func(r *waitingRun) {
			r.timeout = 0
			r.hangsUntil = time.Now().Add(10 * time.Second)
			r.readSteadily(13*time.Second, 1)
		}},
		{"after a hang", 5, 1, 0, 20 * ms, func(r *waitingRun) {
			r.hangsUntil = time.Now().Add(10300 * ms)
			r.countsFrom = r.hangsUntil
			r.readSteadily(13300*ms, 1)
		}},
		{"two releases", 12, 2, time.Hour, 20 * ms, func(r *waitingRun) {
			r.countsFrom = time.Now().Add(time.Minute)
			r.failsFrom = time.Now().Add(2 * time.Minute)
			r.readSteadily(210*time.Second, 100)
		}},
		{"700 ms query", 5, 1, 5 * time.Second, 700 * ms, func(r *waitingRun) { r.readSteadily(30*time.Second, 1) }},
		{"slow member", 5, 1, 0, 200 * ms, func(r *waitingRun) {
			r.store.slowDown(r.members, 700*ms)
			r.readSteadily(10*time.Second, 1000)
		}},
	}
}

const hotKey = "0"

// A waitingRun is one run of a workload against one contender.
type waitingRun struct {
	store   waitingStore
	members int // number of members that make calls
	random  *rand.Rand
	wg      sync.WaitGroup

	// A workload sets these fields before its first read.
	timeout    time.Duration // 0 for no deadline
	queryTime  time.Duration
	queryErr   error
	hangsUntil time.Time // earlier queries hang for a minute, unless they are canceled
	failsFrom  time.Time // if not zero, later queries fail
	countsFrom time.Time // earlier calls and queries are not counted

	calls, failed, queries atomic.Int64
	// longestWait is the longest duration of a call, not counting the time before
	// hangsUntil and the calls whose own query hangs.
	longestWait atomic.Int64
}

// query is the database. hung, if not nil, is set if the query hangs.
func (r *waitingRun) query(ctx context.Context, hung *atomic.Bool) error {
	now := time.Now()
	if !now.Before(r.countsFrom) {
		r.queries.Add(1)
	}
	switch {
	case now.Before(r.hangsUntil):
		if hung != nil {
			hung.Store(true)
		}
		task.Sleep(ctx, time.Minute)
	case !r.failsFrom.IsZero() && now.After(r.failsFrom):
		return errors.New("database is down")
	}
	task.Sleep(ctx, r.queryTime)
	if err := ctx.Err(); err != nil {
		return err
	}
	return r.queryErr
}

// read starts a call on a random member.
func (r *waitingRun) read(key string) {
	member := r.random.IntN(r.members)
	counts := !time.Now().Before(r.countsFrom)
	r.wg.Go(func() {
		ctx := context.Background()
		if r.timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, r.timeout)
			defer cancel()
		}
		var hung atomic.Bool
		start := time.Now()
		err := r.store.read(ctx, member, key, func(ctx context.Context) error { return r.query(ctx, &hung) })
		if !counts {
			return
		}
		r.calls.Add(1)
		if err != nil && !errors.Is(err, sql.ErrNoRows) {
			r.failed.Add(1)
		}
		if !hung.Load() {
			storeMax(&r.longestWait, int64(min(time.Since(start), time.Since(r.hangsUntil))))
		}
	})
}

func storeMax(highest *atomic.Int64, n int64) {
	for old := highest.Load(); n > old && !highest.CompareAndSwap(old, n); {
		old = highest.Load()
	}
}

// readSteadily reads random keys for the time d.
func (r *waitingRun) readSteadily(d time.Duration, keys int) {
	const interval = time.Second / 200
	for range d / interval {
		r.read(fmt.Sprint(r.random.IntN(keys)))
		time.Sleep(interval)
	}
}

func (r *waitingRun) readMissingRow() {
	r.queryErr = sql.ErrNoRows
	for range 10 {
		for range 30 {
			r.read(hotKey)
		}
		time.Sleep(2 * time.Second)
	}
}

func measureWaiting(contender string, set Settings) (Figures, error) {
	workloads := waitingWorkloads()
	f := Figures{}
	if set.Quick {
		workloads = workloads[:1]
	}
	var bubbles []func(*testing.T)
	for _, w := range workloads {
		bubbles = append(bubbles, func(t *testing.T) {
			r := &waitingRun{
				members: w.members, random: rand.New(rand.NewPCG(1, 2)), timeout: time.Second, queryTime: w.queryTime,
			}
			r.store = newWaitingStore(t, contender, w, func(ctx context.Context) error { return r.query(ctx, nil) })
			w.run(r)
			r.wg.Wait()
			f[w.name+" failed"] = 100 * float64(r.failed.Load()) / float64(r.calls.Load())
			f[w.name+" queries"] = float64(r.queries.Load())
			f[w.name+" wait"] = time.Duration(r.longestWait.Load()).Seconds()
		})
	}
	inVirtualTime(bubbles...)
	return f, nil
}

// waitingTables returns a table for each metric, with a row for each workload.
func waitingTables(r *Result) (tables [][][]string) {
	for _, metric := range []Column{
		{Figure: "failed", Heading: "failed calls, %", Digits: 1},
		{Figure: "queries", Heading: "queries"},
		{Figure: "wait", Heading: "longest wait, s", Digits: 2},
	} {
		head := []string{metric.Heading}
		for _, contender := range r.Section.Contenders {
			head = append(head, displayName(contender))
		}
		rows := [][]string{head}
		for _, w := range waitingWorkloads() {
			row := []string{w.name}
			for _, contender := range r.Section.Contenders {
				column := Column{Figure: w.name + " " + metric.Figure, Digits: metric.Digits, NoRatio: true}
				row = append(row, r.cell(contender, column))
			}
			rows = append(rows, row)
		}
		tables = append(tables, rows)
	}
	return tables
}
