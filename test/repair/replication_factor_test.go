package repair

import (
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestRollingRestartChangesReplicationFactor checks that the cluster uses the
// largest ReplicationFactor of any member while the setting is being changed.
func TestRollingRestartChangesReplicationFactor(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		copies := 2
		c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = copies })
		requireCopies := func(want int) {
			t.Helper()
			for _, n := range c.Running() {
				require.Len(t, n.Owners("users", "42"), want)
			}
		}
		requireCopies(2)
		copies = 3
		for i := range c.Nodes {
			c.Shutdown(i)
			c.WaitAgree()
			requireCopies(min(2+i, 3))
			c.Start(i)
			c.WaitAgree()
			requireCopies(3)
		}
		copies = 2
		for i := range c.Nodes {
			requireCopies(3)
			c.Shutdown(i)
			c.Start(i)
			c.WaitAgree()
		}
		requireCopies(2)
	})
}

func TestReplicationFactorIsCappedByMemberCount(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		require.Len(t, c.Nodes[0].Owners("users", "42"), 3)
		c.Shutdown(2)
		c.WaitAgree()
		require.Len(t, c.Nodes[0].Owners("users", "42"), 2)
		c.Shutdown(1)
		c.WaitAgree()
		require.Equal(t, []string{"node-0"}, tableMembers(c.Nodes[0]))
	})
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
