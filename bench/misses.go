package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	missesGetOrLoad  = "peercache, GetOrLoad"
	missesGet        = "peercache, Get"
	missesGroupcache = "groupcache"
	missesTwoTier    = "otter + Redis"

	missesQuery    = 2 * time.Millisecond
	missesDeadline = 5 * time.Second

	// missesTail is the time after the last read for which a cluster is still
	// charged, because peercache sends loaded values to replicas in the background.
	missesTail = 50 * time.Millisecond
)

// A missesWorkload is one workload of the misses section. Its length is a
// number of reads, so that slow and fast contenders see the same keys.
type missesWorkload struct {
	Name       string        // prefix of the workload's keys in Figures
	NewPercent int           // share of reads of a key that was never read before
	Keys       int           // size of the Zipf key set of the other reads
	Preload    bool          // whether each process first reads the whole key set
	Padding    int           // bytes of text added to each account
	HTML       bool          // whether that text is HTML instead of random characters
	TTL        time.Duration // if zero, nothing expires during the workload
	MaxBytes   int64         // cache size of each process, or 0 for the default
	Interval   time.Duration // time between a caller's reads, or 0 for flat out
	WarmReads  int           // unmeasured reads of each caller
	Reads      int           // measured reads of each caller, in one round or turn
}

// timedWorkloads returns the workloads whose result is CPU time. The speed of a
// shared machine drifts, so the contenders run them in short alternating turns.
// The warm-ups load enough values for every member to learn its phrase table.
func timedWorkloads() []missesWorkload {
	return []missesWorkload{
		{Name: "new", NewPercent: 100, Keys: 1, WarmReads: 400, Reads: 200},
		{Name: "mixed", NewPercent: 10, Keys: 200, Preload: true, WarmReads: 4000, Reads: 1000},
	}
}

// countedWorkloads returns the workloads of contender whose results are counts.
// They run without a pause, which would let values and leases expire.
func countedWorkloads(contender string) (workloads []missesWorkload) {
	if isPeercache(contender) {
		workloads = append(workloads, missesWorkload{
			Name: "ttl", Keys: 1000, TTL: time.Second, Interval: 10 * time.Millisecond, WarmReads: 200, Reads: 300,
		})
	}
	if contender != missesTwoTier { // Its local tier would add to the memory of Redis.
		full := missesWorkload{
			Name: "random", Keys: 4000, Padding: 14_400, MaxBytes: 8 << 20, WarmReads: 800, Reads: 300,
		}
		html := full
		html.Name = "html"
		html.HTML = true
		workloads = append(workloads, full, html)
	}
	return workloads
}

// missesSection measures the cost of a miss, and how often a full cache misses.
func missesSection() *Section {
	s := &Section{
		Name:  "misses",
		Title: "Misses",
		Text: "Five processes run 16 callers each. A query takes 2 ms, every call has a deadline, and values " +
			"are structs of about 600 bytes as JSON. CPU time includes Redis. For the first two tables, the " +
			"contenders take turns of about a second, and a speed is the median of the ratios between their " +
			"turns. Requests go to other members or to Redis. The full cache has 40 MiB in " +
			"total for 4,000 values of 15 KB (Zipf 1.01), which are either random or excerpts of the HTML " +
			"of Go's trace viewer. Only peercache compresses. Lower is better, except for speeds.",
		Contenders:    []string{missesGetOrLoad, missesGet, missesGroupcache},
		DefaultRounds: 1,
		Tables:        missesTables,
		Alternate:     alternateMisses,
		Measure:       measureMisses,
		Serve:         serveMisses,
	}
	if redis, _ := backendByName(redisBackend); redis.isInstalled() {
		s.Contenders = append(s.Contenders, serviceRedis, missesTwoTier)
	} else {
		s.Text += fmt.Sprintf(" Redis is omitted because %s is not installed.", redis.Requires)
	}
	return s
}

