package linearizable

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// recoveryLimit is the time within which a group must recover once its missing
// voters are proven dead.
const recoveryLimit = 5 * time.Second

// A quorumCluster is a cluster with one linearizable cache. It records the logs
// and the GroupLost events of its nodes.
type quorumCluster struct {
	*peercachetest.Cluster
	t         *testing.T
	caches    map[int]*peercache.Cache[string] // cache of each node, by index
	log       clustertest.LogRecorder
	groupLost [10]atomic.Uint64 // generation in each node's latest GroupLost event
}

// newQuorumCluster starts a cluster whose nodes have no cache yet.
func newQuorumCluster(t *testing.T, nodes int, options func(node int) consensus.Options) *quorumCluster {
	c := &quorumCluster{t: t, caches: make(map[int]*peercache.Cache[string])}
	c.Cluster = peercachetest.NewCluster(t, nodes, func(i int, cfg *peercache.Config) {
		cfg.Consensus = consensus.New(options(i))
		cfg.Logger = c.log.Logger()
		cfg.Events = &peercache.Events{GroupLost: c.groupLost[i].Store}
	})
	return c
}

// withMinMembers gives every node the same MinMembers. Zero selects the default.
func withMinMembers(count int) func(int) consensus.Options {
	return func(int) consensus.Options { return consensus.Options{MinMembers: count} }
}

// open creates the cache on the given nodes.
func (c *quorumCluster) open(nodes ...int) {
	c.t.Helper()
	for _, i := range nodes {
		var err error
		c.caches[i], err = peercache.New(c.Nodes[i], "locks", peercache.Options[string]{
			Consistency: peercache.Linearizable,
		})
		require.NoError(c.t, err)
	}
}

// start starts the given nodes together and creates their caches.
func (c *quorumCluster) start(nodes ...int) {
	c.t.Helper()
	c.StartTogether(nodes...)
	c.open(nodes...)
}

// awaitReady waits until WaitReady has returned on the given nodes.
func (c *quorumCluster) awaitReady(nodes ...int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 30*time.Second)
	defer cancel()
	for _, i := range nodes {
		require.NoError(c.t, c.Nodes[i].WaitReady(ctx), "node %d", i)
	}
}

// awaitOneGroup waits until all running nodes hold a lease of the same group,
// and returns the group's generation.
func (c *quorumCluster) awaitOneGroup(limit time.Duration) uint64 {
	c.t.Helper()
	nodes := c.Running()
	c.WaitFor("all nodes hold a lease of one group", limit, func() bool {
		return !slices.ContainsFunc(nodes, func(n *peercache.Node) bool {
			g := n.ConsensusStats()
			return g.LeaseLeft == 0 || g.Generation != nodes[0].ConsensusStats().Generation
		})
	})
	return nodes[0].ConsensusStats().Generation
}

// fill creates the cache on the given nodes, waits for the group to settle, and
// writes 300 keys. It returns the keys and their values.
func (c *quorumCluster) fill(nodes ...int) map[string]string {
	c.t.Helper()
	c.open(nodes...)
	c.awaitReady(nodes...)
	time.Sleep(3 * time.Second)
	values := clustertest.PrefixedValues("key", 300)
	require.NoError(c.t, c.caches[nodes[0]].SetMany(c.t.Context(), values))
	return values
}

// lookup reads the keys of values through the given node.
func (c *quorumCluster) lookup(node int, values map[string]string) map[string]string {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 30*time.Second)
	defer cancel()
	found, err := c.caches[node].LookupMany(ctx, slices.Sorted(maps.Keys(values)))
	require.NoError(c.t, err, "node %d", node)
	return found
}

// requireValues checks that every running node returns all the given values.
func (c *quorumCluster) requireValues(values map[string]string) {
	c.t.Helper()
	for i := range c.Nodes {
		if c.IsRunning(i) {
			found := c.lookup(i, values)
			require.True(c.t, maps.Equal(values, found), "node %d has %d of %d keys", i, len(found), len(values))
		}
	}
}

