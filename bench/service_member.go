package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"runtime/metrics"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"time"
)

const (
	warmPasses  = 2   // number of times that a process reads every key to warm up
	warmCallers = 128 // goroutines in each process that load and warm up
)

// A memberConfig describes one process of the service section.
type memberConfig struct {
	Index int      // position of this process in Addrs
	Addrs []string // listen addresses of all processes
	Redis string   // address of Redis, if the contender uses it
	File  string   // file that backs the shared memory
	Keys  int      // number of keys
	Draws int      // length of the Zipf sequence
	Shape string   // see serviceRow

	MaxBytes int64 // cache size of each process in the misses section, or 0 for the default
}

// A memberStep is an action that the measuring process requests of a member.
type memberStep string

const (
	stepJoin  memberStep = "join"  // wait until the cluster is complete
	stepLoad  memberStep = "load"  // load this process's share of the keys
	stepWarm  memberStep = "warm"  // read all keys to fill the local tier
	stepRun   memberStep = "run"   // run a workload until phaseStop
	stepCount memberStep = "count" // report the work since the start of the process
)

// A memberRequest is one line of a member's standard input. The member replies
// with a callCounts.
type memberRequest struct {
	Step    memberStep
	Limit   time.Duration // time limit of stepWarm
	Row     serviceRow    // workload of stepRun
	Profile string        // file for the first member's CPU profile of stepRun, if any
}

// callCounts holds the results of one caller, one process or the whole cluster.
type callCounts struct {
	Reads, Writes int64  // successful operations
	Stale         int64  // reads that returned an outdated version
	Remote        int64  // reads that were not served within the process
	Redrawn       int64  // writes that moved to another key because of a concurrent write
	Failed        int64  // operations that returned an error
	Error         string // message of one of the errors
	Work          work
	Loads         int64 // queries, counted only in the misses section
	Allocations   int64 // heap objects, counted only in the misses section

	ReadTimes, WriteTimes []time.Duration // latencies, recorded only at a fixed rate
}

// work holds counts that repeat better than times do.
type work struct {
	Requests int64 // requests to peers or to Redis
	Decodes  int64
	Bytes    int64 // memory allocated
}

// plus returns w + factor*o.
func (w work) plus(o work, factor int64) work {
	return work{w.Requests + factor*o.Requests, w.Decodes + factor*o.Decodes, w.Bytes + factor*o.Bytes}
}

// work returns the work of this process so far.
func (m *serviceMember) work() work {
	allocated := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(allocated)
	return work{m.cache.requests(), decodes.Load(), int64(allocated[0].Value.Uint64())}
}

func (c *callCounts) add(other callCounts) {
	c.Work = c.Work.plus(other.Work, 1)
	c.Loads += other.Loads
	c.Allocations += other.Allocations
	c.Reads += other.Reads
	c.Writes += other.Writes
	c.Stale += other.Stale
	c.Remote += other.Remote
	c.Redrawn += other.Redrawn
	c.Failed += other.Failed
	c.Error = cmp.Or(c.Error, other.Error)
	c.ReadTimes = append(c.ReadTimes, other.ReadTimes...)
	c.WriteTimes = append(c.WriteTimes, other.WriteTimes...)
}

func (c *callCounts) fail(err error) {
	c.Failed++
	c.Error = err.Error()
}

// A serviceMember is one process of the service.
type serviceMember struct {
	config memberConfig
	shared *sharedState
	cache  serviceCache
	keys   []string

	// positions holds each caller's index in the Zipf sequence. A workload
	// continues where the previous workload stopped, so that the callers do not
	// repeat their recent reads.
	positions [serviceCallers]int
}

