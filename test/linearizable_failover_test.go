package test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestLinearizableReadsFailOverQuickly checks that another owner serves
// linearizable reads when an owner is killed or paused, well before the Raft
// group removes the failed member.
func TestLinearizableReadsFailOverQuickly(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(c *peercachetest.Cluster){
		"killed":  func(c *peercachetest.Cluster) { c.Kill(0) },
		"stopped": func(c *peercachetest.Cluster) { c.Pause(0) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, clustertest.WithConsensus)
				caches := newLinear(t, "c", peercache.Options[string]{}, c.Nodes...)
				values := make(map[string]string)
				for i := range 1000 {
					values[fmt.Sprint(i)] = "v"
				}
				require.NoError(t, caches[3].SetMany(t.Context(), values))
				time.Sleep(time.Second)

				var reads sync.WaitGroup
				var mu sync.Mutex
				var slowest time.Duration
				for i := range 2000 {
					if i == 100 {
						fault(c)
					}
					reads.Go(func() {
						start := time.Now()
						v, err := caches[3].Get(t.Context(), fmt.Sprint(i%1000))
						if v != "v" || err != nil {
							t.Errorf("%d: %q, %v", i, v, err)
						}
						mu.Lock()
						defer mu.Unlock()
						slowest = max(slowest, time.Since(start))
					})
					time.Sleep(time.Millisecond)
				}
				reads.Wait()
				require.LessOrEqual(t, slowest, 100*time.Millisecond)
			})
		})
	}
}