// missesTables returns a table for each timed workload, and one for the counted
// workloads.
func missesTables(r *Result) [][][]string {
	table := func(title string, columns ...Column) [][]string {
		rows := r.contenderRows(columns)
		rows[0][0] = title
		return rows
	}
	speed := func(workload, baseline string) Column {
		return Column{
			Figure: speedFigure(workload, baseline), Heading: "speed by CPU, × " + baseline, Digits: 2, NoRatio: true,
		}
	}
	return [][][]string{
		table("all misses",
			Column{Figure: "new cpu", Heading: "CPU per read, µs", NoRatio: true},
			speed("new", missesGroupcache),
			speed("new", serviceRedis),
			Column{Figure: "new allocations", Heading: "allocations per miss", NoRatio: true},
			Column{Figure: "new requests", Heading: "requests per miss", Digits: 2, NoRatio: true}),
		table("90% hits",
			Column{Figure: "mixed cpu", Heading: "CPU per read, µs", Digits: 1, NoRatio: true},
			speed("mixed", missesGroupcache),
			speed("mixed", serviceRedis),
			speed("mixed", missesTwoTier)),
		table("loads",
			Column{Figure: "ttl requests", Heading: "TTL of 1 s: requests per load", Digits: 1},
			Column{Figure: "random loads", Heading: "full cache, random: reads that load, %", Digits: 1},
			Column{Figure: "html loads", Heading: "the same with HTML", Digits: 1}),
	}
}

// speedFigure returns the key in Figures of a contender's reads per second of
// CPU time, relative to the reads of baseline.
func speedFigure(workload, baseline string) string { return workload + " speed / " + baseline }

// measureMisses runs each counted workload of one contender on a new cluster.
func measureMisses(contender string, set Settings) (Figures, error) {
	f := Figures{}
	for _, w := range countedWorkloads(contender) {
		if set.Quick {
			w = w.shortened()
		}
		cluster := new(serviceCluster)
		err := w.prepare(cluster, contender, set)
		if err == nil {
			err = w.measure(cluster, contender, set, f)
		}
		if err := errors.Join(err, cluster.stop()); err != nil {
			return nil, fmt.Errorf("workload %q: %w", w.Name, err)
		}
	}
	return f, nil
}

// alternateMisses runs the timed workloads.
func alternateMisses(
	ctx context.Context, contenders []string, set Settings, progress io.Writer,
) (map[string][]Figures, error) {
	results := map[string][]Figures{}
	for _, w := range timedWorkloads() {
		if set.Quick {
			w = w.shortened()
			set.MissesTurns = 1
		}
		fmt.Fprintf(progress, "misses: %d turns of workload %q\n", set.MissesTurns, w.Name)
		if err := w.alternate(ctx, contenders, set, results); err != nil {
			return nil, fmt.Errorf("workload %q: %w", w.Name, err)
		}
	}
	return results, nil
}

// alternate starts a cluster for each contender, lets the clusters take turns,
// and appends the figures of each turn to results.
func (w missesWorkload) alternate(
	ctx context.Context, contenders []string, set Settings, results map[string][]Figures,
) (err error) {
	clusters := map[string]*serviceCluster{}
	defer func() {
		for _, cluster := range clusters {
			err = errors.Join(err, cluster.stop())
		}
	}()
	for _, c := range contenders {
		clusters[c] = new(serviceCluster)
		if err := w.prepare(clusters[c], c, set); err != nil {
			return fmt.Errorf("%s: %w", c, err)
		}
	}
	for turn := range set.MissesTurns {
		if err := ctx.Err(); err != nil {
			return err
		}
		figures := map[string]Figures{}
		for i := range contenders {
			c := contenders[(i+turn)%len(contenders)]
			figures[c] = Figures{}
			if err := w.measure(clusters[c], c, set, figures[c]); err != nil {
				return fmt.Errorf("%s: %w", c, err)
			}
		}
		w.addSpeeds(figures)
		for c, f := range figures {
			results[c] = append(results[c], f)
		}
	}
	return nil
}

// addSpeeds compares the CPU times of one turn of each contender.
func (w missesWorkload) addSpeeds(figures map[string]Figures) {
	cpu := w.Name + " cpu"
	for _, f := range figures {
		for baseline, other := range figures {
			if f[cpu] > 0 && other[cpu] > 0 {
				f[speedFigure(w.Name, baseline)] = other[cpu] / f[cpu]
			}
		}
	}
}

// shortened returns the workload for a smoke test.
func (w missesWorkload) shortened() missesWorkload {
	w.Preload = false
	w.WarmReads = 2
	w.Reads = 10
	return w
}

