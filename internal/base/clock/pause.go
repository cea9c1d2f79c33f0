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
const PauseBeat = 50 * time.Millisecond

var errPaused = errors.New("peercache: connection is from before a pause of this process")

// Pauses notices that this process did not run for a while, because it was
// stopped or the machine slept. The first goroutine that looks after such a gap
// notices it: each connection looks after it read something and before it
// believes what it read, since by then the others may have taken this node out
// of their tables.
type Pauses struct {
	clock  Clock
	limit  time.Duration
	notice func(time.Duration) // must not block
	Span   uint64              // cycles for which a look holds; 0: none
	length float64             // of a cycle, in nanoseconds
	lag    int64               // how far beat may be behind a look, in nanoseconds: or each look would write to it

	beat  atomic.Int64  // clock.Elapsed at the last look
	seen  atomic.Uint64 // cycles when a glance last led to a look
	beats atomic.Uint64 // how often Run has looked
	count atomic.Uint64 // pauses so far; a connection belongs to the count it began with

	late lateness // of this process

	mu sync.Mutex // held while a pause is counted
}

// Init begins to watch a clock. notice is called with each pause that is longer than limit.
func (p *Pauses) Init(c Clock, limit time.Duration, notice func(time.Duration)) {
	p.clock, p.limit, p.notice = c, limit, notice
	if _, ok := c.(*System); ok {
		holds := min(GlanceTime, limit/4)
		lag := holds / 8
		if p.Span = cyclesIn(holds - lag); p.Span != 0 {
			p.length, p.lag = float64(holds-lag)/float64(p.Span), int64(lag)
		}
	}
	p.beat.Store(int64(c.Elapsed()))
}

// Run looks now and then until ctx ends, so that a node at rest does not seem
// to have been paused, and notes when this process is late.
func (p *Pauses) Run(ctx context.Context) {
	for a := (AwakeClock{Beat: PauseBeat, looked: time.Now()}); ctx.Err() == nil; {
		before, pauses := a.looked, p.count.Load()
		task.Sleep(ctx, PauseBeat)
		p.beats.Add(1)
		p.Look()
		counted := a.Look()
		lost := a.looked.Sub(before) - counted
		if p.count.Load() != pauses {
			lost = 0 // a pause has its own rules
		}
		p.late.note(a.looked, lost)
	}
}

// Beats returns a number that grows each [PauseBeat].
func (p *Pauses) Beats() uint64 { return p.beats.Load() }

// LateWithin returns for how much of the last time, some seconds at most, this
// process was late without being paused.
func (p *Pauses) LateWithin(last time.Duration) time.Duration {
	return p.late.within(last, PauseBeat)
}

// Look notices a pause that has just ended and returns how many there were.
func (p *Pauses) Look() uint64 {
	now := int64(p.clock.Elapsed())
	before := p.beat.Load()
	if time.Duration(now-before) > p.limit {
		p.ended(now)
	} else if now > before+p.lag {
		p.beat.CompareAndSwap(before, now)
	}
	return p.count.Load()
}

// Glance is Look for callers that come too often to read the clock each time.
// It returns a time on the clock that is not yet [GlanceTime] ago.
func (p *Pauses) Glance() time.Duration { return p.Moment().Recent }

// Count is Look at the cost of a glance.
func (p *Pauses) Count() uint64 {
	p.Glance()
	return p.count.Load()
}

// A Moment is when something short began.
type Moment struct {
	Recent time.Duration // on the clock, not yet [GlanceTime] ago
	cycles uint64
}

// Moment is Glance for what is measured with [Pauses.Since].
func (p *Pauses) Moment() Moment {
	// 1. The cycles are read. 2. The clock is. So no more than span has passed
	// since the beat for a goroutine that finds these cycles.
	now := cycles()
	if now-p.seen.Load() >= p.Span {
		p.Look()
		p.seen.Store(now)
	}
	return Moment{time.Duration(p.beat.Load()), now}
}

// Since returns about how long ago a moment was, to a few percent, and costs as little as a
// glance. Beyond [GlanceTime] it reads the clock, and is off by no more than that.
func (p *Pauses) Since(m Moment) time.Duration {
	if p.Span == 0 {
		return p.clock.Elapsed() - m.Recent
	}
	passed := cycles() - m.cycles
	counted := time.Duration(float64(passed) * p.length)
	if passed < p.Span {
		return counted
	}
	most := p.clock.Elapsed() - m.Recent
	return max(min(counted, most), most-GlanceTime, 0)
}

// ended counts the pause that ended now, unless another looker was faster.
func (p *Pauses) ended(now int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	gap := time.Duration(now - p.beat.Load())
	if gap <= p.limit {
		return
	}
	// The beat goes last: a goroutine that sees it sees the new count, and what
	// notice did as well.
	p.count.Add(1)
	p.notice(gap)
	p.beat.Store(now)
}

// Guard returns a check for a connection that begins now: it fails once a
// pause has happened since.
func (p *Pauses) Guard() func() error {
	began := p.Look()
	return func() error {
		if p.Look() != began {
			return errPaused
		}
		return nil
	}
}
