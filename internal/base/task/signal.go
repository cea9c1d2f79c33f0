package task

import (
	"sync"
)

// A Signal wakes every goroutine that waits for the next change of something. The zero signal is
// ready. It may be used concurrently.
type Signal struct {
	mu sync.Mutex
	ch chan struct{} // guarded by mu; closed by the next Fire; nil: no goroutine waits
}

// Next returns a channel that the next Fire closes. To miss no change, take
// it first and look at the state after that.
func (s *Signal) Next() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch == nil {
		s.ch = make(chan struct{})
	}
	return s.ch
}

// Fire wakes them.
func (s *Signal) Fire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ch != nil {
		close(s.ch)
		s.ch = nil
	}
}
