package group

import (
	"cmp"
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

const (
	// LeaseTime is the duration of a lease. The holder measures it from just
	// before sending the lease request.
	LeaseTime = time.Second
	// LeaseExpiry is how long after receiving a lease request the leader
	// considers the lease expired. The margin over LeaseTime allows for 2%
	// drift on each clock.
	LeaseExpiry = LeaseTime * 105 / 100
	// SilenceTimeout is how long a voter may be unresponsive before it is
	// replaced.
	SilenceTimeout = 5 * time.Second
)

// A Tracker holds the leader's record of each member's lease and sync progress.
// It covers only the current term.
type Tracker struct {
	electedAt time.Duration // when this member became the leader
	records   map[uint64]*memberRecord
}

// A memberRecord is the state that one member has reported to the leader.
type memberRecord struct {
	member        protocol.NodeMeta
	epoch, synced uint64
	gone          bool
	lastRenewal   time.Duration // time of the member's latest lease request
	leaseExpiry   time.Duration // when the member's lease expires, or 0 if none was granted
}

// NewTracker returns a Tracker for a leader elected at time now. It assumes
// that the previous leader may have granted leases up to that time.
func NewTracker(now time.Duration) *Tracker {
	return &Tracker{electedAt: now, records: make(map[uint64]*memberRecord)}
}

// RecordRenewal records the state that a member reported in a lease request.
func (l *Tracker) RecordRenewal(q *protocol.LeaseRequest, now time.Duration) {
	r := l.records[q.Member.Incarnation]
	if r == nil {
		r = new(memberRecord)
		l.records[q.Member.Incarnation] = r
	}
	r.member, r.lastRenewal, r.gone = *q.Member, now, r.gone || q.Stopped
	r.epoch, r.synced = max(r.epoch, q.Epoch), max(r.synced, q.Synced)
}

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

// RecordGrant records that a lease was granted for a request received at the
// given time.
func (l *Tracker) RecordGrant(id uint64, received time.Duration) {
	l.records[id].leaseExpiry = max(l.records[id].leaseExpiry, received+LeaseExpiry)
}

// mayHaveLease reports whether a member may hold a valid lease from this leader
// or a previous leader.
func (l *Tracker) mayHaveLease(id uint64, now time.Duration) bool {
	r := l.records[id]
	return now < l.electedAt+LeaseExpiry || r != nil && !r.gone && now < r.leaseExpiry
}

// alive reports whether a member has requested a lease within the given
// duration. A new leader has not seen earlier requests, so it assumes that
// every member sent one at the time of the election.
func (l *Tracker) alive(id uint64, within, now time.Duration) bool {
	r := l.records[id]
	return now < l.electedAt+within || r != nil && now < r.lastRenewal+within
}

// Next returns the group state to propose after g, or nil if no change is
// needed.
func (l *Tracker) Next(g *protocol.Group, voters []uint64, now time.Duration) *protocol.Group {
	allSynced := l.allSynced(g)
	next := &protocol.Group{
		Generation:       g.Generation,
		Serial:           g.Serial + 1,
		FirstLeasedEpoch: g.FirstLeasedEpoch,
		Epochs:           l.retainedEpochs(g, allSynced, now),
	}
	next.Truncated = !allSynced && (g.Truncated || len(next.Epochs) < len(g.Epochs))
	changed := !slices.EqualFunc(next.Epochs, g.Epochs, func(a, b protocol.Epoch) bool {
		return a.Number == b.Number && a.Closed == b.Closed
	})
	members := l.nextMembers(g, voters, allSynced, now)
	if members != nil && len(next.Epochs) < protocol.MaxEpochs {
		next.Epochs = append(next.Epochs, protocol.Epoch{Number: g.Current().Number + 1, Members: members})
		changed = true
	}
	if g.FirstLeasedEpoch == 0 && len(voters) == wantedVoters(len(l.candidates(g, now))) {
		next.FirstLeasedEpoch = next.Current().Number
		changed = true
	}
	if !changed {
		return nil
	}
	return next
}

// nextMembers returns the members of the next epoch, or nil if membership is
// unchanged.
//
// Joining members become owners, and leaving members are removed, only when
// allSynced is true. Otherwise a shard could move to new owners before any of
// them had synced it. It would then be impossible to determine whether the last
// synced copy has every write.
func (l *Tracker) nextMembers(
	g *protocol.Group, voters []uint64, allSynced bool, now time.Duration,
) []protocol.GroupMember {
	current := g.Current()
	var members []protocol.GroupMember
	changed := false
	for _, m := range current.Members {
		r := l.records[m.Incarnation]
		left := m.State == ring.Leaving && allSynced && !slices.Contains(voters, m.Incarnation)
		if left || !l.alive(m.Incarnation, LeaseExpiry, now) || r != nil && r.gone {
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
		if r.gone || r.member.State == ring.Leaving || now >= r.lastRenewal+LeaseTime || current.Find(id) != nil {
			continue
		}
		m := protocol.GroupMember{NodeMeta: r.member, Since: current.Number + 1}
		// Wall clock skew does not affect linearizable caches.
		m.State, m.ClockSkewed = ring.Joining, false
		if g.FirstLeasedEpoch == 0 {
			// No lease has been granted yet, so there is no data to sync.
			m.State = ring.Active
		}
		members, changed = append(members, m), true
	}
	if !changed || len(members) == 0 {
		return nil
	}
	slices.SortFunc(members, func(a, b protocol.GroupMember) int {
		return cmp.Compare(a.Incarnation, b.Incarnation)
	})
	return members
}

// retainedEpochs returns the epochs of g that are still needed, with their
// Closed flags updated. Closed epochs are dropped once all members are synced.
func (l *Tracker) retainedEpochs(g *protocol.Group, allSynced bool, now time.Duration) []protocol.Epoch {
	epochs := slices.Clone(g.Epochs)
	for i := range epochs[:len(epochs)-1] {
		e := &epochs[i]
		e.Closed = e.Closed || !slices.ContainsFunc(e.Members, func(m protocol.GroupMember) bool {
			r := l.records[m.Incarnation]
			return l.mayHaveLease(m.Incarnation, now) && (r == nil || r.epoch <= e.Number)
		})
	}
	return slices.DeleteFunc(epochs, func(e protocol.Epoch) bool {
		// If there are too many epochs, drop the second oldest. The oldest
		// epoch is kept because its members may have the only copy of a shard.
		return e.Closed && (allSynced || len(epochs) >= protocol.MaxEpochs && e.Number == epochs[1].Number)
	})
}

// allSynced reports whether every member, apart from leaving members, has
// synced its shards in the current epoch. It returns false if all members are
// leaving, because the members that will replace them have no data yet.
func (l *Tracker) allSynced(g *protocol.Group) (allSynced bool) {
	current := g.Current()
	for _, m := range current.Members {
		if m.State == ring.Leaving {
			continue
		}
		if r := l.records[m.Incarnation]; r == nil || r.synced != current.Number {
			return false
		}
		allSynced = true
	}
	return allSynced
}
