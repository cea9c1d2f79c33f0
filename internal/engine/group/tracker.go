package group

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file computes the leader's proposals for the group's members and settings.
// It does no I/O.
//
// A member renews a consensus lease with the leader. Leases tell the leader who is present,
// and tell each member whether the group is working. The consistency of reads and
// writes does not depend on them.

// leaseExpiry returns how long after receiving a request the leader considers a
// lease of the given duration expired. The holder measures the lease from just
// before sending the request.
func leaseExpiry(lease time.Duration) time.Duration { return lease + maxDrift(lease) }

// silenceTimeout returns how long a voter may be unresponsive before another member
// takes its vote, or before it loses its vote so that another voter can leave.
func silenceTimeout(lease time.Duration) time.Duration { return max(5*time.Second, 2*lease) }

// A Tracker holds the leader's record of each member's lease.
// It covers only the current term.
type Tracker struct {
	electedAt           time.Duration // when this member became the leader
	lastTick, resumedAt time.Duration // see recordTick
	inUse               bool          // whether the leader's machine has been written to

	records map[uint64]*memberRecord
	dead    map[uint64]bool // dead processes that the state does not list as dead yet
}

// A memberRecord is the state that one member has reported to the leader.
type memberRecord struct {
	member   protocol.NodeMeta
	settings Settings
	capacity int64

	firstRenewal, lastRenewal time.Duration // times of the member's lease requests
	// grantedAt and granted are the start and duration of the member's latest lease.
	grantedAt, granted time.Duration
}

// NewTracker returns a Tracker for a leader elected at time now.
func NewTracker(now time.Duration) *Tracker {
	return &Tracker{electedAt: now, records: make(map[uint64]*memberRecord), dead: make(map[uint64]bool)}
}

// RecordRenewal records the state that a member reported in a lease request.
func (l *Tracker) RecordRenewal(q *protocol.ConsensusLeaseRequest, now time.Duration) {
	r := l.records[q.Member.Incarnation]
	if r == nil {
		r = &memberRecord{firstRenewal: now}
		l.records[q.Member.Incarnation] = r
	}
	r.member = *q.Member
	r.settings = q.Settings
	r.capacity = q.Capacity
	r.lastRenewal = now
}

// RecordDeath records that a process has been proven or declared dead.
func (l *Tracker) RecordDeath(id uint64) { l.dead[id] = true }

// Grant records a lease for a request received at the given time, and returns
// the lease's duration. It returns 0 if g does not allow the lease.
func (l *Tracker) Grant(g *protocol.Group, id uint64, received time.Duration) time.Duration {
	if !l.MayGrant(g, id, received) {
		return 0
	}
	r := l.records[id]
	r.grantedAt = received
	r.granted = g.Lease
	return g.Lease
}

// Remainder returns the rest of a lease that the member was granted a moment ago,
// or 0 if there is none. Granting the rest again needs no quorum, which keeps a
// burst of requests from becoming a burst of Raft messages.
func (l *Tracker) Remainder(id uint64, now time.Duration) time.Duration {
	if r := l.records[id]; now-r.grantedAt < r.granted/5 {
		return r.grantedAt + r.granted - now
	}
	return 0
}

// MayGrant reports whether g allows a lease for the given member.
func (l *Tracker) MayGrant(g *protocol.Group, id uint64, now time.Duration) bool {
	return g.HasMember(id) && l.records[id] != nil && l.hasMinMembers(g, now)
}

// hasMinMembers reports whether at least g.MinMembers members have
// requested a lease recently.
func (l *Tracker) hasMinMembers(g *protocol.Group, now time.Duration) bool {
	members := 0
	for _, m := range g.Members {
		if l.renewedWithin(m.Incarnation, g.Lease, now) {
			members++
		}
	}
	return members >= g.MinMembers
}

// renewedWithin reports whether a member has requested a lease from this leader
// within the given duration.
func (l *Tracker) renewedWithin(id uint64, within, now time.Duration) bool {
	r := l.records[id]
	return r != nil && now < r.lastRenewal+within
}

// alive is like renewedWithin. A new leader has not seen earlier requests, so it
// assumes that every member sent one at the time of the election.
func (l *Tracker) alive(id uint64, within, now time.Duration) bool {
	return (l.records[id] == nil && now < l.electedAt+within) || l.renewedWithin(id, within, now)
}

