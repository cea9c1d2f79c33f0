//go:build unix

package main

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// A report describes the Gets of one step. Only add is safe for concurrent use.
type report struct {
	loads int

	mu        sync.Mutex
	latencies []time.Duration // duration of each Get
	errs      []error
	local     int // number of Gets served from the peer's own memory
	edited    int // number of Gets that returned an edited page
}

// add records the outcome of one Get.
func (r *report) add(elapsed time.Duration, page string, from peercache.Source, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.latencies = append(r.latencies, elapsed)
	if from == peercache.SourceNear || from == peercache.SourceStore {
		r.local++
	}
	if strings.HasSuffix(page, editMark) {
		r.edited++
	}
	if err != nil {
		r.errs = append(r.errs, err)
	}
}

// check returns an error if a Get failed or the number of loads is wrong.
func (r *report) check(loads int) error {
	if len(r.errs) > 0 {
		return fmt.Errorf("%d of %d Gets failed: %w", len(r.errs), len(r.latencies), r.errs[0])
	}
	return expect("loads", r.loads, loads)
}

// expect returns an error if the actual value, got, differs from the expected
// value, want.
func expect(label string, got, want int) error {
	if got != want {
		return fmt.Errorf("%s: got %d, want %d", label, got, want)
	}
	return nil
}

// printHeader prints the header of the results table, which fits in 80 columns.
func printHeader() {
	fmt.Printf("\n%-25s %6s %6s %5s %6s %8s %8s %8s\n",
		"step", "Gets", "failed", "loads", "local", "p50", "p99", "max")
}

// print prints a row of the results table, followed by a formatted note.
func (r *report) print(step, format string, args ...any) {
	sorted := slices.Sorted(slices.Values(r.latencies))
	percentile := func(p int) string { return formatDuration(sorted[(len(sorted)*p+99)/100-1]) }
	fmt.Printf("%-25s %6d %6d %5d %5d%% %8s %8s %8s\n", step, len(sorted), len(r.errs), r.loads,
		100*r.local/len(sorted), percentile(50), percentile(99), percentile(100))
	fmt.Printf("    "+format+"\n", args...)
}

// formatDuration formats d with about three significant digits.
func formatDuration(d time.Duration) string {
	switch {
	case d >= time.Second:
		return fmt.Sprintf("%.2f s", d.Seconds())
	case d >= time.Millisecond:
		return fmt.Sprintf("%.1f ms", d.Seconds()*1e3)
	default:
		return fmt.Sprintf("%.1f us", d.Seconds()*1e6)
	}
}
