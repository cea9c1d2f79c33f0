package local

import (
	"context"
	"fmt"
	"time"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
)

// Members go by each other's clocks as long as those are near enough: what one member believes, all
// others with right clocks believe a moment later at most. Nothing is asked again at once because
// of a clock that is not believed.

// clockTime is by when what one member believes all others do.
const clockConvergence = 2 * clock.MaxSkew

// clockPause is how long a stamp that is just too far ahead is let be before it is looked
// at again.
const clockPollInterval = 20 * time.Millisecond

// IsClock reports whether a reading of another member's clock is one that this node
// goes by. What its own clock showed before it was set does not count any more
// when that is known to be wrong now.
func (l *Member) AcceptsReading(reading uint64) bool {
	if l.Skew.Skewed() {
		return l.HLC.Ahead(reading) <= version.MaxAhead
	}
	return l.HLC.Accepts(reading)
}

// ClockFault is the error when a stamp of another member, or a reading of its
// clock, is too far ahead of this node's clock to be believed. It says which of the
// two clocks is wrong by the median of all, where that is known.
func (l *Member) ClockSkewError(other ring.Member, reading uint64) error {
	self, ahead := l.Self(), l.HLC.Ahead(reading).Round(100*time.Millisecond)
	known, _ := l.View.Load().Find(other.Incarnation)
	var err error
	switch {
	case l.Skew.Skewed():
		err = fmt.Errorf("%w: the clock of %s is wrong: it is %v behind that of %s", protocol.ErrClockSkew, self, ahead, other)
	case known.ClockSkewed:
		err = fmt.Errorf("%w: the clock of %s is wrong: it is %v ahead of that of %s", protocol.ErrClockSkew, other, ahead, self)
	default:
		err = fmt.Errorf("%w: the clock of %s is %v ahead of that of %s", protocol.ErrClockSkew, other, ahead, self)
	}
	l.logClockSkew(err)
	return err
}

// tellClock logs that clocks are too far apart, from time to time.
func (l *Member) logClockSkew(err error) {
	if l.Skew.LogThrottle.Allow(l.Clock, 10*time.Second) {
		l.Warn("clocks are too far apart", "err", err)
	}
}

// AcceptSoon moves the clock past a stamp. One that is just too far ahead for this
// node's clock, and not for the clock of the member that has it, is accepted when a
// moment has gone by.
func (l *Member) AwaitTimestamp(ctx context.Context, timestamp uint64) bool {
	for start := l.Clock.Elapsed(); ctx.Err() == nil; {
		if l.HLC.ObserveTimestamp(timestamp) {
			return true
		}
		if l.HLC.Ahead(timestamp) > version.MaxAhead+clockConvergence || l.Clock.Elapsed()-start > clockConvergence {
			return false
		}
		task.Sleep(ctx, clockPollInterval)
	}
	return false
}

// MayBelieve reports whether it is worth asking a member again with a stamp that it has not
// believed. reading is what the member's clock shows, and began is when it was first asked.
func (l *Member) ShouldRetryTimestamp(timestamp, reading uint64, start time.Duration) bool {
	return timestamp <= version.After(reading, version.MaxAhead+clockConvergence) && l.Clock.Elapsed()-start <= clockConvergence
}

// StamperOf returns the member that gave an entry its version, as far as this
// node knows it.
func (l *Member) OriginOf(o version.Order) ring.Member {
	if m, ok := l.View.Load().Find(o.Load.Incarnation); ok {
		return m.Member
	}
	return ring.Member{Name: "a former member", Addr: GossipName(o.Load.Incarnation), Incarnation: o.Load.Incarnation}
}
