package clock

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// An AwakeClock measures time in which this process could do what it had to. When
// a look is late, so is all else here, such as the readers of connections: of the
// time since the look before less than a beat counts, and the less the later it
// is. It belongs to one goroutine.
type LagClock struct {
	Interval time.Duration // constant: between two looks
	probe    *pollProbe    // constant
	lastTick time.Time
}

// An Awake makes what measures such time. It may be used concurrently.
type LagMonitor struct {
	tasks *task.Group
	probe func() *pollProbe // makes it when it is wanted
}

// NewAwake returns an Awake. real says that the time of the process is real,
// and not a test's.
func NewLagMonitor(tasks *task.Group, realTime bool) *LagMonitor {
	w := &LagMonitor{tasks: tasks, probe: func() *pollProbe { return nil }}
	if realTime {
		w.probe = sync.OnceValue(func() *pollProbe { return newPollProbe(tasks) })
	}
	return w
}

// Clock returns a clock that is looked at each beat.
func (w *LagMonitor) Clock(interval time.Duration) LagClock {
	return LagClock{Interval: interval, probe: w.probe(), lastTick: time.Now()}
}

// Wait waits for a beat, or until ctx ends, and returns how much of the time
// since the last look counts.
func (a *LagClock) Wait(ctx context.Context) time.Duration {
	task.Sleep(ctx, a.Interval)
	return a.Tick()
}

// Look returns how much of the time since the last call counts.
func (a *LagClock) Tick() time.Duration {
	// Those that were ready to run before, such as the reader of a connection on
	// which something came, have run when this returns.
	a.probe.wait()
	runtime.Gosched()
	now := time.Now()
	passed := now.Sub(a.lastTick)
	a.lastTick = now
	if passed > a.Interval*3/2 {
		// It takes several turns of goroutines to read, to answer and to read
		// that: the longer each of them takes, the less this one proves. But
		// something counts, or a busy process would wait for the dead for ever.
		counts := time.Duration(float64(a.Interval) * float64(a.Interval) / float64(passed))
		return max(counts, passed/maxSlowdown)
	}
	return passed
}

const (
	// AwakeBeat is the beat of what counts time in which this process is awake.
	LagInterval = 10 * time.Millisecond

	// leastCounts is which part of its time counts for a process at least, however
	// late it is.
	maxSlowdown = 8
)

// WithTimeout is [context.WithTimeout], but that only time counts in which this
// process was awake. The context that ran out says that it was cancelled, for the
// cause [context.DeadlineExceeded].
func (w *LagMonitor) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if !w.tasks.Go(func(context.Context) {
		defer cancel(context.DeadlineExceeded)
		a := w.Clock(LagInterval)
		for left := d; left > 0 && ctx.Err() == nil; {
			left -= a.Wait(ctx)
		}
	}) {
		cancel(nil)
	}
	return ctx, func() { cancel(nil) }
}

// lateMemory is how long it is remembered when this process was late.
const lagRetention = 10 * time.Second

// A lateness remembers when this process was late. The zero lateness knows of
// none. It may be used concurrently.
type lagHistory struct {
	mu       sync.Mutex
	spans    []lagSpan // guarded by mu; in order
	lastTick time.Time // guarded by mu; when it was last known; zero: never
}

// A lateSpan is time that does not count, and when it ended.
type lagSpan struct {
	at   time.Time
	lost time.Duration
}

// note adds the time that was lost between the last two looks of an AwakeClock.
func (l *lagHistory) record(now time.Time, lost time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastTick = now
	l.spans = slices.DeleteFunc(l.spans, func(s lagSpan) bool { return now.Sub(s.at) > lagRetention })
	if lost > 0 {
		l.spans = append(l.spans, lagSpan{now, lost})
	}
}

// within returns for how much of the last time, some seconds at most, this
// process was late. beat is between two looks.
func (l *lagHistory) within(window, interval time.Duration) (lag time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, s := range l.spans {
		if age := now.Sub(s.at); age < window {
			lag += min(s.lost, window-age)
		}
	}
	if ongoing := now.Sub(l.lastTick) - 2*interval; !l.lastTick.IsZero() && ongoing > 0 {
		lag += ongoing
	}
	return min(lag, window)
}
