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
	return v.AppendMembers(make([]ring.Member, 0, v.replicationFactor), v.Current, shard)
}

// Holders lists the members that hold a shard, or are about to.
func (v *View) WriteReplicas(shard int) []ring.Member {
	return v.writeReplicasInto(make([]ring.Member, 0, v.replicationFactor), shard)
}

func (v *View) writeReplicasInto(buf []ring.Member, shard int) []ring.Member {
	replicas := v.AppendMembers(buf[:0], v.Current, shard)
	if v.Target != v.Current {
		replicas = v.AppendMembers(replicas, v.Target, shard)
	}
	return replicas
}

// Heirs lists the members that are about to own a shard and do not yet.
func (v *View) PendingOwners(shard int) []ring.Member {
	return v.WriteReplicas(shard)[len(v.Owners(shard)):]
}

// A formerTable is a current table of earlier views.
type previousTable struct {
	*ring.Table
	until time.Time
}

// formerTables lists what was current before a view and within the grace.
func previousTables(before *View, current *ring.Table, now time.Time, grace time.Duration) (previous []previousTable) {
	if before == nil {
		return nil
	}
	for _, f := range before.Previous {
		if f.until.After(now) && f.Table != current {
			previous = append(previous, f)
		}
	}
	if before.Current != current {
		previous = append(previous, previousTable{before.Current, now.Add(grace)})
	}
	return previous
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
func newMembers(before *View, members []protocol.NodeMeta, now time.Time, grace time.Duration) (newcomers []recentMember) {
	for _, m := range members {
		if m.State == ring.Joining || m.ClockSkewed {
			continue
		}
		until := now.Add(grace)
		if before != nil {
			if old, ok := before.Find(m.Incarnation); ok && old.State != ring.Joining && !old.ClockSkewed {
				i := slices.IndexFunc(before.newcomers, func(f recentMember) bool { return f.Incarnation == m.Incarnation })
				if i < 0 || !before.newcomers[i].until.After(now) {
					continue
				}
				until = before.newcomers[i].until
			}
		}
		newcomers = append(newcomers, recentMember{m.Member, until})
	}
	return newcomers
}

// leftMembers lists those that left in order within the grace.
func departedMembers(before, v *View, now time.Time) (departed []recentMember) {
	if before == nil {
		return nil
	}
	for _, m := range before.departed {
		if m.until.After(now) {
			departed = append(departed, m)
		}
	}
	for _, m := range before.Members {
		if _, present := v.Find(m.Incarnation); !present && m.State == ring.Leaving && !m.ClockSkewed {
			departed = append(departed, recentMember{m.Member, now.Add(v.grace)})
		}
	}
	return departed
}

// A Taker is a member that writes to a shard are sent to: to keep them, or
// because it may still be read from though it is a former owner.
type ReplicationTarget struct {
	ring.Member
	PreviousOwner bool
}

// Same reports whether t is u, for the same reason.
func (t ReplicationTarget) Same(u ReplicationTarget) bool { return t.Incarnation == u.Incarnation && t.PreviousOwner == u.PreviousOwner }

// Keepers returns members as takers that keep what they are sent.
func ReplicationTargets(members []ring.Member) []ReplicationTarget {
	targets := make([]ReplicationTarget, len(members))
	for i, m := range members {
		targets[i].Member = m
	}
	return targets
}

// AppendTakers appends the members that get the writes to a shard: its holders, and until the former tables retire those that
// owned it before, and those that are new.
func (v *View) AppendReplicationTargets(dst []ReplicationTarget, shard int, now time.Time) []ReplicationTarget {
	if now.Sub(v.Since) < v.grace && !v.retired(now) {
		return append(dst, v.RecentReplicationTargets(shard, now)...)
	}
	var buf [4]ring.Member
	for _, m := range v.writeReplicasInto(buf[:], shard) {
		dst = append(dst, ReplicationTarget{Member: m})
	}
	return dst
}

// RecentTakers lists the takers for the whole grace: what these members began by a former table may still be under way.
func (v *View) RecentReplicationTargets(shard int, now time.Time) []ReplicationTarget {
	members := v.WriteReplicas(shard)
	replicas := len(members)
	for _, f := range v.Previous {
		if f.until.After(now) {
			members = v.AppendMembers(members, f.Table, shard)
		}
	}
	if now.Sub(v.Since) < v.grace {
		for _, f := range v.newcomers {
			if f.until.After(now) && !ring.Contains(members, f.Incarnation) {
				members = append(members, f.Member)
			}
		}
	}
	targets := ReplicationTargets(members)
	for i := replicas; i < len(targets); i++ {
		targets[i].PreviousOwner = true
	}
	return targets
}

// MayLoad lists the members that may still take themselves for the primary of a shard, or were it
// until they left, and load what none holds: for a while after its primary has changed.
func (v *View) PossibleLoaders(shard int, now time.Time) (members []ring.Member) {
	if now.Sub(v.Since) >= v.grace || len(v.Current.Members) == 0 {
		return nil
	}
	primary := v.Current.Member(int(v.Current.Owners(shard)[0])).Incarnation
	moved := len(v.newcomers) > 0
	for _, f := range v.Previous {
		owners := f.Owners(shard)
		if !f.until.After(now) || len(owners) == 0 || f.Member(int(owners[0])).Incarnation == primary {
			continue
		}
		moved = true
		for _, l := range v.departed {
			if l.Incarnation == f.Member(int(owners[0])).Incarnation && !ring.Contains(members, l.Incarnation) {
				members = append(members, l.Member)
			}
		}
	}
	if !moved {
		return nil
	}
	for _, t := range v.RecentReplicationTargets(shard, now) {
		members = append(members, t.Member)
	}
	for i := range v.Members { // one that joins may be active by now, and own the shard by a table of its own
		if m := &v.Members[i]; m.State == ring.Joining && !m.ClockSkewed && !ring.Contains(members, m.Incarnation) {
			members = append(members, m.Member)
		}
	}
	return members
}

// Recent lists the members of the current table and of the former ones.
func (v *View) RecentMembers(now time.Time) []uint64 {
	tables := []*ring.Table{v.Current}
	for _, f := range v.Previous {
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
			current, ok := v.Find(m.Incarnation)
			if !ok {
				continue
			}
			m = current.Member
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
func (v *View) IsWriteReplica(incarnation uint64, shard int) bool {
	return v.Current.Owns(incarnation, shard) || v.Target != v.Current && v.Target.Owns(incarnation, shard)
}

// Place returns which owner of a shard a member is: 0 the primary, -1 none.
func (v *View) ReplicaIndex(incarnation uint64, shard int) int {
	return v.Current.ReplicaIndex(incarnation, shard)
}

// HolderIncarnations is Holders without the members.
func (v *View) WriteReplicaIncarnations(shard int) []uint64 {
	return v.appendWriteReplicas(make([]uint64, 0, v.replicationFactor), shard)
}

func (v *View) appendWriteReplicas(list []uint64, shard int) []uint64 {
	return appendIncarnations(appendIncarnations(list, v.Current, shard), v.Target, shard)
}

// AppendMayHold appends the members that hold a shard, and those that owned it by the tables of a moment ago,
// to a list that has none of them.
func (v *View) AppendPossibleReplicas(list []uint64, shard int) []uint64 {
	list = v.appendWriteReplicas(list, shard)
	for _, f := range v.Previous {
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
