package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	peerKeys        = 10_000
	peerBytes       = 64 << 20 // maximum total size of all values
	peerSecret      = "shared secret for the benchmark"
	peerConcurrency = 64 // goroutines in the throughput benchmarks
)

// A Getter fetches values from another process. It must be safe for concurrent
// use.
type Getter interface {
	// Get fetches the value for key and returns its length.
	Get(ctx context.Context, key string) (int, error)
	Close()
}

// A Setter is a Getter that also supports writes. The implementation chooses
// the value to write.
type Setter interface {
	Set(ctx context.Context, key string) error
}

// A Backend is a server and its matching client in the remote Get benchmarks.
type Backend struct {
	Name     string
	Requires string // external program that must be installed, if any
	// Serve runs the server until standard input is closed. Once the server is
	// listening, Serve calls ready with its address and process ID.
	Serve func(d Data, ready func(addr string, pid int)) error
	// Dial connects to the server at addr. For external servers such as Redis,
	// Dial also stores the test data.
	Dial func(d Data, addr string) (Getter, error)
}

func (f Backend) isInstalled() bool {
	_, err := exec.LookPath(f.Requires)
	return f.Requires == "" || err == nil
}

// Data describes the keys and values used in a measurement.
type Data struct {
	Size int // size of each value in bytes
	Keys []string
}

func newData(size int) Data {
	d := Data{Size: size}
	for i := range min(peerKeys, max(peerBytes/size, 1)) {
		d.Keys = append(d.Keys, numberedKey(i).Name)
	}
	return d
}

// value returns a new test value. All keys have the same value.
func (d Data) value() []byte {
	v := make([]byte, d.Size)
	for i := range v {
		v[i] = byte(i)
	}
	return v
}

// backends returns every contender in the remote Get benchmarks.
func backends() []Backend {
	return slices.Concat(peercacheBackends(), groupcacheBackends(), externalBackends(), baselineBackends())
}

func backendByName(name string) (Backend, error) {
	for _, f := range backends() {
		if f.Name == name {
			return f, nil
		}
	}
	return Backend{}, fmt.Errorf("unknown contender %q", name)
}

// peerSections returns one remote Get benchmark for each value size.
func peerSections() []*Section {
	var sections []*Section
	for _, s := range []struct {
		name, title string
		size        int
	}{{"peer", "128 bytes", 128}, {"peer4k", "4 KiB", 4 << 10}, {"peer1m", "1 MiB", 1 << 20}} {
		sections = append(sections, peerSection(s.name, s.title, s.size))
	}
	return sections
}

func peerSection(name, title string, size int) *Section {
	var text strings.Builder
	text.WriteString("A client reads from another process over loopback, without local copies. " +
		"\"Secret\" and \"TLS\" encrypt the traffic. The last two rows are baselines without a cache.")
	var contenders []string
	for _, f := range backends() {
		if !f.isInstalled() {
			fmt.Fprintf(&text, " %s is omitted because %s is not installed.", f.Name, f.Requires)
			continue
		}
		contenders = append(contenders, f.Name)
	}
	return &Section{
		Name:       name,
		Title:      "Peer fetch, " + title,
		Text:       text.String(),
		Contenders: contenders,
		Columns: []Column{
			{Figure: "p50", Heading: "1 goroutine, p50, µs"},
			{Figure: "p99", Heading: "p99, µs"},
			{Figure: "ops", Heading: fmt.Sprintf("%d goroutines, Gets/s", peerConcurrency), HigherIsBetter: true},
			{Figure: "p99many", Heading: "p99, ms", Digits: 2},
			{Figure: "cpu", Heading: "CPU, µs/Get", Digits: 1},
			{Figure: "allocs", Heading: "allocs/op", Digits: 1, NoRatio: true},
		},
		Measure: func(contender string, s Settings) (Figures, error) {
			return measureFetch(name, contender, size, s)
		},
		Serve: func(contender string, _ []string) error {
			f, err := backendByName(contender)
			if err != nil {
				return err
			}
			return f.Serve(newData(size), func(addr string, pid int) { fmt.Println(addr, pid) })
		},
	}
}

// waitForEOF blocks until the parent process closes standard input, which is
// the signal for a server to exit.
func waitForEOF() { _, _ = io.Copy(io.Discard, os.Stdin) }

// A fetcher is a client together with the server process it reads from.
type fetcher struct {
	Getter
	data Data
	srv  *server
	pid  int // process ID of the server, for CPU accounting

	samples [][]time.Duration // one latency buffer per goroutine
}

