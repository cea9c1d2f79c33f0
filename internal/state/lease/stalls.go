package lease

import (
	"maps"
	"math"
	"slices"
	"sync"
	"time"
)

const (
	// minStall is the shortest delay of a confirmation that can count as a stall.
	minStall = 10 * time.Millisecond
	// stallFactor is how many times slower a holder must be than three quarters of the other
	// holders, and than its own round trip.
	stallFactor = 4
	// maxStalls is the number of stalls at which a holder is slow, if they are at most
	// stallMemory apart.
	maxStalls   = 4
	stallMemory = time.Minute
	// delayMemory is the time over which the delays of a holder are averaged.
	delayMemory = 10 * time.Second
	// probeInterval is the time between the probes of a holder that is merely distant.
	probeInterval = time.Second
)

// A StallDetector finds holders that keep stopping, as under a CPU quota (rule 9). Such
// a holder confirms much more slowly than the other holders. Unlike a distant holder, it
// answers quickly if it is probed just after a confirmation, while it is running.
//
// The zero value is ready to use, and is safe for concurrent use.
type StallDetector struct {
	mu      sync.Mutex
	holders map[uint64]*confirmations // by incarnation
}

// confirmations summarizes the recent delays of one holder.
type confirmations struct {
	sum, sumOfSquares  float64 // of the delays, decaying over delayMemory
	stalls             int
	updated, stalledAt time.Duration
	nextProbe          time.Duration
}

// delay returns the mean delay, weighted by time. In a plain mean, the many quick
// confirmations between two stalls would hide the stalls.
func (c *confirmations) delay() time.Duration { return time.Duration(c.sumOfSquares / max(c.sum, 1)) }

// Confirmed records the delay of a confirmation. If it returns true, the caller must
// probe the holder at once and then call Probed. usualDelay provides the delay to compare
// with if there is no other holder.
func (s *StallDetector) Confirmed(member uint64, delay, now time.Duration, usualDelay func() time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.holders[member]
	if c == nil {
		if s.holders == nil {
			s.holders = make(map[uint64]*confirmations)
		}
		c = new(confirmations)
		s.holders[member] = c
	}
	decay := math.Exp(min(float64(c.updated-now), 0) / float64(delayMemory))
	d := float64(delay)
	c.sum = c.sum*decay + d
	c.sumOfSquares = c.sumOfSquares*decay + d*d
	c.updated = now
	if delay < minStall || c.delay() < minStall || now < c.nextProbe {
		return false
	}
	var others []time.Duration
	for _, other := range s.holders {
		if other != c {
			others = append(others, other.delay())
		}
	}
	slices.Sort(others)
	if len(others) == 0 {
		others = append(others, usualDelay())
	}
	if min(delay, c.delay()) <= stallFactor*others[len(others)*3/4] {
		return false
	}
	c.nextProbe = now + probeInterval
	return true
}

// Probed records the round-trip time of the probe that followed a confirmation with the
// given delay. It reports whether the holder is slow.
func (s *StallDetector) Probed(member uint64, delay, roundTrip, now time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.holders[member]
	if c == nil {
		return false
	}
	if delay <= stallFactor*roundTrip {
		if c.stalls > 0 {
			c.stalls--
			c.nextProbe = now
		}
		return false
	}
	if now-c.stalledAt > stallMemory {
		c.stalls = 0
	}
	c.stalls = (c.stalls + 1) % maxStalls
	c.stalledAt = now
	c.nextProbe = now
	return c.stalls == 0
}

// Sweep forgets the holders that have not confirmed anything recently.
func (s *StallDetector) Sweep(now time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.holders, func(_ uint64, c *confirmations) bool { return now-c.updated > stallMemory })
}