// Next returns the group state to propose after g, or nil if no change is
// needed. raft is the status of the leader's replica.
func (l *Tracker) Next(g *protocol.Group, raft Status, now time.Duration) *protocol.Group {
	l.recordTick(g, now)
	maps.DeleteFunc(l.records, func(id uint64, _ *memberRecord) bool {
		return !l.renewedWithin(id, silenceTimeout(g.Lease), now) && !g.Lists(id)
	})
	maps.DeleteFunc(l.dead, func(id uint64, _ bool) bool { return !g.Lists(id) || slices.Contains(g.Dead, id) })

	next := *g
	next.GroupSettings = l.nextSettings(g, now)
	next.Voters = l.nextVoters(g, raft, now)
	next.Members = l.nextMembers(g, now)
	if !slices.Equal(next.Members, g.Members) {
		next.Epoch++
	}
	next.Capacity = l.nextCapacity(&next)
	next.InUse = g.InUse || l.inUse
	dead := slices.AppendSeq(slices.Clone(g.Dead), maps.Keys(l.dead))
	next.Dead = slices.DeleteFunc(dead, func(id uint64) bool { return !next.Lists(id) })
	if sameState(&next, g) {
		return nil
	}
	next.Serial++
	return &next
}

// sameState reports whether two states of one group are equal.
func sameState(a, b *protocol.Group) bool {
	return a.GroupSettings == b.GroupSettings && a.InUse == b.InUse && slices.Equal(a.Voters, b.Voters) &&
		a.Epoch == b.Epoch && a.Capacity == b.Capacity && slices.Equal(a.Dead, b.Dead)
}

// process returns the fields of m that survive the encoding of a group.
func process(m ring.Member) ring.Member {
	return ring.Member{Incarnation: m.Incarnation, Name: m.Name, Addr: m.Addr, Zone: m.Zone}
}

// wantedSettings returns the largest settings that the members have configured.
// For a member that has not reported yet, it uses the current settings of g.
func (l *Tracker) wantedSettings(g *protocol.Group) (wanted Settings) {
	for _, m := range g.Members {
		if r := l.records[m.Incarnation]; r == nil {
			wanted = wanted.Max(g.GroupSettings)
		} else if r.member.State != ring.Leaving {
			wanted = wanted.Max(r.settings)
		}
	}
	return cmp.Or(wanted, g.GroupSettings)
}

// nextSettings returns the settings of the next state.
func (l *Tracker) nextSettings(g *protocol.Group, now time.Duration) Settings {
	next := l.wantedSettings(g)
	// A partition must not lower a setting by cutting off the voters that have
	// configured it.
	if slices.ContainsFunc(g.Voters, func(v protocol.Voter) bool {
		return !l.renewedWithin(v.Incarnation, g.Lease, now)
	}) {
		raised := next.Max(g.GroupSettings)
		next.DeadAfter = raised.DeadAfter
		if !l.hasMinMembers(g, now) {
			next.MinMembers = raised.MinMembers
		}
	}
	return next
}

// nextCapacity returns the smallest capacity of the members and voters of g. Every
// member counts, because it may become a voter.
func (l *Tracker) nextCapacity(g *protocol.Group) int64 {
	capacity := int64(math.MaxInt64)
	for _, m := range g.Listed() {
		if r := l.records[m.Incarnation]; r != nil {
			capacity = min(capacity, r.capacity)
		} else {
			capacity = min(capacity, g.Capacity)
		}
	}
	return capacity
}

// nextMembers returns the members of the next state: the processes that renew their
// leases. A leaving member stays until it has handed over its vote.
func (l *Tracker) nextMembers(g *protocol.Group, now time.Duration) []ring.Member {
	members := slices.DeleteFunc(slices.Clone(g.Members), func(m ring.Member) bool {
		return !l.alive(m.Incarnation, leaseExpiry(g.Lease), now)
	})
	for id, r := range l.records {
		if l.renewedWithin(id, g.Lease, now) && !g.HasMember(id) {
			members = append(members, process(r.member.Member))
		}
	}
	sortMembers(members)
	return slices.DeleteFunc(members, func(m ring.Member) bool {
		id := m.Incarnation
		return (l.isLeaving(id) && !g.HasVoter(id)) || slices.Contains(g.Dead, id)
	})
}

func sortMembers(members []ring.Member) {
	slices.SortFunc(members, func(a, b ring.Member) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
}

func (l *Tracker) isLeaving(id uint64) bool {
	r := l.records[id]
	return r != nil && r.member.State == ring.Leaving
}

// recordTick records that the leader is running. After a pause it restarts the
// countdowns of silentFor, because it could not have received a request.
func (l *Tracker) recordTick(g *protocol.Group, now time.Duration) {
	if now-l.lastTick > g.Lease {
		l.resumedAt = now
	}
	l.lastTick = now
}

// silentFor returns how long this leader has been waiting for a lease request from a
// process.
func (l *Tracker) silentFor(id uint64, now time.Duration) time.Duration {
	since := max(l.electedAt, l.resumedAt)
	if r := l.records[id]; r != nil {
		since = max(since, r.lastRenewal)
	}
	return now - since
}

// hasExpired reports whether this leader has waited for a voter for g.DeadAfter. The
// voter may only be partitioned, so it does not count as dead, and it may rejoin.
func (l *Tracker) hasExpired(g *protocol.Group, id uint64, now time.Duration) bool {
	return g.DeadAfter > 0 && l.silentFor(id, now)-g.Lease >= g.DeadAfter
}
