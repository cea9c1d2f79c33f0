package lease

import (
	"maps"
	"sync"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/cluster"
)

const (
	// maxPairs is the largest number of subscriptions for which separate renewals
	// cost fewer requests than the aggregator.
	maxPairs = 4
	// summaryInterval is the time between a holder's requests to the aggregator.
	summaryInterval = Duration / 4
	// pollInterval is the minimum time between two polls of a grantor. It is a
	// little shorter than summaryInterval, so that each request of a lone holder
	// starts a poll.
	pollInterval = summaryInterval * 7 / 8
	// minSummaryLease is the shortest lease in a summary. A grantor with a shorter
	// lease is omitted, so that it does not shorten the leases of all grantors.
	minSummaryLease = Duration / 2
	// silentAfter is how long a poll must be unanswered for its member to be silent.
	silentAfter = 2 * pollInterval
)

// AggregatorOf returns the aggregator of a view, which is its oldest active member.
// Members need not agree on the aggregator.
func AggregatorOf(v *cluster.View) (ring.Member, bool) {
	for _, m := range v.Members {
		if isActive(v, m.Incarnation) {
			return m.Member, true
		}
	}
	return ring.Member{}, false
}

// An Aggregator renews the leases of all holders with one poll of each grantor, and
// passes them on in summaries (rule 10). The zero value is ready to use, and is safe
// for concurrent use.
type Aggregator struct {
	mu       sync.Mutex
	members  map[uint64]*polledMember // by incarnation
	nextPoll time.Duration
	// version counts the changes of the summary, and base is the oldest version
	// from which the changes can be listed.
	version, base uint64
}

// A polledMember is the aggregator's record of a member as a grantor and a holder.
type polledMember struct {
	polling bool          // whether a poll is in flight
	failed  bool          // whether the last poll has failed
	sent    time.Duration // a time before the last poll was sent

	epoch uint64        // of the last grant
	until time.Duration // end of that grant

	listed  uint64 // epoch in the summary, or 0 if the member is omitted
	changed uint64 // version in which listed last changed

	// excludedUntil is the end of the last lease that does not cover this member.
	excludedUntil time.Duration
}

// StartPolls returns the grantors to poll now, if any, and the silent members that
// these polls must exclude. The caller must call Polled for each grantor.
func (a *Aggregator) StartPolls(v *cluster.View, now time.Duration) (grantors []ring.Member, excluded []uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if now < a.nextPoll {
		return nil, nil
	}
	a.nextPoll = now + pollInterval
	if a.members == nil {
		a.members = make(map[uint64]*polledMember)
	}
	count := len(a.members)
	maps.DeleteFunc(a.members, func(id uint64, p *polledMember) bool {
		return !isActive(v, id) && !p.polling && now >= p.excludedUntil
	})
	if len(a.members) < count {
		a.version++
		a.base = a.version
	}
	for _, m := range v.Members {
		if !isActive(v, m.Incarnation) {
			continue
		}
		p := a.members[m.Incarnation]
		if p == nil {
			p = new(polledMember)
			a.members[m.Incarnation] = p
		}
		if p.failed || (p.polling && now-p.sent >= silentAfter) {
			excluded = append(excluded, m.Incarnation)
			p.excludedUntil = now + Duration
		}
		if !p.polling {
			grantors = append(grantors, m.Member)
			p.polling = true
			p.sent = now
		}
	}
	return grantors, excluded
}

// Polled records the reply to a poll. The zero Grant stands for a failed poll.
func (a *Aggregator) Polled(grantor uint64, g protocol.Grant) {
	a.mu.Lock()
	defer a.mu.Unlock()
	p := a.members[grantor]
	p.polling = false
	p.failed = g.Epoch == 0
	p.epoch = g.Epoch
	p.until = p.sent + min(g.Duration, Duration)
}

// Summary returns the leases for a holder that has the given version of the summary.
// now must be a time after the holder's request arrived.
func (a *Aggregator) Summary(holder, version uint64, now time.Duration) protocol.NearLeaseSummary {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := protocol.NearLeaseSummary{Duration: Duration, Complete: version < a.base}
	for id, p := range a.members {
		var epoch uint64
		if remaining := p.until - now; remaining >= minSummaryLease {
			epoch = p.epoch
			s.Duration = min(s.Duration, remaining)
		}
		if epoch != p.listed {
			a.version++
			p.listed = epoch
			p.changed = a.version
		}
		if s.Complete || p.changed > version {
			s.Changes = append(s.Changes, protocol.GrantorEpoch{Grantor: id, Epoch: epoch})
		}
	}
	if p := a.members[holder]; p == nil || now < p.excludedUntil {
		s.Duration = 0
	}
	s.Version = a.version
	return s
}
