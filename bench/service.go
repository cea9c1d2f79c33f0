package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	serviceKeys      = 100_000
	serviceCallers   = 16 // goroutines in each process
	serviceProcesses = 5  // default cluster size
	serviceTTL       = 5 * time.Minute
	sessionIdleTTL   = time.Hour
	serviceSettle    = 3 * time.Second // time for the handoffs of the last joins

	// fixedRateFactor multiplies the duration of fixed-rate workloads, which
	// need more time to collect enough writes for a 99th percentile.
	fixedRateFactor = 3
)

// ServiceSettings holds the command-line options of the service section.
type ServiceSettings struct {
	Rows    []serviceRow
	Time    time.Duration // measured period of a flat-out workload
	Warm    time.Duration // time limit for filling the local tiers
	Profile string        // file for a CPU profile of one peercache process, if any
}

// register defines the section's flags and sets s to their defaults.
func (s *ServiceSettings) register(flags *flag.FlagSet) {
	s.Rows = []serviceRow{
		{Processes: serviceProcesses},
		{Processes: serviceProcesses, Writes: 1, Rate: 10_000},
		{Processes: serviceProcesses, Writes: 1},
		{Processes: serviceProcesses, Writes: 10},
		{Processes: serviceProcesses, Writes: 100},
		{Processes: 10, Writes: 1},
		{Processes: serviceProcesses, Shape: shapeBytes},
		{Processes: serviceProcesses, Writes: 1, Shape: shapeBytes},
		{Processes: serviceProcesses, Writes: 10, Shape: shapeBytes},
		{Processes: serviceProcesses, Writes: 100, Shape: shapeBytes},
		{Processes: serviceProcesses, Shape: shapeAbsent},
		{Processes: serviceProcesses, Writes: 1, Shape: shapeDelete},
		{Processes: serviceProcesses, Writes: 1, Shape: shapeLarge},
		{Processes: serviceProcesses, Shape: shapeSessions},
		{Processes: serviceProcesses, Counters: 5000},
		{Processes: serviceProcesses, Counters: 1},
		{Processes: serviceProcesses, Counters: 20_000, Shape: shapeLimiter},
		{Processes: 20, Rate: 20 * scaleReadRate, Shape: shapeUniform},
	}
	flags.Var((*rowsFlag)(&s.Rows), "service-rows",
		"comma-separated `workloads` of the service section, each WRITES[xPROCESSES][@RATE][/SHAPE]:\n"+
			"the percentage of writes, the cluster size, the cluster's operations per second,\n"+
			"and the shape absent, bytes, delete, large, sessions, small or uniform;\n"+
			"or incrKEYS, which only increments that number of counters;\n"+
			"or limitKEYS, which only calls a rate limiter with that number of keys")
	flags.DurationVar(&s.Time, "service-time", 1500*time.Millisecond,
		fmt.Sprintf("measured period of each service workload (%d times as long at a fixed rate)", fixedRateFactor))
	flags.DurationVar(&s.Warm, "service-warm", 12*time.Second,
		"time limit for filling the local tiers in the service section")
	flags.StringVar(&s.Profile, "service-profile", "",
		"write a CPU profile of one peercache process in the last service workload to this `file`;\n"+
			"in the misses section, of GetOrLoad when every read misses")
}

// A serviceRow is one workload of the service section.
type serviceRow struct {
	Writes    float64 // percentage of operations that are writes
	Processes int
	Rate      int    // operations per second in the whole cluster, or 0 for flat out
	Counters  int    // if not 0, every operation increments one of this many counters
	Shape     string // one of the shapes below, or empty for the default data
}

// The variations of the service workload.
const (
	shapeAbsent   = "absent"
	shapeBytes    = "bytes"
	shapeDelete   = "delete"
	shapeLarge    = "large"
	shapeLimiter  = "limiter" // only with Counters, which then belong to a rate limiter
	shapeSessions = "sessions"
	shapeSmall    = "small"
	shapeUniform  = "uniform"
)

var serviceShapes = map[string]struct {
	keys  int
	title string
}{
	shapeAbsent:   {5000, "5,000 keys, 20% absent"},
	shapeBytes:    {serviceKeys, "bytes"},
	shapeDelete:   {5000, "5,000 keys, Delete and reload"},
	shapeLarge:    {200, "200 values of 100 KB"},
	shapeSessions: {20_000, "20,000 sessions, IdleTTL"},
	shapeSmall:    {5000, "5,000 keys"},
	shapeUniform:  {scaleKeys, "1,000 equally popular keys"},
}

// onlyWrites reports whether the workload has no reads.
func (r serviceRow) onlyWrites() bool { return r.Counters > 0 || r.Writes == 100 }

