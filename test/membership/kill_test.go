package membership

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// The members notice a kill at slightly different times. A relay that is asked about the
// killed member may thus see a hangup of its old connection instead of a refusal.
func TestKillDoesNotDelayWrites(t *testing.T) {
	for _, members := range []int{3, 40} {
		for _, link := range [][2]int{{0, 1}, {0, 2}, {2, 0}, {1, 2}} {
			t.Run(fmt.Sprint(members, "/", link), func(t *testing.T) {
				if members > 3 {
					long.Test(t)
				}
				synctest.Test(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, members)
					caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
					clustertest.WaitGracePeriod(c)
					// In a large cluster, two given members may share no shard, so a key selects them.
					owners := clustertest.OwnersOf(c, "key")
					primary := owners[0]
					killed := owners[1]
					other := 0
					for slices.Contains(owners, other) {
						other++
					}
					roles := []int{killed, primary, other}
					c.Network.Delay(c.Host(roles[link[0]]), c.Host(roles[link[1]]), 5*time.Millisecond)
					keys := append(clustertest.KeysOf(c, 2, killed), clustertest.KeysOf(c, 2, primary, killed)...)

					c.Kill(killed)
					start := time.Now()
					var wg sync.WaitGroup
					for i, key := range keys {
						wg.Go(func() { assert.NoError(t, caches[roles[1+i%2]].Set(t.Context(), key, "v")) })
					}
					wg.Wait()
					require.Less(t, time.Since(start), 100*time.Millisecond)
				})
			})
		}
	}
}
