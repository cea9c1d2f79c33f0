package group

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file computes the leader's proposals: which members are in the group and
// which epochs are closed. It does no I/O.
//
// A member may serve reads while it has a lease, using the epoch that it has
// adopted. A write must therefore reach the owners in all epochs that are not
// closed. An epoch is closed once each of its members has adopted a later epoch
// or lost its lease. The safety of reads depends only on that rule, so members
// can be added and removed at any time.

// leaseExpiry returns how long after receiving a request the leader considers a
// lease of the given duration expired. The holder measures the lease from just
// before sending the request. The margin allows for 2% drift on each clock.
func leaseExpiry(lease time.Duration) time.Duration { return lease * 105 / 100 }

// silenceTimeout returns how long a voter may be unresponsive before a new member
// takes its vote.
func silenceTimeout(lease time.Duration) time.Duration { return max(5*time.Second, 2*lease) }

// A Tracker holds the leader's record of each member's lease and sync progress.
// It covers only the current term.
type Tracker struct {
	electedAt           time.Duration // when this member became the leader
	lastTick, resumedAt time.Duration // see recordTick
	// longestLease is the longest lease that an earlier leader may have granted.
	longestLease time.Duration
	// shortening is a proposed state with a shorter lease, or nil.
	shortening *protocol.Group

	records map[uint64]*memberRecord
	dead    map[uint64]bool // dead processes that the state does not list as dead yet
}

// A memberRecord is the state that one member has reported to the leader.
type memberRecord struct {
	member                       protocol.NodeMeta
	settings                     Settings
	epoch, synced, syncAttempted uint64
	gone, inUse                  bool

	firstRenewal, lastRenewal time.Duration // times of the member's lease requests
	leaseExpiry               time.Duration // when the member's lease expires, or 0 if none was granted
	// grantedAt and granted are the start and duration of the member's latest lease.
	grantedAt, granted time.Duration
}

// NewTracker returns a Tracker for a leader elected at time now. It assumes
// that the previous leader may have granted leases up to that time.
func NewTracker(now time.Duration) *Tracker {
	return &Tracker{electedAt: now, records: make(map[uint64]*memberRecord), dead: make(map[uint64]bool)}
}

// RecordRenewal records the state that a member reported in a lease request.
func (l *Tracker) RecordRenewal(q *protocol.LeaseRequest, now time.Duration) {
	r := l.records[q.Member.Incarnation]
	if r == nil {
		r = &memberRecord{firstRenewal: now}
		l.records[q.Member.Incarnation] = r
	}
	r.member, r.settings, r.lastRenewal = *q.Member, q.Settings, now
	r.gone, r.inUse = r.gone || q.Stopped, r.inUse || q.InUse
	r.epoch, r.synced = max(r.epoch, q.Epoch), max(r.synced, q.Synced)
	r.syncAttempted = max(r.syncAttempted, q.SyncAttempted, q.Synced)
}

// RecordDeath records that a process has been proven or declared dead. Its lease
// is still waited out.
func (l *Tracker) RecordDeath(id uint64) { l.dead[id] = true }

// RecordAdoption records that a member has adopted the given epoch. It reports
// whether the member's recorded epoch advanced.
func (l *Tracker) RecordAdoption(id, epoch uint64) bool {
	r := l.records[id]
	if r == nil || r.epoch >= epoch {
		return false
	}
	r.epoch = epoch
	return true
}

// Grant records a lease for a request received at the given time, and returns
// the lease's duration. It returns 0 if g does not allow the lease.
func (l *Tracker) Grant(g *protocol.Group, id uint64, received time.Duration) time.Duration {
	if !l.MayGrant(g, id, received) {
		return 0
	}
	lease := min(g.Lease, l.wantedSettings(g).Lease)
	if s := l.shortening; s != nil && s.Serial > g.Serial {
		lease = min(lease, s.Lease) // The next leader may wait only this long.
	}
	r := l.records[id]
	r.leaseExpiry = max(r.leaseExpiry, received+leaseExpiry(lease))
	r.grantedAt, r.granted = received, lease
	return lease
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
	return g.Current().Find(id) != nil && l.hasMinMembers(g, now)
}

// hasMinMembers reports whether at least g.MinMembers members of the current
// epoch have requested a lease recently.
func (l *Tracker) hasMinMembers(g *protocol.Group, now time.Duration) bool {
	members := 0
	for _, m := range g.Current().Members {
		if l.renewedWithin(m.Incarnation, g.Lease, now) {
			members++
		}
	}
	return members >= g.MinMembers
}

// mayHaveLease reports whether a member may hold a valid lease from this leader
// or a previous leader.
func (l *Tracker) mayHaveLease(id uint64, now time.Duration) bool {
	r := l.records[id]
	return now < l.electedAt+leaseExpiry(l.longestLease) || r != nil && !r.gone && now < r.leaseExpiry
}

