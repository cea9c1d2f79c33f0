package test

import (
	"fmt"
	"testing"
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
		time.Sleep(70 * time.Second) // The tombstones are removed.
		clustertest.SetClock(c, 3, -10*time.Minute)
		_, err := peercache.New(c.Start(3), "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
		require.NoError(t, err)
		time.Sleep(10 * time.Second)
		tokens.requireIncrease(t, locks)
	})
}

// TestLinearizableVersionsIncreaseAfterShardLoss kills the only owner of some
// shards and replaces it with a member whose clock is slow.
func TestLinearizableVersionsIncreaseAfterShardLoss(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus, func(_ int, cfg *peercache.Config) {
			cfg.ReplicationFactor = 1
		})
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)[0]
		var tokens fencingTokens
		tokens.requireIncrease(t, locks)
		c.Kill(3)
		clustertest.SetClock(c, 3, -10*time.Minute)
		c.Start(3) // The new process at the address proves that the owner is dead.
		time.Sleep(10 * time.Second)
		lost := int64(0)
		for _, n := range c.Nodes {
			lost += n.Group().ShardsLost
		}
		require.Positive(t, lost)
		tokens.requireIncrease(t, locks)
	})
}

// TestLinearizableVersionsIncreaseInANewGroup restarts the whole cluster. The
// new group counts its epochs from the start.
func TestLinearizableVersionsIncreaseInANewGroup(t *testing.T) {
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
