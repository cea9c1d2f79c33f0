package test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// skewDetectionTime is the time within which all routing tables of a small
// cluster reflect that a clock has become skewed or has been corrected.
const skewDetectionTime = 3 * time.Second

// waitTableMembers waits until all running nodes have the same routing table
// and that table contains exactly the named members.
func waitTableMembers(c *peercachetest.Cluster, within time.Duration, want ...string) {
	c.WaitFor("all routing tables contain exactly the expected members", within, func() bool {
		digest := c.Running()[0].Stats().TableDigest
		for _, n := range c.Running() {
			if n.Stats().TableDigest != digest || !slices.Equal(tableMembers(n), want) {
				return false
			}
		}
		return true
	})
}

func TestSmallClockSkewIsTolerated(t *testing.T) {
	long.Medium(t)
	for _, off := range []time.Duration{400 * time.Millisecond, -400 * time.Millisecond} {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				clustertest.SetClock(c, 1, off)
				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgree())
				require.False(t, c.Nodes[1].Stats().ClockSkewed)
				c.Restart(1)
				waitTables(c, clustertest.FailureDetectionTime, c.Running()...)
				require.False(t, c.Nodes[1].Stats().ClockSkewed)
			})
		})
	}
}

// TestLargeClockSkewExcludesNode checks that a node with a skewed clock remains
// a member but owns no shards until its clock is corrected.
func TestLargeClockSkewExcludesNode(t *testing.T) {
	long.Test(t)
	for _, off := range []time.Duration{700 * time.Millisecond, -700 * time.Millisecond, time.Hour, -time.Hour} {
		t.Run(off.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				n := c.Nodes[1]
				clustertest.SetClock(c, 1, off)
				waitTableMembers(c, skewDetectionTime, "node-0", "node-2")
				require.True(t, n.Stats().ClockSkewed)
				require.Zero(t, n.Stats().ShardsOwned)
				require.Len(t, c.Nodes[0].Members(), 3, "the skewed node should remain a member")
				ended, cancel := context.WithTimeout(context.Background(), time.Second)
				defer cancel()
				require.ErrorIs(t, n.WaitReady(ended), context.DeadlineExceeded)

				time.Sleep(time.Minute)
				waitTableMembers(c, 0, "node-0", "node-2")
				for _, i := range []int{0, 2} {
					require.False(t, c.Nodes[i].Stats().ClockSkewed)
				}

				clustertest.SetClock(c, 1, max(min(off, 450*time.Millisecond), -450*time.Millisecond))
				time.Sleep(time.Minute)
				// The node stays excluded while its skew is only just below the
				// threshold.
				waitTableMembers(c, 0, "node-0", "node-2")
				clustertest.SetClock(c, 1, 0)
				require.LessOrEqual(t, c.WaitAgree(), skewDetectionTime)
				require.False(t, n.Stats().ClockSkewed)
			})
		})
	}
}

// TestWritesWaitForSkewedOwnerToBeExcluded sets an owner's clock back, so that
// it rejects the timestamps of other members. Writes must wait until that owner
// is removed from the routing table instead of failing.
func TestWritesWaitForSkewedOwnerToBeExcluded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0)
		require.NoError(t, all[0].Set(t.Context(), key, "before"))
		c.Kill(1)
		c.WaitAgree()
		clustertest.SetClock(c, 1, 50*time.Second)
		c.Start(1)
		time.Sleep(95 * time.Millisecond)
		clustertest.SetClock(c, 1, -5*time.Minute)
		for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(50 * time.Millisecond) {
			require.NoError(t, all[0].Set(t.Context(), key, "value"))
		}
		v, err := all[2].Get(t.Context(), key)
		require.NoError(t, err)
		require.Equal(t, "value", v)
	})
}

func TestNodeStartedWithSkewedClockIsExcluded(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var d eventLog
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Events = d.events()
			}
		})
		d.drain()
		clustertest.SetClock(c, 2, 700*time.Millisecond)
		c.Start(2)
		waitTableMembers(c, skewDetectionTime, "node-0", "node-1")
		require.NotContains(t, d.drain(), "table changed", "the skewed node should never enter the routing table")
		clustertest.SetClock(c, 2, 0)
		require.LessOrEqual(t, c.WaitAgree(), skewDetectionTime)
	})
}

func TestFasterOfTwoSkewedClocksIsExcluded(t *testing.T) {
	long.Medium(t)
	for _, ahead := range []int{0, 1} {
		t.Run(fmt.Sprint(ahead), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				clustertest.SetClock(c, ahead, 700*time.Millisecond)
				in := []string{"node-1", "node-0"}[ahead]
				waitTableMembers(c, skewDetectionTime, in)
				time.Sleep(time.Minute)
				waitTableMembers(c, 0, in)
				require.True(t, c.Nodes[ahead].Stats().ClockSkewed)
				require.False(t, c.Nodes[1-ahead].Stats().ClockSkewed)
			})
		})
	}
}

func TestLastNodeIsNeverSkewed(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		clustertest.SetClock(c, 1, 700*time.Millisecond)
		waitTableMembers(c, skewDetectionTime, "node-0", "node-2")
		c.Kill(0)
		waitTableMembers(c, clustertest.FailureDetectionTime, "node-2")
		c.Kill(2)
		waitTables(c, clustertest.FailureDetectionTime, c.Running()...)
		require.False(t, c.Nodes[1].Stats().ClockSkewed, "a node without peers should not be marked as skewed")
	})
}

// TestMajorityDecidesClockSkew steps three of five clocks together. The two
// unchanged nodes are then in the minority and must be excluded.
func TestMajorityDecidesClockSkew(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		for i := range 3 {
			clustertest.SetClock(c, i, 700*time.Millisecond)
		}
		waitTableMembers(c, skewDetectionTime, "node-0", "node-1", "node-2")
		time.Sleep(time.Minute)
		waitTableMembers(c, 0, "node-0", "node-1", "node-2")
	})
}

func TestStatsReportClockOffsets(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		clustertest.SetClock(c, 1, 123*time.Millisecond)
		time.Sleep(5 * time.Second)
		require.Equal(t, 123*time.Millisecond, c.Nodes[0].Stats().Peers[0].ClockOffset)
		require.Equal(t, -123*time.Millisecond, c.Nodes[1].Stats().Peers[0].ClockOffset)
	})
}
