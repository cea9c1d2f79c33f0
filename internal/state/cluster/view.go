// Package cluster is the cluster as one node sees it: its members, the tables that they
// make, and which members may still be read from or written to after a change.
package cluster

import (
	"cmp"
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// A View is the cluster as one node sees it at one moment. It is immutable;
// the node's loop swaps in a new one when something changed.
type View struct {
	Members   []protocol.NodeMeta // by incarnation
	Current   *ring.Table         // over the active and leaving members: those that are read from
	Target    *ring.Table         // over the active and joining ones: those that will be
	Previous  []previousTable     // the tables of the members that were read from until a moment ago
	newcomers []recentMember      // the members that are in Current since a moment ago
	departed  []recentMember      // those that left in order a moment ago: they still answer what they are asked
	Digest    uint64              // of current and target, and of the terms of the members
	Serial    uint64              // counts the views of this node
	Since     time.Time
	grace     time.Duration // Times.Former

	healed      []uint64      // the members that were on another side of a split
	healedUntil time.Duration // by when they have seen this side, too

	algorithm         uint8 // that the tables are made by
	replicationFactor int   // of each shard

	MinValueLimit, MaxValueLimit int // the greatest sizes of a value that all members keep, and that any does

	mismatchSince atomic.Int64 // on the node's clock: since when another member sees other tables; 0: none does

	adoption adoption

	encodeOnce sync.Once
	encoded    []byte // the members as they are relayed, made when wanted
}

// Came lists the members of this view that were not in the one before, if there was one, and stay.
func (v *View) Joined(before *View) (joined []protocol.NodeMeta) {
	for _, m := range v.Members {
		known := false
		if before != nil {
			_, known = before.Find(m.Incarnation)
		}
		if !known && m.State != ring.Leaving {
			joined = append(joined, m)
		}
	}
	return joined
}

// Lost lists the members of the view before, if there was one, that are in this
// one no more and had not said that they would leave.
func (v *View) Lost(before *View) []uint64 {
	if before == nil {
		return nil
	}
	var lost []uint64
	for _, m := range before.Members {
		if _, ok := v.Find(m.Incarnation); !ok && m.State != ring.Leaving {
			lost = append(lost, m.Incarnation)
		}
	}
	return lost
}

// Differs notes that another member sees other tables, and reports whether that has lasted: the two should know of
// each other's changes by now. It says so once in that time.
func (v *View) NoteMismatch(now time.Duration) bool {
	since := v.mismatchSince.Load()
	elapsed := now - time.Duration(since)
	if since != 0 && elapsed < v.grace {
		return false
	}
	return v.mismatchSince.CompareAndSwap(since, int64(now)) && since != 0 && elapsed <= 2*v.grace // else they have agreed since
}

// Find returns the member of an incarnation.
func (v *View) Find(incarnation uint64) (protocol.NodeMeta, bool) {
	i, ok := v.index(incarnation)
	if !ok {
		return protocol.NodeMeta{}, false
	}
	return v.Members[i], true
}

// index returns the place of an incarnation in Members.
func (v *View) index(incarnation uint64) (int, bool) {
	return slices.BinarySearchFunc(v.Members, incarnation, func(m protocol.NodeMeta, incarnation uint64) int {
		return cmp.Compare(m.Incarnation, incarnation)
	})
}

// A MemberChange is a member that came, announced something new, or is gone.
type MemberChange struct {
	Old, New *ring.Member // Was is nil for one that came, Is for one that is gone
}

// MemberChanges compares the members of a view with those of the view before it, if there was one.
func (v *View) MemberChanges(before *View) (changes []MemberChange) {
	if before == nil {
		before = new(View)
	}
	for i := range v.Members {
		current := &v.Members[i].Member
		if old, known := before.Find(current.Incarnation); !known {
			changes = append(changes, MemberChange{New: current})
		} else if old.Member != *current {
			changes = append(changes, MemberChange{&old.Member, current})
		}
	}
	for i := range before.Members {
		if old := &before.Members[i].Member; before.Left(v, old.Incarnation) {
			changes = append(changes, MemberChange{Old: old})
		}
	}
	return changes
}

// A Change is what a table changed for one member, as [peercache.TableChange] has it.
type Change struct {
	Digest                 uint64
	Gained, Lost, Promoted int
}

// Change compares the current table of a view with that of the view before it, if there was one, for
// a member.
func (v *View) Change(before *View, incarnation uint64) Change {
	c := Change{Digest: v.Digest}
	for shard := range ring.Shards {
		oldIndex, newIndex := -1, v.Current.ReplicaIndex(incarnation, shard)
		if before != nil {
			oldIndex = before.Current.ReplicaIndex(incarnation, shard)
		}
		switch {
		case oldIndex < 0 && newIndex >= 0:
			c.Gained++
		case oldIndex >= 0 && newIndex < 0:
			c.Lost++
		}
		if oldIndex != 0 && newIndex == 0 {
			c.Promoted++
		}
	}
	return c
}

// Left reports whether a member of this view is none of the next one. That the clock
// of one that joins is known before the member is, is no reason to forget it.
func (v *View) Left(next *View, incarnation uint64) bool {
	_, inOld := v.Find(incarnation)
	_, inNext := next.Find(incarnation)
	return inOld && !inNext
}

// When two sides of a split meet, one sees the other first.
//
//  1. A member is cut off, and its keys are written without it. 2. The link heals, and another
//     member sees it again: it is the first owner, as it was. 3. It does not see the others yet,
//     takes what it holds for good, and is asked.
//
// So for a while the members that owned the key before are asked as well, and the latest answer
// counts.

// MetLately reports whether an owner of a shard was on another side until a
// moment ago. now is on the clock that counts on in suspend.
func (v *View) RecentlyHealed(shard int, now time.Duration) bool {
	return now < v.healedUntil && slices.ContainsFunc(v.Current.Owners(shard), func(i uint16) bool {
		return slices.Contains(v.healed, v.Current.Member(int(i)).Incarnation)
	})
}

// Meet notes in a view that is not in use yet which members were met, beside those that the view
// before had met.
func (v *View) RecordHeal(before *View, healed []ring.Member, now time.Duration) {
	if now < before.healedUntil {
		v.healed, v.healedUntil = before.healed, before.healedUntil
	}
	if len(healed) > 0 {
		v.healed, v.healedUntil = slices.Clone(v.healed), now+v.grace
		for _, m := range healed {
			v.healed = append(v.healed, m.Incarnation)
		}
	}
}

// Active returns how many members are.
func (v *View) Active() (count int) {
	for i := range v.Members {
		if v.Members[i].State == ring.Active && !v.Members[i].ClockSkewed {
			count++
		}
	}
	return count
}

// Encoded is EncodeMembers of a view, which all callers share.
func (v *View) Encoded() []byte {
	v.encodeOnce.Do(func() { v.encoded = protocol.EncodeMembers(v.Members) })
	return v.encoded
}

// Takes is the size of a value beyond which a member gets it without its bytes.
func (v *View) ValueLimit(incarnation uint64) int {
	if m, ok := v.Find(incarnation); ok && m.MaxValueBytes != 0 {
		return m.MaxValueBytes
	}
	return protocol.MaxValueBytes
}

// Next makes the view over the live members. before, the view so far, may
// be nil; when nothing changed it is returned.
func Next(members []protocol.NodeMeta, before *View, now time.Time, grace time.Duration) *View {
	members = withoutReplaced(members)
	if before != nil && slices.Equal(members, before.Members) {
		return before
	}
	v := &View{grace: grace, Members: members, Since: now, MinValueLimit: protocol.MaxValueBytes}

	algorithm, copies := uint8(ring.Algorithm), 1
	var current, target []ring.Member
	for _, m := range members {
		v.MinValueLimit, v.MaxValueLimit = min(v.MinValueLimit, m.ValueLimit()), max(v.MaxValueLimit, m.ValueLimit())
		algorithm, copies = min(algorithm, m.Algorithm), max(copies, m.ReplicationFactor)
		if m.ClockSkewed {
			continue
		}
		if m.State != ring.Joining {
			current = append(current, m.Member)
		}
		if m.State != ring.Leaving {
			target = append(target, m.Member)
		}
	}
	v.algorithm, v.replicationFactor = algorithm, copies
	if before != nil {
		v.Serial = before.Serial + 1
	}
	v.Current = reuseOrBuildTable(before, algorithm, copies, current)
	v.Target = v.Current
	if !slices.Equal(current, target) {
		v.Target = reuseOrBuildTable(before, algorithm, copies, target)
	}
	v.Previous, v.newcomers = previousTables(before, v.Current, now, grace), newMembers(before, v.Members, now, grace)
	v.trackAdoption(before)
	v.departed = departedMembers(before, v, now)
	var both [16]byte
	binary.BigEndian.PutUint64(both[:8], v.Current.Digest())
	binary.BigEndian.PutUint64(both[8:], v.Target.Digest())
	v.Digest = xxhash.Sum64(both[:])
	for _, m := range members {
		if m.Rejoins > 0 {
			v.Digest ^= ring.Mix(m.Incarnation ^ ring.Mix(uint64(m.Rejoins)))
		}
	}
	return v
}

// tableLike builds a table, or returns the one of the view before that is over
// the same members: most views differ in one of the two tables only.
func reuseOrBuildTable(before *View, algorithm uint8, copies int, members []ring.Member) *ring.Table {
	if before != nil {
		for _, t := range []*ring.Table{before.Current, before.Target} {
			if t.Matches(algorithm, copies, members) {
				return t
			}
		}
	}
	return ring.New(algorithm, copies, members)
}

// withoutReplaced sorts members by incarnation, leaves out all but the first of an incarnation, and
// those with an address that a later incarnation announces: one address has one process, so the
// earlier one is gone, whether or not the heartbeats have noticed yet.
func withoutReplaced(members []protocol.NodeMeta) []protocol.NodeMeta {
	slices.SortStableFunc(members, func(a, b protocol.NodeMeta) int {
		switch {
		case a.Incarnation < b.Incarnation:
			return -1
		case a.Incarnation > b.Incarnation:
			return 1
		default:
			return 0
		}
	})
	members = slices.CompactFunc(members, func(a, b protocol.NodeMeta) bool { return a.Incarnation == b.Incarnation })
	latest := make(map[string]uint64, len(members))
	for _, m := range members {
		latest[m.Addr] = m.Incarnation
	}
	return slices.DeleteFunc(members, func(m protocol.NodeMeta) bool { return latest[m.Addr] != m.Incarnation })
}
