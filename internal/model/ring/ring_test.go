package ring

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/cespare/xxhash/v2"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// ringMembers returns n members of equal weight, with pseudo-random
// incarnations determined by seed.
func ringMembers(n int, seed uint64) []Member {
	r := rand.New(rand.NewPCG(seed, uint64(n)))
	members := make([]Member, n)
	for i := range members {
		members[i] = Member{Name: "m" + strconv.Itoa(i), Incarnation: r.Uint64(), Weight: 1, State: Active}
	}
	return members
}

func ringWithout(members []Member, i int) []Member {
	return slices.Delete(slices.Clone(members), i, i+1)
}

// ringLoads returns the number of copies and primaries of each member, by
// member index.
func ringLoads(t *Table) (copies, primaries []int) {
	copies = make([]int, len(t.Members))
	primaries = make([]int, len(t.Members))
	for s := range Shards {
		for p, o := range t.Owners(s) {
			copies[o]++
			if p == 0 {
				primaries[o]++
			}
		}
	}
	return copies, primaries
}

// requireValidTable checks that every shard has the expected number of distinct
// owners.
func requireValidTable(t *testing.T, tb *Table, copies, members int) {
	t.Helper()
	require.Len(t, tb.Members, members)
	for s := range Shards {
		owners := tb.Owners(s)
		valid := len(owners) == min(max(copies, 1), members)
		for p, o := range owners {
			valid = valid && int(o) < members && !slices.Contains(owners[:p], o)
		}
		require.True(t, valid, "shard %d: %v", s, owners)
	}
}

// A ringTransition measures how a table changes when one member leaves or,
// equivalently, joins.
type ringTransition struct {
	// owned is the number of copies that the member holds, and thus the minimum
	// number of copies that must move. moved is the number of copies that
	// actually move, that is, the (shard, owner) pairs that exist only in the
	// table without the member. Both tables have the same number of pairs, so a
	// join and a leave move equally many. The order of a shard's owners is
	// ignored, because changing it moves no data.
	owned, moved int
	// primaries is the number of shards for which the member is the primary.
	// cold is the number of these shards whose new primary was not an owner
	// before.
	primaries, cold int
	// otherCold is the number of other shards whose new primary was not an
	// owner before.
	otherCold int
}

func (tr *ringTransition) add(o ringTransition) {
	tr.owned += o.owned
	tr.moved += o.moved
	tr.primaries += o.primaries
	tr.cold += o.cold
	tr.otherCold += o.otherCold
}

// incarnations returns the incarnations of a shard's owners.
func incarnations(t *Table, shard int) (owners []uint64) {
	for _, i := range t.Owners(shard) {
		owners = append(owners, t.Member(int(i)).Incarnation)
	}
	return owners
}

func ringTransitionOf(with, without *Table, gone uint64) ringTransition {
	var tr ringTransition
	for s := range Shards {
		before := incarnations(with, s)
		after := incarnations(without, s)
		if slices.Contains(before, gone) {
			tr.owned++
		}
		for _, o := range after {
			if !slices.Contains(before, o) {
				tr.moved++
			}
		}
		cold := !slices.Contains(before, after[0])
		switch {
		case before[0] == gone:
			tr.primaries++
			if cold {
				tr.cold++
			}
		case cold:
			tr.otherCold++
		}
	}
	return tr
}

// ringSizes lists the cluster sizes to test. For each size, sets is the number
// of random member sets, and every step-th member is removed in turn.
var ringSizes = []struct{ members, sets, step int }{
	{
		3,
		5,
		1,
	},
	{4, 4, 1},
	{5, 4, 1},
	{7, 3, 1},
	{10, 3, 1},
	{16, 2, 2},
	{23, 2, 5},
	{30, 3, 5},
	{50, 2, 9},
	{65, 2, 13},
	{100, 2, 13},
}

func TestRingBalanceOfEqualMembers(t *testing.T) {
	for _, size := range ringSizes {
		for copies := 1; copies <= 3; copies++ {
			for set := range size.sets {
				tb := New(1, copies, ringMembers(size.members, uint64(set)))
				c, p := ringLoads(tb)
				mean := float64(Shards) / float64(size.members)
				require.LessOrEqual(t, float64(slices.Max(c)), 1.13*mean*float64(copies), "copies")
				require.LessOrEqual(t, float64(slices.Max(p)), 1.13*mean, "primaries")
			}
		}
	}
}

