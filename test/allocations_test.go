//go:build !race

package test

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// A remote Get allocates the reply, and a small value once more. Its server allocates nothing.
func TestAllocationsOfARemoteGet(t *testing.T) {
	ctx := t.Context()
	member, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0"})
	require.NoError(t, err)
	defer member.Close()
	client, err := peercache.Start(ctx, peercache.Config{Client: true, Join: []string{member.Addr()}})
	require.NoError(t, err)
	defer client.Close()
	require.NoError(t, client.WaitReady(ctx))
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
