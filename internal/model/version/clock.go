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
	// of the local clock is rejected.
	MaxAhead = time.Minute
	// MaxFollow is like MaxAhead, but applies to the clock readings that
	// accompany every request and reply. Members use the same median clock, so
	// their readings normally differ by less.
	MaxFollow = 500 * time.Millisecond
	// maxTimestamp is a time in the year 2223. Later times would soon overflow
	// a time.Duration since the Unix epoch.
	maxTimestamp = 8_000_000_000_000 << CounterBits
)

// A Clock is a hybrid logical clock that issues versions (Kulkarni et al.,
// "Logical Physical Clocks", 2014). It follows the wall time, but only Rewind
// puts it behind a timestamp that it has issued or observed. It is safe for
// concurrent use.
//
// Unlike the clock in the paper, a Clock does not stop while it is ahead of the
// wall time, because write deadlines would then never pass. It runs at 98% of
// the speed of the monotonic clock until the wall time has caught up.
type Clock struct {
	// Now returns a reading of the monotonic clock, and the wall time as the
	// duration since the Unix epoch. A node uses the median of the members' clocks.
	Now         func() (elapsed, wall time.Duration)
	Incarnation uint64
	Rejected    atomic.Int64 // number of peer timestamps rejected as too far ahead

	// base is the highest time that the clock has shown, minus the slowed
	// monotonic time of that moment. It is 0 until the clock is first used.
	base atomic.Int64

	_    [64]byte // padding that isolates the frequently written field below
	last atomic.Uint64
}

// slowed returns 98% of a monotonic time. With that margin, a member whose
// monotonic clock is 2% fast does not pull the cluster away from the wall time.
func slowed(elapsed time.Duration) time.Duration { return elapsed - elapsed/50 }

// timestampOf converts a duration since the Unix epoch to a timestamp.
func timestampOf(t time.Duration) uint64 { return After(0, t) }

// timeOf is the inverse of timestampOf. The timestamp must not exceed maxTimestamp.
func timeOf(timestamp uint64) time.Duration {
	return time.Duration(timestamp>>CounterBits) * time.Millisecond
}

// physical returns the current time without the logical counter.
func (c *Clock) physical() uint64 { return c.advance(c.Now()) }

// advance ensures that the clock shows at least t, a duration since the Unix epoch,
// and returns the resulting time. elapsed is the current monotonic time.
func (c *Clock) advance(elapsed, t time.Duration) uint64 {
	for {
		base := c.base.Load()
		running := time.Duration(base) + slowed(elapsed)
		// Ignoring gains below a millisecond avoids a contended write on every call.
		if t-running < time.Millisecond || c.base.CompareAndSwap(base, int64(t-slowed(elapsed))) {
			return timestampOf(max(t, running))
		}
	}
}

// Next returns a version greater than every version that the clock has issued
// or observed.
func (c *Clock) Next() Version {
	for physical := c.physical(); ; {
		last := c.last.Load()
		next := max(last+1, physical)
		if c.last.CompareAndSwap(last, next) {
			return Version{next, c.Incarnation}
		}
	}
}

// Read returns the current timestamp without issuing it.
func (c *Clock) Read() uint64 { return max(c.last.Load(), c.physical()) }

// Reading returns the timestamp to send to a peer. It is like Read, but returns 0
// if the clock has never been used. The wrong wall clock of a node that has
// started alone thus does not affect the cluster while that node is idle.
func (c *Clock) Reading() uint64 {
	if c.base.Load() == 0 {
		return 0
	}
	return c.Read()
}

// ObserveTimestamp advances the clock to a timestamp issued by a peer. It
// returns false and leaves the clock unchanged if the timestamp is more than
// MaxAhead in the future.
func (c *Clock) ObserveTimestamp(timestamp uint64) bool { return c.observe(timestamp, MaxAhead) }

// ObserveReading advances the clock to a peer's clock reading, unless the reading
// is more than MaxFollow in the future. It returns false in that case, and also
// if the reading is so far in the past that the peer rejects this clock's timestamps.
func (c *Clock) ObserveReading(reading uint64) bool {
	return reading == 0 || (c.observe(reading, MaxFollow) && c.last.Load() <= After(reading, MaxAhead))
}

// observe advances the clock to a timestamp that is at most limit in the future.
func (c *Clock) observe(timestamp uint64, limit time.Duration) bool {
	if timestamp <= c.last.Load() {
		return true
	}
	elapsed, wall := c.Now()
	if timestamp > After(c.advance(elapsed, wall), limit) {
		c.Rejected.Add(1)
		return false
	}
	c.follow(elapsed, timestamp)
	return true
}

// Follow advances the clock to a timestamp from a trusted source, however far
// ahead the timestamp is. It ignores a timestamp after the year 2223.
func (c *Clock) Follow(timestamp uint64) {
	if timestamp <= maxTimestamp {
		elapsed, _ := c.Now()
		c.follow(elapsed, timestamp)
	}
}

func (c *Clock) follow(elapsed time.Duration, timestamp uint64) {
	c.advance(elapsed, timeOf(timestamp))
	for {
		last := c.last.Load()
		if timestamp <= last || c.last.CompareAndSwap(last, timestamp) {
			return
		}
	}
}

// Rewind sets the clock back to a peer's reading, if the clock is ahead by more than
// tolerance. It does nothing if the wall time is that far ahead as well, because the
// clock would then issue the same timestamps again.
func (c *Clock) Rewind(reading uint64, tolerance time.Duration) {
	elapsed, wall := c.Now()
	limit := After(reading, tolerance)
	last := c.last.Load()
	if c.Read() > limit && timestampOf(wall) <= limit {
		c.base.Store(int64(timeOf(reading) - slowed(elapsed)))
		c.last.CompareAndSwap(last, reading)
	}
}

// Accepts reports whether timestamp is within the maximum clock offset. Unlike
// ObserveTimestamp, it does not advance the clock.
func (c *Clock) Accepts(timestamp uint64) bool {
	return timestamp <= c.last.Load() || timestamp <= After(c.physical(), MaxAhead)
}

// Ahead returns how far a reading is ahead of the clock, with millisecond precision.
func (c *Clock) Ahead(reading uint64) time.Duration {
	const maxMillis = int64(math.MaxInt64 / time.Millisecond)
	ms := int64(reading>>CounterBits) - int64(c.physical()>>CounterBits)
	return time.Duration(max(min(ms, maxMillis), -maxMillis)) * time.Millisecond
}

// Age returns the time since timestamp was issued, with millisecond precision.
// It returns 0 if timestamp is ahead of the clock.
func (c *Clock) Age(timestamp uint64) time.Duration { return max(-c.Ahead(timestamp), 0) }

// After returns the clock reading that results from adding d to the given
// reading. A negative d is treated as 0.
func After(reading uint64, d time.Duration) uint64 {
	return reading + uint64(max(d, 0).Milliseconds())<<CounterBits
}
