//go:build unix

package process

import (
	"context"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
	"github.com/peercache/peercache/internal/testing/rows"
)

// The packed rows fill 70% of each store, so they fit into a new member only if it packs them
// too. Unlike in virtual time, the rows keep arriving while that member learns its table.
func TestDeployKeepsPackedRows(t *testing.T) {
	long.Process(t)
	const maxBytes, ids = 32 << 20, 105_000
	t.Setenv(maxBytesEnv, strconv.Itoa(maxBytes))
	members := []*process{startProcess(t, loopback.Addr(t))}
	members = append(members, startProcess(t, loopback.Addr(t), members[0].latest().Addr))
	waitProcesses(t, members...)
	client := clustertest.StartNode(t, peercache.Config{Client: true, Join: []string{members[0].latest().Addr}})
	require.NoError(t, client.WaitMembers(t.Context(), 2))
	cache := clustertest.NewCache(t, client, peercache.Options[string]{})
	readAll := func() (loads int64) {
		before := cache.Stats().Loads
		for batch := range slices.Chunk(clustertest.UpTo(ids), 500) {
			want := make(map[string]string)
			var keys []string
			for _, id := range batch {
				keys = append(keys, strconv.Itoa(id))
				want[strconv.Itoa(id)] = rows.Account(id)
			}
			load := func(context.Context, []string) (map[string]string, error) { return want, nil }
			got, err := cache.GetManyOrLoad(t.Context(), keys, load)
			require.NoError(t, err)
			require.Equal(t, want, got)
		}
		return cache.Stats().Loads - before
	}
	readAll()

	for range 2 {
		old := members[0]
		members = append(members, startProcess(t, loopback.Addr(t), old.latest().Addr))
		waitProcesses(t, members...)
		require.NoError(t, old.stdin.Close())
		<-old.ended
		members = members[1:]
		waitProcesses(t, members...)
	}
	require.Less(t, readAll(), int64(ids/100))
}
