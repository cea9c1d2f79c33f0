package repair

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/collide"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestCollidingKeysAreTransferred transfers a shard whose keys all have the
// same hash. The keys span many transfer pages, and two of the values are each
// larger than a page.
func TestCollidingKeysAreTransferred(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const small, others = 12_000, 3000
		c := peercachetest.NewCluster(t, 1)
		all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		keys := collide.Keys(1, small+2)
		values := make(map[string][]byte)
		rng := rand.NewChaCha8([32]byte{1})
		for i, k := range keys {
			size := 2 << 10
			if i >= small {
				size = 9 << 20
			}
			values[k] = make([]byte, size)
			rng.Read(values[k])
		}
		for i := range others {
			values[fmt.Sprint("other ", i)] = []byte("value")
		}
		for k, v := range values {
			require.NoError(t, all[0].Set(t.Context(), k, v))
		}
		requireHeld := func(n *peercache.Node, cache *peercache.Cache[[]byte]) {
			t.Helper()
			clustertest.RequireReady(t, n)
			require.Equal(t, n.Stats().ShardsOwned, n.Stats().ShardsSynced)
			require.Zero(t, n.Stats().SyncOmitted)
			require.EqualValues(t, len(values), cache.Stats().Entries)
		}
		// Each new node syncs from the previous node, which then leaves.
		for i := 1; i < 3; i++ {
			c.Start(i)
			all = append(all, clustertest.NewCache(t, c.Nodes[i], peercache.Options[[]byte]{}))
			c.WaitAgree()
			requireHeld(c.Nodes[i], all[i])
			received := c.Nodes[i].Stats().SyncBytes
			require.Less(
				t,
				received,
				int64(small*(2<<10+100)+18<<20+others*200)*5/4,
				"most entries should be transferred only once",
			)
			c.Shutdown(i - 1)
			for k, v := range values {
				got, found, err := all[i].Lookup(t.Context(), k)
				require.NoError(t, err)
				require.True(t, found)
				require.True(t, bytes.Equal(v, got))
			}
		}
	})
}

// A logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu sync.Mutex
	b  strings.Builder // guarded by mu
}

// Write implements io.Writer.
func (w *logBuffer) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.b.Write(b)
}

// count returns the number of times that part occurs in the log.
func (w *logBuffer) count(part string) int {
	synctest.Wait() // for the queued records
	w.mu.Lock()
	defer w.mu.Unlock()
	return strings.Count(w.b.String(), part)
}

// TestMemberWithSmallerValueLimitSyncs checks that a joining member with a
// smaller MaxValueBytes receives all entries within its limit and does not keep
// requesting the larger ones.
func TestMemberWithSmallerValueLimitSyncs(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var log logBuffer
		c := peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			cfg.MaxBytes = 1 << 30
			cfg.MaxValueBytes = 128 << 20
			if i == 1 {
				cfg.MaxValueBytes = 1 << 20
				cfg.Logger = slog.New(
					slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}),
				)
			}
		})
		all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		large := "large"
		require.NoError(t, all[0].Set(t.Context(), large, make([]byte, 70<<20)), "setting a large, compressible value")
		for i := range 3000 {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), []byte("value")))
		}
		c.Start(1)
		all = append(all, clustertest.NewCache(t, c.Nodes[1], peercache.Options[[]byte]{}))
		c.WaitAgree()
		clustertest.RequireReady(t, c.Nodes[1])
		require.GreaterOrEqual(t, all[1].Stats().Entries, int64(2990), "entries in other shards should be transferred")
		require.Zero(t, c.Nodes[1].Stats().SyncOmitted, "values above the member's limit should not be sent")
		require.Zero(t, log.count("shard transfer failed"))
		before := c.Nodes[1].Stats().SyncBytes
		time.Sleep(30 * time.Second)
		require.Less(t, c.Nodes[1].Stats().SyncBytes-before, int64(1<<20))
		c.Shutdown(0)
	})
}

// TestOversizedEntryDoesNotBlockTransfer checks that an entry that is too large
// to send is skipped and that the rest of its shard is transferred.
func TestOversizedEntryDoesNotBlockTransfer(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var log logBuffer
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
			cfg.Logger = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
		})
		clustertest.InternalsOf(c.Nodes[0]).SetMaxBody(1 << 20)
		all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
		keys := collide.Keys(1, 200)
		value := make([]byte, 2<<20)
		rand.NewChaCha8([32]byte{1}).Read(value)
		require.NoError(t, all[0].Set(t.Context(), keys[7], value))
		for _, k := range keys {
			if k != keys[7] {
				require.NoError(t, all[0].Set(t.Context(), k, []byte(k)))
			}
		}
		for i := 1; i < 3; i++ {
			c.Start(i)
			all = append(all, clustertest.NewCache(t, c.Nodes[i], peercache.Options[[]byte]{}))
			c.WaitAgree()
			clustertest.RequireReady(t, c.Nodes[i])
			require.EqualValues(t, 1, c.Nodes[0].Stats().SyncOmitted)
			require.Equal(t, 1, log.count("too large for shard transfer"))
			require.Zero(t, log.count(keys[7][:8]), "the log should not contain the key")
		}
		owners := 0
		for i, cache := range all {
			if held := cache.Stats().Entries; held > 0 && i > 0 {
				require.EqualValues(t, len(keys)-1, held)
				owners++
			}
		}
		require.NotZero(t, owners)
		c.Shutdown(0)
		for _, k := range keys {
			v, found, err := all[1].Lookup(t.Context(), k)
			require.NoError(t, err)
			require.Equal(t, k != keys[7], found)
			if found {
				require.Equal(t, k, string(v))
			}
		}
	})
}

// TestCollidingKeysAreNearCached checks that the near cache works for many keys
// that have the same hash.
func TestCollidingKeysAreNearCached(t *testing.T) {
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{})
	require.NoError(t, err)
	defer n.Close()
	c, err := peercache.New(n, "c", peercache.Options[string]{})
	require.NoError(t, err)
	keys := collide.Keys(1, 5000)
	for _, k := range keys {
		require.NoError(t, c.Set(ctx, k, k))
	}
	for range 2 {
		for _, k := range keys {
			v, err := c.Get(ctx, k)
			require.NoError(t, err)
			require.Equal(t, k, v)
		}
	}
	require.GreaterOrEqual(t, c.Stats().NearHits, int64(len(keys)*9/10), "the second pass should hit the near cache")
	values, err := c.GetMany(ctx, keys)
	require.NoError(t, err)
	require.Len(t, values, len(keys))
	for i, k := range keys {
		if i%2 == 0 {
			require.NoError(t, c.Delete(ctx, k))
		} else {
			require.NoError(t, c.Set(ctx, k, "new"))
		}
	}
	for i, k := range keys {
		v, found, err := c.Lookup(ctx, k)
		require.NoError(t, err)
		require.Equal(t, i%2 == 1, found)
		if found {
			require.Equal(t, "new", v)
		}
	}
}
