package membership

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// TestMembershipChangesAreLogged checks that each join, death and leave is
// logged once with the member's name and address, and that the log does not
// mention gossip internals.
func TestMembershipChangesAreLogged(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Logger = logs.Logger()
			}
		})
		killed := c.Nodes[1].String()
		left := c.Nodes[2].String()
		c.Kill(1)
		c.WaitAgree()
		c.Shutdown(2)
		time.Sleep(time.Minute)
		require.Len(t, logs.Matching("member joined"), 2)
		require.Len(t, logs.Matching("member declared dead", `peer="`+killed+`"`), 1)
		require.Len(t, logs.Matching("member left", `peer="`+left+`"`), 1)
		require.Empty(t, logs.Matching("gossip"), logs.Text())
	})
}

// TestErrorNamesUnreachableOwners checks that ErrUnavailable lists the owners
// that could not be reached, or explains that the node could not reach any
// member.
func TestErrorNamesUnreachableOwners(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.Secret = "of this cluster" })
		outsider := clustertest.NewCache(
			t,
			c.StartClient(func(cfg *peercache.Config) { cfg.Secret = "of another one" }),
			peercache.Options[string]{},
		)
		_, err := outsider.Get(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrUnavailable)
		require.ErrorContains(t, err, "no cluster member is reachable; see Node.Stats().Seeds for details")

		client := clustertest.NewCache(
			t,
			c.StartClient(func(cfg *peercache.Config) { cfg.Secret = "of this cluster" }),
			peercache.Options[string]{},
		)
		for i := range 2 {
			c.Pause(i)
		}
		_, err = client.Get(t.Context(), "k")
		require.ErrorIs(t, err, peercache.ErrUnavailable)
		for _, n := range c.Nodes {
			require.ErrorContains(t, err, n.String()+": no response")
		}
	})
}