// prepare starts a cluster and warms it up. The caller must stop the cluster,
// even if prepare fails.
func (w missesWorkload) prepare(cluster *serviceCluster, contender string, set Settings) error {
	processes := serviceProcesses
	if set.Quick {
		processes = 3 // two owners and another member
	}
	if err := w.start(cluster, contender, processes); err != nil {
		return err
	}
	if isPeercache(contender) && !set.Quick {
		time.Sleep(serviceSettle)
	}
	_, err := cluster.broadcast(memberRequest{Step: stepWarm})
	return err
}

// start starts the workload's processes and waits until they form a cluster.
func (w missesWorkload) start(cluster *serviceCluster, contender string, processes int) error {
	addrs, release, err := loopback.Reserve(processes)
	if err != nil {
		return err
	}
	defer release()
	config := missesConfig{
		Member:   memberConfig{Addrs: addrs, Keys: serviceKeys, MaxBytes: w.MaxBytes},
		Workload: w,
	}
	if contender == serviceRedis || contender == missesTwoTier {
		if config.Member.Redis, err = cluster.startRedis(); err != nil {
			return err
		}
	}
	for config.Member.Index = range processes {
		arg, err := json.Marshal(config)
		if err != nil {
			return err
		}
		member, err := startServer("misses", contender, nil, string(arg))
		if err != nil {
			return err
		}
		cluster.members = append(cluster.members, member)
		cluster.pids = append(cluster.pids, member.cmd.Process.Pid)
	}
	if _, err := cluster.broadcast(memberRequest{Step: stepJoin}); err != nil {
		return err
	}
	if config.Member.Redis != "" && w.MaxBytes > 0 {
		return limitRedis(config.Member.Redis, w.MaxBytes*int64(processes), "allkeys-lfu")
	}
	return nil
}

// limitRedis gives an empty Redis an eviction policy and maxBytes of memory for
// data, in addition to the memory that it already uses.
func limitRedis(addr string, maxBytes int64, policy string) error {
	redis, err := newRedisService(memberConfig{Redis: addr}, nil, false)
	if err != nil {
		return err
	}
	client := redis.client
	defer client.Close()
	ctx := context.Background()
	info, err := client.Do(ctx, client.B().Info().Section("memory").Build()).ToString()
	if err != nil {
		return err
	}
	_, field, _ := strings.Cut(info, "used_memory:")
	var used int64
	if _, err := fmt.Sscan(field, &used); err != nil {
		return fmt.Errorf("reading the memory use of Redis: %w", err)
	}
	limit := used + maxBytes
	return redis.pipeline(ctx,
		client.B().ConfigSet().ParameterValue().ParameterValue("maxmemory-policy", policy).Build(),
		client.B().ConfigSet().ParameterValue().ParameterValue("maxmemory", strconv.FormatInt(limit, 10)).Build())
}

// measure runs the workload once and adds its results to f.
func (w missesWorkload) measure(cluster *serviceCluster, contender string, set Settings, f Figures) error {
	req := memberRequest{Step: stepRun}
	if contender == missesGetOrLoad && w.NewPercent == 100 {
		req.Profile = set.Service.Profile
	}

	// Counting is a separate step, because a process that has finished its own
	// reads still serves the other processes.
	before, err := cluster.broadcast(memberRequest{Step: stepCount})
	if err != nil {
		return err
	}
	start := time.Now()
	cpuBefore, hasCPU := cpuTime(cluster.pids...)
	if _, err := cluster.broadcast(req); err != nil {
		return err
	}
	elapsed := time.Since(start)
	time.Sleep(missesTail)
	cpuAfter, _ := cpuTime(cluster.pids...)
	after, err := cluster.broadcast(memberRequest{Step: stepCount})
	if err != nil {
		return err
	}

	reads := int64(w.Reads * serviceCallers * len(cluster.members))
	loads := after.Loads - before.Loads
	requests := after.Work.Requests - before.Work.Requests
	if hasCPU {
		f[w.Name+" cpu"] = float64((cpuAfter - cpuBefore).Microseconds()) / float64(reads)
	}
	f[w.Name+" allocations"] = float64(after.Allocations-before.Allocations) / float64(reads)
	f[w.Name+" requests"] = float64(requests) / float64(max(loads, 1))
	f[w.Name+" loads"] = percent(loads, reads)
	if set.Verbose {
		fmt.Fprintf(os.Stderr, "  %s, %s: %d reads, %d loads and %d requests in %.1f s\n",
			contender, w.Name, reads, loads, requests, elapsed.Seconds())
	}
	return nil
}
