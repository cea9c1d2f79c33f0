package load

import "time"

// The number of loader calls that one request for many keys runs concurrently on
// a member, unless the calls are slow.
const (
	Concurrency      = 64 // calls of Load
	batchConcurrency = 4  // calls of LoadMany
)

// A Pacer decides when the loads of one request start. It limits their
// concurrency, but exceeds the limit when that is necessary to start all loads in
// time, because they share one LoadTimeout. It is not safe for concurrent use.
type Pacer struct {
	running  chan struct{} // semaphore
	start    time.Time
	interval time.Duration // between the latest start times of two loads; 0 for none
	started  int
}

// NewPacer returns a Pacer for the given number of loads. If within is not zero,
// all of them start within that time.
func NewPacer(loads, concurrency int, within time.Duration) *Pacer {
	return &Pacer{
		running:  make(chan struct{}, concurrency),
		start:    time.Now(),
		interval: within / time.Duration(max(loads, 1)),
	}
}

// Next waits until the next load may start. It returns how long that load has
// been delayed, and a function to call when the load has finished.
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
