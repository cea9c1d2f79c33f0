package linearizable

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/engine/group"
	"github.com/peercache/peercache/internal/state/lifecycle"
	"github.com/peercache/peercache/internal/testing/grouptest"
)

// startSeparateGroup starts count members that are partitioned from the
// existing members, and waits until they have formed their own group.
func startSeparateGroup(w *grouptest.Cluster, count int) []*grouptest.Member {
	first := len(w.Members)
	for range count {
		w.Start(&grouptest.Member{})
		w.Partition(func(m *grouptest.Member) bool { return slices.Index(w.Members, m) < first })
	}
	newer := w.Members[first:]
	w.Await(15*time.Second, "new members form a group", grouptest.HaveLeases(newer...))
	return newer
}

// TestTwoGroups checks that when two groups discover each other, the members of
// the smaller group join the larger group, although it is newer, and report their
// data as lost.
func TestTwoGroups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		startSeparateGroup(w, 4)
		require.NotEqual(t, w.Members[0].Group.Stats().Generation, w.Members[5].Group.Stats().Generation)
		w.Heal()
		w.Await(10*time.Second, "groups have merged", func() bool {
			return grouptest.HaveLeases(w.Members...)() &&
				w.Members[0].Group.Stats().Generation == w.Members[5].Group.Stats().Generation &&
				len(w.Members[0].Group.Committed().Members) == 7
		})
		for i, m := range w.Members {
			require.Len(t, m.LostGenerations, 1-min(i/3, 1), m.Name)
		}
	})
}

// TestGroupWithoutAMajorityYields partitions one member while all other members
// are replaced. That member must join the new group instead of pulling the new
// members into its own group, which can never regain a quorum.
func TestGroupWithoutAMajorityYields(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		old := w.Members[0]
		before := old.Group.Stats().Generation
		w.Partition(func(m *grouptest.Member) bool { return m == old })
		w.Kill(w.Members[1])
		w.Kill(w.Members[2])
		others := startSeparateGroup(w, 3)
		generation := others[0].Group.Stats().Generation
		require.NotEqual(t, before, generation)
		w.Heal()
		w.Await(10*time.Second, "old member joins the new group", func() bool {
			require.True(t, grouptest.HaveLeases(others...)())
			return old.Group.HasLease()
		})
		require.Equal(t, generation, old.Group.Stats().Generation)
		require.Equal(t, []uint64{before}, old.LostGenerations)
		require.Empty(t, others[0].LostGenerations)
	})
}

// TestJoinersWaitForProofOfDeath checks that members that were about to join a
// group found no other group until its last member is proven dead.
func TestJoinersWaitForProofOfDeath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		// With this latency, both joiners discover the group well before either
		// gets a lease.
		var latency atomic.Int64
		latency.Store(int64(100 * time.Millisecond))
		w.Delay = func() time.Duration { return time.Duration(latency.Load()) }
		w.Start(&grouptest.Member{})
		w.Await(5*time.Second, "member has a lease", grouptest.HaveLeases(w.Members...))
		generation := w.Members[0].Group.Stats().Generation
		w.Start(&grouptest.Member{})
		w.Start(&grouptest.Member{})
		joiners := w.Members[1:]
		w.Await(time.Second, "joiners discover the group", func() bool {
			return joiners[0].Group.Stats().Generation == generation &&
				joiners[1].Group.Stats().Generation == generation
		})
		require.False(t, joiners[0].Group.HasLease() || joiners[1].Group.HasLease())
		w.Kill(w.Members[0])
		w.UpdateViews()
		time.Sleep(20 * time.Second)
		require.False(t, joiners[0].Group.HasLease() || joiners[1].Group.HasLease())
		latency.Store(int64(time.Millisecond))
		w.Start(&grouptest.Member{Replaces: w.Members[0]})
		w.Await(5*time.Second, "new members form a group", grouptest.HaveLeases(joiners...))
		require.NotEqual(t, generation, joiners[0].Group.Stats().Generation)
	})
}