// A join or a leave must move few more copies than the minimum. When a member
// dies, its replicas must become the primaries, and almost no other shard may
// get a primary without data.
func TestRingTransitions(t *testing.T) {
	long.Test(t)
	for _, size := range ringSizes {
		for copies := 1; copies <= min(3, size.members-1); copies++ {
			limit := 1.25
			if size.members <= 30 {
				limit = 1.05
			}
			if copies == 1 && size.members > 16 {
				limit = 1.10 // shares are half as large as with two copies
				if size.members > 30 {
					limit = 1.60
				}
			}
			var all ringTransition
			for set := range size.sets {
				members := ringMembers(size.members, uint64(set))
				with := New(1, copies, members)
				for i := 0; i < len(members); i += size.step {
					tr := ringTransitionOf(with, New(1, copies, ringWithout(members, i)), members[i].Incarnation)
					msg := fmt.Sprintf(
						"%d members, %d copies, set %d, member %d: %+v",
						size.members,
						copies,
						set,
						i,
						tr,
					)
					require.GreaterOrEqual(t, tr.moved, tr.owned, msg)
					require.LessOrEqual(t, float64(tr.moved), limit*float64(tr.owned), msg)
					if copies > 1 {
						require.LessOrEqual(t, tr.otherCold, Shards*5/1000, msg)
					}
					if copies > 1 && size.members <= 16 {
						require.LessOrEqual(t, tr.cold*100, tr.primaries, msg)
					}
					all.add(tr)
				}
			}
			// In a large cluster, each member has only a few dozen primary
			// shards. That is too few for a 1% limit, so check the total over
			// all members.
			if copies > 1 {
				require.LessOrEqual(t, all.cold*100, all.primaries, "%d members, %d copies", size.members, copies)
			}
		}
	}
}

func TestRingWeights(t *testing.T) {
	tests := []struct {
		name    string
		copies  int
		weights []int
	}{
		{"double", 2, []int{1, 1, 1, 1, 2, 2}},
		{"one copy", 1, []int{1, 2, 3, 4, 5}},
		{"one to four", 2, []int{1, 2, 3, 4, 1, 2, 3, 4, 1, 2, 3, 4}},
		{"just feasible", 2, []int{1, 1, 2}}, // the last member owns every shard
		{"one heavy", 2, []int{8, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1}},
		{"one light", 2, []int{8, 8, 8, 8, 1}},
		{"three copies", 3, []int{1, 2, 3, 4, 5, 6, 7, 8}},
		{"large numbers", 2, []int{1000, 2000, 3000, 4000, 5000}},
		{"below one", 2, []int{0, -5, 1, 2}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			sum := 0
			for _, w := range tt.weights {
				sum += max(w, 1)
			}
			for set := range 5 {
				members := ringMembers(len(tt.weights), uint64(set))
				for i, w := range tt.weights {
					members[i].Weight = w
				}
				tb := New(1, tt.copies, members)
				requireValidTable(t, tb, tt.copies, len(members))
				for i, m := range members {
					share := float64(Shards*max(tt.weights[i], 1)) / float64(sum)
					c, p := tb.Count(m.Incarnation)
					require.InEpsilon(t, share*float64(tt.copies), c, 0.13, "copies")
					require.InEpsilon(t, share, p, 0.13, "primaries")
				}
			}
		})
	}
}

// If a weight calls for more than one copy of each shard, the excess goes to
// the other members. Primaries remain proportional to weight.
func TestRingInfeasibleWeights(t *testing.T) {
	members := ringMembers(3, 1)
	members[0].Weight = 100
	tb := New(1, 2, members)
	requireValidTable(t, tb, 2, 3)
	c, p := tb.Count(members[0].Incarnation)
	require.InEpsilon(t, Shards, c, 0.01)
	require.InEpsilon(t, Shards*100/102, p, 0.02)
	for _, m := range members[1:] {
		c, _ := tb.Count(m.Incarnation)
		require.InEpsilon(t, Shards/2, c, 0.13)
	}

	members[0].Weight = math.MaxInt
	members[1].Weight = math.MinInt
	members[2].Weight = 1
	requireValidTable(t, New(1, 2, members), 2, 3)
}

