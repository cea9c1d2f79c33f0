package node

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/offheap"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/parts"
	"github.com/peercache/peercache/peercachetest"
)

// TestCloseFreesStoredEntries reads large values from every member while they
// are overwritten and a member hands off its shards. The owners send these
// values straight from their stores. No reader may see reused memory, and closed
// nodes must have no memory left, even though some reads were canceled.
func TestCloseFreesStoredEntries(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		keys := make([]string, 6)
		for i := range keys {
			keys[i] = fmt.Sprint(i)
		}
		size := func(fill byte) int { return 5000 << (fill % 8) }
		checkValue := func(v []byte) {
			assert.True(t, len(v) == size(v[0]) && bytes.Count(v, v[:1]) == len(v), "value is corrupt")
		}
		var wg sync.WaitGroup
		for i, n := range c.Nodes {
			cache, err := peercache.New(n, "blobs", peercache.Options[[]byte]{})
			require.NoError(t, err)
			wg.Go(func() {
				for round := range 40 {
					fill := byte(3*round + i)
					assert.NoError(t, cache.Set(ctx, keys[round%len(keys)], bytes.Repeat([]byte{fill}, size(fill))))
				}
			})
			wg.Go(func() {
				for round := range 40 {
					readCtx, cancel := context.WithCancel(ctx)
					if round%3 == 0 {
						go cancel()
					}
					if v, err := cache.Get(readCtx, keys[round%len(keys)]); err == nil {
						checkValue(v)
					}
					cancel()
					values, _ := cache.GetMany(ctx, keys)
					for _, v := range values {
						checkValue(v)
					}
				}
			})
		}
		wg.Wait()
		require.NoError(t, c.Nodes[0].Shutdown(ctx))
		require.Equal(t, offheap.Enabled, parts.Of(c.Nodes[1]).Store.Entries.OffHeapBytes() > 0)
		for _, n := range c.Nodes {
			require.NoError(t, n.Close())
			time.Sleep(time.Second)
			require.Zero(t, parts.Of(n).Store.Entries.OffHeapBytes())
			require.Zero(t, parts.Of(n).Store.Bytes())
		}
	})
}
