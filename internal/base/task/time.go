package task

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"sync"
	"time"
)

// Sleep blocks until d has elapsed or ctx is done.
func Sleep(ctx context.Context, d time.Duration) { SleepOr(ctx, d, nil) }

// SleepOr is like Sleep, but also returns when it receives from wake, and then
// returns true.
func SleepOr(ctx context.Context, d time.Duration, wake <-chan struct{}) (woken bool) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-wake:
		return true
	case <-timer.C:
	case <-ctx.Done():
	}
	return false
}

// A Backoff produces the delays between retries, which double from Min to Max. It
// is not safe for concurrent use.
type Backoff struct {
	Min, Max time.Duration // Min must be positive, and takes precedence over Max
	last     time.Duration
}

// Next returns the next delay.
func (b *Backoff) Next() time.Duration {
	b.last = max(min(2*b.last, b.Max), b.Min)
	return b.last
}

// Sleep sleeps for the next delay. It returns false if ctx is done.
func (b *Backoff) Sleep(ctx context.Context) bool {
	Sleep(ctx, b.Next())
	return ctx.Err() == nil
}

// Reset makes the next delay Min.
func (b *Backoff) Reset() { b.last = 0 }

// Jitter returns a random duration in the range [d/2, 3d/2). d must be
// positive.
func Jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }

// DeadlinePassed reports whether the deadline of ctx has passed. This can be
// true before ctx is done, for example when a peer reports the timeout before
// the local timer fires.
func DeadlinePassed(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) <= 0
}

// Ended is like ctx.Err, but also reports a deadline that has passed although the timer
// of ctx has not fired yet.
func Ended(ctx context.Context) error {
	if err := ctx.Err(); err != nil || !DeadlinePassed(ctx) {
		return err
	}
	return context.DeadlineExceeded
}

// IsTimeout reports whether err is a context or I/O deadline error.
func IsTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded)
}

// Detached returns a context that has the values and deadline of ctx, but is
// not cancelled when ctx is cancelled.
func Detached(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	ctx = context.WithoutCancel(ctx)
	if ok {
		return context.WithDeadline(ctx, deadline)
	}
	return context.WithCancel(ctx)
}

// WithValuesOf returns a context that ends with lifetime, and has the values of
// both contexts. If both have a key, the second context takes precedence.
func WithValuesOf(lifetime, values context.Context) context.Context {
	return &valuesContext{lifetime, context.WithoutCancel(values)}
}

type valuesContext struct {
	context.Context
	values context.Context
}

func (c *valuesContext) Value(key any) any {
	if value := c.values.Value(key); value != nil {
		return value
	}
	return c.Context.Value(key)
}

// A Timer is like the result of [time.AfterFunc], but Stop also releases the function. The
// runtime may keep a stopped timer, and all memory that its function refers to, until the
// timer would have fired.
type Timer struct {
	timer *time.Timer

	mu sync.Mutex
	f  func() // nil after Stop
}

// AfterFunc calls f on its own goroutine after d, unless the Timer is stopped first.
func AfterFunc(d time.Duration, f func()) *Timer {
	t := &Timer{f: f}
	t.timer = time.AfterFunc(d, t.fire)
	return t
}

func (t *Timer) fire() {
	t.mu.Lock()
	f := t.f
	t.mu.Unlock()
	if f != nil {
		f()
	}
}

// Stop cancels the call, unless it has started. It does nothing if t is nil.
func (t *Timer) Stop() {
	if t == nil {
		return
	}
	t.timer.Stop()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.f = nil
}
