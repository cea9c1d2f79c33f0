package clock

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/base/task"
)

// A LagClock measures elapsed time, discounting periods of scheduler lag. When
// a tick is late, the goroutines that read connections are probably late too,
// so the delay should not count toward a peer's timeout. The later a tick is,
// the smaller the share of the elapsed time that counts. A LagClock is not safe
// for concurrent use.
type LagClock struct {
	Interval time.Duration // expected time between ticks; immutable
	clock    Clock         // immutable; needed only by Wait
	probe    *pollProbe    // detects network poller lag; immutable, may be nil
	lastTick time.Time
}

// A LagMonitor creates clocks and timeouts that discount scheduler lag. It is
// safe for concurrent use.
type LagMonitor struct {
	clock Clock
	tasks *task.Group
	probe func() *pollProbe // returns the shared probe, creating it on first use

	mu       sync.Mutex
	timeouts map[*lagTimeout]struct{} // guarded by mu
	running  bool                     // whether expireTimeouts is running; guarded by mu
}

// A lagTimeout is the state of a context from [LagMonitor.WithTimeout].
type lagTimeout struct {
	start  time.Time
	left   time.Duration // guarded by LagMonitor.mu
	cancel context.CancelCauseFunc
}

// NewLagMonitor returns a LagMonitor that runs its goroutines in tasks.
// realTime must be false in tests that use virtual time.
func NewLagMonitor(c Clock, tasks *task.Group, realTime bool) *LagMonitor {
	w := &LagMonitor{clock: c, tasks: tasks, probe: func() *pollProbe { return nil }}
	w.timeouts = make(map[*lagTimeout]struct{})
	if realTime {
		w.probe = sync.OnceValue(func() *pollProbe { return newPollProbe(tasks) })
	}
	return w
}

// Clock returns a LagClock that expects a tick once per interval.
func (w *LagMonitor) Clock(interval time.Duration) LagClock {
	return LagClock{Interval: interval, clock: w.clock, probe: w.probe(), lastTick: time.Now()}
}

// Wait sleeps for one interval or until ctx is done, and then returns the
// result of Tick.
func (a *LagClock) Wait(ctx context.Context) time.Duration {
	task.Sleep(ctx, a.Interval)
	a.clock.Running(ctx)
	return a.Tick()
}

// Tick returns the time since the previous tick, discounted for scheduler lag.
func (a *LagClock) Tick() time.Duration {
	// Let runnable goroutines go first, in particular the readers of
	// connections that have received data.
	a.probe.wait()
	runtime.Gosched()
	now := time.Now()
	passed := now.Sub(a.lastTick)
	a.lastTick = now
	if passed > a.Interval*3/2 {
		// The tick is late, so count only part of the elapsed time. A request
		// and its response pass through several goroutines, and lag in each of
		// them can delay the response of a healthy peer. Some of the time must
		// still count, or an overloaded process would never time out a dead
		// peer.
		counts := time.Duration(float64(a.Interval) * float64(a.Interval) / float64(passed))
		return max(counts, passed/maxSlowdown)
	}
	return passed
}

const (
	// LagInterval is the tick interval for timeouts that discount scheduler
	// lag.
	LagInterval = 10 * time.Millisecond

	// maxSlowdown is the largest factor by which a LagClock can run slower than
	// real time.
	maxSlowdown = 8
)

// WithTimeout is like [context.WithTimeout], but discounts scheduler lag. When
// the timeout expires, the context's error is [context.Canceled] and its cause
// is [context.DeadlineExceeded].
func (w *LagMonitor) WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	t := &lagTimeout{start: time.Now(), left: d, cancel: cancel}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.running = w.running || w.tasks.Go(w.expireTimeouts)
	if w.running {
		w.timeouts[t] = struct{}{}
	} else {
		cancel(nil)
	}
	return ctx, func() {
		cancel(nil)
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.timeouts, t)
	}
}

// expireTimeouts counts down all timeouts, and returns when none is left. They
// share one LagClock, so that an overloaded process with many timeouts does not
// also have many ticks. When ctx is done, all timeouts are canceled.
func (w *LagMonitor) expireTimeouts(ctx context.Context) {
	for a, running := w.Clock(LagInterval), true; running; {
		passed := a.Wait(ctx)
		w.mu.Lock()
		for t := range w.timeouts {
			t.left -= min(passed, time.Since(t.start))
			if t.left <= 0 {
				t.cancel(context.DeadlineExceeded)
			} else if ctx.Err() != nil {
				t.cancel(nil)
			} else {
				continue
			}
			delete(w.timeouts, t)
		}
		running = len(w.timeouts) > 0
		w.running = running
		w.mu.Unlock()
	}
}

// lagRetention is how long a lagHistory keeps a period of scheduler lag.
const lagRetention = 10 * time.Second

// A lagHistory records recent periods of scheduler lag. It is safe for
// concurrent use, and the zero value is an empty history.
type lagHistory struct {
	mu       sync.Mutex
	spans    []lagSpan // periods of lag, oldest first; guarded by mu
	lastTick time.Time // time of the last record call, or zero; guarded by mu
}

// A lagSpan is a period in which the process did not run, described by its end time and
// its length.
type lagSpan struct {
	at   time.Time
	lost time.Duration
	// stopped is set if the process was stopped, which does not count as scheduler lag.
	stopped bool
}

// record adds the time lost between the last two ticks of a LagClock. stopped is as in
// lagSpan.
func (l *lagHistory) record(now time.Time, lost time.Duration, stopped bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastTick = now
	l.spans = slices.DeleteFunc(l.spans, func(s lagSpan) bool { return now.Sub(s.at) > lagRetention })
	if lost > 0 {
		l.spans = append(l.spans, lagSpan{now, lost, stopped})
	}
}

// suspend keeps the time until the next record call from counting as lag.
func (l *lagHistory) suspend() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastTick = time.Time{}
}

// within returns the total scheduler lag during the most recent period of
// length window, including lag that is still ongoing, and the total time for which
// the process was stopped. The window should not exceed lagRetention. The interval
// argument is the expected time between ticks.
func (l *lagHistory) within(window, interval time.Duration) (lag, stopped time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, s := range l.spans {
		switch age := now.Sub(s.at); {
		case age >= window:
		case s.stopped:
			stopped += min(s.lost, window-age)
		default:
			lag += min(s.lost, window-age)
		}
	}
	if ongoing := now.Sub(l.lastTick) - 2*interval; !l.lastTick.IsZero() && ongoing > 0 {
		lag += ongoing
	}
	return min(lag, window), stopped
}
