package test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// uniformValues returns a map of count keys that start with prefix and all have
// the same value.
func uniformValues(prefix string, count int, value string) map[string]string {
	values := make(map[string]string, count)
	for i := range count {
		values[fmt.Sprint(prefix, i)] = value
	}
	return values
}

// TestGCWatermarkAfterPartitionSparesOtherKeys has a partitioned member accept
// writes that then expire or are garbage collected. After the partition heals,
// the keys of those writes must be gone and all other keys must remain.
func TestGCWatermarkAfterPartitionSparesOtherKeys(t *testing.T) {
	long.Medium(t)
	brief := peercache.WithTTL(100 * time.Millisecond)
	replaced := uniformValues("replaced", 1000, "old")
	for name, forget := range map[string]func(*testing.T, *peercache.Node, *peercache.Cache[string]){
		"expired": func(t *testing.T, _ *peercache.Node, things *peercache.Cache[string]) {
			require.NoError(t, things.SetMany(t.Context(), replaced, brief))
		},
		"deleted long ago": func(t *testing.T, _ *peercache.Node, things *peercache.Cache[string]) {
			for key := range replaced {
				require.NoError(t, things.Delete(t.Context(), key))
			}
			time.Sleep(6 * time.Minute)
		},
		"another cache exceeds the watermark limit": func(
			t *testing.T, n *peercache.Node, things *peercache.Cache[string],
		) {
			require.NoError(t, things.SetMany(t.Context(), replaced, brief))
			counters, err := peercache.New(n, "counters", peercache.Options[string]{})
			require.NoError(t, err)
			require.NoError(t, counters.SetMany(t.Context(), uniformValues("", 40*ring.Shards, "1"), brief))
		},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "expired" {
				long.Test(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4)
				all := newPlainCaches(t, c)
				before := uniformValues("before", 1000, "kept")
				meanwhile := uniformValues("meanwhile", 1000, "kept")
				require.NoError(t, all[0].SetMany(t.Context(), before))
				require.NoError(t, all[0].SetMany(t.Context(), replaced))
				c.Network.Partition(c.Hosts(0, 1, 2), c.Hosts(3))
				c.WaitAgreeAmong(c.Nodes[:3]...)
				c.WaitAgreeAmong(c.Nodes[3])
				require.NoError(t, all[0].SetMany(t.Context(), meanwhile))
				time.Sleep(time.Second)
				forget(t, c.Nodes[3], all[3])
				time.Sleep(time.Second)
				c.Network.HealAll()
				c.WaitAgree()
				time.Sleep(5 * time.Second)

				for _, cache := range all {
					found := func(values map[string]string) int {
						got, err := cache.GetMany(t.Context(), slices.Collect(maps.Keys(values)))
						require.NoError(t, err)
						return len(got)
					}
					require.Equal(
						t,
						[]int{len(before), len(meanwhile), 0},
						[]int{found(before), found(meanwhile), found(replaced)},
					)
				}
			})
		})
	}
}

// TestDeletionSurvivesReadsDuringLateSync deletes keys whose owners are both on the other
// side of a partition, which outlasts the tombstones. Until the owners have synced, they may
// serve the old values, as they did during the partition. These reads must not spread the
// values, and the sync must remove them from the owners and from all near caches.
func TestDeletionSurvivesReadsDuringLateSync(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 20, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[2].Set(t.Context(), key, "old"))
		}
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3))
		c.WaitAgreeAmong(c.Nodes[:2]...)
		c.WaitAgreeAmong(c.Nodes[2:]...)
		require.NoError(t, all[2].Delete(t.Context(), keys...))
		time.Sleep(7 * time.Minute)

		var allowSyncs []func()
		for _, n := range c.Nodes {
			allowSyncs = append(allowSyncs, refuseRequests(n, protocol.OpSync))
		}
		c.Network.HealAll()
		for range 10 {
			time.Sleep(time.Second)
			for _, cache := range all {
				_, err := cache.GetMany(t.Context(), keys)
				require.NoError(t, err)
			}
		}
		owner := clustertest.InternalsOf(c.Nodes[0])
		require.True(t, owner.Shards.Syncing(ring.ShardOf(owner.Namespace(all[0].Name()).Keyspace, keys[0])))

		for _, allow := range allowSyncs {
			allow()
		}
		c.WaitAgree()
		time.Sleep(repairTime)
		for _, key := range keys {
			clustertest.RequireHeld(t, all, key, "")
		}
	})
}
