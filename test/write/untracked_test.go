package write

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

// TestWriteFromDeadMemberReachesAllOwners covers a write that no version vector
// tracks:
//
//  1. A member that is alone in a partition accepts a write.
//  2. The partition heals, and one owner fetches the entry while another owner
//     is paused.
//  3. The writer dies before any other member has merged its version vector.
//
// All owners must still end up with the same data.
func TestWriteFromDeadMemberReachesAllOwners(t *testing.T) {
	long.Test(t)
	delays := []time.Duration{
		5 * time.Millisecond, 50 * time.Millisecond, 200 * time.Millisecond, 500 * time.Millisecond,
	}
	for _, known := range delays {
		t.Run(known.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				c.Network.DelayAll(time.Millisecond)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1, 3)
				c.Network.Partition(c.Hosts(3), c.Hosts(0, 1, 2))
				c.WaitAgreeAmong(c.Nodes[3])
				require.NoError(t, all[3].Set(t.Context(), key, "there"))
				c.Pause(1)
				c.Network.HealAll()
				c.WaitFor(
					"node 0 lists node 3 again",
					5*time.Second,
					func() bool { return len(c.Nodes[0].Members()) == 4 },
				)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				all[0].Lookup(ctx, key)
				cancel()
				time.Sleep(known)
				c.Vanish(3)
				c.Resume(1)
				c.WaitAgree()
				time.Sleep(5 * time.Second)
				require.Empty(t, clustertest.Mismatches(c))
			})
		})
	}
}