func TestRingZones(t *testing.T) {
	tests := []struct {
		name   string
		copies int
		sizes  []int // number of members in each zone
		most   int   // maximum number of copies of a shard per zone
	}{
		{"two zones", 2, []int{5, 5}, 1},
		{"three zones", 2, []int{3, 3, 3}, 1},
		{"three copies", 3, []int{2, 3, 4}, 1},
		{"unequal", 2, []int{4, 7}, 1},
		{"unequal three", 2, []int{2, 3, 10}, 1},
		{"many", 2, []int{10, 1, 4, 6, 1, 2}, 1},
		{"more copies than zones", 3, []int{4, 4}, 2},
		{"more copies than a zone has members", 3, []int{1, 3}, 2},
		{"twice as many copies", 4, []int{3, 5}, 2},
		{"one zone", 2, []int{8}, 2},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			for set := range 3 {
				members := zonedMembers(uint64(set), tt.sizes...)
				tb := New(1, tt.copies, members)
				requireValidTable(t, tb, tt.copies, len(members))
				for s := range Shards {
					inZone := make(map[string]int)
					for _, o := range tb.Owners(s) {
						inZone[tb.Member(int(o)).Zone]++
					}
					for _, n := range inZone {
						if n > tt.most {
							require.Fail(t, "too many copies in a zone", "shard %d: %v", s, inZone)
						}
					}
				}
				// Within each zone, the load must be balanced regardless of the
				// zone's size.
				inZone := make(map[string][]int)
				for _, m := range members {
					c, _ := tb.Count(m.Incarnation)
					inZone[m.Zone] = append(inZone[m.Zone], c)
				}
				for zone, copies := range inZone {
					sum := 0
					for _, c := range copies {
						sum += c
					}
					mean := float64(sum) / float64(len(copies))
					require.LessOrEqual(t, float64(slices.Max(copies)), 1.30*mean, zone)
				}
				// As far as the zone limit allows, a zone's load must be
				// proportional to its size.
				if tt.name == "unequal three" {
					c, p := ringLoads(tb)
					require.LessOrEqual(t, float64(slices.Max(c)), 1.13*Shards/5)
					require.LessOrEqual(t, float64(slices.Max(p)), 1.13*Shards/15)
				}
			}
		})
	}
}

// A member without a zone forms its own zone. A cluster without zones is
// therefore unconstrained, and the first member to get a zone does not receive
// extra load.
func TestRingUnknownZones(t *testing.T) {
	members := ringMembers(8, 1)
	none := New(1, 2, members)
	for i := range members {
		members[i].Zone = "z" + strconv.Itoa(i)
	}
	require.Equal(t, none.flat, New(1, 2, members).flat, "one zone per member must give the same table as no zones")

	members = ringMembers(8, 1)
	members[3].Zone = "a"
	require.Equal(t, none.flat, New(1, 2, members).flat)

	members[4].Zone = "a"
	tb := New(1, 2, members)
	for s := range Shards {
		if tb.Owns(members[3].Incarnation, s) && tb.Owns(members[4].Incarnation, s) {
			require.Fail(t, "two copies in one zone", "shard %d", s)
		}
	}
}

func TestRingFewMembers(t *testing.T) {
	empty := New(1, 2, nil)
	requireValidTable(t, empty, 2, 0)
	require.NotZero(t, empty.Digest())
	_, ok := empty.Index(1)
	require.False(t, ok)

	members := ringMembers(2, 1)
	one := New(1, 2, members[:1])
	requireValidTable(t, one, 2, 1)
	c, p := one.Count(members[0].Incarnation)
	require.Equal(t, [2]int{Shards, Shards}, [2]int{c, p})

	two := New(1, 3, members)
	requireValidTable(t, two, 3, 2)
	c, p = two.Count(members[1].Incarnation)
	require.Equal(t, Shards, c)
	require.InEpsilon(t, Shards/2, p, 0.13)

	requireValidTable(t, New(1, 0, members), 1, 2)
	requireValidTable(t, New(1, -3, members), 1, 2)
	requireValidTable(t, New(1, math.MaxInt, ringMembers(20, 1)), 20, 20)

	same := slices.Repeat(members[:1], 5)
	same[2].Name = "other"
	requireValidTable(t, New(1, 2, same), 2, 5)
}

