package cluster

import (
	"context"
	"sync/atomic"

	"github.com/peercache/peercache/internal/base/task"
)

// A Watch holds the current view and lets goroutines wait for it to change. It
// is safe for concurrent use, but only one goroutine at a time may replace the
// view.
type Watch struct {
	view    atomic.Pointer[View]
	changed task.Signal
}

// Load returns the current view, or nil if no view has been published yet.
func (w *Watch) Load() *View { return w.view.Load() }

// Swap replaces the current view. It does not wake waiting goroutines; call
// Notify for that.
func (w *Watch) Swap(v *View) { w.view.Store(v) }

// Notify wakes all waiting goroutines. It is called after a change to the view
// or to other state that their conditions depend on.
func (w *Watch) Notify() { w.changed.Fire() }

// Changed returns a channel that is closed by the next call to Notify. To avoid
// missing an update, call Changed before Load.
func (w *Watch) Changed() <-chan struct{} { return w.changed.Next() }

// Await blocks until cond returns true for the current view. It reevaluates
// cond after each Notify, and returns false if ctx is done first.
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
