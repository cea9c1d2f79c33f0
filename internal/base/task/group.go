// Package task runs goroutines and user callbacks. A Group owns goroutines that end
// together. Call runs a function of the program so that a panic, a call of
// runtime.Goexit or a function that never returns does not affect the cache.
package task

import (
	"context"
	"sync"
)

// A Group is goroutines that end together. Each gets a context that ends when
// the group is stopped, and returns soon after that. It may be used concurrently.
type Group struct {
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	mu     sync.Mutex
	closed bool // guarded by mu: no task is started any more
}

// Life returns the context of the tasks.
func (g *Group) Ctx() context.Context { return g.ctx }

// Go starts a task. It returns false when the group has ended.
func (g *Group) Go(f func(ctx context.Context)) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.tasks.Go(func() { f(g.ctx) })
	return true
}

// Stop ends the context of the tasks.
func (g *Group) Cancel() { g.cancel() }

// End stops the tasks, and lets none be started any more.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.cancel()
}

// Wait waits until all tasks have returned. The group has ended.
func (g *Group) Wait() { g.tasks.Wait() }

// NewGroup returns a group without tasks.
func NewGroup() *Group {
	g := new(Group)
	g.ctx, g.cancel = context.WithCancel(context.Background())
	return g
}
