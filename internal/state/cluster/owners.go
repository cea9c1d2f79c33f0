package cluster

import (
	"slices"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// Which members own which shards, as a view sees it. The owners of a shard are those of the current
// table; its holders are those of the target table as well, which get writes and are not read from
// yet.

// Owners lists the owners of a shard, the primary first.
func (v *View) Owners(shard int) []ring.Member {
	return v.AppendMembers(make([]ring.Member, 0, v.copies), v.Current, shard)
}

// Holders lists the members that hold a shard, or are about to.
func (v *View) Holders(shard int) []ring.Member {
	return v.holdersIn(make([]ring.Member, 0, v.copies), shard)
}

func (v *View) holdersIn(room []ring.Member, shard int) []ring.Member {
	holders := v.AppendMembers(room[:0], v.Current, shard)
	if v.Target != v.Current {
		holders = v.AppendMembers(holders, v.Target, shard)
	}
	return holders
}

// Heirs lists the members that are about to own a shard and do not yet.
func (v *View) Heirs(shard int) []ring.Member {
	return v.Holders(shard)[len(v.Owners(shard)):]
}

// A formerTable is a current table of earlier views.
type formerTable struct {
	*ring.Table
	until time.Time
}

// formerTables lists what was current before a view and within the grace.
func formerTables(before *View, current *ring.Table, now time.Time, grace time.Duration) (former []formerTable) {
	if before == nil {
		return nil
	}
	for _, f := range before.Former {
		if f.until.After(now) && f.Table != current {
			former = append(former, f)
		}
	}
	if before.Current != current {
		former = append(former, formerTable{before.Current, now.Add(grace)})
	}
	return former
}

// A recentMember is one that came or left a moment ago.
type recentMember struct {
	ring.Member
	until time.Time
}

// freshMembers lists those that came into the current table within the grace. By tables that this
// node never saw one of them may own what it does not own by this one.
//
//  1. Two members join. 2. One sees itself active, and the other not yet: it owns a key, and is
//     read from. 3. The other one and all members that have seen both active do not count it among
//     the key's owners, and write.
func freshMembers(before *View, members []protocol.NodeMeta, now time.Time, grace time.Duration) (fresh []recentMember) {
	for _, m := range members {
		if m.State == ring.Joining || m.Outside {
			continue
		}
		until := now.Add(grace)
		if before != nil {
			if old, ok := before.Find(m.Incarnation); ok && old.State != ring.Joining && !old.Outside {
				i := slices.IndexFunc(before.fresh, func(f recentMember) bool { return f.Incarnation == m.Incarnation })
				if i < 0 || !before.fresh[i].until.After(now) {
					continue
				}
				until = before.fresh[i].until
			}
		}
		fresh = append(fresh, recentMember{m.Member, until})
	}
	return fresh
}

// leftMembers lists those that left in order within the grace.
func leftMembers(before, v *View, now time.Time) (left []recentMember) {
	if before == nil {
		return nil
	}
	for _, m := range before.left {
		if m.until.After(now) {
			left = append(left, m)
		}
	}
	for _, m := range before.Members {
		if _, is := v.Find(m.Incarnation); !is && m.State == ring.Leaving && !m.Outside {
			left = append(left, recentMember{m.Member, now.Add(v.grace)})
		}
	}
	return left
}

// A Taker is a member that writes to a shard are sent to: to keep them, or
// because it may still be read from though it is a former owner.
type Taker struct {
	ring.Member
	Former bool
}

// Same reports whether t is u, for the same reason.
func (t Taker) Same(u Taker) bool { return t.Incarnation == u.Incarnation && t.Former == u.Former }

// Keepers returns members as takers that keep what they are sent.
func Keepers(members []ring.Member) []Taker {
	takers := make([]Taker, len(members))
	for i, m := range members {
		takers[i].Member = m
	}
	return takers
}

// AppendTakers appends the members that get the writes to a shard: its holders, and until the former tables retire those that
// owned it before, and those that are new.
func (v *View) AppendTakers(dst []Taker, shard int, now time.Time) []Taker {
	if now.Sub(v.Since) < v.grace && !v.retired(now) {
		return append(dst, v.RecentTakers(shard, now)...)
	}
	var room [4]ring.Member
	for _, m := range v.holdersIn(room[:], shard) {
		dst = append(dst, Taker{Member: m})
	}
	return dst
}

// RecentTakers lists the takers for the whole grace: what these members began by a former table may still be under way.
func (v *View) RecentTakers(shard int, now time.Time) []Taker {
	members := v.Holders(shard)
	holders := len(members)
	for _, f := range v.Former {
		if f.until.After(now) {
			members = v.AppendMembers(members, f.Table, shard)
		}
	}
	if now.Sub(v.Since) < v.grace {
		for _, f := range v.fresh {
			if f.until.After(now) && !ring.Contains(members, f.Incarnation) {
				members = append(members, f.Member)
			}
		}
	}
	takers := Keepers(members)
	for i := holders; i < len(takers); i++ {
		takers[i].Former = true
	}
	return takers
}

// MayLoad lists the members that may still take themselves for the primary of a shard, or were it
// until they left, and load what none holds: for a while after its primary has changed.
func (v *View) MayLoad(shard int, now time.Time) (members []ring.Member) {
	if now.Sub(v.Since) >= v.grace || len(v.Current.Members) == 0 {
		return nil
	}
	primary := v.Current.Member(int(v.Current.Owners(shard)[0])).Incarnation
	moved := len(v.fresh) > 0
	for _, f := range v.Former {
		owners := f.Owners(shard)
		if !f.until.After(now) || len(owners) == 0 || f.Member(int(owners[0])).Incarnation == primary {
			continue
		}
		moved = true
		for _, l := range v.left {
			if l.Incarnation == f.Member(int(owners[0])).Incarnation && !ring.Contains(members, l.Incarnation) {
				members = append(members, l.Member)
			}
		}
	}
	if !moved {
		return nil
	}
	for _, t := range v.RecentTakers(shard, now) {
		members = append(members, t.Member)
	}
	for i := range v.Members { // one that joins may be active by now, and own the shard by a table of its own
		if m := &v.Members[i]; m.State == ring.Joining && !m.Outside && !ring.Contains(members, m.Incarnation) {
			members = append(members, m.Member)
		}
	}
	return members
}

// Recent lists the members of the current table and of the former ones.
func (v *View) Recent(now time.Time) []uint64 {
	tables := []*ring.Table{v.Current}
	for _, f := range v.Former {
		if f.until.After(now) {
			tables = append(tables, f.Table)
		}
	}
	var members []uint64
	for _, t := range tables {
		for i := range t.Members {
			if m := t.Member(i).Incarnation; !slices.Contains(members, m) {
				members = append(members, m)
			}
		}
	}
	return members
}

// AppendMembers appends the owners of a shard in a table that are members in this view
// and are not in the list yet.
func (v *View) AppendMembers(list []ring.Member, t *ring.Table, shard int) []ring.Member {
	for _, i := range t.Owners(shard) {
		m := t.Member(int(i))
		if ring.Contains(list, m.Incarnation) {
			continue
		}
		if t != v.Current && t != v.Target { // it may be gone, or have another state by now
			now, ok := v.Find(m.Incarnation)
			if !ok {
				continue
			}
			m = now.Member
		}
		list = append(list, m)
	}
	return list
}

// Alone reports whether a member is the only one.
func (v *View) Alone(incarnation uint64) bool {
	return len(v.Members) == 1 && v.Members[0].Incarnation == incarnation
}

// Owns reports whether a member is an owner of a shard.
func (v *View) Owns(incarnation uint64, shard int) bool {
	return v.Current.Owns(incarnation, shard)
}

// Holds reports whether writes to a shard go to a member.
func (v *View) Holds(incarnation uint64, shard int) bool {
	return v.Current.Owns(incarnation, shard) || v.Target != v.Current && v.Target.Owns(incarnation, shard)
}

// Place returns which owner of a shard a member is: 0 the primary, -1 none.
func (v *View) ReplicaIndex(incarnation uint64, shard int) int {
	return v.Current.Position(incarnation, shard)
}

// HolderIncarnations is Holders without the members.
func (v *View) HolderIncarnations(shard int) []uint64 {
	return v.appendHolders(make([]uint64, 0, v.copies), shard)
}

func (v *View) appendHolders(list []uint64, shard int) []uint64 {
	return appendIncarnations(appendIncarnations(list, v.Current, shard), v.Target, shard)
}

// AppendMayHold appends the members that hold a shard, and those that owned it by the tables of a moment ago,
// to a list that has none of them.
func (v *View) AppendMayHold(list []uint64, shard int) []uint64 {
	list = v.appendHolders(list, shard)
	for _, f := range v.Former {
		list = appendIncarnations(list, f.Table, shard)
	}
	return list
}

// appendIncarnations appends the owners of a shard in a table that are not in the list yet.
func appendIncarnations(list []uint64, t *ring.Table, shard int) []uint64 {
	for _, i := range t.Owners(shard) {
		if incarnation := t.Member(int(i)).Incarnation; !slices.Contains(list, incarnation) {
			list = append(list, incarnation)
		}
	}
	return list
}
