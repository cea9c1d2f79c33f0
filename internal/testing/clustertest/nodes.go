package clustertest

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/base/cgroup"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/peercachetest"
)

// NewSkewedCluster starts one node for each clock skew.
func NewSkewedCluster(t *testing.T, skews ...time.Duration) *peercachetest.Cluster {
	c := peercachetest.NewCluster(t, 0)
	for i, skew := range skews {
		c.Network.Host(c.Host(i)).SetSkew(skew)
	}
	for i := range skews {
		c.Start(i)
	}
	c.WaitAgree()
	return c
}

// SetClock sets the clock of node i ahead of the true time.
func SetClock(c *peercachetest.Cluster, i int, ahead time.Duration) {
	c.Network.Host(c.Host(i)).SetSkew(ahead)
}

// Upper bounds, in virtual time, on how long membership changes take to reach
// every routing table.
const (
	LeaveDetectionTime   = 500 * time.Millisecond // after a graceful leave
	FailureDetectionTime = 3 * time.Second        // after a crash or partition
	JoinDetectionTime    = time.Second            // after a join
	// maximum time between attempts to contact the seeds
	MaxSeedInterval     = 15 * time.Second
	RejoinDetectionTime = MaxSeedInterval + 5*time.Second
)

// WithConsensus configures a node for Linearizable caches. It uses the default
// MinMembers, except in a cluster of one node.
func WithConsensus(_ int, c *peercache.Config) {
	var o consensus.Options
	if len(c.Join) == 1 {
		o.MinMembers = 1
	}
	c.Consensus = consensus.New(o)
}

// StartNode starts a node that is closed when the test ends. The node ignores the
// memory limit of the host's cgroup.
func StartNode(t testing.TB, cfg peercache.Config) *peercache.Node {
	t.Helper()
	startup.SettingsOf(&cfg).CgroupLimit = cgroup.NoLimit
	n, err := peercache.Start(context.Background(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { n.Close() })
	return n
}

// Agreed reports whether all nodes are ready, have exactly len(nodes) members
// and have confirmed the same routing table.
func Agreed(nodes ...*peercache.Node) bool {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	for _, n := range nodes {
		if len(n.Members()) != len(nodes) || n.WaitReady(linear.AsObserver(ended)) != nil ||
			len(InternalsOf(n).NearLeases.Unconfirmed()) > 0 {
			return false
		}
	}
	digest := nodes[0].Stats().TableDigest
	return !slices.ContainsFunc(nodes[1:], func(n *peercache.Node) bool { return n.Stats().TableDigest != digest })
}

// WaitAgreed waits until [Agreed] returns true for the nodes.
func WaitAgreed(t testing.TB, nodes ...*peercache.Node) {
	t.Helper()
	Eventually(t, "the nodes agree", func() bool { return Agreed(nodes...) })
}

// WaitGracePeriod waits until the grace period of the last membership change has
// ended. Until then, previous owners also receive writes and loaded values.
func WaitGracePeriod(c *peercachetest.Cluster) {
	for _, n := range c.Running() {
		l := InternalsOf(n).Local
		time.Sleep(l.Timeouts.Grace - time.Since(l.View.Load().Since))
	}
}

// Overload makes node i run for only 5 ms after each gap, like a process with far more
// busy goroutines than processors. The overload ends when stop is called or the test ends.
func Overload(t *testing.T, c *peercachetest.Cluster, i int, gap time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	host := c.Network.Host(c.Host(i))
	var wg sync.WaitGroup
	wg.Go(func() {
		for ctx.Err() == nil {
			host.Pause()
			task.Sleep(ctx, gap)
			host.Resume()
			task.Sleep(ctx, 5*time.Millisecond)
		}
	})
	t.Cleanup(wg.Wait)
	return func() {
		cancel()
		wg.Wait()
	}
}

// HasMember reports whether other is in the member list of n.
func HasMember(n, other *peercache.Node) bool {
	return slices.ContainsFunc(
		n.Members(),
		func(m peercache.Member) bool { return m.Incarnation == other.Self().Incarnation },
	)
}

// WaitTables waits until the given nodes list exactly each other as members and
// have the same routing table. Unlike [peercachetest.Cluster.WaitAgree], it
// does not wait for shard transfers.
func WaitTables(c *peercachetest.Cluster, within time.Duration, nodes ...*peercache.Node) {
	c.WaitFor("the nodes have equal routing tables and list only each other", within, func() bool {
		for _, n := range nodes {
			if len(n.Members()) != len(nodes) || n.Stats().TableDigest != nodes[0].Stats().TableDigest ||
				slices.ContainsFunc(nodes, func(other *peercache.Node) bool { return !HasMember(n, other) }) {
				return false
			}
		}
		return true
	})
}

// RequireReady waits up to a minute for n to become ready.
func RequireReady(t *testing.T, n *peercache.Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, n.WaitReady(ctx))
}
