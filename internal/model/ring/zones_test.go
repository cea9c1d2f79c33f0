package ring

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// zonedMembers returns members of equal weight, in zones of the given sizes.
func zonedMembers(seed uint64, sizes ...int) []Member {
	var zones []string
	for z, size := range sizes {
		zones = append(zones, slices.Repeat([]string{"z" + strconv.Itoa(z)}, size)...)
	}
	members := ringMembers(len(zones), seed)
	for i := range members {
		members[i].Zone = zones[i]
	}
	return members
}

// sharesWithoutZones returns the number of copies that each member of tb would
// deserve if no member had a zone.
func sharesWithoutZones(tb *Table) []float64 {
	members := slices.Clone(tb.Members)
	for i := range members {
		members[i].Zone = ""
	}
	b := newPlacement(members, tb.replicationFactor)
	b.setShares()
	shares := make([]float64, len(members))
	for i, share := range b.shares {
		shares[i] = float64(share) / (1 << shareBits)
	}
	return shares
}

// requireBoundedLoads checks that no member has more than 1.7 times the share
// that it would have without zones. Small shares may be off by two shards.
func requireBoundedLoads(t *testing.T, tb *Table) {
	t.Helper()
	copies, _ := ringLoads(tb)
	for i, share := range sharesWithoutZones(tb) {
		require.LessOrEqual(t, float64(copies[i]), max(1.7*share, 1.5*share+2), "member %d of %+v", i, tb.Members)
	}
}

func hasCappedMember(tb *Table) bool {
	b := newPlacement(tb.Members, tb.replicationFactor)
	b.setShares()
	return len(b.capShares()) > 0
}

// The members of small zones get 1.5 times the share that they would have without
// zones, and use it to keep as many shards as possible in two zones.
func TestRingCapsSmallZones(t *testing.T) {
	for _, tt := range []struct {
		copies int
		sizes  []int // number of members in each zone; the first zone is the largest
	}{
		{2, []int{3, 1}},
		{2, []int{4, 1}},
		{2, []int{5, 1}},
		{2, []int{6, 2}},
		{2, []int{7, 3}},
		{2, []int{10, 1, 1}},
		{2, []int{40, 10}},
		{3, []int{5, 1}},
		{3, []int{12, 2}},
		{3, []int{4, 1, 1}},
		{3, []int{10, 1, 1}},
		{3, []int{20, 2, 2}},
		{3, []int{12, 1, 1, 1, 1}},
		{4, []int{20, 1, 1, 1}},
	} {
		t.Run(fmt.Sprint(tt.copies, " copies in ", tt.sizes), func(t *testing.T) {
			for seed := range uint64(3) {
				members := zonedMembers(seed, tt.sizes...)
				tb := New(1, tt.copies, members)
				requireValidTable(t, tb, tt.copies, len(members))
				share := float64(tt.copies*Shards) / float64(len(members))
				elsewhere := 0 // copies outside the largest zone
				for _, m := range members[tt.sizes[0]:] {
					copies, _ := tb.Count(m.Incarnation)
					require.InDelta(t, 1.5*share, copies, 1)
					elsewhere += copies
				}
				require.InDelta(t, max(Shards-elsewhere, 0), tb.SingleZoneShards(), Shards/200)
				for _, m := range members[:tt.sizes[0]] {
					copies, _ := tb.Count(m.Incarnation)
					require.LessOrEqual(t, float64(copies), 1.13*share)
				}
				_, primaries := ringLoads(tb)
				require.LessOrEqual(t, float64(slices.Max(primaries)), 1.13*Shards/float64(len(members))+2)
			}
		})
	}
}

func TestRingKeepsShardsInTwoZones(t *testing.T) {
	for copies, layouts := range map[int][][]int{
		2: {{1, 1}, {2, 1}, {3, 2}, {4, 2}, {4, 1, 1}, {3, 3, 1}, {4, 4, 4}, {10, 5, 1}, {20, 10}},
		3: {{2, 1}, {3, 1}, {3, 2}, {6, 2}, {3, 3, 1}, {4, 4, 4}, {10, 5, 1}},
	} {
		for _, sizes := range layouts {
			for seed := range uint64(3) {
				tb := New(1, copies, zonedMembers(seed, sizes...))
				require.Zero(t, tb.SingleZoneShards(), "%d copies in %v", copies, sizes)
				requireBoundedLoads(t, tb)
			}
		}
	}
}

