package membership

import (
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
)

const (
	// lagWindow is the period over which the scheduler lag is summed.
	lagWindow = 2 * time.Second
	// A member is calm up to calmLag, lags above laggingLag, and is overloaded above
	// overloadedLag. In a spike that hits all members, each member therefore announces
	// that it lags well before any member counts as overloaded.
	calmLag       = lagWindow / 8
	laggingLag    = lagWindow / 4
	overloadedLag = lagWindow / 2

	// minHandoffDelay is how long a member must be overloaded before it starts a handoff.
	// It exceeds lagWindow, so that a single long stop has no effect, and leaves time for
	// the announcements of other lagging members to arrive. Each abandoned handoff doubles
	// the delay, up to maxCalmTime.
	minHandoffDelay = 2500 * time.Millisecond
	// A member returns when it has been calm for minCalmTime. That time doubles, up to
	// maxCalmTime, whenever the member starts a handoff within maxCalmTime of its return.
	minCalmTime = 15 * time.Second
	maxCalmTime = 4 * time.Minute
)

// maxAside returns how many of the given number of active members may step aside.
func maxAside(active int) int {
	if active < 2 {
		return 0
	}
	return max(active/3, 1)
}

// An overloadPolicy decides when a member gives up its shards and when it takes them back.
// It has no clock and does no I/O. The zero value describes a healthy member.
type overloadPolicy struct {
	state     protocol.Overload
	calmSince time.Duration
	// assessAt is the time of the next assessment, or 0 if the member is not overloaded.
	assessAt time.Duration
	// wasBlocked is true if the last assessment found a reason to stay.
	wasBlocked bool

	calmTime   time.Duration // how long the member must be calm to return, or 0
	returnedAt time.Duration
	// handoffDelay replaces minHandoffDelay after an abandoned handoff. Otherwise it is 0.
	handoffDelay time.Duration
}

// givesUpShards reports whether the member is handing off its shards, or has done so.
func (p *overloadPolicy) givesUpShards() bool {
	return p.state == protocol.HandingOff || p.state == protocol.SteppedAside
}

// update returns the member's state at the time now. lag is the scheduler lag within the
// last lagWindow. assess returns HandingOff if the other members can take over the
// shards, and otherwise the reason to stay.
func (p *overloadPolicy) update(now, lag time.Duration, assess func() protocol.Overload) protocol.Overload {
	if lag > calmLag {
		p.calmSince = now
	}
	switch {
	case p.givesUpShards():
		if now-p.calmSince >= p.calmTime {
			p.takeBackShards(now)
		}
	case lag > overloadedLag:
		p.overloaded(now, assess)
	default:
		p.assessAt = 0
		p.wasBlocked = false
		if now-max(p.calmSince, p.returnedAt) > maxCalmTime {
			p.handoffDelay = 0
		}
		if now-p.calmSince >= lagWindow {
			p.state = protocol.NotOverloaded
		} else if lag > laggingLag && p.state == protocol.NotOverloaded {
			p.state = protocol.Lagging
		}
	}
	return p.state
}

// overloaded handles a check that has found the member overloaded.
func (p *overloadPolicy) overloaded(now time.Duration, assess func() protocol.Overload) {
	if p.state == protocol.NotOverloaded {
		p.state = protocol.Lagging
	}
	if p.assessAt == 0 {
		p.assessAt = now + max(p.handoffDelay, minHandoffDelay)
	}
	if now < p.assessAt {
		return
	}
	p.assessAt = now + minHandoffDelay
	switch verdict := assess(); {
	case verdict != protocol.HandingOff:
		p.state = verdict
		p.wasBlocked = true
	case p.wasBlocked:
		// A spike does not end on all members at once, and the last member must not
		// start a handoff just before it recovers too.
		p.wasBlocked = false
	case p.calmTime == 0 || now-p.returnedAt > maxCalmTime:
		p.state = protocol.HandingOff
		p.calmTime = minCalmTime
	case p.handoffDelay != 0:
		// The last handoff was abandoned, so the member has not returned too early.
		p.state = protocol.HandingOff
	default:
		p.state = protocol.HandingOff
		p.calmTime = min(2*p.calmTime, maxCalmTime)
	}
}

// steppedAside records that the handoff is complete.
func (p *overloadPolicy) steppedAside() {
	p.state = protocol.SteppedAside
	p.handoffDelay = 0
}

// takeBackShards ends the state HandingOff or SteppedAside.
func (p *overloadPolicy) takeBackShards(now time.Duration) {
	if p.state == protocol.HandingOff {
		p.handoffDelay = min(2*max(p.handoffDelay, minHandoffDelay), maxCalmTime)
	}
	p.state = protocol.NotOverloaded
	p.assessAt = 0
	p.returnedAt = now
}
