package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/peercache/peercache"
)

// A report is the result of a command.
type report struct {
	Latencies []time.Duration // duration of each Get
	Failed    int
	Err       string // text of the first error
	Found     int    // number of pages that opLookup found
	Local     int    // number of Gets served from the peer's own memory
	Edited    int    // number of Gets that returned an edited page
}

func newReport(err error) *report {
	r := &report{}
	if err != nil {
		r.Failed, r.Err = 1, err.Error()
	}
	return r
}

// add records the outcome of one Get.
func (r *report) add(elapsed time.Duration, page string, from peercache.Source, err error) {
	r.Latencies = append(r.Latencies, elapsed)
	if from == peercache.SourceNear || from == peercache.SourceStore {
		r.Local++
	}
	if strings.HasSuffix(page, editMark) {
		r.Edited++
	}
	if err != nil {
		*r = r.merge(*newReport(err))
	}
}

// merge returns the combination of r and other.
func (r report) merge(other report) report {
	r.Latencies = append(r.Latencies, other.Latencies...)
	r.Failed += other.Failed
	r.Found += other.Found
	r.Local += other.Local
	r.Edited += other.Edited
	if r.Err == "" {
		r.Err = other.Err
	}
	return r
}

// anyCount makes report.check accept any nonzero number of Gets.
const anyCount = -1

// check returns an error if a Get failed or if the report does not contain the
// expected number of Gets.
func (r report) check(gets int) error {
	switch {
	case r.Failed > 0:
		return fmt.Errorf("%d of %d Gets failed: %s", r.Failed, len(r.Latencies), r.Err)
	case len(r.Latencies) == 0:
		return errors.New("no Gets were made")
	case gets != anyCount:
		return expect("Gets", len(r.Latencies), gets)
	default:
		return nil
	}
}

// percentile returns the pth percentile of the sorted durations, or 0 if there
// are none.
func percentile(sorted []time.Duration, p int) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[max((len(sorted)*p+99)/100-1, 0)]
}

// printHeader prints the header of the results table, which fits in 80 columns.
func printHeader() {
	fmt.Printf("\n%-25s %6s %6s %5s %6s %8s %8s %8s\n",
		"step", "Gets", "failed", "loads", "local", "p50", "p99", "max")
}

func printRow(name string, r report, loads map[string]int) {
	sorted := slices.Sorted(slices.Values(r.Latencies))
	fmt.Printf("%-25s %6d %6d %5d %5d%% %8s %8s %8s\n", name, len(sorted), r.Failed, sum(loads),
		100*r.Local/max(len(sorted), 1),
		formatDuration(percentile(sorted, 50)),
		formatDuration(percentile(sorted, 99)),
		formatDuration(percentile(sorted, 100)))
}

func printNote(format string, args ...any) { fmt.Printf("    "+format+"\n", args...) }

func sum(loads map[string]int) (all int) {
	for _, n := range loads {
		all += n
	}
	return all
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

const barWidth = 40

// showProgress draws a progress bar until the returned stop function is called.
// It polls the done function for the completed fraction. No bar is drawn if
// standard output is not a terminal. It is safe to call stop more than once.
func showProgress(name string, done func() float64) (stop func()) {
	if !isTerminal() {
		return func() {}
	}
	quit := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for tick := time.Tick(50 * time.Millisecond); ; {
			full := int(min(max(done(), 0), 1) * barWidth)
			bar := strings.Repeat("#", full) + strings.Repeat(".", barWidth-full)
			// Disable line wrapping so that a narrow terminal truncates the
			// bar.
			fmt.Printf("\r\x1b[?7l%-10s [%s]\x1b[K\x1b[?7h", name, bar)
			select {
			case <-quit:
				fmt.Print("\r\x1b[K")
				return
			case <-tick:
			}
		}
	})
	return sync.OnceFunc(func() {
		close(quit)
		wg.Wait()
	})
}

// isTerminal reports whether standard output is a terminal that supports escape
// sequences.
func isTerminal() bool {
	info, err := os.Stdout.Stat()
	term := os.Getenv("TERM")
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && term != "" && term != "dumb"
}
