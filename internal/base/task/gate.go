package task

import (
	"sync"
	"time"
)

// A Gate counts running calls, and admits no new calls once it is closed. It is
// safe for concurrent use, and the zero value is an open gate.
type Gate struct {
	mu      sync.Mutex
	closed  bool
	running int
	// idle is closed when running drops to 0. It is nil if there is no waiter.
	idle chan struct{}
}

// Enter reports whether a call may begin. If so, the caller must call Leave.
func (g *Gate) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.running++
	}
	return !g.closed
}

// Leave records that a call has returned.
func (g *Gate) Leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.running--
	if g.running == 0 && g.idle != nil {
		close(g.idle)
		g.idle = nil
	}
}

// Close makes all later calls of Enter fail.
func (g *Gate) Close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
}

// Wait waits until no call is running or timeout fires, and returns the number of
// running calls. A nil timeout never fires.
func (g *Gate) Wait(timeout <-chan time.Time) (running int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.running == 0 {
		return 0
	}
	if g.idle == nil {
		g.idle = make(chan struct{})
	}
	idle := g.idle
	g.mu.Unlock()
	select {
	case <-idle:
	case <-timeout:
	}
	g.mu.Lock()
	return g.running
}
