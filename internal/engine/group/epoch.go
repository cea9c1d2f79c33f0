package group

import (
	"cmp"
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// This file decides what the leader of a group proposes: its members, its voters,
// and which epochs are closed. It does no I/O.
//
// A member may answer reads while it has a lease, according to the epoch that it
// has adopted. A write must therefore reach the owners in all epochs that are not
// closed. An epoch is closed when each of its members has adopted a later epoch or
// has lost its lease. Reads depend on nothing else in this file, so members can be
// added and removed at any time.

const (
	// LeaseTime is for how long a member may go by its epoch, counted from before it asked.
	LeaseTime = time.Second
	// Over is when the member that granted a lease takes it for over, counted from when it was asked
	// for. The difference allows for clocks that are each fast or slow by 2 %.
	LeaseExpiry = LeaseTime * 105 / 100
	// Silent is for how long a voter may say nothing before another member votes in its place.
	SilenceTimeout = 5 * time.Second
)

// A Ledger is what the member that leads knows of the others, since it leads.
type Tracker struct {
	electedAt time.Duration // leads since
	records   map[uint64]*memberRecord
}

// A record is what one member said.
type memberRecord struct {
	member        protocol.NodeMeta
	epoch, synced uint64
	gone          bool
	lastRenewal   time.Duration // when it asked last for a lease
	leaseExpiry   time.Duration // by when it has none; 0: it got none
}

// NewLedger returns the ledger of a member that leads from now on. It counts leases that the one before
// it may have granted until a moment ago.
func NewTracker(now time.Duration) *Tracker {
	return &Tracker{electedAt: now, records: make(map[uint64]*memberRecord)}
}

// Heard notes what a member says that asks for a lease.
func (l *Tracker) RecordRenewal(q *protocol.LeaseRequest, now time.Duration) {
	r := l.records[q.Member.Incarnation]
	if r == nil {
		r = new(memberRecord)
		l.records[q.Member.Incarnation] = r
	}
	r.member, r.lastRenewal, r.gone = *q.Member, now, r.gone || q.Stopped
	r.epoch, r.synced = max(r.epoch, q.Epoch), max(r.synced, q.Synced)
}

// Adopted notes that a member goes by no earlier epoch. It reports whether that is new.
func (l *Tracker) RecordAdoption(id, epoch uint64) bool {
	r := l.records[id]
	if r == nil || r.epoch >= epoch {
		return false
	}
	r.epoch = epoch
	return true
}

// Granted notes that a member gets a lease for which it asked at a time.
func (l *Tracker) RecordGrant(id uint64, received time.Duration) {
	l.records[id].leaseExpiry = max(l.records[id].leaseExpiry, received+LeaseExpiry)
}

// leased reports whether a member may have a lease.
func (l *Tracker) mayHaveLease(id uint64, now time.Duration) bool {
	r := l.records[id]
	return now < l.electedAt+LeaseExpiry || r != nil && !r.gone && now < r.leaseExpiry
}

// alive reports whether a member said something within a time. What was said to the one that led before
// is not known.
func (l *Tracker) alive(id uint64, within, now time.Duration) bool {
	r := l.records[id]
	return now < l.electedAt+within || r != nil && now < r.lastRenewal+within
}

// Next returns what the group should agree on after g, or nil when that is right as it is.
func (l *Tracker) Next(g *protocol.Group, voters []uint64, now time.Duration) *protocol.Group {
	allSynced := l.allSynced(g)
	next := &protocol.Group{Generation: g.Generation, Serial: g.Serial + 1, FirstLeasedEpoch: g.FirstLeasedEpoch, Epochs: l.retainedEpochs(g, allSynced, now)}
	next.Truncated = !allSynced && (g.Truncated || len(next.Epochs) < len(g.Epochs))
	changed := !slices.EqualFunc(next.Epochs, g.Epochs, func(a, b protocol.Epoch) bool { return a.Number == b.Number && a.Closed == b.Closed })
	if members := l.nextMembers(g, voters, allSynced, now); members != nil && len(next.Epochs) < protocol.MaxEpochs {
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

// members returns the members of another epoch, or nil when there are no others. all: all members have what they hold.
//
// Only then do joiners become owners, active or leaving, and do leavers go. Else a shard could pass through
// owners of which none had it, and nobody could tell that what the last one kept is all there is.
func (l *Tracker) nextMembers(g *protocol.Group, voters []uint64, allSynced bool, now time.Duration) []protocol.GroupMember {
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
		m.State, m.ClockSkewed = ring.Joining, false // the time of day says nothing here
		if g.FirstLeasedEpoch == 0 {
			m.State = ring.Active // there is nothing yet that it could lack
		}
		members, changed = append(members, m), true
	}
	if !changed || len(members) == 0 {
		return nil
	}
	slices.SortFunc(members, func(a, b protocol.GroupMember) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
	return members
}

// epochs returns those that still matter, with whether they are closed. all: all members have what they hold.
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
		// Of too many the second goes: members of the first may have what all others lack.
		return e.Closed && (allSynced || len(epochs) >= protocol.MaxEpochs && e.Number == epochs[1].Number)
	})
}

// filled reports whether all members have what they hold in the present epoch. It is false while all of them leave:
// those that are about to join have nothing yet.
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
