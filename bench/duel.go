package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
)

// A pairing is a workload that peercache and one competitor run in alternating
// time slices.
type pairing struct {
	workload         string
	ours, competitor string
	start            func(contender string, s Settings) (runner, error)
}

// A runner is a contender that has been set up and is ready to be timed.
type runner struct {
	// runSlice runs the workload for one time slice and returns the time per
	// operation.
	runSlice func() (nanoseconds float64, err error)
	stop     func() error
}

func (d pairing) name() string { return fmt.Sprintf("peercache vs. %s: %s", d.competitor, d.workload) }

// pairings returns the head-to-head comparisons, omitting any whose server
// program is not installed.
func pairings() []pairing {
	const node, tinyNear = "peercache Cache", "peercache Cache, tiny near cache"
	const leased, memcached = "peercache Cache, leased", "memcached, gomemcache"
	all := []pairing{
		{"near cache hit, 1 goroutine", node, "otter", localWorkload(0, 1)},
		{"near cache hit, 2 goroutines", node, "otter", localWorkload(0, 2)},
		{"leased hit, 1 goroutine", leased, "otter with expiry", localWorkload(0, 1)},
		{"leased hit, 2 goroutines", leased, "otter with expiry", localWorkload(0, 2)},
		{"hit with tiny near cache, 4 goroutines", tinyNear, "freecache", localWorkload(0, 4)},
		{"local Set, 1 goroutine", node, "otter", localWorkload(1, 1)},
		{"75% reads, 25% writes, 4 goroutines", node, "otter", localWorkload(4, 4)},
		{"remote Get of 128 bytes, 64 goroutines", "peercache", "bare frames",
			remoteWorkload("peer", 128, peerConcurrency)},
		{"remote Get of 4 KiB, 64 goroutines", "peercache", "redis, rueidis",
			remoteWorkload("peer4k", 4<<10, peerConcurrency)},
		{"remote Get of 1 MiB, 64 goroutines", "peercache", memcached,
			remoteWorkload("peer1m", 1<<20, peerConcurrency)},
		{"remote Get of 1 MiB, 1 goroutine (p50)", "peercache", memcached, remoteWorkload("peer1m", 1<<20, 1)},
	}
	return slices.DeleteFunc(all, func(d pairing) bool {
		f, err := backendByName(d.competitor)
		return err == nil && !f.isInstalled()
	})
}

// duelSection compares peercache with one competitor at a time. The two
// alternate, so that changes in machine speed affect both equally.
func duelSection() *Section {
	var names []string
	for _, d := range pairings() {
		names = append(names, d.name())
	}
	return &Section{
		Name:  "duel",
		Title: "Head-to-head comparisons",
		Text: "peercache and one competitor, not always the fastest, alternate in 50 ms slices on the " +
			"workloads below. With a speedup above 1, peercache is faster.",
		Contenders: names,
		Paired:     true,
		Columns: []Column{
			{Figure: "ours", Heading: "peercache, ns/op", NoRatio: true},
			{Figure: "other", Heading: "competitor, ns/op", NoRatio: true},
			{Figure: "speed", Heading: "speedup", Digits: 2, NoRatio: true},
		},
		Measure: func(contender string, s Settings) (Figures, error) {
			i := slices.Index(names, contender)
			if i < 0 {
				return nil, fmt.Errorf("unknown contender %q", contender)
			}
			return pairings()[i].measure(s)
		},
	}
}

func (d pairing) measure(s Settings) (_ Figures, err error) {
	// Start the two sides in random order. The side that starts first gets
	// different memory pages and has measured a few percent slower.
	var sides [2]runner
	for _, i := range rand.Perm(len(sides)) {
		if sides[i], err = d.start([]string{d.ours, d.competitor}[i], s); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, sides[i].stop()) }()
	}
	if !s.Quick {
		growHeap()
	}
	other, ours, speed, err := interleave(8*s.Time, sides[1].runSlice, sides[0].runSlice)
	return Figures{"ours": ours, "other": other, "speed": speed}, err
}

// localWorkload returns a function that sets up an in-process benchmark. One in
// every writeEvery operations is a write. If writeEvery is 0, all operations
// are reads.
func localWorkload(writeEvery, goroutines int) func(string, Settings) (runner, error) {
	return func(contender string, s Settings) (runner, error) {
		l, err := newLoop(contender, s, writeEvery)
		return runner{
			runSlice: func() (float64, error) {
				ops, took, misses := l.run(goroutines, timeSlice)
				return float64(took) / float64(ops), l.check(ops, misses)
			},
			stop: func() error { l.c.Close(); return nil },
		}, err
	}
}

// remoteWorkload returns a function that sets up a remote Get benchmark. With
// one goroutine, the benchmark reports the median latency. With several, it
// reports the elapsed time divided by the number of Gets.
func remoteWorkload(section string, size, goroutines int) func(string, Settings) (runner, error) {
	return func(contender string, s Settings) (runner, error) {
		f, err := newFetcher(section, contender, size, s)
		return runner{
			runSlice: func() (float64, error) {
				got, err := fetchLoop(f.Getter, f.data, f.samples[:goroutines], timeSlice)
				switch {
				case err != nil:
					return 0, err
				case goroutines == 1:
					return float64(got.quantile(0.5)), nil
				}
				return float64(got.elapsed) / float64(len(got.times)), nil
			},
			stop: f.stop,
		}, err
	}
}
