package load

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestCallersShareTimeoutOfHungLoad checks that all callers that share a hung
// load fail within LoadTimeout, and that they share their further queries.
func TestCallersShareTimeoutOfHungLoad(t *testing.T) {
	long.Medium(t)
	for _, delegated := range []bool{false, true} {
		for _, many := range []bool{false, true} {
			t.Run(fmt.Sprintf("delegated %v, many %v", delegated, many), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					hangs := make(chan struct{})
					t.Cleanup(func() { close(hangs) })
					var loads atomic.Int64
					opts := peercache.Options[string]{
						LoadTimeout: 2 * time.Second,
						Load: func(context.Context, string) (string, error) {
							loads.Add(1)
							<-hangs
							return "too late", nil
						},
					}
					key := clustertest.KeyOf(c, 0, 1)
					all := []*peercache.Cache[string]{clustertest.NewCache(t, c.Nodes[2], opts)}
					if !delegated {
						all = append(
							all,
							clustertest.NewCache(t, c.Nodes[0], opts),
							clustertest.NewCache(t, c.Nodes[1], opts),
						)
					}
					var wg sync.WaitGroup
					for i := range 60 {
						wg.Go(func() {
							// Stagger the callers so that they join the first caller's load.
							time.Sleep(time.Duration(i) * 20 * time.Millisecond)
							start := time.Now()
							var err error
							if many {
								_, err = all[i%len(all)].GetMany(t.Context(), []string{key})
							} else {
								_, err = all[i%len(all)].Get(t.Context(), key)
							}
							if since := time.Since(start); since > 2110*time.Millisecond {
								t.Errorf("caller %d waited for %v", i, since)
							}
							for _, want := range []error{peercache.ErrLoad, context.DeadlineExceeded} {
								if !errors.Is(err, want) {
									t.Errorf("caller %d: %v", i, err)
								}
							}
						})
					}
					wg.Wait()
					require.LessOrEqual(t, loads.Load(), int64(2+2*len(all)),
						"two loads, and two direct queries per process")
				})
			})
		}
	}
}