func TestRingIndexPositionCount(t *testing.T) {
	members := ringMembers(9, 4)
	tb := New(1, 3, members)
	c, p := ringLoads(tb)
	for _, m := range members {
		i, ok := tb.Index(m.Incarnation)
		require.True(t, ok)
		require.Equal(t, m, tb.Member(i))
		copies, primaries := tb.Count(m.Incarnation)
		require.Equal(t, [2]int{c[i], p[i]}, [2]int{copies, primaries})
		for s := range Shards {
			at := slices.Index(tb.Owners(s), uint16(i))
			same := at == tb.ReplicaIndex(m.Incarnation, s) && (at >= 0) == tb.Owns(m.Incarnation, s)
			require.True(t, same, "shard %d", s)
		}
	}
	_, ok := tb.Index(42)
	require.False(t, ok)
	require.False(t, tb.Owns(42, 0))
	c0, p0 := tb.Count(42)
	require.Zero(t, c0+p0)

	owners := tb.Owners(0)
	require.Equal(t, 3, cap(owners), "appending to a list must not overwrite the next shard's list")
}

// The result of New must not depend on the order of the members or on later
// changes to the slice.
func TestRingIsPure(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	members := ringMembers(12, 1)
	for i := range members {
		members[i].Weight = 1 + i%3
		members[i].Zone = "z" + strconv.Itoa(i%4)
	}
	want := New(1, 2, members)
	for range 5 {
		shuffled := slices.Clone(members)
		r.Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
		given := slices.Clone(shuffled)
		got := New(1, 2, shuffled)
		require.Equal(t, given, shuffled, "New must not sort its argument")
		clear(shuffled)
		require.Equal(t, want, got)
	}
	require.Equal(t, want, New(7, 2, members), "an unknown algorithm must select the newest known algorithm")
	require.Equal(t, want, New(0, 2, members))
}

func TestRingDigest(t *testing.T) {
	members := ringMembers(3, 1)
	members[0].Zone = "a"
	digest := func(copies int, edit func(m []Member)) uint64 {
		edited := slices.Clone(members)
		if edit != nil {
			edit(edited)
		}
		tb := New(1, copies, edited)
		require.Same(t, tb, New(1, copies, edited, tb))
		return tb.Digest()
	}
	seen := map[uint64]string{digest(2, nil): "unchanged"}
	for name, edit := range map[string]func(m []Member){
		"name":        func(m []Member) { m[1].Name = "x" },
		"incarnation": func(m []Member) { m[1].Incarnation++ },
		"weight":      func(m []Member) { m[1].Weight = 2 },
		"zone":        func(m []Member) { m[1].Zone = "a" },
		"state":       func(m []Member) { m[1].State = Leaving },
		"token":       func(m []Member) { m[1].Token = 7 },
		"joining":     func(m []Member) { m[1].State = Joining },
		"zone moved": func(m []Member) {
			m[0].Zone = ""
			m[1].Zone = "a"
		},
		"other names": func(m []Member) { m[0].Name, m[1].Name = m[1].Name, m[0].Name },
		"split": func(m []Member) {
			m[0].Name += "a"
			m[0].Zone = ""
		},
	} {
		d := digest(2, edit)
		require.NotContains(t, seen, d, name)
		seen[d] = name
	}
	require.NotContains(t, seen, digest(1, nil))
	require.NotContains(t, seen, digest(3, nil))
	require.NotEqual(
		t,
		digest(3, nil),
		digest(4, nil),
		"the digest must cover the requested number of copies, not the effective number",
	)
	require.NotContains(t, seen, New(1, 2, members[:2]).Digest())

	tb := New(1, 2, members)
	slices.Reverse(members)
	require.Equal(t, tb.Digest(), New(1, 2, members).Digest())
	require.Same(t, tb, New(1, 2, members, tb))
	require.Equal(t, New(1, 3, members), New(1, 3, members, tb))
	require.Equal(t, New(1, 2, members[1:]), New(1, 2, members[1:], tb))
	for _, edit := range []func(*Member){
		func(m *Member) { m.State = Leaving },
		func(m *Member) { m.Weight += 5 },
		func(m *Member) { m.Zone = "other" },
		func(m *Member) { m.Token = 7 },
	} {
		edited := slices.Clone(members)
		edit(&edited[0])
		require.Equal(t, New(1, 2, edited), New(1, 2, edited, tb), "an earlier table must not affect the result")
	}

	leaving := slices.Clone(members)
	leaving[0].State = Leaving
	require.Equal(t, tb.flat, New(1, 2, leaving).flat, "a state change must not move shards")
}

