package cluster

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// adoption tracks which members are known to use a view. Once all members do,
// no member reads according to a previous table, and the previous tables can be
// retired early.
type adoption struct {
	seen  []atomic.Bool // indexed like View.Members
	count atomic.Int32  // number of true elements in seen
	// formerShards is indexed like View.Members. Each element holds the shards that the
	// member may still serve under an earlier view. Views that the member is known to have
	// replaced do not count.
	formerShards []protocol.ShardSet

	canRetire bool
	retireAt  atomic.Pointer[time.Time]
}

// trackAdoption starts tracking which members have adopted the new view v.
func (v *View) trackAdoption(before *View) {
	a := &v.adoption
	a.seen = make([]atomic.Bool, len(v.Members))
	a.formerShards = make([]protocol.ShardSet, len(v.Members))
	if before == nil {
		return
	}
	a.canRetire = !v.readmitsMember(before)
	owned := make([]protocol.ShardSet, len(before.Current.Members))
	for shard := range ring.Shards {
		for _, owner := range before.Current.Owners(shard) {
			owned[owner].Add(shard)
		}
	}
	for i, m := range v.Members {
		old, known := before.index(m.Incarnation)
		// A member announces that it has stepped aside only after it has updated its own
		// view, so writes need not wait for that member.
		if !known || m.Aside {
			continue
		}
		if owner, ok := before.Current.Index(m.Incarnation); ok {
			a.formerShards[i] = owned[owner]
		}
		if !before.adoption.seen[old].Load() {
			a.formerShards[i].AddAll(&before.adoption.formerShards[old])
		}
	}
}

// readmitsMember reports whether v restores a member that had been removed. In that case
// an earlier view had the same digest as v, so a delayed message sent under the earlier view
// can be mistaken for adoption of v. The previous tables must then not be retired early.
func (v *View) readmitsMember(before *View) bool {
	return slices.ContainsFunc(v.Members, func(m protocol.NodeMeta) bool {
		old, known := before.Find(m.Incarnation)
		return (!known && !m.IsNew()) || (old.IsExcluded() && !m.IsExcluded()) || (old.Returning && !m.Returning)
	})
}

// withUnawareOwners adds the previous owners of a shard that have not adopted the view to
// targets, or marks them if they are listed already. That prevents this race:
//
//  1. An owner stalls, but too briefly to count as paused.
//  2. A new member takes over the shard, and a write does not wait for the owner.
//  3. The owner continues with its old table, and serves the old value.
func (v *View) withUnawareOwners(targets []ReplicationTarget, shard int) []ReplicationTarget {
	a := &v.adoption
	if a.isComplete() {
		return targets
	}
	for i := range v.Members {
		m := &v.Members[i].Member
		if a.seen[i].Load() || !a.formerShards[i].Has(shard) || v.IsWriteReplica(m.Incarnation, shard) {
			continue
		}
		targets = slices.DeleteFunc(targets, func(t ReplicationTarget) bool { return t.Incarnation == m.Incarnation })
		targets = append(targets, ReplicationTarget{Member: *m, PreviousOwner: true, Unaware: true})
	}
	return targets
}

// isComplete reports whether all members have adopted the view.
func (a *adoption) isComplete() bool { return int(a.count.Load()) == len(a.seen) }

// AdoptedBy records that a member uses this view. The member is either this
// node or a peer that has sent a message with the view's digest.
//
// Unless the view readmits a member, the previous tables are retired half a grace
// period after the last member has adopted the view. For that long, a previous owner
// assumes that its copy of a shard is still up to date, in case it becomes an owner
// again. It must therefore keep receiving the shard's writes.
func (v *View) AdoptedBy(incarnation uint64, now func() time.Time) {
	a := &v.adoption
	if a.isComplete() {
		return
	}
	i, ok := v.index(incarnation)
	if !ok || a.seen[i].Load() || a.seen[i].Swap(true) {
		return
	}
	isLast := int(a.count.Add(1)) == len(v.Members)
	if isLast && a.canRetire {
		a.retireAt.Store(new(now().Add(v.grace / 2)))
	}
}

// retired reports whether the previous tables were retired early because all
// members adopted the view. Otherwise each table expires at the end of its
// grace period.
func (v *View) retired(now time.Time) bool {
	at := v.adoption.retireAt.Load()
	return at != nil && now.After(*at)
}
