package clock

import (
	"context"
	"math"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// A standalone node rests while it is idle: no peer waits for the node, and its
// periodic tasks would find nothing to do. Tests in virtual time can therefore
// skip days at once.
//
// PauseDetector.Run stops ticking after an interval without a call of Wake, and
// the other periodic tasks wait for its next tick. The coarse clock does not
// depend on the ticks, so entries still expire on time.

// RestWhenIdle makes Run stop ticking after an interval without a call of Wake or
// Check, until the next such call. Pauses and scheduler lag during a rest go unnoticed,
// so the node must be unable to get peers. RestWhenIdle must be called before p is
// shared.
func (p *PauseDetector) RestWhenIdle() { p.used = make(chan struct{}, 1) }

// Wake ensures that Run ticks at least once more. It never blocks.
func (p *PauseDetector) Wake() {
	select {
	case p.used <- struct{}{}:
	default:
	}
}

// restIfIdle releases the tasks that wait for a tick. Unless Wake has been called
// since the previous tick, it then blocks until Wake is called or ctx is done.
func (p *PauseDetector) restIfIdle(ctx context.Context) {
	p.ticked.Fire()
	select {
	case <-p.used:
		return
	default:
	}
	p.lags.suspend()
	p.lastProgress.Store(math.MaxInt64) // The rest must not count as a pause.
	select {
	case <-p.used:
	case <-ctx.Done():
	}
	p.checkAndSampleCPU()
	p.lastProgress.Store(p.lastCheck.Load())
}

// A Round is one run of a periodic task. It lets the task rest with its node.
type Round struct {
	clock  Clock
	ticked <-chan struct{} // nil if the node never rests
}

// BeginRound returns a new Round. A task must call it before looking for work,
// so that the task cannot miss a concurrent change.
func (p *PauseDetector) BeginRound() Round {
	if p.used == nil {
		return Round{}
	}
	return Round{clock: p.clock, ticked: p.ticked.Next()}
}

// Rest blocks until PauseDetector.Run has ticked since BeginRound, or until ctx is
// done. Run does not tick while the node is idle. Rest returns at once on a node that
// never rests.
func (r Round) Rest(ctx context.Context) {
	if r.ticked == nil {
		return
	}
	select {
	case <-r.ticked:
	case <-ctx.Done():
	}
}

// suspendCheckInterval limits how late RestUntil returns after the machine has
// been suspended. Timers do not count the suspended time.
const suspendCheckInterval = time.Minute

// RestUntil is like Rest, but also returns when [Clock.Elapsed] reaches deadline.
func (r Round) RestUntil(ctx context.Context, deadline time.Duration) {
	for r.ticked != nil && ctx.Err() == nil {
		left := deadline - r.clock.Elapsed()
		if left <= 0 || task.SleepOr(ctx, min(left, suspendCheckInterval), r.ticked) {
			return
		}
	}
}