// isUniform reports whether all keys of the workload are equally popular.
func (r serviceRow) isUniform() bool {
	return r.Shape == shapeUniform || r.Shape == shapeSessions || r.Shape == shapeLimiter
}

// sharesCluster reports whether two workloads can run on the same cluster.
func (r serviceRow) sharesCluster(o serviceRow) bool {
	return r.Processes == o.Processes && r.Counters == o.Counters && r.Shape == o.Shape
}

// String returns the row in the syntax of the -service-rows flag.
func (r serviceRow) String() string {
	if r.Shape == shapeLimiter {
		return fmt.Sprint("limit", r.Counters)
	}
	if r.Counters > 0 {
		return fmt.Sprint("incr", r.Counters)
	}
	s := fmt.Sprint(r.Writes)
	if r.Processes != serviceProcesses {
		s += fmt.Sprint("x", r.Processes)
	}
	if r.Rate > 0 {
		s += fmt.Sprint("@", r.Rate)
	}
	if r.Shape != "" {
		s += "/" + r.Shape
	}
	return s
}

// figure returns the key in Figures of one of the row's metrics.
func (r serviceRow) figure(metric string) string { return r.String() + " " + metric }

// rowsFlag implements [flag.Value] for a list of workloads.
type rowsFlag []serviceRow

func (f *rowsFlag) String() string {
	var specs []string
	for _, r := range *f {
		specs = append(specs, r.String())
	}
	return strings.Join(specs, ",")
}

func (f *rowsFlag) Set(list string) error {
	syntax := regexp.MustCompile(
		`^(100|\d\d?(?:\.\d+)?)(?:x([1-9]\d?))?(?:@([1-9]\d{0,7}))?` +
			`(?:/(absent|bytes|delete|large|sessions|small|uniform))?$`)
	*f = nil
	for spec := range strings.SplitSeq(list, ",") {
		if n, ok := strings.CutPrefix(spec, "incr"); ok {
			if counters, _ := strconv.Atoi(n); counters > 0 {
				*f = append(*f, serviceRow{Processes: serviceProcesses, Counters: counters})
				continue
			}
		}
		if n, ok := strings.CutPrefix(spec, "limit"); ok {
			if keys, _ := strconv.Atoi(n); keys > 0 {
				*f = append(*f, serviceRow{Processes: serviceProcesses, Counters: keys, Shape: shapeLimiter})
				continue
			}
		}
		m := syntax.FindStringSubmatch(spec)
		if m == nil {
			return fmt.Errorf("workload %q is not WRITES[xPROCESSES][@RATE][/SHAPE], incrKEYS or limitKEYS", spec)
		}
		// The pattern admits only valid numbers.
		r := serviceRow{Processes: serviceProcesses, Shape: m[4]}
		r.Writes, _ = strconv.ParseFloat(m[1], 64)
		if m[2] != "" {
			r.Processes, _ = strconv.Atoi(m[2])
		}
		if m[3] != "" {
			r.Rate, _ = strconv.Atoi(m[3])
		}
		*f = append(*f, r)
	}
	return nil
}

// serviceSection measures the throughput, latency and stale reads of a service
// whose processes all read and write the same keys.
func serviceSection() *Section {
	s := &Section{
		Name:  "service",
		Title: "Whole service",
		Text: "Each process runs 16 callers on 100,000 keys (Zipf 1.01). Values are structs of about 600 " +
			"bytes as JSON, which only peercache and otter keep decoded; nobody decodes \"bytes\". A read " +
			"is stale if it misses a write that had returned before the read began. Only peercache and " +
			"Redis with WAIT store two copies.\n\n" +
			"Sessions are 600 bytes long, and Redis reads them with `GETEX`. The rate limiter allows every " +
			"call, and is compared with a bare `INCR`. In both workloads, all keys are equally popular.",
		DefaultRounds: 3,
		Measure:       measureService,
		Serve:         serveService,
		Tables:        serviceTables,
		Chart:         serviceChart,
	}
	if !canShareMemory {
		s.Text += " This section requires a Unix system."
		return s
	}
	redis, _ := backendByName(redisBackend)
	for _, c := range serviceContenders() {
		if c.needsRedis && !redis.isInstalled() {
			s.Text += fmt.Sprintf(" %s is omitted because %s is not installed.", c.name, redis.Requires)
			continue
		}
		s.Contenders = append(s.Contenders, c.name)
	}
	return s
}

