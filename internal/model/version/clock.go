package version

import (
	"math"
	"sync/atomic"
	"time"
)

const (
	CounterBits = 16
	// MaxAhead is how far ahead of the own clock a stamp may be and still be taken in. A member
	// with a clock that is off by more than MaxSkew is in no table, so anything beyond this is not
	// a clock.
	MaxAhead = time.Minute
	// maxFollow is the same for a mere reading of a clock, which comes with every request and
	// reply. It is so far below MaxAhead that a stamp made after such a reading is taken in by
	// every member with a clock that is not off.
	maxFollow = 5 * time.Second
)

// Clock stamps versions: it follows the wall clock, and is never behind
// a stamp that it was shown.
type Clock struct {
	Now         func() time.Time
	Bound       func() int64 // the greatest reading of now, in milliseconds, that is no wrong clock's; nil: none is wrong
	Incarnation uint64
	maxWall     atomic.Uint64 // the greatest reading of the wall clock that was within bound
	Rejected    atomic.Int64  // readings of others that were not followed

	_    [64]byte // each stamp writes last, and only reads the rest
	last atomic.Uint64
}

// shows returns the wall clock's reading.
func (c *Clock) rawWall() uint64 { return uint64(max(c.Now().UnixMilli(), 0)) << CounterBits }

// wall returns the wall clock's reading, or the bound when it is ahead of that: a
// clock that was set ahead stamps nothing that others do not take in, and makes
// this node believe nothing that others do not.
func (c *Clock) wall() uint64 {
	wall := c.rawWall()
	for {
		seen := c.maxWall.Load()
		if wall <= seen {
			return wall
		}
		if c.Bound != nil {
			wall = min(wall, uint64(max(c.Bound(), 0))<<CounterBits)
		}
		if wall <= seen || c.maxWall.CompareAndSwap(seen, wall) {
			return wall
		}
	}
}

// limit is the greatest reading that is at most so far ahead of the wall clock,
// or of what that showed before it was set back: clocks that are set back together
// go on to believe each other.
func (c *Clock) limit(offset time.Duration) uint64 {
	c.wall()
	return After(max(c.rawWall(), c.maxWall.Load()), offset)
}

// Next returns a version greater than all that this clock returned or was
// shown.
func (c *Clock) Next() Version {
	for wall := c.wall(); ; {
		last := c.last.Load()
		next := max(last+1, wall)
		if c.last.CompareAndSwap(last, next) {
			return Version{next, c.Incarnation}
		}
	}
}

// Read returns the present time without making a version of it.
func (c *Clock) Read() uint64 { return max(c.last.Load(), c.wall()) }

// ObserveStamp moves the clock past a stamp of another, and reports whether it is
// one that a clock can have made.
func (c *Clock) ObserveTimestamp(timestamp uint64) bool { return c.advanceTo(timestamp, MaxAhead) }

// ObserveReading moves the clock past a reading of another, unless that is far ahead.
// A reading may also show that this clock is ahead of all others though its wall
// clock is not: that was, and has been set right.
func (c *Clock) ObserveReading(reading uint64) bool {
	if c.last.Load() > After(reading, MaxAhead) && c.wall() <= After(reading, MaxAhead) {
		c.rewind()
	}
	return c.advanceTo(reading, maxFollow)
}

func (c *Clock) advanceTo(reading uint64, offset time.Duration) bool {
	for {
		last := c.last.Load()
		if reading <= last {
			return true
		}
		if reading > c.limit(offset) {
			c.Rejected.Add(1)
			return false
		}
		if c.last.CompareAndSwap(last, reading) {
			return true
		}
	}
}

// Believes reports whether a clock can have made a stamp.
func (c *Clock) Accepts(timestamp uint64) bool {
	return timestamp <= c.last.Load() || timestamp <= c.limit(MaxAhead)
}

// fallBack sets a clock back that is so far ahead of its wall clock that no other
// takes its stamps in. It stays above what it stamped before the wall clock was
// ahead.
func (c *Clock) rewind() {
	for wall := c.wall(); ; {
		last := c.last.Load()
		if last <= After(wall, MaxAhead) {
			return
		}
		if c.last.CompareAndSwap(last, After(wall, maxFollow)) {
			c.maxWall.Store(wall)
			return
		}
	}
}

// Ahead returns how far a reading is ahead of the wall clock.
func (c *Clock) Ahead(reading uint64) time.Duration {
	const maxMillis = int64(math.MaxInt64 / time.Millisecond)
	ms := int64(reading>>CounterBits) - int64(c.rawWall()>>CounterBits)
	return time.Duration(max(min(ms, maxMillis), -maxMillis)) * time.Millisecond
}

// Age returns how long ago a stamp was made, to a millisecond. 0: it is ahead of the wall clock.
func (c *Clock) Age(timestamp uint64) time.Duration { return max(-c.Ahead(timestamp), 0) }

// After returns the reading that is d after one.
func After(reading uint64, d time.Duration) uint64 {
	return reading + uint64(max(d, 0).Milliseconds())<<CounterBits
}
