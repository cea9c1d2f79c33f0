package cluster

import (
	"slices"
	"sync/atomic"
	"time"
)

// adoption tracks which members are known to use a view. Once all members do,
// no member reads according to a previous table, and the previous tables can be
// retired early.
type adoption struct {
	seen     []atomic.Bool // indexed like View.Members; nil if tracking is disabled
	count    atomic.Int32  // number of true elements in seen
	retireAt atomic.Pointer[time.Time]
	// inUse holds the replaced tables that a member may still use until it has
	// adopted the view.
	inUse []previousTable
}

// maxAdoptionGraces is the number of grace periods for which a previous owner keeps
// receiving writes if it does not adopt a view.
const maxAdoptionGraces = 10

// trackAdoption starts tracking which members have adopted the new view v.
// Tracking stays disabled if v readmits a member that had been removed. In that
// case an earlier view had the same digest as v, so a delayed message sent
// under the earlier view would be mistaken for adoption of v.
func (v *View) trackAdoption(before *View) {
	if before == nil {
		return
	}
	for _, m := range v.Members {
		old, known := before.Find(m.Incarnation)
		isReadmitted := (old.IsExcluded() && !m.IsExcluded()) || (old.Returning && !m.Returning)
		if (!known && !m.IsNew()) || isReadmitted {
			return
		}
	}
	v.adoption.seen = make([]atomic.Bool, len(v.Members))
	if before.adoption.retireAt.Load() == nil {
		v.adoption.inUse = slices.DeleteFunc(slices.Clone(before.adoption.inUse), func(t previousTable) bool {
			return !t.until.After(v.Since)
		})
	}
	if before.Current != v.Current {
		until := v.Since.Add(maxAdoptionGraces * v.grace)
		v.adoption.inUse = append(v.adoption.inUse, previousTable{before.Current, until})
	}
}

// withUnawareOwners adds the previous owners of a shard that have not adopted the view to
// targets, or marks them if they are listed already. That prevents this race:
//
//  1. An owner stalls, but too briefly to count as paused.
//  2. A new member takes over the shard, and a write does not wait for the owner.
//  3. The owner continues with its old table, and serves the old value.
func (v *View) withUnawareOwners(targets []ReplicationTarget, shard int, now time.Time) []ReplicationTarget {
	if v.adoption.retireAt.Load() != nil {
		return targets
	}
	for _, t := range v.adoption.inUse {
		if !t.until.After(now) {
			continue
		}
		for _, owner := range t.Owners(shard) {
			id := t.Member(int(owner)).Incarnation
			// A member adopts the view in which it steps aside before any other member.
			i, listed := v.index(id)
			if !listed || v.adoption.seen[i].Load() || v.Members[i].Aside || v.IsWriteReplica(id, shard) {
				continue
			}
			targets = slices.DeleteFunc(targets, func(t ReplicationTarget) bool { return t.Incarnation == id })
			unaware := ReplicationTarget{Member: v.Members[i].Member, PreviousOwner: true, Unaware: true}
			targets = append(targets, unaware)
		}
	}
	return targets
}

// AdoptedBy records that a member uses this view. The member is either this
// node or a peer that has sent a message with the view's digest.
//
// The previous tables are retired half a grace period after the last member has
// adopted the view. For that long, a previous owner assumes that its copy of a
// shard is still up to date, in case it becomes an owner again. It must
// therefore keep receiving the shard's writes.
func (v *View) AdoptedBy(incarnation uint64, now func() time.Time) {
	e := &v.adoption
	if e.seen == nil || e.retireAt.Load() != nil {
		return
	}
	i, ok := v.index(incarnation)
	if ok && !e.seen[i].Load() && !e.seen[i].Swap(true) && int(e.count.Add(1)) == len(v.Members) {
		e.retireAt.Store(new(now().Add(v.grace / 2)))
	}
}

// retired reports whether the previous tables were retired early because all
// members adopted the view. Otherwise each table expires at the end of its
// grace period.
func (v *View) retired(now time.Time) bool {
	at := v.adoption.retireAt.Load()
	return at != nil && now.After(*at)
}
