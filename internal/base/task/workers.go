package task

import (
	"sync"
	"time"
)

const (
	// maxIdleWorkers limits the goroutines that wait for work in one Workers.
	maxIdleWorkers = 128
	// workerIdleTime is the longest time for which a goroutine waits for work.
	workerIdleTime = 100 * time.Millisecond
)

// Workers runs functions concurrently, and reuses the goroutines of functions
// that have returned. A reused goroutine already has a large enough stack,
// which saves the cost of growing a new stack for every small request. A
// function never waits for another function to finish, and idle
// goroutines exit within 100 ms.
//
// The zero value is ready to use. Workers is safe for concurrent use.
type Workers struct {
	running sync.WaitGroup

	mu      sync.Mutex
	idle    []chan func() // inboxes of the idle goroutines, most recently used last
	retire  *time.Timer   // pending call of retireIdle, or nil
	closing bool          // whether StopReuse has been called
}

// Go runs f on an idle goroutine, or on a new goroutine if none is idle.
func (w *Workers) Go(f func()) {
	w.mu.Lock()
	n := len(w.idle)
	if n == 0 {
		w.mu.Unlock()
		w.running.Add(1)
		go w.work(f)
		return
	}
	inbox := w.idle[n-1]
	w.idle = w.idle[:n-1]
	w.mu.Unlock()
	inbox <- f
}

// work runs f, and then the functions that Go passes to this goroutine.
func (w *Workers) work(f func()) {
	defer w.running.Done()
	inbox := make(chan func(), 1)
	for f != nil {
		f()
		if !w.addIdle(inbox) {
			return
		}
		f = <-inbox
	}
}

// addIdle registers the inbox of an idle goroutine. It returns false if the
// goroutine must exit instead.
func (w *Workers) addIdle(inbox chan func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closing || len(w.idle) == maxIdleWorkers {
		return false
	}
	w.idle = append(w.idle, inbox)
	if w.retire == nil {
		w.retire = time.AfterFunc(workerIdleTime, w.retireIdle)
	}
	return true
}

// retireIdle makes the idle goroutines exit.
func (w *Workers) retireIdle() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, inbox := range w.idle {
		close(inbox)
	}
	if w.retire != nil {
		w.retire.Stop()
	}
	w.idle = nil
	w.retire = nil
}

// StopReuse makes the idle goroutines exit, and makes every other goroutine exit as
// soon as its function returns. Go may still be called.
func (w *Workers) StopReuse() {
	w.mu.Lock()
	w.closing = true
	w.mu.Unlock()
	w.retireIdle()
}

// Wait calls StopReuse and blocks until all goroutines have exited. The running
// functions may still call Go.
func (w *Workers) Wait() {
	w.StopReuse()
	w.running.Wait()
}
