package clock

import (
	"context"
	"os"
	"sync"

	"github.com/peercache/peercache/internal/base/task"
)

// A pollProbe detects delays in the runtime's network poller, which can lag
// even when timers fire on time. It sends a byte through a pipe, which takes
// the same path through the kernel and the poller as data from a peer. It is
// safe for concurrent use. A nil *pollProbe never blocks.
type pollProbe struct {
	received chan struct{} // receives a value for each byte read
	done     chan struct{} // closed when the reader goroutine exits

	mu sync.Mutex // held while a byte is in flight
	w  *os.File   // write end of the pipe; guarded by mu
}

// newPollProbe starts a probe. It returns nil if the pipe cannot be created or
// tasks is closed.
func newPollProbe(tasks *task.Group) *pollProbe {
	r, w, err := os.Pipe()
	if err != nil {
		return nil
	}
	e := &pollProbe{received: make(chan struct{}, 1), done: make(chan struct{}), w: w}
	if !tasks.Go(func(ctx context.Context) {
		stop := context.AfterFunc(ctx, func() { w.Close() })
		defer stop()
		defer r.Close()
		defer close(e.done)
		for b := make([]byte, 1); ; {
			if _, err := r.Read(b); err != nil {
				return
			}
			e.received <- struct{}{}
		}
	}) {
		r.Close()
		w.Close()
		return nil
	}
	return e
}

// wait writes a byte to the pipe and blocks until the reader goroutine has
// received it.
func (e *pollProbe) wait() {
	if e == nil {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if _, err := e.w.Write([]byte{0}); err != nil {
		return
	}
	select {
	case <-e.received:
	case <-e.done:
	}
}
