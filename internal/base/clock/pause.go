package clock

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// PauseBeat is how often a running process notes that it runs.
const PauseInterval = 50 * time.Millisecond

var errPaused = errors.New("peercache: connection is from before a pause of this process")

// Pauses notices that this process did not run for a while, because it was
// stopped or the machine slept. The first goroutine that looks after such a gap
// notices it: each connection looks after it read something and before it
// believes what it read, since by then the others may have taken this node out
// of their tables.
type Pauses struct {
	clock        Clock
	limit        time.Duration
	onPause      func(time.Duration) // must not block
	CheckCycles  uint64              // cycles for which a look holds; 0: none
	cycleNanos   float64             // of a cycle, in nanoseconds
	maxStaleness int64               // how far beat may be behind a look, in nanoseconds: or each look would write to it

	lastCheck       atomic.Int64  // clock.Elapsed at the last look
	lastCheckCycles atomic.Uint64 // cycles when a glance last led to a look
	ticks           atomic.Uint64 // how often Run has looked
	count           atomic.Uint64 // pauses so far; a connection belongs to the count it began with

	lags lagHistory // of this process

	mu sync.Mutex // held while a pause is counted
}

// Init begins to watch a clock. notice is called with each pause that is longer than limit.
func (p *Pauses) Init(c Clock, limit time.Duration, onPause func(time.Duration)) {
	p.clock, p.limit, p.onPause = c, limit, onPause
	if _, ok := c.(*System); ok {
		validity := min(CoarseResolution, limit/4)
		lag := validity / 8
		if p.CheckCycles = cyclesIn(validity - lag); p.CheckCycles != 0 {
			p.cycleNanos, p.maxStaleness = float64(validity-lag)/float64(p.CheckCycles), int64(lag)
		}
	}
	p.lastCheck.Store(int64(c.Elapsed()))
}

// Run looks now and then until ctx ends, so that a node at rest does not seem
// to have been paused, and notes when this process is late.
func (p *Pauses) Run(ctx context.Context) {
	for a := (LagClock{Interval: PauseInterval, lastTick: time.Now()}); ctx.Err() == nil; {
		before, pauses := a.lastTick, p.count.Load()
		task.Sleep(ctx, PauseInterval)
		p.ticks.Add(1)
		p.Check()
		counted := a.Tick()
		lost := a.lastTick.Sub(before) - counted
		if p.count.Load() != pauses {
			lost = 0 // a pause has its own rules
		}
		p.lags.record(a.lastTick, lost)
	}
}

// Beats returns a number that grows each [PauseBeat].
func (p *Pauses) Ticks() uint64 { return p.ticks.Load() }

// LateWithin returns for how much of the last time, some seconds at most, this
// process was late without being paused.
func (p *Pauses) LagWithin(window time.Duration) time.Duration {
	return p.lags.within(window, PauseInterval)
}

// Look notices a pause that has just ended and returns how many there were.
func (p *Pauses) Check() uint64 {
	now := int64(p.clock.Elapsed())
	before := p.lastCheck.Load()
	if time.Duration(now-before) > p.limit {
		p.recordPause(now)
	} else if now > before+p.maxStaleness {
		p.lastCheck.CompareAndSwap(before, now)
	}
	return p.count.Load()
}

// Glance is Look for callers that come too often to read the clock each time.
// It returns a time on the clock that is not yet [GlanceTime] ago.
func (p *Pauses) CoarseNow() time.Duration { return p.Instant().Coarse }

// Count is Look at the cost of a glance.
func (p *Pauses) Count() uint64 {
	p.CoarseNow()
	return p.count.Load()
}

// A Moment is when something short began.
type Instant struct {
	Coarse time.Duration // on the clock, not yet [GlanceTime] ago
	cycles uint64
}

// Moment is Glance for what is measured with [Pauses.Since].
func (p *Pauses) Instant() Instant {
	// 1. The cycles are read. 2. The clock is. So no more than span has passed
	// since the beat for a goroutine that finds these cycles.
	now := cycles()
	if now-p.lastCheckCycles.Load() >= p.CheckCycles {
		p.Check()
		p.lastCheckCycles.Store(now)
	}
	return Instant{time.Duration(p.lastCheck.Load()), now}
}

// Since returns about how long ago a moment was, to a few percent, and costs as little as a
// glance. Beyond [GlanceTime] it reads the clock, and is off by no more than that.
func (p *Pauses) Since(m Instant) time.Duration {
	if p.CheckCycles == 0 {
		return p.clock.Elapsed() - m.Coarse
	}
	passed := cycles() - m.cycles
	counted := time.Duration(float64(passed) * p.cycleNanos)
	if passed < p.CheckCycles {
		return counted
	}
	upper := p.clock.Elapsed() - m.Coarse
	return max(min(counted, upper), upper-CoarseResolution, 0)
}

// ended counts the pause that ended now, unless another looker was faster.
func (p *Pauses) recordPause(now int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	gap := time.Duration(now - p.lastCheck.Load())
	if gap <= p.limit {
		return
	}
	// The beat goes last: a goroutine that sees it sees the new count, and what
	// notice did as well.
	p.count.Add(1)
	p.onPause(gap)
	p.lastCheck.Store(now)
}

// Guard returns a check for a connection that begins now: it fails once a
// pause has happened since.
func (p *Pauses) Guard() func() error {
	initial := p.Check()
	return func() error {
		if p.Check() != initial {
			return errPaused
		}
		return nil
	}
}