// requireNoLoss checks that all values are present and no loss was reported.
func (c *quorumCluster) requireNoLoss(values map[string]string) {
	c.t.Helper()
	c.requireValues(values)
	require.Zero(c.t, c.groupsLost())
}

// groupsLost returns the sum of GroupsLost over the running nodes.
func (c *quorumCluster) groupsLost() (sum int64) {
	for _, n := range c.Running() {
		sum += n.ConsensusStats().GroupsLost
	}
	return sum
}

// lock tries to acquire a lock through the given node.
func (c *quorumCluster) lock(node int, key string) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), 15*time.Second)
	defer cancel()
	return c.caches[node].Set(ctx, key, fmt.Sprint("node ", node), peercache.IfAbsent())
}

// byRole returns the indexes of the running nodes. The leader comes first,
// followed by the other voters.
func (c *quorumCluster) byRole() []int {
	g := c.Running()[0].ConsensusStats()
	var nodes []int
	for _, m := range slices.Concat([]peercache.Member{g.Leader}, g.Voters, c.Running()[0].Members()) {
		i := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool { return n.Self().Incarnation == m.Incarnation })
		if c.IsRunning(i) && !slices.Contains(nodes, i) {
			nodes = append(nodes, i)
		}
	}
	return nodes
}

// TestCutOffJoinerGrantsNoLock checks that a member that is cut off between
// WaitMembers and New does not found a group of its own.
func TestCutOffJoinerGrantsNoLock(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, withMinMembers(0))
		values := c.fill(0, 1, 2)
		require.NoError(t, c.lock(0, "lock"))
		require.NoError(t, c.Start(3).WaitMembers(t.Context(), 3))
		c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3))
		c.open(3)
		for range 10 {
			require.ErrorIs(t, c.lock(3, "lock"), peercache.ErrUnavailable)
			require.Zero(t, c.Nodes[3].ConsensusStats().LeaseLeft)
			time.Sleep(time.Second)
		}

		c.Network.HealAll()
		c.awaitOneGroup(30 * time.Second)
		c.awaitReady(3)
		require.ErrorIs(t, c.lock(3, "lock"), peercache.ErrConflict)
		c.requireNoLoss(values)
	})
}

// TestGroupWaitsForMinMembers checks that a group grants no leases until it has
// MinMembers members, and that the errors name the option.
func TestGroupWaitsForMinMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 2, withMinMembers(3))
		c.open(0, 1)
		time.Sleep(10 * time.Second)
		require.ErrorContains(t, c.lock(0, "lock"), "MinMembers")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.ErrorContains(t, c.Nodes[0].WaitReady(ctx), "MinMembers")
		require.NoError(t, clustertest.NewStore(t, c.Nodes[0], "available").Set(t.Context(), "k", "v"))

		c.start(2)
		c.awaitReady(0, 1, 2)
		require.NoError(t, c.lock(0, "lock"))
	})
}

// TestRestartedMajorityIsTheOnlyGroup cuts off two voters of five members and
// restarts the other three. Only the three may grant locks, and their writes
// must survive the heal.
func TestRestartedMajorityIsTheOnlyGroup(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 5, withMinMembers(3))
		c.fill(0, 1, 2, 3, 4)
		old := c.Nodes[0].ConsensusStats().Generation
		nodes := c.byRole()
		minority := nodes[:2]
		majority := nodes[2:]
		c.Network.Partition(c.Hosts(minority...), c.Hosts(majority...))
		for _, i := range majority {
			c.Kill(i)
		}
		c.start(majority...)
		c.awaitReady(majority...)
		values := clustertest.PrefixedValues("new", 100)
		require.NoError(t, c.caches[majority[0]].SetMany(t.Context(), values))
		for _, i := range minority {
			require.Zero(t, c.Nodes[i].ConsensusStats().LeaseLeft, "node %d is in a second active group", i)
			require.ErrorIs(t, c.lock(i, "new0"), peercache.ErrUnavailable)
		}

		generation := c.Nodes[majority[0]].ConsensusStats().Generation
		c.Network.HealAll()
		require.Equal(t, generation, c.awaitOneGroup(30*time.Second))
		c.awaitReady(nodes...)
		c.requireValues(values)
		for _, i := range minority {
			require.Equal(t, old, c.groupLost[i].Load())
		}
	})
}

