package linearizable

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// stopTogether shuts down the given nodes at the same time.
func (c *quorumCluster) stopTogether(nodes ...int) {
	var shutdowns sync.WaitGroup
	for _, i := range nodes {
		shutdowns.Go(func() { assert.NoError(c.t, c.Nodes[i].Shutdown(c.t.Context())) })
	}
	shutdowns.Wait()
	for _, i := range nodes {
		c.Kill(i)
	}
}

// probe returns the result of a readiness probe that does not wait.
func probe(n *peercache.Node) error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return n.WaitReady(ctx)
}

// Graceful changes lose no key and log no warning.
func TestLinearizableDeploys(t *testing.T) {
	type step struct{ start, stop []int } // New nodes are ready before the old nodes stop.
	oneWithSurge := []step{{[]int{1}, []int{0}}, {[]int{2}, []int{1}}}
	twoWithoutSurge := []step{{nil, []int{0}}, {[]int{2}, []int{1}}, {[]int{3}, nil}}
	twoWithSurge := []step{{[]int{2}, []int{0}}, {[]int{3}, []int{1}}}
	threeWithoutSurge := []step{{nil, []int{0}}, {[]int{3}, []int{1}}, {[]int{4}, []int{2}}, {[]int{5}, nil}}
	threeWithSurge := []step{{[]int{3}, []int{0}}, {[]int{4}, []int{1}}, {[]int{5}, []int{2}}}
	for name, tc := range map[string]struct {
		members, minMembers int
		steps               []step
	}{
		"one with surge":               {1, 1, oneWithSurge},
		"two without surge":            {2, 0, twoWithoutSurge},
		"two with surge":               {2, 0, twoWithSurge},
		"two without surge, minimum 1": {2, 1, twoWithoutSurge},
		"two with surge, minimum 1":    {2, 1, twoWithSurge},
		"three without surge":          {3, 0, threeWithoutSurge},
		"three with surge":             {3, 0, threeWithSurge},
		"three with surge, minimum 3":  {3, 3, threeWithSurge},
		"blue-green of two":            {2, 0, []step{{[]int{2, 3}, []int{0, 1}}}},
		"blue-green of three":          {3, 0, []step{{[]int{3, 4, 5}, []int{0, 1, 2}}}},
		"ten to two":                   {10, 0, []step{{nil, clustertest.UpTo(8)}}},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "three with surge" {
				long.Medium(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, tc.members, withMinMembers(tc.minMembers))
				values := c.fill(clustertest.UpTo(tc.members)...)
				for _, s := range tc.steps {
					c.start(s.start...)
					c.awaitReady(s.start...)
					c.stopTogether(s.stop...)
				}
				c.requireNoLoss(values)
				// The test cluster lists stopped nodes as seeds.
				require.Equal(t, c.log.Matching("level=WARN", "peercache: join"), c.log.Matching("level=WARN"))
			})
		})
	}
}

// One of three members is lost, and another member shuts down. The remaining member must
// keep the data and the quorum, whether the lost member has died or is only cut off.
func TestShutdownAfterLossOfVoter(t *testing.T) {
	for name, tc := range map[string]struct {
		lost, leaver int // positions in byRole; 0 is the leader
		cutOff       bool
		after, limit time.Duration
	}{
		"follower leaves":   {2, 1, false, 10 * time.Second, 2 * time.Second},
		"leader leaves":     {2, 0, false, 10 * time.Second, 2 * time.Second},
		"leader is lost":    {0, 1, false, 10 * time.Second, 2 * time.Second},
		"member is cut off": {2, 0, true, 10 * time.Second, 2 * time.Second},
		"after one second":  {2, 1, false, time.Second, 6 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "leader leaves" {
				long.Medium(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, 3, withMinMembers(0))
				values := c.fill(0, 1, 2)
				generation := c.Nodes[0].ConsensusStats().Generation
				nodes := c.byRole()
				lost := nodes[tc.lost]
				leaver := nodes[tc.leaver]
				survivor := nodes[3-tc.lost-tc.leaver]
				if tc.cutOff {
					c.Network.Partition(c.Hosts(lost), c.Hosts(leaver, survivor, 3))
				} else {
					c.Vanish(lost)
				}
				time.Sleep(tc.after)
				require.Less(t, clustertest.Elapsed(func() { c.stopTogether(leaver) }), tc.limit)
				require.Len(t, c.Nodes[survivor].ConsensusStats().Voters, 1)

				c.start(3)
				c.awaitReady(3)
				require.NoError(t, c.lock(3, "lock"))
				if tc.cutOff {
					require.ErrorIs(t, c.lock(lost, "lock"), peercache.ErrUnavailable)
					c.Network.HealAll()
				}
				require.Equal(t, generation, c.awaitOneGroup(30*time.Second))
				c.requireNoLoss(values)
			})
		})
	}
}

