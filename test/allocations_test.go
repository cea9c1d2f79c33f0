//go:build !race

package test

import (
	"math"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// A remote Get allocates the reply, and a small value once more. Its server allocates nothing.
func TestAllocationsOfARemoteGet(t *testing.T) {
	ctx := t.Context()
	emptyPools()
	member := startOnLoopback(t, peercache.Config{})
	client := startOnLoopback(t, peercache.Config{Client: true, Join: []string{member.Addr()}})
	cache, err := peercache.New(client, "bytes", peercache.Options[[]byte]{})
	require.NoError(t, err)

	for size, most := range map[int]float64{128: 2, 4 << 10: 1, 24 << 10: 1} {
		require.NoError(t, cache.Set(ctx, "some key", make([]byte, size)))
		least := math.Inf(1) // what goes on beside the reads adds to some runs
		for range 200 {
			least = min(least, testing.AllocsPerRun(1, func() { _, err = cache.Get(ctx, "some key") }))
			require.NoError(t, err)
		}
		require.LessOrEqual(t, least, most, "%d bytes", size)
	}
}

// A Set of a client goes to the primary, and on to the replica. All three processes count.
func TestAllocationsOfARemoteSet(t *testing.T) {
	ctx := t.Context()
	emptyPools()
	first := startOnLoopback(t, peercache.Config{})
	startOnLoopback(t, peercache.Config{Join: []string{first.Addr()}})
	client := startOnLoopback(t, peercache.Config{Client: true, Join: []string{first.Addr()}})
	require.NoError(t, client.WaitMembers(ctx, 2))
	cache, err := peercache.New(client, "bytes", peercache.Options[[]byte]{})
	require.NoError(t, err)

	value := make([]byte, 128)
	require.Eventually(t, func() bool { // just after a join it takes more, and what goes on beside it adds to some runs
		return testing.AllocsPerRun(1, func() { err = cache.Set(ctx, "some key", value) }) <= 50 && err == nil
	}, time.Minute, time.Millisecond)
}

// emptyPools drops the large buffers that earlier tests left: a connection that gets one gives it back after each write.
func emptyPools() {
	runtime.GC()
	runtime.GC()
}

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
