package clock

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	MaxSkew      = 500 * time.Millisecond // further off the others' median, a member stays out of the tables
	recoverySkew = 400 * time.Millisecond // this near, it is let in again
	maxSkewRTT   = 250 * time.Millisecond // a slower answer tells too little of the other's clock: it may be off by half of that

	// clockMemory is how long a member goes by a reading of another member's clock. For as long, it
	// judges the times that the other one writes by that reading.
	sampleTTL = 5 * time.Minute

	offsetTolerance = time.Millisecond // leads nearer than this are one, so that a clock that is being adjusted is few of them
)

// Skew compares this node's wall clock with the others'. Versions are stamped
// with wall clocks, so a member with a clock that is far off would win or lose
// against all others: it says so itself, and stays out of the tables.
//
// A wall clock may be set at any time, between two comparisons as well. So each
// is known by its lead: how far it is ahead of Elapsed of this node, which is
// never set.
type Skew struct {
	skewed        atomic.Bool
	ahead         atomic.Int64 // of the median, in nanoseconds
	median        atomic.Int64 // the lead of all clocks' median, this node's included
	known         atomic.Bool  // there are others' clocks in it
	maxAdvertised atomic.Int64 // the greatest lead of this node's clock that others may go by
	LogThrottle   Throttle     // that clocks are far apart

	clock Clock // constant after init

	mu         sync.Mutex
	samples    map[uint64]offsetSample // guarded by mu; by incarnation
	advertised []offsetSample          // guarded by mu; what this node's clock showed to others, the greatest first
}

// A seenLead is a clock's lead, and when it was seen, as Elapsed.
type offsetSample struct{ offset, at time.Duration }

// Init sets the clock that s compares with the others'.
func (s *Skew) Init(c Clock) {
	s.clock = c
	s.samples = make(map[uint64]offsetSample)
	s.maxAdvertised.Store(math.MinInt64)
}

// Elapsed is that of the clock.
func (s *Skew) Elapsed() time.Duration { return s.clock.Elapsed() }

// own returns the lead of this node's clock.
func (s *Skew) localOffset() (offset, elapsed time.Duration) {
	const maxReadTime = 10 * time.Millisecond // else this process was stopped in between
	for range 3 {
		elapsed = s.clock.Elapsed()
		offset = wallOffset(s.clock.Now(), elapsed)
		if s.clock.Elapsed()-elapsed <= maxReadTime {
			break
		}
	}
	return offset, elapsed
}

// leadOf returns the lead of a clock that shows now. It counts from 1970.
func wallOffset(now time.Time, elapsed time.Duration) time.Duration {
	return time.Duration(now.UnixNano()) - elapsed
}

// Show returns the wall clock's reading for others to compare theirs with.
func (s *Skew) Advertise() time.Time {
	offset, elapsed := s.localOffset()
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.advertised) > 0 && s.advertised[len(s.advertised)-1].offset <= offset {
		s.advertised = s.advertised[:len(s.advertised)-1]
	}
	if last := len(s.advertised) - 1; last >= 0 && s.advertised[last].offset-offset < offsetTolerance {
		s.advertised[last].at = elapsed
	} else {
		s.advertised = append(s.advertised, offsetSample{offset, elapsed})
	}
	s.advertised = slices.DeleteFunc(s.advertised, func(l offsetSample) bool { return elapsed-l.at > sampleTTL })
	s.maxAdvertised.Store(int64(s.advertised[0].offset))
	return s.clock.Now()
}

// Wall returns a reading of this node's clock for members that take from it how
// much time has gone by since. It is never behind the reading that they go by:
//
//  1. A clock is set back. 2. An entry that expires is sent, to a member that has
//     not compared clocks since. 3. It seems to have been on its way for as long.
func (s *Skew) Wall(elapsed time.Duration) time.Time {
	offset := wallOffset(s.clock.Now(), elapsed)
	return time.Unix(0, int64(max(offset, time.Duration(s.maxAdvertised.Load()))+elapsed))
}

// Bound returns the greatest reading, in milliseconds since 1970, that a clock can
// have which is not off: this node's own may have been set.
func (s *Skew) UpperBound() int64 {
	if !s.known.Load() {
		return math.MaxInt64
	}
	return (time.Duration(s.median.Load()) + s.clock.Elapsed() + MaxSkew).Milliseconds()
}

// Observe notes how far another member's clock is from this node's, and
// reports whether this node's being off changed with it.
func (s *Skew) Observe(incarnation uint64, offset, rtt time.Duration) (changed bool) {
	if rtt < 0 || rtt > maxSkewRTT {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	local, elapsed := s.localOffset()
	s.samples[incarnation] = offsetSample{local + offset, elapsed}
	return s.updateLocked(local)
}

// Forget forgets the clocks of members that are gone, and reports whether this node's
// being off changed with it: one that is left alone is right.
func (s *Skew) Forget(gone func(incarnation uint64) bool) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for incarnation := range s.samples {
		if gone(incarnation) {
			delete(s.samples, incarnation)
		}
	}
	local, _ := s.localOffset()
	return s.updateLocked(local)
}

// judgeLocked decides whether this node's clock is too far from the median. Of
// an even number the slower of the two in the middle counts, so that of two
// members with different clocks one is right and both agree which.
func (s *Skew) updateLocked(local time.Duration) (changed bool) {
	all := make([]time.Duration, 0, len(s.samples)+1)
	all = append(all, local)
	for _, l := range s.samples {
		all = append(all, l.offset)
	}
	slices.Sort(all)
	median := all[(len(all)-1)/2]
	s.ahead.Store(int64(local - median))
	s.median.Store(int64(median))
	s.known.Store(len(s.samples) > 0)
	distance := (local - median).Abs()
	was := s.skewed.Load()
	is := distance > MaxSkew || was && distance > recoverySkew
	s.skewed.Store(is)
	return is != was
}

// Off reports whether this clock is too far from those of the other members.
func (s *Skew) Skewed() bool { return s.skewed.Load() }

// Offset returns how far this node's clock is ahead of the median.
func (s *Skew) Offset() time.Duration { return time.Duration(s.ahead.Load()) }

// Of returns how far a member's clock is ahead of this node's, when known.
func (s *Skew) PeerOffset(incarnation uint64) (time.Duration, bool) {
	peer, ok := s.WallOffset(incarnation)
	if !ok {
		return 0, false
	}
	local, _ := s.localOffset()
	return peer - local, true
}

// Lead returns the lead of a member's clock, when it is known and has been seen not
// too long ago.
func (s *Skew) WallOffset(incarnation uint64) (time.Duration, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l, ok := s.samples[incarnation]
	return l.offset, ok && s.clock.Elapsed()-l.at <= sampleTTL
}