// The output of algorithm 1 must never change. A different placement requires a
// new algorithm number.
func TestRingGolden(t *testing.T) {
	members := make([]Member, 12)
	for i := range members {
		members[i] = Member{Name: fmt.Sprintf("node-%d", i), Incarnation: uint64(i+1) * 0x123456789abcdef, Weight: 1,
			State: Active}
	}
	flat := func(tb *Table) uint64 {
		var b []byte
		for _, o := range tb.flat {
			b = binary.LittleEndian.AppendUint16(b, o)
		}
		return xxhash.Sum64(b)
	}
	tb := New(1, 2, members)
	require.Equal(t, uint64(0xb7ac749def2dda05), tb.Digest())
	require.Equal(t, uint64(0x45083aa4d48dbddd), flat(tb))

	for i := range members {
		members[i].Weight = 1 + i%4
		members[i].Zone = string(rune('a' + i%5))
	}
	tb = New(1, 3, members)
	require.Equal(t, uint64(0x9534af60dfe2a5e6), tb.Digest())
	require.Equal(t, uint64(0xa0acc1a6733061a5), flat(tb))

	// Use a layout in which the members of the small zones are capped.
	for i := range members {
		members[i].Zone = string(rune('a' + max(i-9, 0)))
	}
	members[10].Weight = 2
	members[11].Weight = 1
	require.Equal(t, uint64(0xa6d7e966ef99f70b), flat(New(1, 3, members)))

	// Use enough members that balance moves both copies and primaries.
	many := make([]Member, 100)
	for i := range many {
		many[i].Incarnation = Mix(uint64(i))
	}
	require.Equal(t, uint64(0x118d0da6e8724afc), flat(New(1, 2, many)))
}

func TestRingLookupDoesNotAllocate(t *testing.T) {
	tb := New(1, 2, ringMembers(5, 1))
	sum := 0
	require.Zero(t, testing.AllocsPerRun(100, func() {
		keyspace := Keyspace("users")
		owners := tb.Owners(ShardOf(keyspace, "user:12345"))
		sum += int(owners[0]) + int(owners[1])
	}))
}

func FuzzRingTable(f *testing.F) {
	f.Add(uint64(1), uint8(5), uint8(2), uint8(0), uint8(0))
	f.Add(uint64(2), uint8(12), uint8(3), uint8(3), uint8(10))
	f.Add(uint64(3), uint8(40), uint8(4), uint8(2), uint8(255))
	f.Add(uint64(4), uint8(3), uint8(9), uint8(9), uint8(1))
	f.Add(uint64(5), uint8(1), uint8(0), uint8(1), uint8(4))
	f.Fuzz(func(t *testing.T, seed uint64, n, copies, zones, weights uint8) {
		r := rand.New(rand.NewPCG(seed, 0))
		members := ringMembers(int(n)%32, seed)
		copies %= 10 // sometimes exceeds the number of members
		zoneSizes := make(map[string]int)
		zoneless := 0
		for i := range members {
			members[i].Weight = r.IntN(int(weights)+1) * r.IntN(int(weights)+1)
			if z := r.IntN(int(zones)%16 + 1); z > 0 {
				members[i].Zone = strconv.Itoa(z)
				zoneSizes[members[i].Zone]++
			} else {
				zoneless++
			}
			if r.IntN(50) == 0 {
				members[i].Incarnation = members[0].Incarnation
			}
		}
		tb := New(1, int(copies), members)
		requireValidTable(t, tb, int(copies), len(members))
		if len(zoneSizes)+zoneless < int(copies) || hasCappedMember(tb) {
			return
		}
		for s := range Shards {
			var seen []string
			for _, o := range tb.Owners(s) {
				if zone := tb.Member(int(o)).Zone; zone != "" {
					if slices.Contains(seen, zone) {
						t.Fatalf("shard %d: two copies in %q", s, zone)
					}
					seen = append(seen, zone)
				}
			}
		}
	})
}