// serveService runs a member in a child process. Its only argument is a
// memberConfig as JSON.
func serveService(contender string, args []string) error {
	c, err := serviceContenderByName(contender)
	if err != nil {
		return err
	}
	m := new(serviceMember)
	if err := json.Unmarshal([]byte(args[0]), &m.config); err != nil {
		return err
	}
	if m.shared, err = openSharedState(m.config); err != nil {
		return err
	}
	for i := range m.config.Keys {
		m.keys = append(m.keys, numberedKey(i).Name)
	}
	for i := range m.positions {
		m.positions[i] = m.callerID(i) * (m.config.Draws / m.clusterCallers())
	}
	if m.cache, err = c.open(m.config, m.shared.load); err != nil {
		return err
	}
	fmt.Println(os.Getpid())

	// Read standard input in the background, so that a workload also stops if
	// the measuring process dies.
	lines := make(chan string)
	go func() {
		for in := bufio.NewScanner(os.Stdin); in.Scan(); {
			lines <- in.Text()
		}
		m.shared.phase.Store(phaseStop)
		close(lines)
	}()
	for line := range lines {
		var req memberRequest
		if err := json.Unmarshal([]byte(line), &req); err != nil {
			return err
		}
		reply, err := m.handle(req)
		if err != nil {
			return err
		}
		if err := json.NewEncoder(os.Stdout).Encode(reply); err != nil {
			return err
		}
	}
	return nil
}

// clusterCallers returns the number of callers in all processes.
func (m *serviceMember) clusterCallers() int { return serviceCallers * len(m.config.Addrs) }

// callerID returns the cluster-wide index of this process's i-th caller.
// Consecutive indexes belong to different processes.
func (m *serviceMember) callerID(i int) int { return i*len(m.config.Addrs) + m.config.Index }

func (m *serviceMember) handle(req memberRequest) (callCounts, error) {
	processes := len(m.config.Addrs)
	switch req.Step {
	case stepJoin:
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		return callCounts{}, m.cache.waitMembers(ctx, processes)
	case stepLoad:
		n := len(m.keys)
		i := m.config.Index
		return m.scan(n*i/processes, n*(i+1)/processes, math.MaxInt64, m.createKey)
	case stepWarm:
		return m.scan(0, warmPasses*len(m.keys), req.Limit, m.readKey)
	case stepCount:
		return callCounts{Work: m.work()}, nil
	case stepRun:
		return m.run(req)
	}
	return callCounts{}, fmt.Errorf("unknown step %q", req.Step)
}

// createKey puts the key with index k into the cache.
func (m *serviceMember) createKey(k uint32) error {
	switch m.config.Shape {
	case shapeLimiter:
		err := m.cache.increment(context.Background(), m.keys[k])
		if errors.Is(err, errNotCounted) { // The handoffs of the joins can delay a call.
			return nil
		}
		return err
	case shapeSessions:
		return m.cache.set(context.Background(), m.keys[k], m.shared.account(int(k), 0))
	}
	return m.readKey(k)
}

// readKey reads the key with index k, and loads it if necessary.
func (m *serviceMember) readKey(k uint32) error {
	_, err := m.cache.get(context.Background(), m.keys[k])
	return err
}

// scan visits the keys with popularity ranks in [from, to), modulo the number of
// keys. It stops early when the time limit expires.
func (m *serviceMember) scan(from, to int, limit time.Duration, visit func(k uint32) error) (callCounts, error) {
	var next atomic.Int64
	errs := make([]error, warmCallers)
	var wg sync.WaitGroup
	start := time.Now()
	for i := range errs {
		wg.Go(func() {
			for errs[i] == nil && time.Since(start) < limit {
				k := from + int(next.Add(1)) - 1
				if k >= to {
					return
				}
				errs[i] = visit(m.shared.byRank[k%len(m.keys)])
			}
		})
	}
	wg.Wait()
	return callCounts{Reads: min(next.Load(), int64(to-from))}, cmp.Or(errs...)
}

// run runs a workload on all callers and returns the results of the measured
// phase.
func (m *serviceMember) run(req memberRequest) (total callCounts, err error) {
	var profile *os.File
	if req.Profile != "" && m.config.Index == 0 {
		if profile, err = os.Create(req.Profile); err != nil {
			return total, err
		}
		defer func() {
			pprof.StopCPUProfile()
			err = errors.Join(err, profile.Close())
		}()
	}
	var measuring atomic.Bool
	remoteBefore := m.cache.remoteReads()
	workBefore := m.work()
	onMeasure := func() {
		if measuring.CompareAndSwap(false, true) {
			remoteBefore = m.cache.remoteReads()
			workBefore = m.work()
			if profile != nil {
				err = pprof.StartCPUProfile(profile)
			}
		}
	}
	var results [serviceCallers]callCounts
	var wg sync.WaitGroup
	for i := range results {
		wg.Go(func() {
			c := m.newCaller(i, req.Row)
			c.runPhase(phaseWarm)
			onMeasure()
			c.counts = callCounts{}
			c.runPhase(phaseMeasure)
			results[i] = c.counts
			m.positions[i] = c.position
		})
	}
	wg.Wait()
	for _, r := range results {
		total.add(r)
	}
	total.Remote = m.cache.remoteReads() - remoteBefore
	total.Work = m.work().plus(workBefore, -1)
	return total, err
}

