package task

import (
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"time"
)

// Sleep blocks until d has elapsed or ctx is done.
func Sleep(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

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

// IsTimeout reports whether err is a context or I/O deadline error.
func IsTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded)
}

// Detached returns a context that has the values and deadline of ctx, but is
// not cancelled when ctx is cancelled.
func Detached(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if ctx = context.WithoutCancel(ctx); ok {
		return context.WithDeadline(ctx, deadline)
	}
	return context.WithCancel(ctx)
}
