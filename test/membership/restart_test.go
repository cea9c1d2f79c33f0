package membership

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// requireUniqueAddrs watches the running nodes for the duration d and fails the
// test if any node lists two members with the same address.
func requireUniqueAddrs(t *testing.T, c *peercachetest.Cluster, d time.Duration) {
	t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Millisecond) {
		synctest.Wait()
		for _, n := range c.Running() {
			addrs := make(map[string]peercache.Member)
			for _, m := range n.Members() {
				other, twice := addrs[m.Addr]
				require.False(t, twice, "%s lists %v and %v", n.Self(), m, other)
				addrs[m.Addr] = m
			}
		}
	}
}

func TestRestartedNodeReplacesOldIncarnation(t *testing.T) {
	long.Test(t)
	ends := map[string]func(*testing.T, *peercachetest.Cluster, int){
		"killed":    func(_ *testing.T, c *peercachetest.Cluster, i int) { c.Kill(i) },
		"closed":    func(t *testing.T, c *peercachetest.Cluster, i int) { require.NoError(t, c.Nodes[i].Close()) },
		"shut down": func(_ *testing.T, c *peercachetest.Cluster, i int) { c.Shutdown(i) },
		"vanished":  func(_ *testing.T, c *peercachetest.Cluster, i int) { c.Vanish(i) },
	}
	for name, end := range ends {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				old := c.Nodes[1].Self()
				end(t, c, 1)
				c.Start(1)
				current := c.Nodes[1].Self()
				require.Equal(t, old.Name, current.Name)
				require.Equal(t, old.Addr, current.Addr)
				require.Greater(t, current.Incarnation, old.Incarnation)

				requireUniqueAddrs(t, c, time.Second)
				require.Zero(t, c.WaitAgree())
				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgree(), "the old incarnation should not reappear")
			})
		})
	}
}

func TestRestartOfTheOnlyOtherNode(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		for range 5 {
			c.Restart(1)
			require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
			time.Sleep(clustertest.FailureDetectionTime)
		}
	})
}

// TestCrashLoop restarts a node faster than its old incarnations can be
// declared dead. Gossip is then slow, because most packets go to dead
// incarnations, so the cluster relies on heartbeats to detect differing routing
// tables and converge.
func TestCrashLoop(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		for range 10 {
			c.Restart(1)
			time.Sleep(50 * time.Millisecond)
		}
		require.LessOrEqual(t, c.WaitAgree(), 3*time.Second)
	})
}

func TestRestartOnDifferentAddress(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.Name = "same" })
		c.Kill(2)
		c.Start(3)
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
	})
}

// TestRestartWithClockSetBack restarts a node with its clock set back, so that
// the new incarnation appears older than the previous one. The cluster must
// converge once the previous incarnation is declared dead.
func TestRestartWithClockSetBack(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Kill(1)
		c.Network.Host(c.Host(1)).SetSkew(-300 * time.Millisecond)
		c.Start(1)
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
	})
}

func TestRollingRestart(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		for i := range c.Nodes {
			c.Shutdown(i)
			require.LessOrEqual(t, c.WaitAgree(), clustertest.LeaveDetectionTime)
			c.Start(i)
			require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
		}
	})
}

func TestRollingRestartWithoutWaiting(t *testing.T) {
	long.Test(t)
	ends := map[string]func(*peercachetest.Cluster, int){
		"shut down": (*peercachetest.Cluster).Shutdown,
		"killed":    (*peercachetest.Cluster).Kill,
	}
	for name, end := range ends {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 5)
				for i := range c.Nodes {
					end(c, i)
					c.Start(i)
				}
				requireUniqueAddrs(t, c, clustertest.JoinDetectionTime)
				require.Zero(t, c.WaitAgree())
			})
		})
	}
}
