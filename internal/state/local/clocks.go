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

// A member rejects a timestamp that is further ahead of its clock than the
// maximum clock offset. Clocks differ slightly, so a timestamp that one member
// accepts may become acceptable to the other members only a little later. A
// request that is rejected for its timestamp is therefore retried only after a
// delay.

// clockConvergence is the maximum time until a timestamp accepted by one member
// is acceptable to all members.
const clockConvergence = 2 * clock.MaxSkew

// clockPollInterval is the delay before rechecking a timestamp that was
// slightly too far ahead.
const clockPollInterval = 20 * time.Millisecond

// AcceptsReading reports whether a peer's clock reading is within the maximum
// clock offset. The reading is normally compared with the highest time that the
// local wall clock has ever shown. If this node's clock is known to be skewed,
// the current wall time is used instead.
func (l *Member) AcceptsReading(reading uint64) bool {
	if l.Skew.Skewed() {
		return l.HLC.Ahead(reading) <= version.MaxAhead
	}
	return l.HLC.Accepts(reading)
}

// ClockSkewError returns the error for a peer's timestamp or clock reading that
// is too far ahead of the local clock. It also logs the error, at a limited
// rate. If a comparison with the cluster's median clock shows whether the local
// clock or the peer's clock is wrong, the message names the wrong clock.
func (l *Member) ClockSkewError(other ring.Member, reading uint64) error {
	self := l.Self()
	ahead := l.HLC.Ahead(reading).Round(100 * time.Millisecond)
	known, _ := l.View.Load().Find(other.Incarnation)
	var err error
	switch {
	case l.Skew.Skewed():
		err = fmt.Errorf("%w: the clock of %s is wrong: it is %v behind the clock of %s",
			protocol.ErrClockSkew, self, ahead, other)
	case known.ClockSkewed:
		err = fmt.Errorf("%w: the clock of %s is wrong: it is %v ahead of the clock of %s",
			protocol.ErrClockSkew, other, ahead, self)
	default:
		err = fmt.Errorf("%w: the clock of %s is %v ahead of the clock of %s",
			protocol.ErrClockSkew, other, ahead, self)
	}
	l.logClockSkew(err)
	return err
}

// logClockSkew logs a clock skew warning at most once every ten seconds.
func (l *Member) logClockSkew(err error) {
	if l.Skew.LogThrottle.Allow(l.Clock, 10*time.Second) {
		l.Warn("clocks are too far apart", "err", err)
	}
}

// AwaitTimestamp advances the clock to timestamp and reports whether it
// succeeded. If the timestamp is only slightly beyond the maximum clock offset,
// AwaitTimestamp waits up to clockConvergence for the local clock to catch up.
func (l *Member) AwaitTimestamp(ctx context.Context, timestamp uint64) bool {
	for start := l.Clock.Elapsed(); ctx.Err() == nil; {
		if l.HLC.ObserveTimestamp(timestamp) {
			return true
		}
		tooFarAhead := l.HLC.Ahead(timestamp) > version.MaxAhead+clockConvergence
		if tooFarAhead || l.Clock.Elapsed()-start > clockConvergence {
			return false
		}
		task.Sleep(ctx, clockPollInterval)
	}
	return false
}

// ShouldRetryTimestamp reports whether a peer that rejected a timestamp as too
// far ahead is likely to accept the timestamp soon. The reading argument is the
// peer's clock reading, and start is the monotonic time of the first attempt.
func (l *Member) ShouldRetryTimestamp(timestamp, reading uint64, start time.Duration) bool {
	return timestamp <= version.After(reading, version.MaxAhead+clockConvergence) &&
		l.Clock.Elapsed()-start <= clockConvergence
}

// OriginOf returns the member that assigned an entry's version. If that member
// is not in the current view, OriginOf returns a placeholder with its
// incarnation. Versions of linearizable caches do not identify a member.
func (l *Member) OriginOf(o version.Order) ring.Member {
	if o.Load.IsLinear() {
		return ring.Member{Name: "an unknown member"}
	}
	if m, ok := l.View.Load().Find(o.Load.Incarnation); ok {
		return m.Member
	}
	return ring.Member{
		Name:        "a former member",
		Addr:        GossipName(o.Load.Incarnation),
		Incarnation: o.Load.Incarnation,
	}
}
