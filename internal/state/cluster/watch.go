package cluster

import (
	"context"
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/task"
)

// A Watch holds the present view, and wakes the goroutines that wait for another one. It may be
// used concurrently; one goroutine at a time changes the view.
type Watch struct {
	view    atomic.Pointer[View]
	changed task.Signal
}

// Load returns the present view. It is nil before the first.
func (w *Watch) Load() *View { return w.view.Load() }

// Swap puts another view in place. Notify tells the goroutines that wait.
func (w *Watch) Swap(v *View) { w.view.Store(v) }

// Notify wakes the goroutines that wait, for another view or for something else that they look at.
func (w *Watch) Notify() { w.changed.Fire() }

// Changed returns a channel that the next Notify closes. It is taken before the view.
func (w *Watch) Changed() <-chan struct{} { return w.changed.Next() }

// Await waits until something holds, of the view or of what Notify is called for. It returns false
// when ctx ended first.
func (w *Watch) Await(ctx context.Context, cond func(*View) bool) bool {
	for {
		changed := w.Changed()
		if cond(w.Load()) {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}