// measureService runs all workloads against one contender. Consecutive
// workloads with the same cluster size share a cluster, because warming up
// takes longer than measuring.
func measureService(contender string, set Settings) (f Figures, err error) {
	c, err := serviceContenderByName(contender)
	if err != nil {
		return nil, err
	}
	keys := serviceKeys
	draws := 1 << 23
	if set.Quick {
		keys = 500
		draws = 1 << 14
		set.Service.Time = 50 * time.Millisecond
	}
	rows := slices.DeleteFunc(slices.Clone(set.Service.Rows), func(r serviceRow) bool { return !c.runs(r) })
	f = Figures{}
	for len(rows) > 0 {
		n := 1
		for n < len(rows) && rows[n].sharesCluster(rows[0]) {
			n++
		}
		s := &serviceCluster{contender: c, settings: set.Service, log: io.Discard}
		if set.Verbose {
			s.log = os.Stderr
		}
		first := rows[0]
		if set.Quick {
			first.Processes = min(first.Processes, 3) // two owners and another member
		}
		err := s.start(first, cmp.Or(rows[0].Counters, min(serviceShapes[rows[0].Shape].keys, keys), keys), draws)
		if err == nil && first.Shape == shapeUniform && !set.Quick {
			// The last joins drop near copies, and a low rate would take long to restore them.
			time.Sleep(serviceSettle)
			_, err = s.broadcast(memberRequest{Step: stepWarm, Limit: s.settings.Warm})
		}
		if err == nil && first.Shape == shapeLimiter && isPeercache(contender) && !set.Quick {
			time.Sleep(serviceSettle)
		}
		for i := 0; i < n && err == nil; i++ {
			err = s.measure(rows[i], f)
		}
		if err := errors.Join(err, s.stop()); err != nil {
			return nil, err
		}
		rows = rows[n:]
	}
	return f, nil
}

// A serviceCluster controls the child processes that run one contender.
type serviceCluster struct {
	contender serviceContender
	settings  ServiceSettings
	log       io.Writer // destination of verbose output

	shared    *sharedState
	redis     []*server // the primary and its replica, if the contender uses them
	members   []*server
	pids      []int // process IDs of the members and Redis
	loadBytes int64 // memory that the members allocated for each cold load
}

// start starts the processes and warms up their caches. The caller must call
// stop, even if start fails.
func (s *serviceCluster) start(row serviceRow, keys, draws int) error {
	start := time.Now()
	processes := row.Processes
	file, err := os.CreateTemp("", "peercache-bench-")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name()) // the mappings outlive the file's name
	if err := file.Close(); err != nil {
		return err
	}
	config := memberConfig{File: file.Name(), Keys: keys, Draws: draws, Shape: row.Shape}
	if s.shared, err = openSharedState(config); err != nil {
		return err
	}
	sequence, byRank := rankedZipf(1, keys, draws, 1.01)
	if row.isUniform() {
		random := rand.New(rand.NewPCG(1, 1))
		for i := range sequence {
			sequence[i] = random.Uint32N(uint32(keys))
		}
	}
	copy(s.shared.sequence, sequence)
	for rank, k := range byRank {
		s.shared.byRank[rank] = uint32(k)
	}
	if s.contender.needsRedis {
		if config.Redis, err = s.startRedis(); err != nil {
			return err
		}
	}
	if s.contender.name == redisReplicated {
		replica, err := s.startRedis()
		if err != nil {
			return err
		}
		if err := attachReplica(config.Redis, replica); err != nil {
			return err
		}
	}
	var release func()
	if config.Addrs, release, err = loopback.Reserve(processes); err != nil {
		return err
	}
	defer release() // The members are listening when this function returns.
	for config.Index = range processes {
		arg, err := json.Marshal(config)
		if err != nil {
			return err
		}
		member, err := startServer("service", s.contender.name, nil, string(arg))
		if err != nil {
			return err
		}
		s.members = append(s.members, member)
		s.pids = append(s.pids, member.cmd.Process.Pid)
	}
	var allocated int64
	for _, step := range []memberStep{stepJoin, stepLoad} {
		if _, err := s.broadcast(memberRequest{Step: step}); err != nil {
			return err
		}
		total, err := s.broadcast(memberRequest{Step: stepCount})
		if err != nil {
			return err
		}
		s.loadBytes = (total.Work.Bytes - allocated) / int64(keys)
		allocated = total.Work.Bytes
		fmt.Fprintf(s.log, "  %d processes: %s took %.1f s\n", processes, step, time.Since(start).Seconds())
		start = time.Now()
	}
	if s.contender.noLocalTier || row.Shape == shapeLimiter {
		return nil
	}
	total, err := s.broadcast(memberRequest{Step: stepWarm, Limit: s.settings.Warm})
	fmt.Fprintf(s.log, "  each process read every key %.2f times in %.1f s\n",
		float64(total.Reads)/float64(keys*processes), time.Since(start).Seconds())
	return err
}

