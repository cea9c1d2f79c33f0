package write

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestWriteIsForwardedToOwnersUnknownToPrimary covers a primary with a stale
// view:
//
//  1. The other members remove the primary from their routing tables and
//     transfer its shards to new owners.
//  2. The primary has not noticed yet, and accepts a write.
//  3. The replica that receives the write has the new table. It must forward
//     the write to the new owners before the write is acknowledged.
func TestWriteIsForwardedToOwnersUnknownToPrimary(t *testing.T) {
	long.Medium(t)
	for i := range 5 { // Repeat, because the primary sometimes learns the new table first.
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			clustertest.Bubble(t, writeToUnknownOwners)
		})
	}
}

func writeToUnknownOwners(t *testing.T) {
	c := peercachetest.NewCluster(t, 4, func(i int, cfg *peercache.Config) {
		if i == 0 {
			// Node 0 must be slower to detect the partition than the other
			// nodes.
			cfg.Heartbeat.Timeout = 6 * time.Second
		}
	})
	all := clustertest.NewCaches(t, c, peercache.Options[string]{})
	for i := 1; i < 4; i++ {
		c.Network.CutOneWay(c.Host(0), c.Host(i))
	}
	clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
	time.Sleep(300 * time.Millisecond) // Wait for the shard transfers to finish.

	cut := c.Nodes[0]
	other := 1
	for !clustertest.HasMember(cut, c.Nodes[other]) {
		other++
	}
	owners := []peercache.Member{cut.Self(), c.Nodes[other].Self()}
	values := make(map[string]string)
	for i := 0; len(values) < 20; i++ {
		if key := fmt.Sprint("key-", i); slices.Equal(cut.Owners("things", key), owners) {
			values[key] = "value"
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	acked := make(chan error, 1)
	go func() { acked <- all[0].SetMany(ctx, values) }()
	synctest.Wait() // Wait until the writes have versions and are in flight.
	c.Network.Heal(c.Host(0), c.Host(other))
	require.NoError(t, <-acked)
	for key := range values {
		for _, m := range c.Nodes[other].Owners("things", key) {
			i := slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool { return n.Self() == m })
			require.Contains(
				t,
				clustertest.InternalsOf(c.Nodes[i]).Describe("things", key),
				"value",
				"%s, an owner of %s",
				m,
				key,
			)
		}
	}
}

// TestDelayedClearSparesLaterWrites covers this race:
//
//  1. A Clear request to one owner is delayed, so the client retries on the
//     next owner.
//  2. The second owner acknowledges the Clear, and then acknowledges new
//     writes.
//  3. The delayed request reaches the first owner. It must not remove the new
//     writes.
func TestDelayedClearSparesLaterWrites(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		client := c.StartClient()
		cache := clustertest.NewCache(t, client, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 20, 0, 1)
		require.NoError(t, cache.Set(ctx, keys[0], "before"))
		c.Network.Delay("10.255.0.1", c.Host(0), 3*time.Second)
		require.NoError(t, cache.Clear(ctx))
		_, ok, err := all[1].Lookup(ctx, keys[0])
		require.NoError(t, err)
		require.False(t, ok)
		for _, key := range keys {
			require.NoError(t, all[1].Set(ctx, key, "after"))
		}
		time.Sleep(4 * time.Second)
		for _, key := range keys {
			clustertest.RequireAll(t, key, "after", all...)
		}
	})
}

// TestClearIsForwardedToOwnersUnknownToOrigin checks that a member forwards a
// clear watermark to the other owners if the sender has a different routing
// table, as it does for writes.
func TestClearIsForwardedToOwnersUnknownToOrigin(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		const keys = 200
		held := func(node int) (count int) {
			for i := range keys {
				if clustertest.InternalsOf(c.Nodes[node]).Describe("things", fmt.Sprint(i)) != "" {
					count++
				}
			}
			return count
		}
		for i := range keys {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), "old"))
		}
		origin := c.Nodes[1].Self()
		before := held(2)
		require.NotZero(t, before)
		clustertest.InternalsOf(c.Nodes[0]).ApplyClearWatermark(t.Context(), origin, "things", 0)
		require.Zero(t, held(0))
		require.Equal(t, before, held(2), "the clear should not be forwarded if the routing tables match")

		clustertest.InternalsOf(c.Nodes[0]).ApplyClearWatermark(t.Context(), origin, "things", 4711)
		require.Zero(t, held(2))
		require.NotZero(t, held(1), "the clear should not be sent back to its origin")
	})
}
