package load

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

// leaverKeys is the number of keys that a leaverCluster reads. Node 2 is the primary
// of about a third of them.
const leaverKeys = 30

// A leaverCluster has three nodes. Nodes 0 and 1 read keys while node 2 shuts down.
type leaverCluster struct {
	*peercachetest.Cluster
	source  *clustertest.Source
	caches  []*peercache.Cache[string]
	kind    string
	callers sync.WaitGroup
}

// forEachLoadKind runs test for each way of loading a key.
func forEachLoadKind(t *testing.T, loadTime time.Duration, test func(*testing.T, *leaverCluster)) {
	for _, kind := range []string{"GetOrLoad", "GetManyOrLoad", "Load", "delegated Load"} {
		t.Run(fmt.Sprint(kind, " takes ", loadTime), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := &leaverCluster{
					Cluster: peercachetest.NewCluster(t, 3),
					source:  &clustertest.Source{Delay: loadTime},
					kind:    kind,
				}
				c.Network.DelayAll(time.Millisecond)
				for i := range 3 {
					var opts peercache.Options[string]
					if kind == "Load" || (kind == "delegated Load" && i != 2) {
						opts.Load = c.source.Load
					}
					cache, err := peercache.New(c.Nodes[i], "test", opts)
					require.NoError(t, err)
					c.caches = append(c.caches, cache)
				}
				defer c.callers.Wait()
				test(t, c)
			})
		})
	}
}

func (c *leaverCluster) read(ctx context.Context, node int, key string) (string, error) {
	load := func(ctx context.Context) (string, error) { return c.source.Load(ctx, key) }
	switch c.kind {
	case "GetOrLoad":
		return c.caches[node].GetOrLoad(ctx, key, load)
	case "GetManyOrLoad":
		loadMany := func(ctx context.Context, _ []string) (map[string]string, error) {
			value, err := load(ctx)
			return map[string]string{key: value}, err
		}
		values, err := c.caches[node].GetManyOrLoad(ctx, []string{key}, loadMany)
		return values[key], err
	default:
		return c.caches[node].Get(ctx, key)
	}
}

// readAll reads every key on nodes 0 and 1 in the background, and passes the results
// to check.
func (c *leaverCluster) readAll(ctx context.Context, check func(value string, err error)) {
	for i := range leaverKeys {
		for node := range 2 {
			c.callers.Go(func() { check(c.read(ctx, node, fmt.Sprint(i))) })
		}
	}
}

// A primary that shuts down finishes its loads, so that no caller times out and no key
// is loaded twice.
func TestShutdownFinishesLoads(t *testing.T) {
	for _, loadTime := range []time.Duration{300 * time.Millisecond, 2 * time.Second} {
		forEachLoadKind(t, loadTime, func(t *testing.T, c *leaverCluster) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*loadTime+200*time.Millisecond)
			defer cancel()
			succeeds := func(_ string, err error) { assert.NoError(t, err) }
			c.readAll(ctx, succeeds)
			time.Sleep(20 * time.Millisecond)
			c.Shutdown(2)
			c.callers.Wait()

			c.readAll(ctx, succeeds)
			c.callers.Wait()
			require.EqualValues(t, leaverKeys, c.source.Calls.Load())
		})
	}
}

// A primary removes itself from its own table before its peers learn that it has left. The
// callers that it rejects meanwhile must not make its successors load the keys again.
func TestSuccessorAsksLeavingPrimary(t *testing.T) {
	forEachLoadKind(t, 300*time.Millisecond, func(t *testing.T, c *leaverCluster) {
		clustertest.WaitGracePeriod(c.Cluster)
		succeeds := func(_ string, err error) { assert.NoError(t, err) }
		c.readAll(t.Context(), succeeds)
		time.Sleep(20 * time.Millisecond)
		leaving := c.Nodes[2]
		c.callers.Go(func() { c.Shutdown(2) })
		for len(leaving.Members()) == 3 {
			time.Sleep(time.Millisecond)
		}
		c.readAll(t.Context(), succeeds)
		c.callers.Wait()
		require.EqualValues(t, leaverKeys, c.source.Calls.Load())
	})
}

// A member that has left does not learn of writes. If a key is deleted while that
// member loads it, the result must not be stored or returned to later reads.
func TestDeleteDuringShutdownOutdatesLoad(t *testing.T) {
	forEachLoadKind(t, 2*time.Second, func(t *testing.T, c *leaverCluster) {
		c.source.Set("old")
		c.readAll(t.Context(), func(_ string, err error) { assert.NoError(t, err) })
		time.Sleep(20 * time.Millisecond)
		c.callers.Go(func() { c.Shutdown(2) })
		time.Sleep(1500 * time.Millisecond)

		c.source.Set("new")
		for i := range leaverKeys {
			require.NoError(t, c.caches[0].Delete(t.Context(), fmt.Sprint(i)))
		}
		for range 2 { // during the old loads, and after them
			c.readAll(t.Context(), func(value string, err error) {
				assert.NoError(t, err)
				assert.Equal(t, "new", value)
			})
			c.callers.Wait()
		}
	})
}

func TestShutdownGivesUpOnHungLoads(t *testing.T) {
	forEachLoadKind(t, time.Hour, func(t *testing.T, c *leaverCluster) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		c.readAll(ctx, func(string, error) {})
		time.Sleep(20 * time.Millisecond)

		shutdownCtx, stop := context.WithTimeout(t.Context(), 5*time.Second)
		defer stop()
		require.NoError(t, c.Nodes[2].Shutdown(shutdownCtx))
		require.NoError(t, shutdownCtx.Err())
	})
}
