package task

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// CloseGrace is how long Node.Close waits for running user callbacks to return
// after it has cancelled their contexts.
const CloseGrace = time.Second

// ShutdownGrace is the maximum time that Node.Shutdown waits for running user
// callbacks.
const ShutdownGrace = 30 * time.Second

// ReturnGrace is how long a caller keeps waiting for a user callback after the
// callback's context is done.
const ReturnGrace = 10 * time.Millisecond

// A Func identifies a user callback in logs and error messages.
type Func struct {
	Name  string
	Cache string // name of the cache, or empty for a node-level callback
}

// String returns the name of the callback, followed by the name of its cache if
// it has one.
func (f Func) String() string {
	if f.Cache == "" {
		return f.Name
	}
	return fmt.Sprintf("%s of cache %q", f.Name, f.Cache)
}

// Callbacks tracks the running user callbacks of a node. Each callback runs in a
// dedicated goroutine, so it can panic, call runtime.Goexit, block forever or
// close the node without affecting the node's own goroutines. Callbacks is safe for
// concurrent use.
type Callbacks struct {
	mu sync.Mutex
	// running is the number of running calls of each callback. It is guarded by
	// mu.
	running map[Func]int
	total   int // total is the sum of the counts in running. It is guarded by mu.
	// idleCh is closed when total drops to 0, and is nil if there is no waiter.
	// It is guarded by mu.
	idleCh chan struct{}
}

func (h *Callbacks) enter(f Func) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.running[f]++
	h.total++
}

func (h *Callbacks) leave(f Func) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.running[f]--
	if h.running[f] == 0 {
		delete(h.running, f)
	}
	h.total--
	if h.total == 0 && h.idleCh != nil {
		close(h.idleCh)
		h.idleCh = nil
	}
}

// idle returns a channel that is closed when no callback is running.
func (h *Callbacks) idle() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.idleCh == nil {
		h.idleCh = make(chan struct{})
		if h.total == 0 {
			idle := h.idleCh
			h.idleCh = nil
			close(idle)
			return idle
		}
	}
	return h.idleCh
}

// pending returns a human-readable list of the running callbacks, or "" if
// there are none.
func (h *Callbacks) pending() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var parts []string
	for f, count := range h.running {
		if count == 1 {
			parts = append(parts, fmt.Sprintf("1 call of %v has not returned", f))
		} else {
			parts = append(parts, fmt.Sprintf("%d calls of %v have not returned", count, f))
		}
	}
	slices.Sort(parts)
	return strings.Join(parts, ", ")
}

// Wait blocks until all callbacks have returned, d has elapsed or ctx is done.
// It returns a description of the callbacks that are still running, or "" if
// there are none.
func (h *Callbacks) Wait(ctx context.Context, d time.Duration) string {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-h.idle():
		return ""
	case <-ctx.Done():
	case <-timer.C:
	}
	return h.pending()
}

// NewCallbacks returns a Callbacks with no running callbacks.
func NewCallbacks() *Callbacks { return &Callbacks{running: make(map[Func]int)} }

// An Outcome is the result of a user callback run by [Call].
type Outcome[T any] struct {
	V        T
	Panicked *PanicError // non-nil after a panic or runtime.Goexit
}

// Call runs a user callback in a new goroutine and returns a buffered channel
// that receives the outcome. The panicked hook is optional. If the callback
// panics or calls runtime.Goexit, the hook runs on the new goroutine before the
// outcome is sent, even if the caller has stopped waiting.
func Call[T any](h *Callbacks, f Func, call func() T, panicked func(*PanicError)) <-chan Outcome[T] {
	done := make(chan Outcome[T], 1)
	h.enter(f)
	go func() {
		defer h.leave(f)
		guard(call, panicked, func(o Outcome[T]) { done <- o })
	}()
	return done
}

// guard runs call, and passes its outcome to finish even after a panic or runtime.Goexit.
func guard[T any](call func() T, panicked func(*PanicError), finish func(Outcome[T])) {
	var o Outcome[T]
	returned := false
	defer func() {
		if r := recover(); r != nil {
			o.Panicked = NewPanicError(r)
		} else if !returned {
			o.Panicked = NewPanicError(ErrGoexit)
		}
		if o.Panicked != nil && panicked != nil {
			panicked(o.Panicked)
		}
		finish(o)
	}()
	o.V = call()
	returned = true
}

// CallHere is like [Call] followed by [Await] with ReturnGrace, but gives the calling
// goroutine to the callback, and therefore may never return. It calls finish exactly
// once, with the results of Await. If the callback does not return in time, finish runs
// on another goroutine.
func CallHere[T any](
	ctx context.Context, h *Callbacks, f Func, call func() T, panicked func(*PanicError),
	finish func(o Outcome[T], ok bool),
) {
	var finished atomic.Bool
	stop := context.AfterFunc(ctx, func() {
		time.AfterFunc(ReturnGrace, func() {
			if !finished.Swap(true) {
				finish(Outcome[T]{}, false)
			}
		})
	})
	h.enter(f)
	guard(call, panicked, func(o Outcome[T]) {
		h.leave(f)
		stop()
		if !finished.Swap(true) {
			finish(o, true)
		}
	})
}

// Await waits for the outcome of a [Call]. Once ctx is done, it keeps waiting
// for the given grace period, and returns false if the callback has still not
// returned.
func Await[T any](ctx context.Context, done <-chan Outcome[T], grace time.Duration) (o Outcome[T], ok bool) {
	select {
	case o = <-done:
		return o, true
	case <-ctx.Done():
	}
	timer := time.NewTimer(grace)
	defer timer.Stop()
	select {
	case o = <-done:
		return o, true
	case <-timer.C:
		return o, false
	}
}
