package load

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

// If a key's primary changes during a load, the new primary does not load the
// key again, either for reads during the load or for reads just after it.
func TestPrimaryChangesDuringLoad(t *testing.T) {
	long.Test(t)
	joins := func(c *peercachetest.Cluster) { c.Start(3) }
	leaves := func(c *peercachetest.Cluster) { c.Shutdown(2) }
	for _, tc := range []struct {
		name   string
		change func(*peercachetest.Cluster)
		takes  time.Duration
		pause  time.Duration // time between the first reads and the later reads
	}{
		{"a node joins", joins, 50 * time.Millisecond, 0},
		{"a node joins", joins, 400 * time.Millisecond, 0},
		{"a node joins", joins, 1500 * time.Millisecond, 0},
		{"a node leaves", leaves, 50 * time.Millisecond, 0},
		{"a node leaves", leaves, 400 * time.Millisecond, 0},
		{"a node has left", leaves, 400 * time.Millisecond, 70 * time.Millisecond},
	} {
		t.Run(fmt.Sprint(tc.name, ", loads take ", tc.takes), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const count = 100
				c := peercachetest.NewCluster(t, 3)
				src := &clustertest.Source{Delay: tc.takes}
				opts := peercache.Options[string]{Load: src.Load}
				all := clustertest.NewCaches(t, c, opts)
				var callers sync.WaitGroup
				get := func() {
					for i := range count {
						for node := range 2 {
							callers.Go(func() {
								_, err := all[node].Get(t.Context(), fmt.Sprint(i))
								require.NoError(t, err)
							})
						}
					}
				}
				get()
				callers.Go(func() {
					time.Sleep(20 * time.Millisecond)
					tc.change(c)
				})
				time.Sleep(tc.pause)
				for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(17 * time.Millisecond) {
					get()
				}
				callers.Wait()
				require.EqualValues(t, count, src.Calls.Load())
			})
		})
	}
}

// A load that finishes long after the key has moved to a new primary is still
// visible to the next read.
func TestValueLoadedByPreviousOwnerIsFound(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const count = 300
		c := peercachetest.NewCluster(t, 3)
		c.Network.DelayAll(100 * time.Microsecond)
		src := &clustertest.Source{Delay: 3 * time.Second}
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
		var callers sync.WaitGroup
		for i := range count {
			callers.Go(func() {
				for range 2 {
					_, err := all[i%3].Get(t.Context(), fmt.Sprint(i))
					require.NoError(t, err)
				}
			})
		}
		time.Sleep(20 * time.Millisecond)
		c.Start(3)
		callers.Wait()
		require.EqualValues(t, count, src.Calls.Load())
	})
}
