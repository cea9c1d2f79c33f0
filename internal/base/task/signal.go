package task

import (
	"sync"
)

// A Signal broadcasts a state change to all waiting goroutines. It is safe for
// concurrent use, and the zero value is ready to use.
type Signal struct {
	mu sync.Mutex
	// ch is closed by the next call of Fire, and is nil if there is no waiter.
	// It is guarded by mu.
	ch chan struct{}
}

// Next returns a channel that is closed by the next call of Fire. To avoid
// missing a change, call Next before checking the state.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

// Fire wakes all goroutines that are waiting on a channel returned by Next.
func (s *Signal) Fire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}
