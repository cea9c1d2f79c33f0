package ring

import (
	"cmp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestTokensPreservePlacement restarts all members with their old incarnations
// as tokens and checks that they keep their shards.
func TestTokensPreservePlacement(t *testing.T) {
	before := ringMembers(5, 3)
	after := slices.Clone(before)
	for i := range after {
		after[i].Token = before[i].Incarnation
		after[i].Incarnation = Mix(before[i].Incarnation)
	}
	oldTable := New(1, 2, before)
	newTable := New(1, 2, after)
	moved := 0
	for shard := range Shards {
		for i := range before {
			if oldTable.Owns(before[i].Incarnation, shard) != newTable.Owns(after[i].Incarnation, shard) {
				moved++
			}
		}
	}
	require.Less(t, moved, 2*Shards/100, "only balancing may move shards")

	// If several members have the same token, only the first one uses it.
	for i := range after {
		after[i].Token = 7
	}
	shared := New(1, 2, after)
	slices.SortFunc(after, func(a, b Member) int { return cmp.Compare(a.Incarnation, b.Incarnation) })
	for i := range after[1:] {
		after[i+1].Token = 0
	}
	require.Equal(t, New(1, 2, after).flat, shared.flat)
}
