package task

import (
	"context"
	"sync"
	"time"
)

// An IdleTimer calls onIdle once a timeout passes without activity. It is safe
// for concurrent use.
type IdleTimer struct {
	// remaining is called when the timer expires. A positive result extends the
	// timer by that duration.
	remaining func() time.Duration
	onIdle    func()

	// mu guards the fields below.
	mu      sync.Mutex
	timer   *time.Timer
	stopped bool
	fired   bool
}

// NewIdleTimer returns a timer that expires after timeout and then calls the
// function remaining. If that function returns a positive duration, the timer
// waits that long and checks again. Otherwise the timer calls onIdle.
func NewIdleTimer(timeout time.Duration, remaining func() time.Duration, onIdle func()) *IdleTimer {
	t := &IdleTimer{remaining: remaining, onIdle: onIdle}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer = time.AfterFunc(timeout, t.fire)
	return t
}

func (t *IdleTimer) fire() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.stopped {
		return // Stop was called just as the timer expired
	}
	if rest := t.remaining(); rest > 0 {
		t.timer.Reset(rest)
		return
	}
	t.fired = true
	t.onIdle()
}

// Stop stops the timer.
func (t *IdleTimer) Stop() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stopped = true
	t.timer.Stop()
}

// Reset restarts the timer with a new timeout, unless it has already fired.
func (t *IdleTimer) Reset(timeout time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.fired {
		t.stopped = false
		t.timer.Reset(timeout)
	}
}

// WithProgressTimeout returns a context that is canceled when work stops making
// progress, that is, when the result of the progress function stays the same
// for the idle duration. The context is also canceled once limit has elapsed.
func WithProgressTimeout(
	ctx context.Context, idle, limit time.Duration, progress func() int64,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	const checks = 8 // per idle duration
	last := progress()
	idleChecks := 0
	timer := NewIdleTimer(idle/checks, func() time.Duration {
		idleChecks++
		if now := progress(); now != last {
			last = now
			idleChecks = 0
		}
		if idleChecks == checks {
			return 0
		}
		return idle / checks
	}, cancel)
	return ctx, func() {
		timer.Stop()
		cancel()
	}
}
