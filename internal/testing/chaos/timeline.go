//go:build unix

package chaos

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"
)

// A timeline prints one line of statistics per second, or per minute in a soak
// run.
type timeline struct {
	r      *run
	cancel context.CancelFunc
	wg     sync.WaitGroup

	last    Report
	latency [latencyBuckets]uint64 // latency histogram as of the previous line
}

// newTimeline prints the header and starts printing lines. The caller must call
// stop.
func (r *run) newTimeline() *timeline {
	ctx, cancel := context.WithCancel(context.Background())
	l := &timeline{r: r, cancel: cancel}
	fmt.Fprintf(r.options.Out, "%5s  %-22s %-8s %7s %6s %7s %7s %8s %8s %6s %6s\n",
		"time", "phase", "members", "Gets", "failed", "p50", "p99", "max", "reloads", "Sets", "stale")
	interval := time.Second
	if r.options.Soak > 0 {
		interval = time.Minute
	}
	l.wg.Go(func() {
		for ctx.Err() == nil {
			sleep(ctx, interval)
			l.printLine()
		}
	})
	return l
}

func (l *timeline) stop() {
	l.cancel()
	l.wg.Wait()
}

// printLine prints the statistics for the interval since the previous line.
func (l *timeline) printLine() {
	r := l.r
	r.mu.Lock()
	phase := r.phase
	r.mu.Unlock()
	now := r.board.counts()
	last := l.last
	l.last = now.report
	var since [latencyBuckets]uint64
	gets := uint64(0)
	for i := range since {
		since[i] = now.latency[i] - l.latency[i]
		gets += since[i]
	}
	l.latency = now.latency
	cur := now.report
	failed := cur.FailedGets + cur.FailedSets + cur.FailedCalls - last.FailedGets - last.FailedSets - last.FailedCalls
	stale := cur.Stale + cur.Lost + cur.Wrong - last.Stale - last.Lost - last.Wrong
	fmt.Fprintf(r.options.Out, "%4.0fs  %-22s %-8s %7d %6d %7s %7s %8s %8d %6d %6d\n",
		time.Since(r.startTime).Seconds(), phase, now.members, cur.Gets-last.Gets, failed,
		latencyBound(since[:], gets/2),
		latencyBound(since[:], gets-gets/100),
		latencyBound(since[:], gets),
		cur.Reloads-last.Reloads, cur.Sets-last.Sets, stale)
}

// latencyBound formats an upper bound on the latency of the n fastest reads in
// the histogram counts. It returns "-" if the histogram is empty.
func latencyBound(counts []uint64, n uint64) string {
	sum := uint64(0)
	for i, count := range counts {
		sum += count
		if sum >= n && sum > 0 {
			d := time.Duration(1<<i) * time.Microsecond
			if d >= 10*time.Millisecond {
				d = d.Round(time.Millisecond)
			}
			return "<" + d.String()
		}
	}
	return "-"
}

// counts is a snapshot of the scoreboard, summed over all peers.
type counts struct {
	report  Report
	latency [latencyBuckets]uint64
	members string // member count seen by each peer, or "-" if it is down or paused
}

func (b *scoreboard) counts() (c counts) {
	var members strings.Builder
	for i := range b.peers {
		p := &b.peers[i]
		c.report.Gets += p.gets.Load()
		c.report.Sets += p.sets.Load()
		c.report.FailedGets += p.failedGets.Load()
		c.report.FailedSets += p.failedSets.Load()
		c.report.Calls += p.calls.Load()
		c.report.FailedCalls += p.failedCalls.Load()
		c.report.Stale += p.stale.Load()
		c.report.Lost += p.lost.Load()
		c.report.Wrong += p.wrong.Load()
		c.report.FailedAfterResume += p.failedAfterResume.Load()
		c.report.SlowestGet = max(c.report.SlowestGet, time.Duration(p.slowestGet.Load())*time.Microsecond)
		c.report.SlowestSet = max(c.report.SlowestSet, time.Duration(p.slowestSet.Load())*time.Microsecond)
		for j := range c.latency {
			c.latency[j] += p.latency[j].Load()
		}
		if p.stops.Load()%2 == 1 || p.members.Load() == 0 {
			members.WriteByte('-')
		} else {
			fmt.Fprint(&members, p.members.Load())
		}
	}
	c.report.Reloads = b.reloads()
	c.members = members.String()
	return c
}