// TestLastMemberWaitsForJoiners checks that the last member of a group does not
// leave until a joining member has taken over.
func TestLastMemberWaitsForJoiners(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 1)
		w.Await(5*time.Second, "member has a lease", grouptest.HaveLeases(w.Members...))
		last := w.Members[0]
		joiner := w.Start(&grouptest.Member{})
		last.State.Store(lifecycle.LeavingWithShards)
		require.NoError(t, last.Group.Leave(t.Context()))
		w.Kill(last)
		w.UpdateViews()
		w.Await(3*time.Second, "joiner has a lease", grouptest.HaveLeases(joiner))
		require.Equal(t, last.Group.Committed().Generation, joiner.Group.Stats().Generation)
	})
}

// TestFollowersOverASlowLinkKeepTheLog checks that a voter keeps its log even
// if it gets no lease for many seconds.
func TestFollowersOverASlowLinkKeepTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		start := time.Now()
		w.Delay = func() time.Duration {
			if d := time.Since(start); d > 2*time.Second && d < 20*time.Second {
				return 70 * time.Millisecond
			}
			return time.Millisecond
		}
		for range 3 {
			w.Start(&grouptest.Member{})
		}
		time.Sleep(20 * time.Second)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
	})
}

// A panickingAlgorithm wraps an Algorithm whose replicas panic once enabled is
// set.
type panickingAlgorithm struct {
	group.Algorithm
	enabled atomic.Bool
}

type panickingReplica struct {
	group.Replica
	algorithm *panickingAlgorithm
}

func (b *panickingAlgorithm) Start(o group.Options) (group.Replica, error) {
	r, err := b.Algorithm.Start(o)
	return panickingReplica{r, b}, err
}

func (r panickingReplica) Tick() {
	if r.algorithm.enabled.Load() {
		panic("broken")
	}
	r.Replica.Tick()
}

// TestLeaderPanics checks that the members find a new leader after the old
// leader's algorithm panics, even though its process still responds.
func TestLeaderPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 0)
		algorithms := make(map[*grouptest.Member]*panickingAlgorithm)
		w.OnCreate = func(m *grouptest.Member) {
			algorithms[m] = &panickingAlgorithm{Algorithm: m.Group.Algorithm}
			m.Group.Algorithm = algorithms[m]
		}
		for range 6 {
			w.Start(&grouptest.Member{})
		}
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		time.Sleep(5 * time.Second)
		first := leaderOf(w)
		algorithms[first].enabled.Store(true)
		time.Sleep(2 * time.Second)
		w.Await(
			10*time.Second,
			"the other members have leases",
			grouptest.HaveLeases(
				slices.DeleteFunc(slices.Clone(w.Members), func(m *grouptest.Member) bool { return m == first })...),
		)
	})
}

// TestHealthyGroupIgnoresDyingGroup checks that a healthy group does not yield
// to a larger group that has just lost its quorum but still has a valid lease.
func TestHealthyGroupIgnoresDyingGroup(t *testing.T) {
	for try := range 2 {
		synctest.Test(t, func(t *testing.T) {
			w := grouptest.New(t, 3)
			w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
			newer := startSeparateGroup(w, 1+try%2)
			time.Sleep(2*time.Second + time.Duration(try)*120*time.Millisecond)
			w.Kill(w.Members[0])
			w.Kill(w.Members[1])
			w.Heal()
			time.Sleep(time.Minute)
			require.True(t, grouptest.HaveLeases(newer...)())
		})
	}
}

// TestFormerLeaderFindsAnotherGroup covers a leader that switches to a larger
// group, which then dies. It must be able to join a third group, even though
// its former follower still reports it as the leader.
func TestFormerLeaderFindsAnotherGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		newer := startSeparateGroup(w, 2)
		time.Sleep(2 * time.Second)
		w.Heal()
		w.Await(5*time.Second, "smaller group yields to the larger group", func() bool {
			return newer[0].Group.Stats().Generation == w.Members[0].Group.Stats().Generation
		})
		for _, m := range w.Members[:3] {
			w.Kill(m)
		}
		w.UpdateViews()
		time.Sleep(20 * time.Second)
		startSeparateGroup(w, 3)
		w.Heal()
		w.Await(time.Minute, "all members are in one group", grouptest.HaveLeases(w.Alive()...))
	})
}

