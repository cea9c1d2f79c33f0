package linearizable

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// newGroup returns a cluster whose members have leases and need a second member
// to keep them.
func newGroup(t *testing.T, members int) *grouptest.Cluster {
	w := grouptest.New(t, 0)
	w.Settings.MinMembers = 2
	for range members {
		w.Start(&grouptest.Member{})
	}
	w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
	time.Sleep(time.Second)
	return w
}

func TestFoundingNeedsMinMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		w.Start(&grouptest.Member{})
		w.Start(&grouptest.Member{Settings: group.Settings{MinMembers: 3}})
		time.Sleep(10 * time.Second)
		require.Nil(t, w.Members[0].Group.Committed())
		require.ErrorContains(t, w.Members[0].Group.Obstacle(), "2 of the 3 members")
		require.ErrorIs(t, w.Members[0].Group.Reset(t.Context()), group.ErrNoGroup)
		w.Start(&grouptest.Member{})
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
	})
}

// TestRecoveryAfterRestarts checks that the group recovers once new processes
// answer at the dead voters' addresses, and keeps only data that is current.
func TestRecoveryAfterRestarts(t *testing.T) {
	for members, keepsData := range map[int]bool{2: true, 3: false} {
		synctest.Test(t, func(t *testing.T) {
			w := newGroup(t, members)
			survivor := w.Members[0]
			victims := w.Members[1:]
			for _, m := range victims {
				w.Kill(m)
			}
			w.UpdateViews()
			w.Start(&grouptest.Member{})
			time.Sleep(10 * time.Second)
			require.False(t, survivor.Group.HasLease(), "a refused connection does not prove a death")
			for _, m := range victims {
				w.Start(&grouptest.Member{Replaces: m})
			}
			w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Alive()...))
			require.Equal(t, keepsData, len(survivor.LostGenerations) == 0)
		})
	}
}

// TestRecoveryWaitsOutLeases checks that a new group starts no sooner than one
// lease after the proof of the voters' deaths. They may have granted a lease to a
// member that takes no part in the recovery.
func TestRecoveryWaitsOutLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 3)
		survivor := w.Members[0]
		generation := survivor.Group.Stats().Generation
		w.Kill(w.Members[1])
		w.Kill(w.Members[2])
		w.UpdateViews()
		time.Sleep(5 * time.Second)
		w.Start(&grouptest.Member{Replaces: w.Members[1]})
		w.Start(&grouptest.Member{Replaces: w.Members[2]})
		took := w.Await(5*time.Second, "a new group starts", func() bool {
			return survivor.Group.Stats().Generation != generation
		})
		require.Greater(t, took, group.DefaultLease)
	})
}

func TestRetirementProvesDeath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 2)
		w.Members[0].Group.Retire(t.Context())
		w.Kill(w.Members[0])
		w.Start(&grouptest.Member{})
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Alive()...))
		require.Empty(t, w.Members[1].LostGenerations)
	})
}

// TestCoordinatorFailsAfterAcceptance cuts the coordinator off once all members
// have accepted its proposal. The coordinator may have started the group, so the
// other members must not found a group until the coordinator is proven dead.
func TestCoordinatorFailsAfterAcceptance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		w.OnCreate = func(m *grouptest.Member) {
			call := m.Group.Call
			m.Group.Call = func(
				ctx context.Context, to ring.Member, req mux.Request, wait peer.Wait,
			) (mux.Reply, error) {
				reply, err := call(ctx, to, req, wait)
				if req.Op == protocol.OpProposeGroup && m.Name == "m0" {
					w.CutLinks(func(a, b *grouptest.Member) bool { return a == m || b == m })
				}
				return reply, err
			}
		}
		coordinator := w.Start(&grouptest.Member{})
		other := w.Start(&grouptest.Member{})
		w.Await(5*time.Second, "the log starts", func() bool { return coordinator.Group.Committed() != nil })
		w.Kill(coordinator)
		w.Start(&grouptest.Member{})
		time.Sleep(10 * time.Second)
		require.Nil(t, other.Group.Committed())
		w.Start(&grouptest.Member{Replaces: coordinator})
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Alive()...))
	})
}

// TestOverlappingViewsFoundOneGroup covers two coordinators that cannot reach
// each other, but can both reach a third process.
func TestOverlappingViewsFoundOneGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		a := w.Members[0]
		b := w.Members[1]
		apart := func(x, y *grouptest.Member) bool { return (x == a && y == b) || (x == b && y == a) }
		w.CutLinks(apart)
		w.SetViews(func(x, y *grouptest.Member) bool { return !apart(x, y) })
		time.Sleep(10 * time.Second)
		w.Heal()
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		for _, m := range w.Members {
			require.Equal(t, a.Group.Stats().Generation, m.Group.Stats().Generation)
			require.Empty(t, m.LostGenerations)
		}
	})
}

// TestResetWithQuorum checks that a reset through any member takes the vote from
// an unreachable member, and keeps the log.
func TestResetWithQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 3)
		leader := leaderOf(w)
		followers := slices.DeleteFunc(w.Alive(), func(m *grouptest.Member) bool { return m == leader })
		generation := leader.Group.Stats().Generation
		require.ErrorContains(t, followers[0].Group.Reset(t.Context()), "reset not needed")
		w.Kill(followers[1])
		time.Sleep(2 * time.Second)
		require.Error(t, leader.Group.Reset(t.Context()), "the member is still in the view")
		require.Len(t, leader.Group.Stats().Voters, 3)
		w.UpdateViews()
		require.NoError(t, followers[0].Group.Reset(t.Context()))
		w.Await(2*time.Second, "two voters are left", func() bool { return len(leader.Group.Stats().Voters) == 2 })
		require.Equal(t, generation, leader.Group.Stats().Generation)
	})
}

func TestResetThroughClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newGroup(t, 5)
		w.OnCreate = func(m *grouptest.Member) { m.Group.NodeMeta = nil }
		client := w.Start(&grouptest.Member{})
		for _, m := range w.Members[:3] {
			w.Kill(m)
		}
		w.SetViews(func(_, b *grouptest.Member) bool { return b != client })
		time.Sleep(3 * time.Second)
		require.NoError(t, client.Group.Reset(t.Context()))
		w.Await(3*time.Second, "survivors have leases", grouptest.HaveLeases(w.Members[3:5]...))
		require.Empty(t, w.Members[3].LostGenerations)
		require.False(t, client.Group.HasLease())
	})
}

// TestIsolatedLeaderGrantsNoLease checks that no lease outlasts the loss of all links
// by more than its length, although the leader has not stepped down yet.
func TestIsolatedLeaderGrantsNoLease(t *testing.T) {
	for phase := range time.Duration(5) {
		synctest.Test(t, func(t *testing.T) {
			w := grouptest.New(t, 3)
			w.Await(10*time.Second, "all members have leases", grouptest.HaveLeases(w.Alive()...))
			time.Sleep(3*time.Second + phase*50*time.Millisecond)
			w.CutLinks(func(a, b *grouptest.Member) bool { return a != b })
			time.Sleep(group.DefaultLease)
			for _, m := range w.Alive() {
				require.False(t, m.Group.HasLease(), m.Name)
			}
		})
	}
}
