//go:build !race

package cache

import (
	"context"
	"math"
	"runtime"
	"strconv"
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

// TestRemoteGetAllocations checks that a remote Get allocates only the reply
// buffer and a copy of the key, plus a copy of the value if the value is small.
// The node that serves the request must not allocate.
func TestRemoteGetAllocations(t *testing.T) {
	ctx := t.Context()
	drainSyncPools()
	member := startOnLoopback(t, peercache.Config{})
	client := startOnLoopback(t, peercache.Config{Client: true, Join: []string{member.Addr()}})
	cache, err := peercache.New(client, "bytes", peercache.Options[[]byte]{})
	require.NoError(t, err)

	for size, limit := range map[int]float64{128: 3, 4 << 10: 2, 24 << 10: 2} {
		require.NoError(t, cache.Set(ctx, "some key", make([]byte, size)))
		// Background goroutines allocate during some runs, so take the minimum.
		fewest := math.Inf(1)
		for range 200 {
			fewest = min(fewest, testing.AllocsPerRun(1, func() { _, err = cache.Get(ctx, "some key") }))
			require.NoError(t, err)
		}
		require.LessOrEqual(t, fewest, limit, "%d bytes", size)
	}
}

// TestRemoteSetAllocations bounds the allocations of a Set that goes from a
// client to the primary and on to the replica. The count covers all three
// nodes.
func TestRemoteSetAllocations(t *testing.T) {
	long.Medium(t)
	ctx := t.Context()
	drainSyncPools()
	first := startOnLoopback(t, peercache.Config{})
	startOnLoopback(t, peercache.Config{Join: []string{first.Addr()}})
	client := startOnLoopback(t, peercache.Config{Client: true, Join: []string{first.Addr()}})
	require.NoError(t, client.WaitMembers(ctx, 2))
	cache, err := peercache.New(client, "bytes", peercache.Options[[]byte]{})
	require.NoError(t, err)

	value := make([]byte, 128)
	// Retry, because writes allocate more just after a join, and background
	// goroutines allocate during some runs.
	require.Eventually(t, func() bool {
		return testing.AllocsPerRun(1, func() { err = cache.Set(ctx, "some key", value) }) <= 51 && err == nil
	}, time.Minute, time.Millisecond)
}

// One member runs the query, and the other four wait for it on the fast path.
func TestReloadAllocations(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		caches := clustertest.NewCaches(t, peercachetest.NewCluster(t, 5), peercache.Options[string]{TTL: time.Hour})
		time.Sleep(30 * time.Second)
		query := func(context.Context) (string, error) {
			time.Sleep(2 * time.Millisecond)
			return "row", nil
		}
		round := 0
		reload := func() {
			round++
			key := strconv.Itoa(round % 7)
			assert.NoError(t, caches[round%len(caches)].Delete(context.Background(), key))
			var wg sync.WaitGroup
			for _, cache := range caches {
				wg.Go(func() { assert.NoError(t, clustertest.Err(cache.GetOrLoad(context.Background(), key, query))) })
			}
			wg.Wait()
		}
		testing.AllocsPerRun(100, reload)
		require.LessOrEqual(t, testing.AllocsPerRun(500, reload), 295.0, "about 250, and 390 on the slow path")
	})
}

// drainSyncPools drops the large buffers that earlier tests left in sync.Pools.
// A connection returns a large buffer to the pool after every write, which
// would distort the allocation count.
func drainSyncPools() {
	runtime.GC()
	runtime.GC()
}

// startOnLoopback starts a node on the loopback interface and waits until it is
// ready.
func startOnLoopback(t *testing.T, config peercache.Config) *peercache.Node {
	if !config.Client {
		config.Listen = "127.0.0.1:0"
	}
	node, err := peercache.Start(t.Context(), config)
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	require.NoError(t, node.WaitReady(t.Context()))
	return node
}
