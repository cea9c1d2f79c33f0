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

func TestPreviousTablesRetireAfterAdoption(t *testing.T) {
	var members []protocol.NodeMeta
	for id := range uint64(3) {
		m := ring.Member{Incarnation: id + 1, Addr: fmt.Sprint("host:", id), State: ring.Active, Weight: 1}
		members = append(members, protocol.NodeMeta{Member: m, ReplicationFactor: 2, Algorithm: ring.Algorithm})
	}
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
	moved := 0 // a shard that member 1 has lost
	for v.Owns(1, moved) {
		moved++
	}
	unaware := ReplicationTarget{Member: members[0].Member, PreviousOwner: true, Unaware: true}
	require.Contains(t, v.AppendReplicationTargets(nil, moved, changed), unaware)
	require.Contains(t, v.AppendReplicationTargets(nil, moved, changed.Add(9*time.Second)), unaware)
	require.Len(t, v.AppendReplicationTargets(nil, moved, changed.Add(10*time.Second)), 2)

	adoptedBy(1, 2, 2, 99)
	require.NotContains(t, v.AppendReplicationTargets(nil, moved, changed), unaware)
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