// renewedWithin reports whether a member has requested a lease from this leader
// within the given duration, and has not stopped since.
func (l *Tracker) renewedWithin(id uint64, within, now time.Duration) bool {
	r := l.records[id]
	return r != nil && !r.gone && now < r.lastRenewal+within
}

// alive is like renewedWithin. A new leader has not seen earlier requests, so it
// assumes that every member sent one at the time of the election.
func (l *Tracker) alive(id uint64, within, now time.Duration) bool {
	return l.records[id] == nil && now < l.electedAt+within || l.renewedWithin(id, within, now)
}

// Next returns the group state to propose after g, or nil if no change is
// needed. raft is the status of the leader's replica.
func (l *Tracker) Next(g *protocol.Group, raft Status, now time.Duration) *protocol.Group {
	l.recordTick(g, now)
	l.longestLease = max(l.longestLease, g.Lease)
	maps.DeleteFunc(l.dead, func(id uint64, _ bool) bool { return !g.Lists(id) || slices.Contains(g.Dead, id) })

	next := *g
	next.GroupSettings = l.nextSettings(g, now)
	next.Voters = l.nextVoters(g, raft, now)
	next.Epochs = l.closeEpochs(g, now)
	if l.allReached(g, func(r *memberRecord) uint64 { return r.synced }) {
		next.Epochs = slices.DeleteFunc(next.Epochs, func(e protocol.Epoch) bool { return e.Closed })
		next.Former = nil
		next.Expired = slices.DeleteFunc(slices.Clone(g.Expired), func(e protocol.Expiry) bool {
			return e.Epoch <= next.Epochs[0].Number
		})
	}
	if members := l.nextMembers(g, now); members != nil {
		appendEpoch(&next, protocol.Epoch{Number: g.Current().Number + 1, Members: members})
	} else {
		l.expireData(&next, now)
	}
	next.Dead = listedDead(&next, slices.AppendSeq(slices.Clone(g.Dead), maps.Keys(l.dead)))
	for _, r := range l.records {
		next.InUse = next.InUse || r.inUse
	}
	if sameState(&next, g) {
		return nil
	}
	next.Serial++
	if next.Lease < g.Lease {
		l.shortening = &next
	}
	return &next
}

// sameState reports whether two states of one group are equal.
func sameState(a, b *protocol.Group) bool {
	return a.GroupSettings == b.GroupSettings && a.InUse == b.InUse && slices.Equal(a.Voters, b.Voters) &&
		slices.Equal(a.Former, b.Former) && slices.Equal(a.Dead, b.Dead) && slices.Equal(a.Expired, b.Expired) &&
		slices.EqualFunc(a.Epochs, b.Epochs, func(a, b protocol.Epoch) bool {
			return a.Number == b.Number && a.Closed == b.Closed
		})
}

// listedDead returns the sorted subset of dead that g lists. It modifies dead.
func listedDead(g *protocol.Group, dead []uint64) []uint64 {
	slices.Sort(dead)
	return slices.DeleteFunc(slices.Compact(dead), func(id uint64) bool { return !g.Lists(id) })
}

// appendEpoch appends e to g.Epochs, which must not be shared with another state.
// If there are too many epochs, it first moves the members of the second oldest
// to g.Former. If that epoch is still open, it does nothing and returns false.
func appendEpoch(g *protocol.Group, e protocol.Epoch) bool {
	if len(g.Epochs) >= protocol.MaxEpochs {
		if !g.Epochs[1].Closed {
			return false
		}
		for _, m := range g.Epochs[1].Members {
			if !ring.Contains(g.Former, m.Incarnation) {
				g.Former = append(slices.Clip(g.Former), process(m.Member))
			}
		}
		g.Epochs = slices.Delete(g.Epochs, 1, 2)
	}
	g.Epochs, g.Expired = append(g.Epochs, e), slices.Clone(g.Expired)
	for i, expiry := range g.Expired {
		g.Expired[i].Returned = expiry.Returned || e.Find(expiry.Incarnation) != nil
	}
	return true
}

// process returns the fields of m that survive the encoding of a voter or former
// member.
func process(m ring.Member) ring.Member {
	return ring.Member{Incarnation: m.Incarnation, Name: m.Name, Addr: m.Addr}
}

// wantedSettings returns the largest settings that the members have configured.
// For a member that has not reported yet, it uses the current settings of g.
func (l *Tracker) wantedSettings(g *protocol.Group) (wanted Settings) {
	for _, m := range g.Current().Members {
		if r := l.records[m.Incarnation]; r == nil {
			wanted = wanted.Max(g.GroupSettings)
		} else if m.State != ring.Leaving {
			wanted = wanted.Max(r.settings)
		}
	}
	return cmp.Or(wanted, g.GroupSettings)
}