func TestRingCapFollowsWeight(t *testing.T) {
	members := zonedMembers(1, 5, 1)
	members[5].Weight = 2
	tb := New(1, 2, members)
	copies, _ := tb.Count(members[5].Incarnation)
	require.InDelta(t, 1.5*2*Shards*2/7, copies, 1)

	members[5].Weight = 3 // The small zone has more than a third of the weight.
	require.Zero(t, New(1, 2, members).SingleZoneShards())

	members = zonedMembers(1, 1, 1, 1)
	members[0].Weight = 10
	members[1].Weight = 10
	members[1].Zone = members[0].Zone
	copies, _ = New(1, 2, members).Count(members[2].Incarnation)
	require.InDelta(t, 1.5*2*Shards/21, copies, 1, "a light member in a zone of its own")
}

// A member without a zone forms a zone of its own, so it needs the cap too.
func TestRingCapsMemberWithoutZone(t *testing.T) {
	members := zonedMembers(1, 5, 1)
	members[5].Zone = ""
	copies, _ := New(1, 2, members).Count(members[5].Incarnation)
	require.Equal(t, Shards/2, copies)
}

func TestRingSingleZoneShards(t *testing.T) {
	count := func(copies int, zones ...string) int {
		members := ringMembers(len(zones), 1)
		for i, zone := range zones {
			members[i].Zone = zone
		}
		return New(1, copies, members).SingleZoneShards()
	}
	require.Equal(t, Shards/4, count(2, "a", "a", "a", "b"))
	require.Equal(t, Shards/4, count(2, "a", "a", "a", "a", "a", "a", "b", ""))
	require.Zero(t, count(2), "no members")
	require.Zero(t, count(2, "", "", "", ""), "no zones")
	require.Zero(t, count(2, "a", "a", "a", "a"), "one zone")
	require.Zero(t, count(2, "a", "a", "a", ""), "one known zone")
	require.Zero(t, count(2, "a", "b", "", "", ""), "members without a zone do not share a zone")
	require.Zero(t, count(1, "a", "a", "a", "b"), "one copy")
}

// In a capped layout, a join or a leave changes the shares of the other members
// by different amounts, so more copies move than the member's own copies.
func TestRingTransitionsOfCappedLayouts(t *testing.T) {
	if Shards < 4096 {
		t.Skip("the members have too few shards for a tight limit")
	}
	for _, sizes := range [][]int{{3, 1}, {4, 1}, {5, 1}, {6, 2}, {10, 1, 1}, {20, 2, 2}} {
		for copies := 2; copies <= 3; copies++ {
			members := zonedMembers(1, sizes...)
			with := New(1, copies, members)
			for _, i := range []int{0, len(members) - 1} {
				tr := ringTransitionOf(with, New(1, copies, ringWithout(members, i)), members[i].Incarnation)
				require.LessOrEqual(t, float64(tr.moved), 1.35*float64(tr.owned),
					"%d copies in %v, member %d", copies, sizes, i)
			}
		}
	}
}

func TestRingBoundsLoadsOfRandomLayouts(t *testing.T) {
	for seed := range uint64(100) {
		r := rand.New(rand.NewPCG(seed, 0))
		members := ringMembers(2+r.IntN(20), seed)
		maxWeight := []int{1, 3, 50}[r.IntN(3)]
		for i := range members {
			members[i].Weight = 1 + r.IntN(maxWeight)
			members[i].Zone = []string{"a", "a", "a", "a", "a", "a", "b", "b", "c", ""}[r.IntN(10)]
		}
		copies := 1 + r.IntN(4)
		tb := New(1, copies, members)
		requireValidTable(t, tb, copies, len(members))
		requireBoundedLoads(t, tb)
	}
}
