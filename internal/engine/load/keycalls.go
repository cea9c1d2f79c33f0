package load

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/state/store"
)

const (
	// maxCallsPerKey limits the loader calls for one key that keep running although
	// their results are no longer needed, as long as no call has exceeded LoadTimeout.
	maxCallsPerKey = 4
	// maxCallDelay is the maximum backoff between calls of a loader that hangs.
	// If LoadTimeout is longer than maxCallDelay, it is used as the maximum
	// instead.
	maxCallDelay = time.Minute
	// minRunTime is how long an unneeded call may run in total while it delays the
	// new load of its key. Most queries finish in that time; see CancelGrace.
	minRunTime = 100 * time.Millisecond
)

// keyCalls tracks the running loader calls for each key, including calls whose
// flights have already ended. It prevents an unbounded number of calls for one
// key when a loader ignores its context.
type keyCalls struct {
	now func() time.Duration

	mu    sync.Mutex
	byKey map[cacheKey]*runningCalls
}

type runningCalls struct {
	calls    []*runningCall // oldest first
	returned chan struct{}  // closed when a call returns; nil if no load waits for that
}

type runningCall struct {
	start   time.Duration
	flights []*flight
	cancel  context.CancelFunc
}

// isUnneeded reports whether all flights of c have ended.
func isUnneeded(c *runningCall) bool {
	return !slices.ContainsFunc(c.flights, func(f *flight) bool { return !hasEnded(f) })
}

func (c *runningCall) cancelIfUnneeded() {
	if isUnneeded(c) {
		c.cancel()
	}
}

// unneeded returns the number of calls whose flights have all ended.
func (r *runningCalls) unneeded() (n int) {
	for _, call := range r.calls {
		if isUnneeded(call) {
			n++
		}
	}
	return n
}

// delay returns how long the next call must wait, assuming that no running call
// returns first.
//
// Once a call has exceeded the timeout, the loader is presumed to hang and
// calls back off exponentially. With n calls running, the next call starts
// 2^(n-1) timeouts after the most recent call.
func (r *runningCalls) delay(now, timeout time.Duration) time.Duration {
	if r == nil {
		return 0
	}
	if untilOverdue := r.calls[0].start + timeout - now; untilOverdue > 0 {
		if r.unneeded() < maxCallsPerKey {
			return 0
		}
		return untilOverdue
	}
	backoff := timeout
	limit := max(maxCallDelay, timeout)
	for i := 1; i < len(r.calls) && backoff < limit; i++ {
		backoff *= 2
	}
	return r.calls[len(r.calls)-1].start + min(backoff, limit) - now
}

func (c *keyCalls) delay(key cacheKey, timeout time.Duration) time.Duration {
	now := c.now()
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byKey[key].delay(now, timeout)
}

// wait blocks until the loader may be called for key, or until ctx is done.
func (c *keyCalls) wait(ctx context.Context, key cacheKey, timeout time.Duration) error {
	for {
		now := c.now()
		c.mu.Lock()
		calls := c.byKey[key]
		delay := calls.delay(now, timeout)
		if delay <= 0 {
			c.mu.Unlock()
			return nil
		}
		if calls.returned == nil {
			calls.returned = make(chan struct{})
		}
		returned := calls.returned
		c.mu.Unlock()
		select {
		case <-returned:
		case <-time.After(delay):
		case <-ctx.Done():
			return fmt.Errorf("previous loader call for the key is still running: %w", ctx.Err())
		}
	}
}

// begin records the start of a loader call for flights. The caller must call the
// returned function when the loader returns.
func (c *keyCalls) begin(flights []*flight, cancel context.CancelFunc) (returned func()) {
	records := make([]*runningCalls, len(flights))
	c.mu.Lock()
	defer c.mu.Unlock()
	call := &runningCall{c.now(), flights, cancel}
	for i, f := range flights {
		r := c.byKey[f.cacheKey]
		if r == nil {
			r = new(runningCalls)
			c.byKey[f.cacheKey] = r
		}
		r.calls = append(r.calls, call)
		records[i] = r
	}
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		for i, r := range records {
			r.calls = slices.DeleteFunc(r.calls, func(other *runningCall) bool { return other == call })
			if r.returned != nil {
				close(r.returned)
				r.returned = nil
			}
			if key := flights[i].cacheKey; len(r.calls) == 0 && c.byKey[key] == r {
				delete(c.byKey, key)
			}
		}
	}
}

// preempt shortens the grace period of the key's unneeded calls to minRunTime.
// It is called when a limit keeps the new load of the key from starting.
func (c *keyCalls) preempt(key cacheKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r := c.byKey[key]; r != nil {
		for _, call := range r.calls {
			time.AfterFunc(call.start+minRunTime-c.now(), call.cancelIfUnneeded)
		}
	}
}

// forget stops tracking all loader calls of a cache.
func (c *keyCalls) forget(ns *store.Namespace) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.byKey, func(key cacheKey, _ *runningCalls) bool { return key.ns == ns })
}
