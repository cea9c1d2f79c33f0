// Package task provides the concurrency helpers shared by the other packages. A
// [Group] owns goroutines that are stopped together. [Call] runs a user
// callback so that a panic, runtime.Goexit or a call that never returns cannot
// affect the node. A [Semaphore] limits concurrent loads.
package task

import (
	"context"
	"sync"
)

// A Group is a set of goroutines that are stopped together. Each goroutine
// receives the group's context and must return promptly when it is cancelled. A
// Group is safe for concurrent use.
type Group struct {
	ctx    context.Context
	cancel context.CancelFunc
	tasks  Workers

	mu     sync.Mutex
	closed bool // whether Close has been called; guarded by mu
}

// Ctx returns the context that is passed to the group's goroutines.
func (g *Group) Ctx() context.Context { return g.ctx }

// Go runs f concurrently. If the group is closed, it returns false
// without calling f.
func (g *Group) Go(f func(ctx context.Context)) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.tasks.Go(func() { f(g.ctx) })
	return true
}

// Enter makes Wait block until Leave is called, by any goroutine. It is for work that
// may move between goroutines. If the group is closed, Enter returns false instead.
func (g *Group) Enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.tasks.running.Add(1)
	}
	return !g.closed
}

// Leave ends the work that Enter has begun.
func (g *Group) Leave() { g.tasks.running.Done() }

// Cancel cancels the group's context. Unlike Close, it still allows new
// goroutines to start.
func (g *Group) Cancel() {
	g.cancel()
	g.tasks.StopReuse()
}

// Close cancels the group's context and makes all later calls of Go fail.
func (g *Group) Close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.Cancel()
}

// Wait blocks until all goroutines in the group have returned. It must be
// called after Close.
func (g *Group) Wait() { g.tasks.Wait() }

// NewGroup returns an empty Group.
func NewGroup() *Group {
	g := new(Group)
	g.ctx, g.cancel = context.WithCancel(context.Background())
	return g
}
