package task

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// CloseGrace is how long Close waits for functions of the program's own that have
// not returned yet. Their contexts have ended.
const CloseGrace = time.Second

// ShutdownGrace is how long Shutdown waits for them at most.
const ShutdownGrace = 30 * time.Second

// ReturnGrace is how long a function of the program's own may take to return after
// the context that it was given ended, until the call goes on without it.
const ReturnGrace = 10 * time.Millisecond

// A Func names a function of the program's own, for people.
type Func struct {
	Name  string
	Cache string // the cache that it belongs to; empty: it is the node's
}

// String returns the name, and that of the cache.
func (f Func) String() string {
	if f.Cache == "" {
		return f.Name
	}
	return fmt.Sprintf("%s of cache %q", f.Name, f.Cache)
}

// Calls are the calls of functions of the program's own that the node makes
// in goroutines for nothing else. Such a function may panic, end its goroutine,
// never return or close the node: no goroutine of the node's own depends on it.
type Calls struct {
	mu      sync.Mutex
	running map[Func]int  // guarded by mu; how many calls have not returned
	total   int           // guarded by mu; the sum of running
	idleCh  chan struct{} // guarded by mu; closed when all is 0; nil: no goroutine waits
}

func (h *Calls) enter(f Func) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.running[f]++
	h.total++
}

func (h *Calls) leave(f Func) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.running[f]--; h.running[f] == 0 {
		delete(h.running, f)
	}
	if h.total--; h.total == 0 && h.idleCh != nil {
		close(h.idleCh)
		h.idleCh = nil
	}
}

// idle returns a channel that is closed when no call runs.
func (h *Calls) idle() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.idleCh == nil {
		h.idleCh = make(chan struct{})
		if h.total == 0 {
			none := h.idleCh
			h.idleCh = nil
			close(none)
			return none
		}
	}
	return h.idleCh
}

// pending says for people which calls have not returned; empty: all have.
func (h *Calls) pending() string {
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

// Wait waits until no call runs, for at most d and until ctx ends, and returns
// what is pending then.
func (h *Calls) Wait(ctx context.Context, d time.Duration) string {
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

// NewCalls returns calls of which none runs.
func NewCalls() *Calls { return &Calls{running: make(map[Func]int)} }

// An Outcome is what a call of a function of the program's own ended with.
type Outcome[T any] struct {
	V        T
	Panicked *PanicError // not nil: it panicked or ended its goroutine instead of returning
}

// Call calls a function of the program's own in a goroutine of its own. The outcome is sent to the
// channel, which has room for it. panicked, if not nil, is called in that goroutine before the
// outcome is sent, whether or not a caller still waits.
func Call[T any](h *Calls, f Func, call func() T, panicked func(*PanicError)) <-chan Outcome[T] {
	done := make(chan Outcome[T], 1)
	h.enter(f)
	go func() {
		defer h.leave(f)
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
			done <- o
		}()
		o.V = call()
		returned = true
	}()
	return done
}

// Await returns the outcome of a call, or ok false when it has not returned
// soon after ctx ended.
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