// TestEmptyGroupDoesNotReplaceWrittenGroup checks that five members keep their
// keys when they meet a lone member whose group appears to be older.
func TestEmptyGroupDoesNotReplaceWrittenGroup(t *testing.T) {
	long.Medium(t)
	for name, clockBehind := range map[string]bool{"founded earlier": false, "clock behind": true} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const lone = 5
				c := newQuorumCluster(t, 6, func(i int) consensus.Options {
					if i == lone {
						return consensus.Options{MinMembers: 1}
					}
					return consensus.Options{MinMembers: 3}
				})
				c.Network.Partition(c.Hosts(0, 1, 2, 3, 4), c.Hosts(lone))
				time.Sleep(5 * time.Second)
				if !clockBehind {
					c.open(lone)
					c.awaitReady(lone)
				}
				values := c.fill(0, 1, 2, 3, 4)
				if clockBehind {
					host := c.Network.Host(c.Host(lone))
					host.SetSkew(-10 * time.Minute)
					c.open(lone)
					c.awaitReady(lone)
					host.SetSkew(0)
				}
				winner := c.Nodes[0].ConsensusStats().Generation
				loser := c.Nodes[lone].ConsensusStats().Generation

				c.Network.HealAll()
				require.Equal(t, winner, c.awaitOneGroup(30*time.Second))
				c.awaitReady(0, 1, 2, 3, 4, lone)
				c.requireNoLoss(values)
				require.Equal(t, loser, c.groupLost[lone].Load())
				for i := range lone {
					require.Zero(t, c.groupLost[i].Load())
				}
			})
		})
	}
}

// TestPauseChainLosesNoData stops two of five members and then pauses two
// others in turn. The data must be intact when all members have resumed.
func TestPauseChainLosesNoData(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 5, withMinMembers(0))
		values := c.fill(0, 1, 2, 3, 4)
		generation := c.Nodes[0].ConsensusStats().Generation
		nodes := c.byRole()
		c.Pause(nodes[3])
		c.Pause(nodes[4])
		for _, i := range []int{nodes[2], nodes[1]} {
			time.Sleep(3 * time.Second)
			c.Pause(i)
			time.Sleep(2 * time.Second)
			c.Resume(i)
		}
		c.Resume(nodes[3])
		c.Resume(nodes[4])
		c.WaitAgree()
		require.Equal(t, generation, c.awaitOneGroup(30*time.Second))
		c.awaitReady(nodes...)
		c.requireNoLoss(values)
	})
}

// TestLateRestartOfMajorityCountsLoss restarts two of three members long after
// the survivor's lease has expired. The two could have accepted writes without
// the survivor, so the group must restart empty and report the loss.
func TestLateRestartOfMajorityCountsLoss(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, withMinMembers(0))
		values := c.fill(0, 1, 2)
		old := c.Nodes[2].ConsensusStats().Generation
		c.Kill(0)
		c.Kill(1)
		time.Sleep(10 * time.Second)
		require.ErrorIs(t, c.lock(2, "key0"), peercache.ErrUnavailable, "refused connections prove no death")

		logged := len(c.log.Matching("level=ERROR"))
		c.start(0, 1)
		require.NotEqual(t, old, c.awaitOneGroup(recoveryLimit))
		c.awaitReady(0, 1, 2)
		require.Empty(t, c.lookup(2, values))
		require.EqualValues(t, 1, c.groupsLost())
		require.Equal(t, old, c.groupLost[2].Load())
		require.Greater(t, len(c.log.Matching("level=ERROR")), logged)
		require.NoError(t, c.lock(0, "key0"))
	})
}

