package membership

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestSendPacketFailsOnlyIfMemberIsDead checks that sending a gossip packet
// fails only if the target process is known to be gone. Gossip treats a send
// error as evidence that the member is dead.
func TestSendPacketFailsOnlyIfMemberIsDead(t *testing.T) {
	long.Medium(t)
	const long = 10 * time.Second // long enough for many connection attempts
	tests := map[string]struct {
		fault func(c *peercachetest.Cluster)
		gone  bool
	}{
		"healthy":  {func(*peercachetest.Cluster) {}, false},
		"killed":   {func(c *peercachetest.Cluster) { c.Kill(1) }, true},
		"replaced": {func(c *peercachetest.Cluster) { c.Restart(1) }, true},
		"vanished": {func(c *peercachetest.Cluster) { c.Vanish(1) }, false},
		"paused":   {func(c *peercachetest.Cluster) { c.Pause(1) }, false},
		"cut off":  {func(c *peercachetest.Cluster) { c.Network.Cut(c.Host(0), c.Host(1)) }, false},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				n := c.Nodes[0]
				other := c.Nodes[1].Self()
				test.fault(c)
				// Force the nodes to open new connections.
				clustertest.ResetLinks(c, []int{0}, []int{1})
				failed := false
				for end := time.Now().Add(long); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
					failed = failed || clustertest.InternalsOf(n).SendPacket(other) != nil
				}
				require.Equal(t, test.gone, failed)
			})
		})
	}
}

// TestPendingCallFailsWhenMemberIsDeclaredDead checks that a call to an
// unresponsive member returns an error once the member is declared dead.
func TestPendingCallFailsWhenMemberIsDeclaredDead(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caller := c.Nodes[0]
		silent := c.Nodes[1].Self()
		require.NoError(t, clustertest.InternalsOf(caller).RequestView(context.Background(), silent))
		c.Vanish(1)
		start := time.Now()
		require.Error(t, clustertest.InternalsOf(caller).RequestView(context.Background(), silent))
		require.LessOrEqual(t, time.Since(start), clustertest.FailureDetectionTime)
	})
}

// TestDeadIncarnationsArePruned checks that a node eventually discards its
// state for dead peers.
func TestDeadIncarnationsArePruned(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		for range 10 {
			c.Restart(1)
			time.Sleep(5 * time.Second)
		}
		require.Greater(t, clustertest.InternalsOf(c.Nodes[0]).PeerCount(), 1)
		time.Sleep(10 * time.Minute)
		require.Equal(t, 1, clustertest.InternalsOf(c.Nodes[0]).PeerCount())
	})
}

// TestSlowHandshakesRemoveNoMember resets all connections on links where a
// handshake with a secret takes more than half of the heartbeat timeout.
func TestSlowHandshakesRemoveNoMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var m meter
		c := peercachetest.NewCluster(t, 4, m.install, func(_ int, cfg *peercache.Config) {
			cfg.Secret = "a secret of sixteen"
		})
		c.Network.DelayAll(100 * time.Millisecond)
		for range 20 {
			time.Sleep(7030 * time.Millisecond)
			for i := range 4 {
				for j := range i {
					c.Network.Reset(c.Host(i), c.Host(j))
				}
			}
		}
		require.Zero(t, m.deaths.Load())
	})
}
