package stats

import (
	"slices"
	"sync"
	"time"
)

// A Window holds the 16 most recent durations of an operation. It is safe for
// concurrent use, and the zero value is an empty window.
type Window struct {
	mu      sync.Mutex
	samples [16]time.Duration
	count   int
}

// Add records a duration, replacing the oldest if the window is full.
func (w *Window) Add(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.samples[w.count%len(w.samples)] = d
	w.count++
}

// Min returns the shortest duration in the window, or 0 if it is empty.
func (w *Window) Min() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.count == 0 {
		return 0
	}
	return slices.Min(w.samples[:min(w.count, len(w.samples))])
}