// TestRestartOfOneOfTwoKeepsData kills the leader of two members and restarts
// it later. One of two voters is no quorum, so the survivor's data is current.
func TestRestartOfOneOfTwoKeepsData(t *testing.T) {
	long.Medium(t)
	for name, size := range map[string]int{"two members": 2, "one of three drained": 3} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, size, withMinMembers(0))
				values := c.fill(clustertest.UpTo(size)...)
				if size == 3 {
					c.Shutdown(2)
					time.Sleep(8 * time.Second)
				}
				old := c.Nodes[0].ConsensusStats().Generation
				nodes := c.byRole()
				c.Kill(nodes[0])
				time.Sleep(10 * time.Second)
				require.ErrorIs(t, c.lock(nodes[1], "lock"), peercache.ErrUnavailable)

				c.start(nodes[0])
				require.NotEqual(t, old, c.awaitOneGroup(recoveryLimit))
				c.awaitReady(nodes...)
				c.requireNoLoss(values)
				require.NoError(t, c.lock(nodes[0], "lock"))
			})
		})
	}
}

// Any minority of the voters can die at once, including the leader.
func TestDeathOfMinorityLosesNoKey(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 5, withMinMembers(3))
		values := c.fill(0, 1, 2, 3, 4)
		nodes := c.byRole()
		c.Kill(nodes[0])
		c.Vanish(nodes[1])
		c.requireNoLoss(values)
		c.start(nodes[:2]...)
		c.awaitReady(nodes...)
		for key := range values {
			require.ErrorIs(t, c.lock(nodes[0], key), peercache.ErrConflict)
		}
	})
}

// TestQuorumLossWithoutProofNeedsReset checks that the alarm names the voters
// that vanished, and that ResetConsensus keeps the survivors' data.
func TestQuorumLossWithoutProofNeedsReset(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 5, withMinMembers(0))
		values := c.fill(0, 1, 2, 3, 4)
		time.Sleep(time.Second) // The survivors may not be in the majority that acknowledged the write.
		nodes := c.byRole()
		for _, i := range nodes[:3] {
			c.Vanish(i)
		}
		time.Sleep(30 * time.Second)
		survivor := nodes[3]
		require.ErrorIs(t, c.lock(survivor, "lock"), peercache.ErrUnavailable)
		var alarms strings.Builder
		for _, p := range report.Diagnose(c.Nodes[survivor].Report(t.Context(), report.Options{})) {
			if p.Severity == report.Alarm && strings.Contains(p.What, "quorum") {
				fmt.Fprintln(&alarms, p.What, p.Action)
			}
		}
		for _, i := range nodes[:3] {
			require.Contains(t, alarms.String(), fmt.Sprint("node-", i))
		}

		require.NoError(t, c.Nodes[survivor].ResetConsensus(t.Context()))
		c.awaitOneGroup(recoveryLimit)
		c.awaitReady(nodes[3:]...)
		c.requireNoLoss(values)
		require.NoError(t, c.lock(survivor, "lock"))
	})
}

// TestWaitReadyAllowsTheNextKill restarts every member with kill -9, and kills
// the next member as soon as WaitReady returns on the new process.
func TestWaitReadyAllowsTheNextKill(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, withMinMembers(0))
		values := c.fill(0, 1, 2)
		generation := c.Nodes[0].ConsensusStats().Generation
		for i := range c.Nodes {
			c.Kill(i)
			c.start(i)
			c.awaitReady(i)
			var running, voters []uint64
			for _, n := range c.Nodes {
				running = append(running, n.Self().Incarnation)
			}
			for _, m := range c.Nodes[i].ConsensusStats().Voters {
				voters = append(voters, m.Incarnation)
			}
			require.ElementsMatch(t, running, voters, "voters after the restart of node %d", i)
		}
		require.Equal(t, generation, c.awaitOneGroup(recoveryLimit), "the group should never lose its quorum")
		c.requireNoLoss(values)
	})
}

