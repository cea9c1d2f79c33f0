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
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestLinearizableClearOfAFullCache checks that no member returns a value
// loaded before a Clear, even if the value was in a near cache and its owners
// had already evicted it.
func TestLinearizableClearOfAFullCache(t *testing.T) {
	long.Medium(t)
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

// TestLinearizableLoadsOnQuorumLoss checks that callers on a member without
// quorum share a load only if the load started after their call did.
func TestLinearizableLoadsOnQuorumLoss(t *testing.T) {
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

// TestLinearizableLoadTimeoutOnQuorumLoss checks that a caller on a member
// without quorum waits at most LoadTimeout in total for the load in flight and
// its own load.
func TestLinearizableLoadTimeoutOnQuorumLoss(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		all := newLinear(
			t,
			"c",
			peercache.Options[string]{
				LoadTimeout: time.Second,
				Load: func(ctx context.Context, _ string) (string, error) {
					<-ctx.Done()
					return "", ctx.Err()
				},
			},
			c.Nodes...)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		time.Sleep(5 * time.Second)
		var gets sync.WaitGroup
		defer gets.Wait()
		for range 2 {
			gets.Go(func() {
				start := time.Now()
				_, err := all[2].Get(t.Context(), "a")
				assert.ErrorIs(t, err, peercache.ErrLoad)
				assert.Less(t, time.Since(start), 1500*time.Millisecond)
			})
			time.Sleep(100 * time.Millisecond)
		}
	})
}
