package clock

import (
	"context"
	"os"
	"sync"

	"github.com/peercache/peercache/internal/base/task"
)

// An echo tells how soon this process reads what comes to it: it sends itself a
// byte, which takes the way that what others send takes, through the system and
// the run time's poller. That may be late when all else is not. A nil echo
// answers at once. It may be used concurrently.
type pollProbe struct {
	received chan struct{} // gets a token for each byte that was read
	done     chan struct{} // closed when the reading goroutine ends

	mu sync.Mutex // held while a byte is under way
	w  *os.File   // guarded by mu
}

// newEcho returns nil where there is none to be had.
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

// wait sends a byte and waits until it was read.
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
