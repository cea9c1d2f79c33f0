package cluster

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
)

// threeMembers returns active members with the incarnations 1 to 3.
func threeMembers() (members []protocol.NodeMeta) {
	for id := range uint64(3) {
		m := ring.Member{Incarnation: id + 1, Addr: fmt.Sprint("host:", id), State: ring.Active, Weight: 1}
		members = append(members, protocol.NodeMeta{Member: m, ReplicationFactor: 2, Algorithm: ring.Algorithm})
	}
	return members
}

func TestPreviousOwnerIsUnawareUntilItAdopts(t *testing.T) {
	members := threeMembers()
	joining := threeMembers()
	joining[2].State = ring.Joining
	rejoined := threeMembers()
	rejoined[1].Rejoins++
	aside := threeMembers()
	aside[0].Aside = true
	now := time.Now()
	next := func(members []protocol.NodeMeta, before *View) *View { return Next(members, before, now, time.Second) }

	for name, before := range map[string][]protocol.NodeMeta{"join": joining, "readmission": members[:2]} {
		t.Run(name, func(t *testing.T) {
			v := next(members, next(before, nil))
			moved := 0 // a shard that member 1 has lost
			for v.Owns(1, moved) {
				moved++
			}
			waits := func(v *View, after time.Duration) bool {
				targets := v.AppendReplicationTargets(nil, moved, now.Add(after))
				return slices.ContainsFunc(targets, func(t ReplicationTarget) bool { return t.Unaware })
			}
			require.True(t, waits(v, 0))
			require.True(t, waits(v, time.Hour), "the member may use its old table for any time")
			require.True(t, waits(next(rejoined, v), time.Hour), "the member may miss several views")
			require.False(t, waits(next(members[1:], v), 0), "the member has been removed")
			require.False(t, waits(next(aside, v), 0), "the member has stepped aside")

			v.AdoptedBy(1, time.Now)
			require.False(t, waits(v, 0))
			require.False(t, waits(next(rejoined, v), 0), "an adopted view must not be forgotten")
		})
	}
}

func TestPreviousTablesRetireAfterAdoption(t *testing.T) {
	members := threeMembers()
	changed := time.Now()
	joining := slices.Clone(members)
	joining[2].State = ring.Joining
	after := func(before []protocol.NodeMeta) *View {
		return Next(members, Next(before, nil, changed.Add(-time.Hour), time.Second), changed, time.Second)
	}
	v := after(joining)
	targetsAfter := func(d time.Duration) int { return len(v.AppendReplicationTargets(nil, 0, changed.Add(d))) }
	adoptedBy := func(ids ...uint64) {
		for _, id := range ids {
			v.AdoptedBy(id, func() time.Time { return changed.Add(100 * time.Millisecond) })
		}
	}
	adoptedBy(1, 2, 2, 99)
	require.Equal(t, 3, targetsAfter(900*time.Millisecond), "a member may still use the previous table")
	require.Equal(t, 2, targetsAfter(time.Second), "the previous table must expire after the grace period")
	adoptedBy(3)
	require.Equal(
		t,
		3,
		targetsAfter(600*time.Millisecond),
		"a previous owner must receive writes for half a grace period after adoption",
	)
	require.Equal(t, 2, targetsAfter(601*time.Millisecond))
	require.Len(
		t,
		v.RecentReplicationTargets(0, changed.Add(900*time.Millisecond)),
		3,
		"a previous owner may have a record of an earlier attempt",
	)

	v = after(joining[:2])
	adoptedBy(1, 2, 3)
	require.Equal(
		t,
		3,
		targetsAfter(900*time.Millisecond),
		"a view that readmits a member must not retire tables early",
	)
}
