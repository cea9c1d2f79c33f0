package node

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// nearNodeBytes is the MaxBytes of the nodes in this file.
const nearNodeBytes = 8 << 20

// expandingCodec decodes every value to 4 KiB, so that tests can fill a near
// cache while the store stays nearly empty.
type expandingCodec struct{}

func (expandingCodec) Append(dst, _ []byte) ([]byte, error) { return append(dst, 0), nil }
func (expandingCodec) Decode([]byte) ([]byte, error)        { return make([]byte, 4<<10), nil }

func newExpandingCache(t *testing.T, node *peercache.Node, name string, maxBytes int64) *peercache.Cache[[]byte] {
	c, err := peercache.New(node, name, peercache.Options[[]byte]{
		Codec:    expandingCodec{},
		MaxBytes: maxBytes,
		Load:     func(context.Context, string) ([]byte, error) { return nil, nil },
	})
	require.NoError(t, err)
	return c
}

// readFor reads more keys than fit in the node from each cache, once a second.
func readFor(t *testing.T, seconds int, caches ...*peercache.Cache[[]byte]) {
	for range seconds {
		for i := range 2500 {
			for _, c := range caches {
				_, err := c.Get(t.Context(), strconv.Itoa(i))
				require.NoError(t, err)
			}
		}
		s := caches[0].Node().Stats()
		require.LessOrEqual(t, s.Bytes, s.MaxBytes)
		time.Sleep(time.Second)
	}
}

// nearFraction returns the fraction of the node's memory that c's near cache
// uses.
func nearFraction(c *peercache.Cache[[]byte]) float64 {
	return float64(c.Stats().NearBytes) / nearNodeBytes
}

// The near cache borrows the store's memory, returns it as soon as the store
// grows, and borrows it again when it is freed.
func TestNearCacheBorrowsFromStore(t *testing.T) {
	long.Medium(t)
	for _, valueBytes := range []int{500, nearNodeBytes / 8} {
		synctest.Test(t, func(t *testing.T) {
			node := clustertest.StartNode(t, peercache.Config{MaxBytes: nearNodeBytes})
			hot := newExpandingCache(t, node, "hot", 0)
			readFor(t, 2, hot)
			require.Greater(t, nearFraction(hot), 0.5)
			require.Greater(t, hot.Stats().NearBytes/hot.Stats().NearEntries, int64(4<<10), "decoded size")

			bulk, err := peercache.New(node, "bulk", peercache.Options[[]byte]{TTL: time.Second})
			require.NoError(t, err)
			value := make([]byte, valueBytes)
			count := nearNodeBytes * 5 / 8 / valueBytes
			for i := range count { // no time passes, so only growth can shrink the near cache
				require.NoError(t, bulk.Set(t.Context(), strconv.Itoa(i), value))
				if i%(count/100+1) == 0 {
					require.LessOrEqual(t, node.Stats().Bytes, int64(nearNodeBytes))
				}
			}
			require.Zero(t, bulk.Stats().Evictions)
			require.InDelta(t, 0.22, nearFraction(hot), 0.1)

			require.NoError(t, bulk.Clear(t.Context()))
			readFor(t, 8, hot)
			require.Greater(t, nearFraction(hot), 0.4)
		})
	}
}

func TestNearCacheYieldsToLinearizableEntries(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		cfg := peercache.Config{MaxBytes: nearNodeBytes, Consensus: consensus.New(consensus.Options{})}
		node := clustertest.StartNode(t, cfg)
		hot := newExpandingCache(t, node, "hot", 0)
		readFor(t, 2, hot)
		locks, err := peercache.New(node, "locks", peercache.Options[[]byte]{
			Consistency: peercache.Linearizable, MaxBytes: nearNodeBytes,
		})
		require.NoError(t, err)
		for i := range 38 {
			require.NoError(t, locks.Set(t.Context(), strconv.Itoa(i), make([]byte, nearNodeBytes/128)))
		}
		time.Sleep(200 * time.Millisecond)
		require.InDelta(t, 0.41, nearFraction(hot), 0.06)
	})
}

func TestNearMemoryFollowsReads(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		node := clustertest.StartNode(t, peercache.Config{MaxBytes: nearNodeBytes})
		var caches []*peercache.Cache[[]byte]
		for i := range 21 {
			caches = append(caches, newExpandingCache(t, node, fmt.Sprint("cache", i), 0))
		}
		a := caches[0]
		b := caches[1]
		readFor(t, 3, a)
		require.Greater(t, nearFraction(a), 0.5, "one busy cache")

		for _, want := range []peercache.Source{peercache.SourceLoad, peercache.SourceStore, peercache.SourceNear} {
			_, from, err := b.GetWithSource(t.Context(), "first")
			require.NoError(t, err)
			require.Equal(t, want, from, "first reads of an idle cache")
		}

		readFor(t, 6, a, b)
		require.InDelta(t, 0.28, nearFraction(a), 0.08, "two busy caches")
		require.InDelta(t, 0.28, nearFraction(b), 0.08, "two busy caches")

		readFor(t, 10, b)
		require.Less(t, nearFraction(a), 0.15, "a cache that has become idle")
		require.Greater(t, nearFraction(b), 0.45)
	})
}

func TestCacheMaxBytesLimitsNearCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := clustertest.StartNode(t, peercache.Config{MaxBytes: nearNodeBytes})
		c := newExpandingCache(t, node, "c", nearNodeBytes/4)
		readFor(t, 2, c)
		require.InDelta(t, 0.225, nearFraction(c), 0.025)
	})
}

// SetMaxBytes also shrinks the directory of leaseholders, and the holders of the
// dropped rows are still invalidated.
func TestSetMaxBytesShrinksLeaseDirectory(t *testing.T) {
	long.Medium(t)
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 8000, 0, 1)
		values := map[string]string{}
		for _, key := range keys {
			values[key] = "old"
		}
		require.NoError(t, caches[0].SetMany(t.Context(), values))
		for range 2 {
			_, err := caches[2].GetMany(t.Context(), keys)
			require.NoError(t, err)
		}
		require.Greater(t, caches[2].Stats().NearEntries, int64(len(keys)/2))
		time.Sleep(6 * time.Second)

		const limit = 256 << 10
		require.NoError(t, c.Nodes[0].SetMaxBytes(limit))
		require.LessOrEqual(t, c.Nodes[0].Stats().Bytes, int64(limit))
		require.NoError(t, caches[1].Delete(t.Context(), keys...))
		found, err := caches[2].GetMany(t.Context(), keys)
		require.NoError(t, err)
		require.Empty(t, found)
	})
}