// TestLeaveWithoutAMajority checks that Leave does not wait for joining members
// if the group has no quorum, since they cannot take over its data.
func TestLeaveWithoutAMajority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		time.Sleep(time.Second)
		w.Kill(w.Members[0])
		w.Kill(w.Members[1])
		w.UpdateViews()
		time.Sleep(10 * time.Second)
		w.Start(&grouptest.Member{})
		time.Sleep(time.Second)
		last := w.Members[2]
		last.State.Store(lifecycle.LeavingWithShards)
		w.UpdateViews()
		start := time.Now()
		require.NoError(t, last.Group.Leave(t.Context()))
		require.Less(t, time.Since(start), time.Second)
	})
}

// TestResetTooLate checks that a reset fails if the quorum is restored before
// the reset takes effect.
func TestResetTooLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		one := w.Members[0]
		generation := one.Group.Stats().Generation
		w.Partition(func(m *grouptest.Member) bool { return m == one })
		time.Sleep(3 * time.Second)
		require.False(t, one.Group.HasLease())
		time.AfterFunc(200*time.Millisecond, w.Heal)
		require.ErrorContains(t, one.Group.Reset(t.Context()), "reset not needed")
		require.Equal(t, generation, one.Group.Stats().Generation)
	})
}

// TestNoBootstrapAfterInterruptedReset checks that members with data do not
// found an empty group if they are partitioned right after a reset.
func TestNoBootstrapAfterInterruptedReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 5)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		time.Sleep(time.Second)
		for _, m := range w.Members[3:] {
			w.Kill(m)
		}
		w.Kill(w.Members[0])
		w.Start(&grouptest.Member{})
		w.UpdateViews()
		time.Sleep(10 * time.Second)
		left := w.Alive()
		before := left[0].Group.Stats().Generation
		left[0].Go(func(ctx context.Context) { _ = left[0].Group.Reset(ctx) })
		for left[1].Group.Stats().Generation == before || left[2].Group.Stats().Generation == before {
			time.Sleep(100 * time.Microsecond)
		}
		w.Partition(func(m *grouptest.Member) bool { return m == left[0] })
		time.Sleep(20 * time.Second)
		require.False(t, left[0].Group.HasLease())
		for _, m := range left {
			require.True(t, group.SameLineage(before, m.Group.Stats().Generation))
			require.Empty(t, m.LostGenerations)
		}
	})
}

func TestNoResetWhileAnotherMemberHasALease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		leader := leaderOf(w)
		one := w.Start(&grouptest.Member{})
		w.Await(5*time.Second, "member has a lease", grouptest.HaveLeases(one))
		w.CutLinks(func(from, to *grouptest.Member) bool { return from == one && to == leader })
		time.Sleep(3 * time.Second)
		require.False(t, one.Group.HasLease())
		generation := leader.Group.Stats().Generation
		require.Error(t, one.Group.Reset(t.Context()))
		require.Equal(t, generation, one.Group.Stats().Generation)
	})
}

// TestJoinerDetectsQuorumLoss checks that a member that starts during a quorum
// loss reports QuorumLost. Otherwise each of its requests would block for
// seconds throughout the outage.
func TestJoinerDetectsQuorumLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := grouptest.New(t, 3)
		w.Await(5*time.Second, "all members have leases", grouptest.HaveLeases(w.Members...))
		w.Kill(w.Members[0])
		w.Kill(w.Members[1])
		one := w.Start(&grouptest.Member{})
		w.Await(6*time.Second, "joiner detects quorum loss", one.Group.QuorumLost)
		w.UpdateViews()
		require.NoError(t, w.Members[2].Group.Reset(t.Context()))
		require.False(t, w.Members[2].Group.QuorumLost(), "requests wait for the first lease after a reset")
		w.Await(5*time.Second, "member has a lease", grouptest.HaveLeases(one))
		require.False(t, one.Group.QuorumLost())
	})
}
