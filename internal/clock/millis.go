package clock

import (
	"sync"
	"sync/atomic"
	"time"
)

// Millis returns a function that tells the wall clock to a millisecond. Of the system's clock it reads each millisecond
// about once: the processor's counter, which costs a fifth as much, tells that this one is not over. A jump of the
// clock shows when the machine has run for a millisecond. Where the counters of cores differ, it lags that long at most.
// The function may be called concurrently.
func Millis(c Clock) func() time.Time {
	if _, ok := c.(*System); ok {
		if span := cyclesIn(time.Millisecond); span != 0 {
			return (&millis{read: c.Now, cycles: cycles, span: span}).now
		}
	}
	return c.Now
}

type millis struct {
	read   func() time.Time
	cycles func() uint64
	span   uint64 // cycles that take a millisecond at most

	mu    sync.Mutex    // held to read the clock and change the two, lest an older reading replace a newer one
	shown atomic.Int64  // milliseconds since 1970
	until atomic.Uint64 // the cycles before which shown holds; stored after it
}

func (m *millis) now() time.Time {
	at := m.cycles()
	if left := m.until.Load() - at; left > 0 && left <= m.span {
		return time.UnixMilli(m.shown.Load())
	}
	if !m.mu.TryLock() {
		return m.read()
	}
	defer m.mu.Unlock()
	now := m.read()
	left := time.Millisecond - time.Duration(now.Nanosecond())%time.Millisecond
	m.shown.Store(now.UnixMilli())
	m.until.Store(at + m.span*uint64(left)/uint64(time.Millisecond))
	return now
}