// newFetcher starts the contender's server and connects a client to it.
func newFetcher(section, contender string, size int, s Settings) (_ *fetcher, err error) {
	backend, err := backendByName(contender)
	if err != nil {
		return nil, err
	}
	f := &fetcher{data: newData(size), samples: newSampleBuffers(peerConcurrency)}
	if f.srv, err = startServer(section, contender, nil); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.stop())
		}
	}()
	addr, number, _ := strings.Cut(f.srv.readyLine, " ")
	if f.pid, err = strconv.Atoi(number); err != nil {
		return nil, err
	}
	if f.Getter, err = backend.Dial(f.data, addr); err != nil {
		return nil, err
	}
	// warm up the connections
	if _, err = fetchLoop(f, f.data, f.samples, s.Time/4); err != nil {
		return nil, err
	}
	return f, nil
}

func (f *fetcher) stop() error {
	if f.Getter != nil {
		f.Close()
	}
	return f.srv.stop()
}

func measureFetch(section, contender string, size int, s Settings) (f Figures, err error) {
	client, err := newFetcher(section, contender, size, s)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, client.stop()) }()
	g := client.Getter
	d := client.data
	pid := client.pid

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	one, err := fetchLoop(g, d, client.samples[:1], s.Time)
	if err != nil {
		return nil, err
	}
	runtime.ReadMemStats(&after)
	f = Figures{
		"p50":    float64(one.quantile(0.5).Nanoseconds()) / 1e3,
		"p99":    float64(one.quantile(0.99).Nanoseconds()) / 1e3,
		"allocs": float64(after.Mallocs-before.Mallocs) / float64(len(one.times)),
	}
	spent, known := cpuTime(os.Getpid(), pid)
	many, err := fetchLoop(g, d, client.samples, s.Time)
	if err != nil {
		return nil, err
	}
	f["ops"] = float64(len(many.times)) / many.elapsed.Seconds()
	f["p99many"] = float64(many.quantile(0.99).Nanoseconds()) / 1e6
	now, _ := cpuTime(os.Getpid(), pid)
	if known {
		f["cpu"] = float64((now - spent).Nanoseconds()) / 1e3 / float64(len(many.times))
	}
	return f, nil
}

// latencies holds the results of one fetchLoop run.
type latencies struct {
	times   []time.Duration // latency of each Get, in ascending order
	elapsed time.Duration
}

func (f *latencies) quantile(q float64) time.Duration { return f.times[int(q*float64(len(f.times)-1))] }

// newSampleBuffers preallocates a latency buffer for each goroutine, to avoid
// allocating during the timed loop.
func newSampleBuffers(goroutines int) [][]time.Duration {
	samples := make([][]time.Duration, goroutines)
	for i := range samples {
		samples[i] = make([]time.Duration, 0, 1<<16)
	}
	return samples
}

// fetchLoop reads random keys for the given duration, using one goroutine per
// buffer in samples.
func fetchLoop(g Getter, d Data, samples [][]time.Duration, length time.Duration) (*latencies, error) {
	ctx, cancel := context.WithTimeout(context.Background(), length+30*time.Second)
	defer cancel()
	var mu sync.Mutex
	all := new(latencies)
	var failed error
	var wg sync.WaitGroup
	times := slices.Clone(samples)
	start := time.Now()
	for i := range times {
		wg.Go(func() {
			draw := rand.New(rand.NewPCG(uint64(i), 7))
			for now := time.Now(); len(times[i]) == 0 || now.Sub(start) < length; {
				n, err := g.Get(ctx, d.Keys[draw.IntN(len(d.Keys))])
				if err == nil && n != d.Size {
					err = fmt.Errorf("got a value of %d bytes, want %d", n, d.Size)
				}
				if err != nil {
					mu.Lock()
					failed = err
					mu.Unlock()
					return
				}
				end := time.Now()
				times[i] = append(times[i], end.Sub(now))
				now = end
			}
		})
	}
	wg.Wait()
	all.elapsed = time.Since(start)
	if failed != nil {
		return nil, failed
	}
	all.times = slices.Concat(times...)
	slices.Sort(all.times)
	return all, nil
}

// cpuTime returns the total CPU time used by the given processes. The second
// result is false if /proc is unavailable.
func cpuTime(pids ...int) (sum time.Duration, known bool) {
	const tick = 10 * time.Millisecond // unit of the CPU times in /proc
	for _, pid := range pids {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return 0, false
		}
		// skip the command name, which may contain spaces
		_, rest, _ := strings.Cut(string(stat), ") ")
		fields := strings.Fields(rest)
		if len(fields) < 13 {
			return 0, false
		}
		for _, f := range fields[11:13] { // utime, stime
			n, err := strconv.ParseInt(f, 10, 64)
			if err != nil {
				return 0, false
			}
			sum += time.Duration(n) * tick
		}
	}
	return sum, true
}