// startRedis starts a Redis server and returns its address.
func (s *serviceCluster) startRedis() (addr string, err error) {
	redis, err := startServer("peer", redisBackend, nil)
	if err != nil {
		return "", err
	}
	var pid int
	_, err = fmt.Sscan(redis.readyLine, &addr, &pid)
	s.redis = append(s.redis, redis)
	s.pids = append(s.pids, pid)
	return addr, err
}

// broadcast sends req to all processes at once and returns the sum of their
// replies.
func (s *serviceCluster) broadcast(req memberRequest) (total callCounts, err error) {
	line, err := json.Marshal(req)
	if err != nil {
		return total, err
	}
	replies := make([]callCounts, len(s.members))
	errs := make([]error, len(s.members))
	var wg sync.WaitGroup
	for i, member := range s.members {
		wg.Go(func() {
			reply, err := member.request(string(line))
			if err == nil {
				err = json.Unmarshal([]byte(reply), &replies[i])
			}
			if err != nil {
				errs[i] = fmt.Errorf("process %d, step %q: %w", i, req.Step, err)
			}
		})
	}
	wg.Wait()
	for _, r := range replies {
		total.add(r)
	}
	return total, errors.Join(errs...)
}

// measure runs one workload and adds its results to f. The workload first runs
// unmeasured for half of the configured time.
func (s *serviceCluster) measure(row serviceRow, f Figures) error {
	req := memberRequest{Step: stepRun, Row: row}
	length := s.settings.Time
	if isPeercache(s.contender.name) {
		req.Profile = s.settings.Profile
	}
	if row.Rate > 0 {
		length *= fixedRateFactor
	}
	var total callCounts
	var err error
	var wg sync.WaitGroup
	s.shared.phase.Store(phaseWarm)
	wg.Go(func() { total, err = s.broadcast(req) })
	time.Sleep(s.settings.Time / 2)
	s.shared.phase.Store(phaseMeasure)
	start := time.Now()
	before, hasCPU := cpuTime(s.pids...)
	time.Sleep(length)
	after, _ := cpuTime(s.pids...)
	s.shared.phase.Store(phaseStop)
	seconds := time.Since(start).Seconds()
	wg.Wait()
	if err != nil {
		return err
	}

	if hasCPU {
		f[row.figure("cpu")] = float64((after - before).Microseconds()) / float64(max(total.Reads+total.Writes, 1))
	}
	if writes := float64(total.Writes); writes > 0 {
		f[row.figure("requests")] = float64(total.Work.Requests) / writes
		f[row.figure("decodes")] = float64(total.Work.Decodes) / writes
		f[row.figure("allocated")] = float64(total.Work.Bytes) / writes / 1e3
	}
	f[row.figure("load")] = float64(s.loadBytes) / 1e3
	f[row.figure("writes")] = float64(total.Writes) / seconds / 1e3
	f[row.figure("throughput")] = float64(total.Reads) / seconds / 1e3
	f[row.figure("local")] = max(0, 100-percent(total.Remote, total.Reads))
	f[row.figure("reads")] = float64(total.Reads)
	f[row.figure("stale")] = float64(total.Stale)
	f[row.figure("failed")] = float64(total.Failed)
	for name, times := range map[string][]time.Duration{"read": total.ReadTimes, "write": total.WriteTimes} {
		if len(times) > 0 {
			slices.Sort(times)
			l := latencies{times: times}
			f[row.figure(name+" p50")] = float64(l.quantile(0.5)) / 1e3
			f[row.figure(name+" p99")] = float64(l.quantile(0.99)) / 1e3
		}
	}
	fmt.Fprintf(s.log, "  %s: %.0f reads/s (%.2f%% local), %.0f writes/s (%.1f%% redrawn), %d stale, %d failed %s\n",
		row, float64(total.Reads)/seconds, f[row.figure("local")],
		float64(total.Writes)/seconds, percent(total.Redrawn, total.Writes), total.Stale, total.Failed, total.Error)
	return nil
}

func percent(part, whole int64) float64 { return 100 * float64(part) / float64(max(whole, 1)) }

// stop kills the members, because a graceful shutdown would spend time on
// handing off data, and stops Redis.
func (s *serviceCluster) stop() (err error) {
	for _, member := range s.members {
		member.kill()
	}
	for _, member := range s.members {
		err = errors.Join(err, member.stop())
	}
	for _, redis := range s.redis {
		err = errors.Join(err, redis.stop())
	}
	if s.shared != nil {
		err = errors.Join(err, s.shared.close())
	}
	return err
}
