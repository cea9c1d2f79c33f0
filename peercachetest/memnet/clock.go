package memnet

import (
	"sync"
	"time"
)

// clock is a host's simulated clock. It stops while the host is paused and
// jumps to the current time when the host resumes.
type clock struct {
	created time.Time

	// mu guards the fields below. Readers call time.Now while holding mu.
	// Otherwise a read that races with a pause could return a time later than
	// the time at which the clock stopped.
	mu          sync.Mutex
	skew        time.Duration
	rate        float64       // speed of the monotonic clock; 0 means normal
	baseElapsed time.Duration // elapsed time when rate was set
	rateSetAt   time.Time
	paused      bool
	pausedAt    time.Time
}

func (c *clock) instantLocked() time.Time {
	if c.paused {
		return c.pausedAt
	}
	return time.Now()
}

// now returns the wall clock time, including skew and without a monotonic
// reading.
func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.instantLocked().Add(c.skew).Round(0)
}

func (c *clock) elapsed() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.elapsedLocked()
}

func (c *clock) elapsedLocked() time.Duration {
	now := c.instantLocked()
	if c.rate == 0 {
		return now.Sub(c.created)
	}
	return c.baseElapsed + time.Duration(float64(now.Sub(c.rateSetAt))*c.rate)
}

func (c *clock) setRate(rate float64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.baseElapsed = c.elapsedLocked()
	c.rateSetAt = c.instantLocked()
	c.rate = rate
}

func (c *clock) setSkew(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.skew = d
}

func (c *clock) pause() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.paused {
		c.paused = true
		c.pausedAt = time.Now()
	}
}

func (c *clock) resume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.paused = false
}
