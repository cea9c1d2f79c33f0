package linearizable

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// Linearizable calls succeed when a response takes longer than the timeout for
// a silent member.
func TestLinearizableOverSlowLinks(t *testing.T) {
	long.Scale(t)
	for name, tc := range map[string]struct {
		size    int
		relayed bool
	}{
		"direct":              {size: 100},
		"relayed":             {size: 100, relayed: true},
		"large value":         {size: 64 << 10},
		"relayed large value": {size: 64 << 10, relayed: true},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) {
					cfg.Consensus = consensus.New(consensus.Options{MinMembers: 3, Lease: 4 * time.Second})
				})
				opts := peercache.Options[string]{Consistency: peercache.Linearizable}
				caches := clustertest.NewCaches(t, c, opts)
				time.Sleep(10 * time.Second)
				c.Network.DelayAll(100 * time.Millisecond)
				if tc.relayed {
					c.Network.Cut(c.Host(0), c.Host(2))
				}
				time.Sleep(10 * time.Second)

				const keys = 8
				requireValues := func(cache *peercache.Cache[string]) {
					t.Helper()
					for i := range uint64(keys) {
						got, err := cache.Get(t.Context(), fmt.Sprint(i))
						require.NoError(t, err)
						require.True(t, got == clustertest.LargeValue(tc.size, i), "key %d has value %.20q", i, got)
					}
				}
				for i := range uint64(keys) {
					require.NoError(t, caches[0].Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(tc.size, i)))
				}
				for _, cache := range caches {
					requireValues(cache)
				}

				// Snapshots use the same timeout.
				c.Network.HealAll()
				joined := clustertest.NewCache(t, c.Start(4), opts)
				time.Sleep(30 * time.Second)
				c.Kill(1)
				time.Sleep(30 * time.Second)
				requireValues(joined)
			})
		})
	}
}
