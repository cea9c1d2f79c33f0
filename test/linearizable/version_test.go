package linearizable

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// fencingTokens holds the latest version of each of 100 locks.
type fencingTokens [100]peercache.Version

// requireIncrease acquires and releases each lock, and checks that its version
// is greater than the previous version.
func (f *fencingTokens) requireIncrease(t *testing.T, locks *peercache.Cache[string]) {
	t.Helper()
	backwards := 0
	for i := range f {
		var v, parsed peercache.Version
		key := fmt.Sprint(i)
		require.NoError(t, locks.Set(t.Context(), key, "held", peercache.IfAbsent(), peercache.ReportVersion(&v)))
		if v.Compare(f[i]) <= 0 || v.String() <= f[i].String() {
			backwards++
		}
		require.NoError(t, parsed.UnmarshalText([]byte(v.String())))
		require.NoError(t, locks.DeleteVersion(t.Context(), key, parsed))
		f[i] = v
	}
	require.Zero(t, backwards, "number of versions that did not increase")
}

func TestLinearizableVersionsIncreaseOnMemberWithSlowClock(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)[0]
		var tokens fencingTokens
		tokens.requireIncrease(t, locks)
		clustertest.SetClock(c, 3, -10*time.Minute)
		_, err := peercache.New(c.Start(3), "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
		time.Sleep(10 * time.Second)
		tokens.requireIncrease(t, locks)
	})
}

// A survivor with a slow clock has missed the latest writes. Its versions must still
// exceed theirs, whether the group is reset or restarts empty.
func TestLinearizableVersionsIncreaseAfterDataLoss(t *testing.T) {
	long.Medium(t)
	for _, reset := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newQuorumCluster(t, 3, withMinMembers(0))
			c.fill(0, 1, 2)
			c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
			clustertest.SetClock(c.Cluster, 2, -10*time.Minute)
			time.Sleep(5 * time.Second)
			var tokens fencingTokens
			tokens.requireIncrease(t, c.caches[0])
			for i := range 2 {
				c.Kill(i)
				clustertest.SetClock(c.Cluster, i, -10*time.Minute)
			}
			c.Network.HealAll()
			if reset {
				require.NoError(t, c.Nodes[2].ResetConsensus(t.Context()))
			}
			c.start(0, 1)
			c.awaitOneGroup(time.Minute)
			tokens.requireIncrease(t, c.caches[2])
		})
	}
}

// TestLinearizableVersionsIncreaseInANewGroup restarts the whole cluster.
func TestLinearizableVersionsIncreaseInANewGroup(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)[0]
		c.Shutdown(3)
		var tokens fencingTokens
		tokens.requireIncrease(t, locks)
		for i := range 3 {
			c.Kill(i)
		}
		c.StartTogether(0, 1, 2)
		c.WaitAgree()
		tokens.requireIncrease(t, newLinear(t, "locks", peercache.Options[string]{}, c.Running()...)[0])
	})
}