// A caller is one goroutine that reads and writes keys. When it runs flat out,
// a read neither consults the clock nor writes to memory that the benchmark
// shares between goroutines.
type caller struct {
	*serviceMember
	position   int // index of the next key in the Zipf sequence
	random     rand.PCG
	writeBelow uint64        // random numbers below this threshold select a write
	interval   time.Duration // time between operations, or 0 for flat out
	due        time.Time     // scheduled start of the next operation at a fixed rate
	counting   bool          // whether all operations are increments
	counts     callCounts

	_ [64]byte // prevents false sharing with the next caller
}

func (m *serviceMember) newCaller(i int, row serviceRow) *caller {
	c := &caller{serviceMember: m, position: m.positions[i], writeBelow: math.MaxUint64}
	if row.Writes < 100 {
		c.writeBelow = uint64(row.Writes / 100 * (1 << 64))
	}
	c.counting = row.Counters > 0
	c.random.Seed(uint64(m.callerID(i)), uint64(c.position))
	if row.Rate > 0 {
		gap := time.Second / time.Duration(row.Rate)
		c.interval = gap * time.Duration(m.clusterCallers())
		c.due = time.Now().Truncate(c.interval).Add(c.interval + gap*time.Duration(m.callerID(i)))
	}
	return c
}

// runPhase performs operations for as long as the cluster is in the given phase.
func (c *caller) runPhase(phase uint32) {
	ctx := context.Background()
	for c.shared.phase.Load() == phase {
		if c.interval > 0 {
			time.Sleep(time.Until(c.due))
			c.due = c.due.Add(c.interval)
		}
		switch {
		case c.counting:
			c.increment(ctx)
		case c.random.Uint64() < c.writeBelow:
			c.write(ctx)
		default:
			c.read(ctx)
		}
	}
}

// nextKey returns the index of the next key in the Zipf sequence.
func (c *caller) nextKey() uint32 {
	c.position++
	if c.position >= len(c.shared.sequence) {
		c.position = 0
	}
	return c.shared.sequence[c.position]
}

func (c *caller) read(ctx context.Context) {
	k := c.nextKey()
	key := c.keys[k]
	acknowledged := c.shared.acknowledged[k].Load()
	var start time.Time
	if c.interval > 0 {
		start = time.Now()
	}
	version, err := c.cache.get(ctx, key)
	if c.interval > 0 {
		c.counts.ReadTimes = append(c.counts.ReadTimes, time.Since(start))
	}
	if err != nil {
		c.counts.fail(err)
		return
	}
	c.counts.Reads++
	if version < acknowledged {
		c.counts.Stale++
	}
}

// write updates a key in the database and then in the cache.
//
// Concurrent writes of one key could reach the cache out of order, and even a
// correct cache would then appear stale, so a write locks its key. If the key
// is already locked, write draws another key. Waiting for the lock instead
// would limit the whole cluster to the write rate of the most popular key.
func (c *caller) write(ctx context.Context) {
	k := c.nextKey()
	if !c.shared.locked[k].CompareAndSwap(0, 1) {
		c.counts.Redrawn++
		for !c.shared.locked[k].CompareAndSwap(0, 1) {
			k = c.nextKey()
		}
	}
	defer c.shared.locked[k].Store(0)
	value := c.shared.account(int(k), c.shared.versions[k].Add(1))
	start := time.Now()
	var err error
	if c.config.Shape == shapeDelete {
		err = c.cache.delete(ctx, c.keys[k])
	} else {
		err = c.cache.set(ctx, c.keys[k], value)
	}
	if c.interval > 0 {
		c.counts.WriteTimes = append(c.counts.WriteTimes, time.Since(start))
	}
	if err != nil {
		c.counts.fail(err)
		return
	}
	c.shared.acknowledged[k].Store(value.Version)
	c.counts.Writes++
}

func (c *caller) increment(ctx context.Context) {
	if err := c.cache.increment(ctx, c.keys[c.nextKey()]); err != nil {
		c.counts.fail(err)
		return
	}
	c.counts.Writes++
}