// TestLongConsensusLeaseOutlastsStalls checks that the group uses the longest Lease of
// its members, and that writes then survive stalls like those of a CPU quota.
func TestLongConsensusLeaseOutlastsStalls(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, func(i int) consensus.Options {
			return consensus.Options{Lease: []time.Duration{0, 5 * time.Second, 0}[i]}
		})
		values := c.fill(0, 1, 2)
		for i, n := range c.Nodes {
			require.Greater(t, n.ConsensusStats().LeaseLeft, 2*time.Second, "node %d", i)
			require.LessOrEqual(t, n.ConsensusStats().LeaseLeft, 5*time.Second, "node %d", i)
		}
		for i := range 5 {
			c.Pause(0)
			c.Pause(1)
			done := make(chan error, 1)
			go func() { done <- c.lock(2, fmt.Sprint("lock", i)) }()
			time.Sleep(1500 * time.Millisecond)
			require.Positive(t, c.Nodes[2].ConsensusStats().LeaseLeft)
			c.Resume(0)
			c.Resume(1)
			require.NoError(t, <-done)
			time.Sleep(3 * time.Second)
		}
		c.requireNoLoss(values)
	})
}

func TestConsensusLeaseMustBeInRange(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		network := peercachetest.NewNetwork()
		defer network.Close()
		for i, c := range []struct {
			lease time.Duration
			valid bool
		}{
			{0, true}, {200 * time.Millisecond, true}, {30 * time.Second, true},
			{-time.Second, false}, {199 * time.Millisecond, false}, {31 * time.Second, false},
		} {
			n, err := peercache.Start(t.Context(), clustertest.ListenAt(t, network, fmt.Sprintf("10.0.0.%d:7600", i+1),
				peercache.Config{Consensus: consensus.New(consensus.Options{Lease: c.lease})}))
			if err == nil {
				n.Close()
			}
			if c.valid {
				require.NoError(t, err, "lease %v", c.lease)
				continue
			}
			var invalid *peercache.ConfigError
			require.ErrorAs(t, err, &invalid, "lease %v", c.lease)
			require.ErrorContains(t, err, "Lease")
		}
	})
}

// A reset on the small side of a partition is an operator's mistake. It must not
// cost the majority its data.
func TestResetOfMinorityDoesNotReplaceMajority(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, withMinMembers(0))
		values := c.fill(0, 1, 2)
		generation := c.Nodes[0].ConsensusStats().Generation
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(10 * time.Second)
		require.NoError(t, c.Nodes[2].ResetConsensus(t.Context()))
		for key := range values {
			values[key] = "new"
		}
		require.NoError(t, c.caches[0].SetMany(t.Context(), values))

		c.Network.HealAll()
		require.Equal(t, generation, c.awaitOneGroup(time.Minute))
		c.awaitReady(0, 1, 2)
		require.Equal(t, values, c.lookup(2, values))
	})
}

// A MinMembers that is too high stops the group only until its member has left.
func TestMinMembersFallsWhenItsMemberLeaves(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, func(node int) consensus.Options {
			return consensus.Options{MinMembers: map[int]int{3: 5}[node]}
		})
		values := c.fill(0, 1, 2)
		c.start(3)
		time.Sleep(5 * time.Second)
		require.ErrorContains(t, c.lock(0, "lock"), "4 of the 5 members")
		c.Shutdown(3)
		c.awaitOneGroup(recoveryLimit)
		require.Equal(t, values, c.lookup(0, values))
	})
}

// A member warns once if its own MinMembers would allow a second group, even if
// the group uses a larger value.
func TestLowMinMembersIsLoggedOnce(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 3, func(node int) consensus.Options {
			return consensus.Options{MinMembers: map[int]int{0: 1}[node]}
		})
		c.fill(0, 1, 2)
		c.Restart(2)
		c.open(2)
		c.awaitReady(0, 1, 2)
		time.Sleep(4 * time.Minute)
		warnings := c.log.Matching("level=WARN", "large enough to form two consensus groups")
		require.Len(t, warnings, 1)
		require.Contains(t, warnings[0], "min_members=1")
	})
}
