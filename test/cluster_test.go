package test

import (
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// hasMember reports whether other is in the member list of n.
func hasMember(n, other *peercache.Node) bool {
	return slices.ContainsFunc(
		n.Members(),
		func(m peercache.Member) bool { return m.Incarnation == other.Self().Incarnation },
	)
}

// tableMembers returns the sorted names of the members in n's routing table. It
// finds them by sampling the owners of many keys.
func tableMembers(n *peercache.Node) []string {
	var all []string
	for i := range 500 {
		for _, m := range n.Owners("users", strconv.Itoa(i)) {
			all = append(all, m.Name)
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// waitTables waits until the given nodes list exactly each other as members and
// have the same routing table. Unlike [peercachetest.Cluster.WaitAgree], it
// does not wait for shard transfers.
func waitTables(c *peercachetest.Cluster, within time.Duration, nodes ...*peercache.Node) {
	c.WaitFor("the nodes have equal routing tables and list only each other", within, func() bool {
		for _, n := range nodes {
			if len(n.Members()) != len(nodes) || n.Stats().TableDigest != nodes[0].Stats().TableDigest ||
				slices.ContainsFunc(nodes, func(other *peercache.Node) bool { return !hasMember(n, other) }) {
				return false
			}
		}
		return true
	})
}

// An eventLog records the membership events of one node in order.
type eventLog struct {
	mu    sync.Mutex
	lines []string
}

func (d *eventLog) add(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lines = append(d.lines, fmt.Sprintf(format, args...))
}

// drain returns the events recorded since the previous call.
func (d *eventLog) drain() []string {
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	lines := d.lines
	d.lines = nil
	return lines
}

func (d *eventLog) events() *peercache.Events {
	return &peercache.Events{
		MemberJoined: func(m peercache.Member) { d.add("%s joined, %s", m.Name, m.State) },
		MemberChanged: func(before, after peercache.Member) {
			d.add("%s changed, %s to %s", after.Name, before.State, after.State)
		},
		MemberLeft:   func(m peercache.Member) { d.add("%s left, %s", m.Name, m.State) },
		TableChanged: func(peercache.TableChange) { d.add("table changed") },
	}
}

// newClusterWithEventLogs starts n nodes and returns an event log for each
// node. The logs omit the events from cluster startup.
func newClusterWithEventLogs(
	t *testing.T,
	n int,
	mutate ...func(i int, cfg *peercache.Config),
) (*peercachetest.Cluster, []eventLog) {
	t.Helper()
	eventLogs := make([]eventLog, n)
	c := peercachetest.NewCluster(
		t,
		n,
		append(mutate, func(i int, cfg *peercache.Config) { cfg.Events = eventLogs[i].events() })...)
	for i := range eventLogs {
		eventLogs[i].drain()
	}
	return c, eventLogs
}

func TestThreeNodesConverge(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		for _, n := range c.Nodes {
			require.Len(t, n.Members(), 3)
			require.Len(t, n.Owners("users", "42"), 2)
			require.Equal(t, c.Nodes[0].Owners("users", "42"), n.Owners("users", "42"))
		}
	})
}

func TestThirtyNodesConverge(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 30)
		c.Kill(7)
		waitTables(c, clustertest.FailureDetectionTime, c.Running()...)
		c.Shutdown(8)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.LeaveDetectionTime)
		c.Start(7)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
	})
}

func TestThirtyNodesStartAtOnce(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0)
		c.StartTogether(clustertest.UpTo(30)...)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
	})
}

func TestDeadPeerIsRemovedWithinThreeSeconds(t *testing.T) {
	long.Test(t)
	ends := map[string]func(*peercachetest.Cluster, int){
		"killed":   (*peercachetest.Cluster).Kill,
		"vanished": (*peercachetest.Cluster).Vanish,
	}
	for name, end := range ends {
		for _, n := range []int{2, 3, 5, 10} {
			t.Run(fmt.Sprint(n, " nodes, ", name), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, n)
					end(c, n/2)
					waitTables(c, clustertest.FailureDetectionTime, c.Running()...)
				})
			})
		}
	}
}

func TestHalfOfTheClusterDiesAtOnce(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 10)
		for i := range 5 {
			c.Vanish(i)
		}
		waitTables(c, clustertest.FailureDetectionTime+2*time.Second, c.Running()...)
	})
}
