//go:build unix

package chaos

import (
	"context"
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/metrics"
	"slices"
	"strings"
	"time"
)

// A resource is a quantity that each peer of a soak run measures.
type resource int

const (
	resident resource = iota
	liveHeap
	goroutines
	sockets
	resources // number of resources
)

func (r resource) String() string {
	return [resources]string{"Resident memory, MiB", "Live Go heap, MiB", "Goroutines", "Sockets"}[r]
}

// publishUsage writes the resource usage of this process to the scoreboard every
// second, until ctx is canceled. Memory is in KiB.
func (p *peer) publishUsage(ctx context.Context) {
	heap := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	for ; ctx.Err() == nil; sleep(ctx, time.Second) {
		metrics.Read(heap)
		usage := [resources]uint64{
			resident:   procStatus("VmRSS:"),
			liveHeap:   heap[0].Value.Uint64() >> 10,
			goroutines: uint64(runtime.NumGoroutine()),
			sockets:    openSockets(),
		}
		for r, v := range usage {
			p.stats.usage[r].Store(v)
			storeMax(&p.board.peak[r], v)
		}
		storeMax(&p.board.peak[resident], procStatus("VmHWM:"))
	}
}

// procStatus returns the number that follows label in /proc/self/status.
func procStatus(label string) (n uint64) {
	status, _ := os.ReadFile("/proc/self/status")
	_, rest, _ := strings.Cut(string(status), label)
	_, _ = fmt.Sscan(rest, &n)
	return n
}

func openSockets() (n uint64) {
	files, _ := os.ReadDir("/proc/self/fd")
	for _, file := range files {
		if target, _ := os.Readlink("/proc/self/fd/" + file.Name()); strings.HasPrefix(target, "socket:") {
			n++
		}
	}
	return n
}

// scale converts a value in the scoreboard to the unit that String names.
func (r resource) scale(v uint64) float64 {
	if r == resident || r == liveHeap {
		return float64(v) / 1024
	}
	return float64(v)
}

// A sample is the resource usage of all peers at one time.
type sample struct {
	at    time.Duration // since the start of the soak run
	peers [basePeers][resources]float64
}

func (b *scoreboard) sample(at time.Duration) sample {
	s := sample{at: at}
	for i := range s.peers {
		for r := range resources {
			s.peers[i][r] = r.scale(b.peers[i].usage[r].Load())
		}
	}
	return s
}

// Usage is the resource usage of the peers during a soak run.
type Usage struct {
	samples []sample
	peak    [resources]float64 // highest value in any peer, also between samples
}

// median returns a peer's median usage in quarter 1, 2, 3 or 4 of the run.
func (u *Usage) median(peer int, r resource, quarter int) float64 {
	var values []float64
	for _, s := range u.samples[len(u.samples)*(quarter-1)/4 : len(u.samples)*quarter/4] {
		values = append(values, s.peers[peer][r])
	}
	slices.Sort(values)
	return values[len(values)/2]
}

// MinGrowthCheck is the length of the shortest soak run that ages the cluster and
// checks for growth. In a shorter run, the caches are still filling during the
// second quarter.
const MinGrowthCheck = 40 * time.Minute

// maxHeapGrowth limits the growth of the live heap, in MiB. Aging enlarges the
// heap, so a relative limit alone would hide small leaks.
const maxHeapGrowth = 2.5

// fluctuation returns how much a peer's median usage of r may rise without a leak. The
// medians of a healthy peer move up and down by several connections and their goroutines,
// which is more than a tenth. In an hour-long run, a leak of one socket or goroutine for
// each replacement adds 30 between the compared quarters.
func (r resource) fluctuation() float64 { return [resources]float64{goroutines: 18, sockets: 6}[r] }

// growth describes each resource of a permanent peer that grew by more than a tenth, and
// by more than its fluctuation, between the second and the last quarter of the run. It also
// reports a live heap that grew by more than maxHeapGrowth.
func (u *Usage) growth() (found []string) {
	if len(u.samples) == 0 || u.samples[len(u.samples)-1].at < MinGrowthCheck {
		return nil
	}
	for peer := range permanentPeers {
		for r := range resources {
			early := u.median(peer, r, 2)
			late := u.median(peer, r, 4)
			if late > max(1.1*early, early+r.fluctuation()) || (r == liveHeap && late > early+maxHeapGrowth) {
				found = append(found, fmt.Sprintf("%q of peer %d grew from %.1f to %.1f", r, peer, early, late))
			}
		}
	}
	return found
}

// PrintTable prints a Markdown table with the medians of the two permanent peers
// in each quarter of the run, and the peak over all peers.
func (u *Usage) PrintTable(w io.Writer) {
	fmt.Fprint(w, "| Resource | Quarter 1 | Quarter 2 | Quarter 3 | Quarter 4 | Peak |\n|---|---|---|---|---|---|\n")
	for r := range resources {
		fmt.Fprintf(w, "| %v |", r)
		for quarter := 1; quarter <= 4; quarter++ {
			fmt.Fprintf(w, " %.0f, %.0f |", u.median(0, r, quarter), u.median(1, r, quarter))
		}
		fmt.Fprintf(w, " %.0f |\n", u.peak[r])
	}
}
