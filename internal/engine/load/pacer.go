package load

import (
	"time"
)

// Limits on the concurrent loader calls that one batch request makes on a
// member. A Pacer exceeds them if the calls are slow.
const (
	Concurrency      = 64 // limit for Load
	batchConcurrency = 4  // limit for LoadMany
)

// A Pacer schedules the loads of one request and limits their concurrency. All
// of the loads share one LoadTimeout, so the Pacer exceeds the concurrency
// limit if a load would otherwise start too late. A Pacer is not safe for
// concurrent use.
type Pacer struct {
	running chan struct{} // semaphore that enforces the concurrency limit
	start   time.Time
	// interval is the spacing between the start deadlines of consecutive loads,
	// or 0 if there are no deadlines.
	interval time.Duration
	started  int
}

// NewPacer returns a Pacer for the given number of loads. The within parameter,
// if not zero, is the longest time that any load may wait to start.
func NewPacer(loads, concurrency int, within time.Duration) *Pacer {
	return &Pacer{
		running:  make(chan struct{}, concurrency),
		start:    time.Now(),
		interval: within / time.Duration(max(loads, 1)),
	}
}

// Next blocks until the next load may start. It returns how long the load was
// delayed, and a function to call when the load has finished.
func (p *Pacer) Next() (delay time.Duration, done func()) {
	index := p.started
	p.started++
	done = func() { <-p.running }
	select {
	case p.running <- struct{}{}:
	default:
		var late <-chan time.Time
		if p.interval > 0 {
			late = time.After(time.Until(p.start.Add(time.Duration(index) * p.interval)))
		}
		select {
		case p.running <- struct{}{}:
		case <-late:
			done = func() {}
		}
	}
	if index < cap(p.running) {
		return 0, done
	}
	return time.Since(p.start), done
}
