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
type AwakeClock struct {
	Beat   time.Duration // constant: between two looks
	echo   *echo         // constant
	looked time.Time
}

// An Awake makes what measures such time. It may be used concurrently.
type Awake struct {
	tasks *task.Group
	echo  func() *echo // makes it when it is wanted
}

// NewAwake returns an Awake. real says that the time of the process is real,
// and not a test's.
func NewAwake(tasks *task.Group, real bool) *Awake {
	w := &Awake{tasks: tasks, echo: func() *echo { return nil }}
	if real {
		w.echo = sync.OnceValue(func() *echo { return newEcho(tasks) })
	}
	return w
}

// Clock returns a clock that is looked at each beat.
func (w *Awake) Clock(beat time.Duration) AwakeClock {
	return AwakeClock{Beat: beat, echo: w.echo(), looked: time.Now()}
}

// Wait waits for a beat, or until ctx ends, and returns how much of the time
// since the last look counts.
func (a *AwakeClock) Wait(ctx context.Context) time.Duration {
	task.Sleep(ctx, a.Beat)
	return a.Look()
}

// Look returns how much of the time since the last call counts.
func (a *AwakeClock) Look() time.Duration {
	// Those that were ready to run before, such as the reader of a connection on
	// which something came, have run when this returns.
	a.echo.wait()
	runtime.Gosched()
	now := time.Now()
	passed := now.Sub(a.looked)
	a.looked = now
	if passed > a.Beat*3/2 {
		// It takes several turns of goroutines to read, to answer and to read
		// that: the longer each of them takes, the less this one proves. But
		// something counts, or a busy process would wait for the dead for ever.
		counts := time.Duration(float64(a.Beat) * float64(a.Beat) / float64(passed))
		return max(counts, passed/leastCounts)
	}
	return passed
}

const (
	// AwakeBeat is the beat of what counts time in which this process is awake.
	AwakeBeat = 10 * time.Millisecond

	// leastCounts is which part of its time counts for a process at least, however
	// late it is.
	leastCounts = 8
)

// WithTimeout is [context.WithTimeout], but that only time counts in which this
// process was awake. The context that ran out says that it was cancelled, for the
// cause [context.DeadlineExceeded].
func (w *Awake) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if !w.tasks.Go(func(context.Context) {
		defer cancel(context.DeadlineExceeded)
		a := w.Clock(AwakeBeat)
		for left := d; left > 0 && ctx.Err() == nil; {
			left -= a.Wait(ctx)
		}
	}) {
		cancel(nil)
	}
	return ctx, func() { cancel(nil) }
}

// lateMemory is how long it is remembered when this process was late.
const lateMemory = 10 * time.Second

// A lateness remembers when this process was late. The zero lateness knows of
// none. It may be used concurrently.
type lateness struct {
	mu     sync.Mutex
	spans  []lateSpan // guarded by mu; in order
	looked time.Time  // guarded by mu; when it was last known; zero: never
}

// A lateSpan is time that does not count, and when it ended.
type lateSpan struct {
	at   time.Time
	lost time.Duration
}

// note adds the time that was lost between the last two looks of an AwakeClock.
func (l *lateness) note(now time.Time, lost time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.looked = now
	l.spans = slices.DeleteFunc(l.spans, func(s lateSpan) bool { return now.Sub(s.at) > lateMemory })
	if lost > 0 {
		l.spans = append(l.spans, lateSpan{now, lost})
	}
}

// within returns for how much of the last time, some seconds at most, this
// process was late. beat is between two looks.
func (l *lateness) within(last, beat time.Duration) (late time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, s := range l.spans {
		if age := now.Sub(s.at); age < last {
			late += min(s.lost, last-age)
		}
	}
	if still := now.Sub(l.looked) - 2*beat; !l.looked.IsZero() && still > 0 {
		late += still
	}
	return min(late, last)
}
