package node

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

var operations = flag.Int64("audit.operations", 0, "number of operations for TestLongRun, which is skipped if 0")

// TestLongRun runs many operations on a healthy three-node cluster with the
// default audit settings, and checks that no mismatch is reported.
func TestLongRun(t *testing.T) {
	if *operations == 0 {
		t.Skip("no -audit.operations")
	}
	var found mismatchLog
	var nodes []*peercache.Node
	var caches []*peercache.Cache[string]
	for range 3 {
		c := peercache.Config{
			Listen:   "127.0.0.1:0",
			MaxBytes: 64 << 20,
			Events:   &peercache.Events{ReplicaMismatch: found.add},
		}
		for _, n := range nodes {
			c.Join = append(c.Join, n.Addr())
		}
		n, err := peercache.Start(t.Context(), c)
		require.NoError(t, err)
		defer n.Close()
		cache, err := peercache.New(n, "users", peercache.Options[string]{})
		require.NoError(t, err)
		nodes = append(nodes, n)
		caches = append(caches, cache)
	}
	for _, n := range nodes {
		require.NoError(t, n.WaitMembers(t.Context(), len(nodes)))
	}
	var done, failed atomic.Int64
	var callers sync.WaitGroup
	start := time.Now()
	for i := range uint64(12) {
		callers.Go(func() {
			r := rand.New(rand.NewPCG(i, 1))
			for done.Load() < *operations {
				numKeys, err := randomBatch(t.Context(), caches[i%3], r)
				// Calls may fail when the machine is overloaded.
				done.Add(numKeys)
				if err != nil {
					failed.Add(1)
				}
			}
		})
	}
	callers.Wait()
	t.Logf("%d operations in %v; %d calls failed", done.Load(), time.Since(start), failed.Load())
	time.Sleep(70 * time.Second) // Wait for the last audit round of the last samples.
	for _, n := range nodes {
		t.Log(n.Stats().Audits)
	}
	require.Empty(t, found.list())
}

// randomBatch reads, writes or deletes a batch of random keys and returns the
// number of keys.
func randomBatch(ctx context.Context, cache *peercache.Cache[string], r *rand.Rand) (numKeys int64, err error) {
	const space = 1_000_000
	values := make(map[string]string)
	for range 200 {
		values[fmt.Sprint(r.IntN(space))] = strings.Repeat("v", r.IntN(100))
	}
	names := slices.Collect(maps.Keys(values))
	switch r.IntN(10) {
	case 0:
		return 1, randomOp(ctx, cache, r, space)
	case 1:
		err = cache.Delete(ctx, names...)
	case 2, 3:
		_, err = cache.GetMany(ctx, names)
	default:
		err = cache.SetMany(ctx, values)
	}
	return int64(len(names)), err
}