// nextSettings returns the settings of the next state. A setting is raised at
// once, but lowered only when that is safe.
func (l *Tracker) nextSettings(g *protocol.Group, now time.Duration) Settings {
	wanted := l.wantedSettings(g)
	next := wanted.Max(g.GroupSettings)
	// Otherwise a partition could lower the minimum by cutting off the members
	// that have configured it.
	allVotersPresent := !slices.ContainsFunc(g.Voters, func(v protocol.Voter) bool {
		return !l.renewedWithin(v.Incarnation, g.Lease, now)
	})
	if allVotersPresent || l.hasMinMembers(g, now) {
		next.MinMembers = wanted.MinMembers
	}
	// An absent member may rely on its own setting, for example for the locks it holds.
	if allVotersPresent && len(g.Epochs) == 1 {
		next.DeadAfter = wanted.DeadAfter
	}
	// A new leader waits out the lease of the state that it finds, so longer leases
	// must have run down first.
	lastExpiry := l.electedAt + leaseExpiry(l.longestLease)
	for _, r := range l.records {
		lastExpiry = max(lastExpiry, r.leaseExpiry)
	}
	if lastExpiry <= now+leaseExpiry(wanted.Lease) {
		next.Lease = wanted.Lease
	}
	return next
}

// nextMembers returns the members of the next epoch, or nil if membership is
// unchanged.
//
// Joining members become owners, and leaving members are removed, only when all
// members have synced their shards. Otherwise a shard could move to new owners
// before any of them has it. Unavailable shards are not waited for, because they
// would block all later membership changes.
func (l *Tracker) nextMembers(g *protocol.Group, now time.Duration) []protocol.GroupMember {
	allSynced := l.allReached(g, func(r *memberRecord) uint64 { return r.syncAttempted })
	current := g.Current()
	var members []protocol.GroupMember
	changed := false
	for _, m := range current.Members {
		r := l.records[m.Incarnation]
		left := m.State == ring.Leaving && allSynced && !g.HasVoter(m.Incarnation)
		if left || !l.alive(m.Incarnation, leaseExpiry(g.Lease), now) || slices.Contains(g.Dead, m.Incarnation) {
			changed = true
			continue
		}
		state := m.State
		switch {
		case r == nil, m.State == ring.Joining && !allSynced:
		case r.member.State == ring.Leaving:
			state = ring.Leaving
		case m.State == ring.Joining:
			state = ring.Active
		}
		changed = changed || state != m.State
		m.State = state
		members = append(members, m)
	}
	for id, r := range l.records {
		if !l.renewedWithin(id, g.Lease, now) || r.member.State == ring.Leaving ||
			current.Find(id) != nil || slices.Contains(g.Dead, id) {
			continue
		}
		m := protocol.GroupMember{NodeMeta: r.member, Since: current.Number + 1}
		// Wall clock skew does not affect linearizable caches.
		m.State, m.ClockSkewed = ring.Joining, false
		members, changed = append(members, m), true
	}
	if !changed || len(members) == 0 || len(members) == 1 && l.dropsLiveVoter(g, members[0].Incarnation) {
		return nil
	}
	slices.SortFunc(members, func(a, b protocol.GroupMember) int {
		return cmp.Compare(a.Incarnation, b.Incarnation)
	})
	return members
}

// dropsLiveVoter reports whether an epoch with only the given member would remove a
// voter that has merely missed its lease. Such an epoch must not start, because the
// other members would discard their copies, and one death would then lose all data.
// The leader has a quorum, so a second voter is running and will renew its lease.
func (l *Tracker) dropsLiveVoter(g *protocol.Group, remaining uint64) bool {
	return slices.ContainsFunc(g.Voters, func(v protocol.Voter) bool {
		id := v.Incarnation
		return id != remaining && v.Role == protocol.Voting && g.Current().Find(id) != nil &&
			!slices.Contains(g.Dead, id) && (l.records[id] == nil || !l.records[id].gone)
	})
}

// closeEpochs returns a copy of g.Epochs with the Closed flags updated.
func (l *Tracker) closeEpochs(g *protocol.Group, now time.Duration) []protocol.Epoch {
	epochs := slices.Clone(g.Epochs)
	for i := range epochs[:len(epochs)-1] {
		e := &epochs[i]
		e.Closed = e.Closed || !slices.ContainsFunc(e.Members, func(m protocol.GroupMember) bool {
			r := l.records[m.Incarnation]
			return l.mayHaveLease(m.Incarnation, now) && (r == nil || r.epoch <= e.Number)
		})
	}
	return epochs
}

// allReached reports whether progress returns the current epoch for every member,
// apart from leaving members. It returns false if all members are leaving, because
// the members that will replace them have no data yet.
func (l *Tracker) allReached(g *protocol.Group, progress func(*memberRecord) uint64) (reached bool) {
	current := g.Current()
	for _, m := range current.Members {
		if m.State == ring.Leaving {
			continue
		}
		if r := l.records[m.Incarnation]; r == nil || progress(r) != current.Number {
			return false
		}
		reached = true
	}
	return reached
}
