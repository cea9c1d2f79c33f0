package peer

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
)

// A callLimiter is a semaphore that limits the number of in-flight calls.
// Callers beyond the limit wait in FIFO order. It is safe for concurrent use.
type callLimiter struct {
	limit   int64 // immutable
	used    atomic.Int64
	waiters atomic.Int64 // len(queue), readable without holding mu

	mu sync.Mutex
	// queue holds a channel for each waiter, which receives true when the
	// waiter is admitted and false when it is rejected. It is guarded by mu.
	queue []chan bool
}

// ErrQueueRejected is returned for a request that was waiting for an in-flight
// slot when its peer became unresponsive.
var ErrQueueRejected = errors.New("peercache: peer is unresponsive; queued request rejected")

// acquire takes a slot, blocking until one is free. It returns ctx.Err() if ctx
// is done first, or ErrQueueRejected if rejectWaiters is called.
func (l *callLimiter) acquire(ctx context.Context) error {
	if l.waiters.Load() == 0 && l.tryAcquire() {
		return nil
	}
	ready := make(chan bool, 1)
	l.mu.Lock()
	l.waiters.Add(1)
	l.queue = append(l.queue, ready)
	l.admitLocked() // A slot may have been released before waiters was incremented.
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
	return admissionError(<-ready) // admitted or rejected just as ctx ended
}

func admissionError(admitted bool) error {
	if !admitted {
		return ErrQueueRejected
	}
	return nil
}

// rejectWaiters fails all blocked acquire calls with ErrQueueRejected.
func (l *callLimiter) rejectWaiters() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.waiters.Add(-int64(len(l.queue)))
	for _, ready := range l.queue {
		ready <- false
	}
	l.queue = nil
}

// tryAcquire takes a slot without blocking and reports whether it succeeded.
func (l *callLimiter) tryAcquire() bool {
	if l.used.Add(1) <= l.limit {
		return true
	}
	l.used.Add(-1)
	return false
}

// forceAcquire takes a slot even if that exceeds the limit.
func (l *callLimiter) forceAcquire() { l.used.Add(1) }

// release frees a slot and admits the next waiter, if any.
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
		l.queue[0] = nil
		l.queue = l.queue[1:]
		l.waiters.Add(-1)
	}
}

// inFlight returns the number of slots in use.
func (l *callLimiter) inFlight() int64 { return l.used.Load() }
