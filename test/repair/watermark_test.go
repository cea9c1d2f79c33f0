package repair

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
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
				all := clustertest.NewStores(t, c, "plain")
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
