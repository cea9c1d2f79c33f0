package version

import (
	"math"
	"sync/atomic"
	"time"
)

const (
	// CounterBits is the number of low bits of a timestamp that hold the
	// logical counter. The remaining bits hold milliseconds since the Unix
	// epoch.
	CounterBits = 16
	// MaxAhead is the maximum clock offset: a timestamp that is further ahead
	// of the local clock is rejected. Members whose clocks are off by more than
	// clock.MaxSkew are excluded from the routing tables, so such a timestamp
	// must be corrupt.
	MaxAhead = time.Minute
	// maxFollow is like MaxAhead, but applies to the clock readings that
	// accompany every request and reply. It is much smaller than MaxAhead. A
	// node that advances its clock by maxFollow therefore still issues
	// timestamps that every member with a correct clock accepts.
	maxFollow = 5 * time.Second
)

// A Clock is a hybrid logical clock that issues versions. It follows the wall
// clock, but never falls behind a timestamp that it has observed. It is safe
// for concurrent use.
type Clock struct {
	Now func() time.Time
	// Bound returns the highest plausible value of Now, in Unix milliseconds.
	// If Bound is nil, Now is always trusted.
	Bound       func() int64
	Incarnation uint64
	maxWall     atomic.Uint64 // highest wall clock reading seen, capped by Bound
	Rejected    atomic.Int64  // number of peer readings rejected as too far ahead

	_    [64]byte // padding that isolates the frequently written field below
	last atomic.Uint64
}

// rawWall returns the wall clock as a timestamp, ignoring Bound.
func (c *Clock) rawWall() uint64 { return uint64(max(c.Now().UnixMilli(), 0)) << CounterBits }

// wall returns the wall clock as a timestamp, capped by Bound. The cap matters
// if the wall clock is set too far forward. Without the cap, this node would
// issue timestamps that peers reject, and its limit for accepting timestamps
// would be raised permanently.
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

// limit returns the wall clock plus offset, as a timestamp. If the wall clock
// was set back, limit uses the highest earlier reading instead. Members whose
// clocks are set back together thus keep accepting each other's timestamps.
func (c *Clock) limit(offset time.Duration) uint64 {
	c.wall()
	return After(max(c.rawWall(), c.maxWall.Load()), offset)
}

// Next returns a version greater than every version that the clock has issued
// or observed.
func (c *Clock) Next() Version {
	for wall := c.wall(); ; {
		last := c.last.Load()
		next := max(last+1, wall)
		if c.last.CompareAndSwap(last, next) {
			return Version{next, c.Incarnation}
		}
	}
}

// Read returns the current timestamp without advancing the clock.
func (c *Clock) Read() uint64 { return max(c.last.Load(), c.wall()) }

// ObserveTimestamp advances the clock to a timestamp issued by a peer. It
// returns false and leaves the clock unchanged if the timestamp is more than
// MaxAhead in the future.
func (c *Clock) ObserveTimestamp(timestamp uint64) bool { return c.advanceTo(timestamp, MaxAhead) }

// ObserveReading advances the clock to a peer's clock reading. It returns false
// and does not advance the clock if the reading is more than maxFollow in the
// future.
//
// ObserveReading rewinds the local logical clock if that clock is far ahead of
// the peer's reading while the local wall clock is not. This happens after a
// wall clock that ran fast has been corrected.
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

// Accepts reports whether timestamp is within the maximum clock offset. Unlike
// ObserveTimestamp, it does not advance the clock.
func (c *Clock) Accepts(timestamp uint64) bool {
	return timestamp <= c.last.Load() || timestamp <= c.limit(MaxAhead)
}

// rewind resets the logical clock if it is so far ahead of the wall clock that
// peers reject its timestamps. The new value is still above the timestamps
// issued before the wall clock jumped forward.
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

// Age returns the time since timestamp was issued, with millisecond precision.
// It returns 0 if timestamp is ahead of the wall clock.
func (c *Clock) Age(timestamp uint64) time.Duration { return max(-c.Ahead(timestamp), 0) }

// After returns the clock reading that results from adding d to the given
// reading. A negative d is treated as 0.
func After(reading uint64, d time.Duration) uint64 {
	return reading + uint64(max(d, 0).Milliseconds())<<CounterBits
}
