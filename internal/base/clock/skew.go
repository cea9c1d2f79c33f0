package clock

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	MaxSkew    = 500 * time.Millisecond // further off the others' median, a member stays out of the tables
	backSkew   = 400 * time.Millisecond // this near, it is let in again
	maxSkewRTT = 250 * time.Millisecond // a slower answer tells too little of the other's clock: it may be off by half of that

	// clockMemory is how long a member goes by a reading of another member's clock. For as long, it
	// judges the times that the other one writes by that reading.
	clockMemory = 5 * time.Minute

	sameLead = time.Millisecond // leads nearer than this are one, so that a clock that is being adjusted is few of them
)

// Skew compares this node's wall clock with the others'. Versions are stamped
// with wall clocks, so a member with a clock that is far off would win or lose
// against all others: it says so itself, and stays out of the tables.
//
// A wall clock may be set at any time, between two comparisons as well. So each
// is known by its lead: how far it is ahead of Elapsed of this node, which is
// never set.
type Skew struct {
	isOff  atomic.Bool
	ahead  atomic.Int64 // of the median, in nanoseconds
	median atomic.Int64 // the lead of all clocks' median, this node's included
	known  atomic.Bool  // there are others' clocks in it
	shown  atomic.Int64 // the greatest lead of this node's clock that others may go by
	Told   Rarely       // that clocks are far apart

	clock Clock // constant after init

	mu     sync.Mutex
	leads  map[uint64]seenLead // guarded by mu; by incarnation
	showed []seenLead          // guarded by mu; what this node's clock showed to others, the greatest first
}

// A seenLead is a clock's lead, and when it was seen, as Elapsed.
type seenLead struct{ lead, at time.Duration }

// Init sets the clock that s compares with the others'.
func (s *Skew) Init(c Clock) {
	s.clock = c
	s.leads = make(map[uint64]seenLead)
	s.shown.Store(math.MinInt64)
}

// Elapsed is that of the clock.
func (s *Skew) Elapsed() time.Duration { return s.clock.Elapsed() }

// own returns the lead of this node's clock.
func (s *Skew) own() (lead, elapsed time.Duration) {
	const atOnce = 10 * time.Millisecond // else this process was stopped in between
	for range 3 {
		elapsed = s.clock.Elapsed()
		lead = leadOf(s.clock.Now(), elapsed)
		if s.clock.Elapsed()-elapsed <= atOnce {
			break
		}
	}
	return lead, elapsed
}

// leadOf returns the lead of a clock that shows now. It counts from 1970.
func leadOf(now time.Time, elapsed time.Duration) time.Duration {
	return time.Duration(now.UnixNano()) - elapsed
}

// Show returns the wall clock's reading for others to compare theirs with.
func (s *Skew) Show() time.Time {
	lead, elapsed := s.own()
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.showed) > 0 && s.showed[len(s.showed)-1].lead <= lead {
		s.showed = s.showed[:len(s.showed)-1]
	}
	if last := len(s.showed) - 1; last >= 0 && s.showed[last].lead-lead < sameLead {
		s.showed[last].at = elapsed
	} else {
		s.showed = append(s.showed, seenLead{lead, elapsed})
	}
	s.showed = slices.DeleteFunc(s.showed, func(l seenLead) bool { return elapsed-l.at > clockMemory })
	s.shown.Store(int64(s.showed[0].lead))
	return s.clock.Now()
}

// Wall returns a reading of this node's clock for members that take from it how
// much time has gone by since. It is never behind the reading that they go by:
//
//  1. A clock is set back. 2. An entry that expires is sent, to a member that has
//     not compared clocks since. 3. It seems to have been on its way for as long.
func (s *Skew) Wall(elapsed time.Duration) time.Time {
	lead := leadOf(s.clock.Now(), elapsed)
	return time.Unix(0, int64(max(lead, time.Duration(s.shown.Load()))+elapsed))
}

// Bound returns the greatest reading, in milliseconds since 1970, that a clock can
// have which is not off: this node's own may have been set.
func (s *Skew) Bound() int64 {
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
	own, elapsed := s.own()
	s.leads[incarnation] = seenLead{own + offset, elapsed}
	return s.judgeLocked(own)
}

// Forget forgets the clocks of members that are gone, and reports whether this node's
// being off changed with it: one that is left alone is right.
func (s *Skew) Forget(gone func(incarnation uint64) bool) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for incarnation := range s.leads {
		if gone(incarnation) {
			delete(s.leads, incarnation)
		}
	}
	own, _ := s.own()
	return s.judgeLocked(own)
}

// judgeLocked decides whether this node's clock is too far from the median. Of
// an even number the slower of the two in the middle counts, so that of two
// members with different clocks one is right and both agree which.
func (s *Skew) judgeLocked(own time.Duration) (changed bool) {
	all := make([]time.Duration, 0, len(s.leads)+1)
	all = append(all, own)
	for _, l := range s.leads {
		all = append(all, l.lead)
	}
	slices.Sort(all)
	median := all[(len(all)-1)/2]
	s.ahead.Store(int64(own - median))
	s.median.Store(int64(median))
	s.known.Store(len(s.leads) > 0)
	distance := (own - median).Abs()
	was := s.isOff.Load()
	is := distance > MaxSkew || was && distance > backSkew
	s.isOff.Store(is)
	return is != was
}

// Off reports whether this clock is too far from those of the other members.
func (s *Skew) Off() bool { return s.isOff.Load() }

// Offset returns how far this node's clock is ahead of the median.
func (s *Skew) Offset() time.Duration { return time.Duration(s.ahead.Load()) }

// Of returns how far a member's clock is ahead of this node's, when known.
func (s *Skew) Of(incarnation uint64) (time.Duration, bool) {
	lead, ok := s.Lead(incarnation)
	if !ok {
		return 0, false
	}
	own, _ := s.own()
	return lead - own, true
}

// Lead returns the lead of a member's clock, when it is known and has been seen not
// too long ago.
func (s *Skew) Lead(incarnation uint64) (time.Duration, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l, ok := s.leads[incarnation]
	return l.lead, ok && s.clock.Elapsed()-l.at <= clockMemory
}