// An outage of the group leaves the ready nodes ready, and a new node becomes ready after 30
// seconds. The group stays as it is, and the reason is reported.
func TestGroupOutageDoesNotAffectReadiness(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		members int
		fault   func(*quorumCluster)
		reason  string
	}{
		"one of two replaced":   {2, func(c *quorumCluster) { c.Vanish(1); c.start(2) }, "missing: node-1"},
		"two of three vanished": {3, func(c *quorumCluster) { c.Vanish(1); c.Vanish(2) }, "missing: node-"},
		"one of two drained":    {2, func(c *quorumCluster) { c.Shutdown(1) }, "1 of the 2 members"},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, tc.members, withMinMembers(0))
				c.fill(clustertest.UpTo(tc.members)...)
				generation := c.Nodes[0].ConsensusStats().Generation
				tc.fault(c)
				time.Sleep(10 * time.Second)
				require.NoError(t, probe(c.Nodes[0]))
				time.Sleep(20 * time.Second)
				for _, n := range c.Running() {
					require.NoError(t, probe(n))
					require.Equal(t, generation, n.ConsensusStats().Generation)
					require.Zero(t, n.ConsensusStats().LeaseLeft)
				}
				err := c.lock(0, "lock")
				require.ErrorIs(t, err, peercache.ErrUnavailable)
				require.ErrorContains(t, err, tc.reason)
				require.NotEmpty(t, c.log.Matching("level=WARN", "linearizable caches are unavailable", tc.reason))
				problems := report.Diagnose(c.Nodes[0].Report(t.Context(), report.Options{}))
				require.Contains(t, fmt.Sprint(problems), "linearizable caches are unavailable")
			})
		})
	}
}

// The first pod of the release that adds a lock finds no member with which to form a group.
func TestFirstReleaseWithALockRollsOut(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i >= 2 {
				cfg.Consensus = consensus.New(consensus.Options{})
			}
		})
		options := peercache.Options[string]{Consistency: peercache.Linearizable}
		first := clustertest.NewCache(t, c.Start(2), options)
		require.Equal(t, 30*time.Second, clustertest.Elapsed(func() {
			require.NoError(t, c.Nodes[2].WaitReady(t.Context()))
		}))
		require.ErrorContains(t, first.Set(t.Context(), "k", "v"), "1 of the 2 members")
		c.Shutdown(0)
		second := newLinear(t, first.Name(), options, c.Start(3))[0]
		require.NoError(t, second.Set(t.Context(), "k", "v"))
		clustertest.RequireAll(t, "k", "v", first)
	})
}

func TestNewGroupDoesNotMakeNodeUnready(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newQuorumCluster(t, 2, withMinMembers(3))
		c.awaitReady(0, 1)
		c.open(0)
		time.Sleep(time.Second)
		require.NoError(t, errors.Join(probe(c.Nodes[0]), probe(c.Nodes[1])))
	})
}

// The limit of 30 seconds does not apply while a member copies the data of a working group.
func TestNewMemberWaitsUntilItHasCaughtUp(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, clustertest.WithConsensus)
		options := peercache.Options[string]{MaxBytes: 8 << 20}
		count := fillUp(t, newLinear(t, "c", options, c.Nodes...)[0], 8000)
		c.Network.RateAll(200_000)
		start := time.Now()
		require.EqualValues(t, count, newLinear(t, "c", options, c.Start(2))[0].Stats().Entries)
		require.Greater(t, time.Since(start), 35*time.Second)
	})
}

// Both voters shut down while their successors need more than 30 seconds to copy the data,
// and while writers would take all the bandwidth.
func TestHandoffOutlastsSaturatedLinks(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, clustertest.WithConsensus,
			func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 32 << 20 })
		old := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)[1-followerOf(c)]
		count := fillUp(t, old, 4000)
		c.Network.RateAll(250_000)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		var tasks sync.WaitGroup
		for i := range 8 {
			tasks.Go(func() {
				for err := error(nil); err == nil; {
					err = old.Set(ctx, fmt.Sprint("fill", i), strings.Repeat("w", 4000))
				}
			})
		}
		c.StartTogether(2, 3)
		successor := clustertest.NewCache(t, c.Nodes[2], old.Options())
		time.Sleep(time.Second)
		for _, n := range c.Nodes[:2] {
			tasks.Go(func() { assert.NoError(t, n.Shutdown(ctx)) })
		}
		require.Greater(t, clustertest.Elapsed(tasks.Wait), 31*time.Second)
		require.Len(t, clustertest.Keys(t, successor), count)
	})
}
