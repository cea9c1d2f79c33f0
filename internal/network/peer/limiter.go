package peer

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
)

// A gate bounds how many callers are inside at a time. Those beyond wait outside, and the one that
// came first goes in first. It may be used concurrently.
type callLimiter struct {
	limit   int64 // constant
	used    atomic.Int64
	waiters atomic.Int64 // callers that wait, for one that leaves to see without the lock

	mu    sync.Mutex
	queue []chan bool // guarded by mu; gets true when its owner is in, false when it is turned away
}

var ErrQueueRejected = errors.New("peercache: there is no use in waiting")

// enter goes in, or waits until it may. The error is ctx's, or ErrTurnedAway.
func (l *callLimiter) acquire(ctx context.Context) error {
	if l.waiters.Load() == 0 && l.tryAcquire() {
		return nil
	}
	ready := make(chan bool, 1)
	l.mu.Lock()
	l.waiters.Add(1)
	l.queue = append(l.queue, ready)
	l.admitLocked() // a caller may have left before it could see that one waits
	l.mu.Unlock()
	select {
	case admitted := <-ready:
		return admissionError(admitted)
	case <-ctx.Done():
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.queue, ready); i >= 0 {
		l.queue = slices.Delete(l.queue, i, i+1)
		l.waiters.Add(-1)
		return ctx.Err()
	}
	return admissionError(<-ready) // just now
}

func admissionError(admitted bool) error {
	if !admitted {
		return ErrQueueRejected
	}
	return nil
}

// turnAway ends the waiting of all callers that wait.
func (l *callLimiter) rejectWaiters() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiters.Add(-int64(len(l.queue)))
	for _, ready := range l.queue {
		ready <- false
	}
	l.queue = nil
}

// try goes in if there is room.
func (l *callLimiter) tryAcquire() bool {
	if l.used.Add(1) <= l.limit {
		return true
	}
	l.used.Add(-1)
	return false
}

// force goes in although there may be no room.
func (l *callLimiter) forceAcquire() { l.used.Add(1) }

// leave goes out.
func (l *callLimiter) release() {
	l.used.Add(-1)
	if l.waiters.Load() > 0 {
		l.mu.Lock()
		l.admitLocked()
		l.mu.Unlock()
	}
}

func (l *callLimiter) admitLocked() {
	for len(l.queue) > 0 && l.tryAcquire() {
		l.queue[0] <- true
		l.queue = slices.Delete(l.queue, 0, 1)
		l.waiters.Add(-1)
	}
}

// Inside returns how many are in.
func (l *callLimiter) InFlight() int64 { return l.used.Load() }
