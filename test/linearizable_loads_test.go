package test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// After a Clear no member shows what was loaded before, also where it was near and its owners had evicted it.
func TestLinearizableClearOfAFullCache(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		var origin atomic.Int64
		load := func(context.Context, string) (int64, error) { return origin.Load(), nil }
		all := newLinear(t, "c", peercache.Options[int64]{Load: load, MaxBytes: 64 << 10}, c.Nodes...)
		readAll := func() {
			for i := range 600 {
				for j := range 2 * len(all) {
					v, err := all[j%len(all)].Get(t.Context(), fmt.Sprint(i))
					require.NoError(t, err)
					require.Equal(t, origin.Load(), v)
				}
			}
		}
		readAll()
		require.Positive(t, all[0].Stats().Evictions)
		origin.Add(1)
		require.NoError(t, all[0].Clear(t.Context()))
		readAll()
	})
}

// On a member that is cut off, callers share a load only if it began after they came.
func TestLinearizableLoadsWhenCutOff(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		var loads atomic.Int64
		all := newLinear(t, "c", peercache.Options[int64]{Load: func(context.Context, string) (int64, error) {
			defer time.Sleep(time.Second)
			return loads.Add(1), nil
		}}, c.Nodes...)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		var gets sync.WaitGroup
		defer gets.Wait()
		for _, want := range []int64{1, 2, 2, 2} {
			gets.Go(func() {
				v, err := all[2].Get(t.Context(), "a")
				assert.NoError(t, err)
				assert.Equal(t, want, v)
			})
			time.Sleep(100 * time.Millisecond)
		}
	})
}

// Such a caller waits no longer than LoadTimeout for both loads.
func TestLinearizableLoadTimeoutWhenCutOff(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		all := newLinear(t, "c", peercache.Options[string]{LoadTimeout: time.Second, Load: func(ctx context.Context, _ string) (string, error) {
			<-ctx.Done()
			return "", ctx.Err()
		}}, c.Nodes...)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		var gets sync.WaitGroup
		defer gets.Wait()
		for range 2 {
			gets.Go(func() {
				began := time.Now()
				_, err := all[2].Get(t.Context(), "a")
				assert.ErrorIs(t, err, peercache.ErrLoad)
				assert.Less(t, time.Since(began), 1500*time.Millisecond)
			})
			time.Sleep(100 * time.Millisecond)
		}
	})
}
