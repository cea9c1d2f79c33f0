package linearizable

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/lifecycle"
	"github.com/peercache/peercache/internal/testing/grouptest"
	"github.com/peercache/peercache/internal/testing/long"
)

// leaderOf returns the leader according to the first live member.
func leaderOf(w *grouptest.Cluster) *grouptest.Member {
	living := w.Alive()
	id := living[0].Group.Stats().Leader.Incarnation
	return living[slices.IndexFunc(living, func(m *grouptest.Member) bool { return m.Incarnation == id })]
}

func TestBootstrap(t *testing.T) {
	long.Medium(t)
	for members, voters := range map[int]int{1: 1, 2: 1, 3: 3, 4: 3, 8: 7} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := grouptest.New(t, members)
				took := w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
				t.Log(took)
				s := w.Members[0].Group.Stats()
				require.Len(t, s.Voters, voters)
				for _, m := range w.Members {
					require.Equal(t, s.Generation, m.Group.Stats().Generation)
				}
				time.Sleep(time.Minute)
				w.Check()
				require.True(t, grouptest.HaveLeases(w.Members...)())
				require.Equal(t, s.Generation, w.Members[0].Group.Stats().Generation)
			})
		})
	}
}

// TestDeath checks that a dead member, leader or not, is removed once its lease
// expires, and that the other members keep their leases throughout.
func TestDeath(t *testing.T) {
	for _, leader := range []bool{false, true} {
		t.Run(fmt.Sprint("leader ", leader), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := grouptest.New(t, 5)
				w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
				time.Sleep(10 * time.Second)
				victim := leaderOf(w)
				if !leader {
					i := slices.IndexFunc(w.Members, func(m *grouptest.Member) bool { return m != victim })
					victim = w.Members[i]
				}
				w.Kill(victim)
				others := slices.DeleteFunc(
					slices.Clone(w.Members),
					func(m *grouptest.Member) bool { return m == victim },
				)
				w.Await(3*time.Second, "dead member is removed", func() bool {
					require.True(t, grouptest.HaveLeases(others...)(), "the other members keep their leases")
					return !others[0].Group.Committed().HasMember(victim.Incarnation)
				})
				w.UpdateViews()
				time.Sleep(10 * time.Second)
				require.True(t, others[0].Group.Committed().HasVoter(victim.Incarnation),
					"a refused connection does not prove a death")
				w.Start(&grouptest.Member{})
				w.Await(10*time.Second, "dead voter is replaced", func() bool {
					return !ring.Contains(others[0].Group.Stats().Voters, victim.Incarnation) &&
						len(others[0].Group.Stats().Voters) == 5
				})
			})
		})
	}
}

// TestMinority checks that only the majority side of a partition keeps its
// leases, and that both sides form one group again after it heals.
func TestMinority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 5)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		time.Sleep(time.Second)
		voters := w.Members[0].Group.Stats().Voters
		lone := func(m *grouptest.Member) bool { return ring.Contains(voters[:1], m.Incarnation) }
		w.Partition(lone)
		w.Await(3*time.Second, "only the majority side has leases", func() bool {
			return !slices.ContainsFunc(
				w.Members,
				func(m *grouptest.Member) bool { return lone(m) == m.Group.HasLease() },
			)
		})
		time.Sleep(20 * time.Second)
		w.Check()
		w.Heal()
		w.Await(3*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		for _, m := range w.Members {
			require.Empty(t, m.LostGenerations)
		}
	})
}

// TestMajorityLost checks that after a majority of the voters dies, no member
// gets a lease until an operator resets the group.
func TestMajorityLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 5)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		generation := w.Members[0].Group.Stats().Generation
		for _, m := range w.Members[2:] {
			w.Kill(m)
		}
		left := w.Alive()
		w.UpdateViews()
		time.Sleep(time.Minute)
		for _, m := range left {
			require.False(t, m.Group.HasLease())
			require.Len(t, m.Group.Stats().Missing, 3)
		}
		late := w.Start(&grouptest.Member{})
		time.Sleep(10 * time.Second)
		require.False(t, late.Group.HasLease(), "a new member must not bootstrap a second group")
		require.NoError(t, left[1].Group.Reset(t.Context()))
		w.Await(3*time.Second, "surviving members have leases", grouptest.HaveLeases(append(left, late)...))
		require.True(t, group.SameLineage(generation, left[0].Group.Stats().Generation))
		require.Empty(t, left[0].LostGenerations)
		w.Await(3*time.Second, "group has three voters", func() bool { return len(left[0].Group.Stats().Voters) == 3 })
	})
}

