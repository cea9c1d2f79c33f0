package cluster

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/ring"
)

func TestBatches(t *testing.T) {
	a := ring.Member{Incarnation: 1, State: ring.Joining}
	b := ring.Member{Incarnation: 2}
	all := Batches[ring.Member, string]{MaxItems: 2, MaxSize: 10}
	all.Add(a, "1", 4)
	all.Add(b, "2", 20) // a single item may exceed MaxSize
	all.Add(b, "3", 1)
	a.State = ring.Active // a state change does not make it a different member
	all.Add(a, "4", 6)
	all.Add(a, "5", 0)
	all.Add(b, "6", 9)
	var items [][]string
	for _, g := range all.All {
		items = append(items, g.Items)
	}
	require.Equal(t, [][]string{{"1", "4"}, {"2"}, {"3", "6"}, {"5"}}, items)
	require.Equal(t, 10, all.All[0].Size)

	var targets Batches[ReplicationTarget, int]
	for i := range 5000 {
		targets.Add(ReplicationTarget{Member: a}, i, 0)
		targets.Add(ReplicationTarget{Member: a, PreviousOwner: true}, i, 0)
	}
	require.Len(t, targets.All, 2)
	require.Len(t, targets.All[1].Items, 5000)
}