// TestLeave checks that a leaving member is released once it is no longer a
// voter.
func TestLeave(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 4)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		time.Sleep(time.Second)
		for range 3 {
			leaver := leaderOf(w)
			others := slices.DeleteFunc(w.Alive(), func(m *grouptest.Member) bool { return m == leaver })
			leaver.State.Store(lifecycle.LeavingWithShards)
			start := time.Now()
			require.NoError(t, leaver.Group.Leave(t.Context()))
			t.Log(time.Since(start))
			w.Await(time.Second, "leaving member is removed", func() bool {
				require.True(t, grouptest.HaveLeases(others...)())
				return !others[0].Group.Committed().HasMember(leaver.Incarnation)
			})
			w.Kill(leaver)
			w.UpdateViews()
		}
	})
}

// TestZones checks that voters are spread across all zones.
func TestZones(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		for _, zone := range []string{"a", "a", "a", "a", "a", "b", "b", "b", "c"} {
			w.Start(&grouptest.Member{Zone: zone})
		}
		w.Await(6*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		w.Await(3*time.Second, "each zone has a voter", func() bool {
			var zones []string
			for _, m := range w.Members {
				if ring.Contains(w.Members[0].Group.Stats().Voters, m.Incarnation) {
					zones = append(zones, m.Zone)
				}
			}
			return slices.Equal(zones, []string{"a", "a", "a", "b", "b", "b", "c"})
		})
	})
}

// TestLogsAgree checks that all members apply the same commands
// while members with drifting clocks are killed, partitioned and started.
func TestLogsAgree(t *testing.T) {
	long.Medium(t)
	const drift = 0.02 // each clock runs 2% fast or 2% slow
	seeds := uint64(30)
	if !long.FullScale() {
		seeds = 2
	}
	for seed := range seeds {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 2))
			w := grouptest.New(t, 0)
			begin := func() { w.Start(&grouptest.Member{ClockRate: 1 + drift*float64(1-2*r.IntN(2))}) }
			for range 3 + r.IntN(4) {
				begin()
			}
			w.Await(6*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
			for range 30 {
				alive := w.Alive()
				m := alive[r.IntN(len(alive))]
				switch r.IntN(6) {
				case 0:
					votersAlive := !slices.ContainsFunc(alive[0].Group.Stats().Voters, func(v ring.Member) bool {
						return !slices.ContainsFunc(
							alive,
							func(m *grouptest.Member) bool { return m.Incarnation == v.Incarnation },
						)
					})
					if len(alive) > 3 && w.FullyConnected() && votersAlive && grouptest.HaveLeases(alive...)() {
						w.Kill(m)
						w.UpdateViews()
					}
				case 1:
					if len(alive) < 8 {
						begin()
					}
				case 2:
					w.Partition(func(b *grouptest.Member) bool { return b == m })
				case 3: // one-way partition
					w.CutLinks(func(from, _ *grouptest.Member) bool { return from == m })
				default:
					w.Heal()
				}
				for end := time.Now().Add(time.Duration(r.IntN(3000)) * time.Millisecond); time.Now().Before(end); {
					writer := alive[r.IntN(len(alive))]
					command := fmt.Sprint(r.IntN(10))
					writer.Go(func(context.Context) { _ = writer.Execute(command) })
					time.Sleep(7 * time.Millisecond)
					w.Check()
				}
			}
			w.Heal()
			alive := w.Alive()
			w.Await(20*time.Second, "all members have leases again", grouptest.HaveLeases(alive...))
		})
	}
}
