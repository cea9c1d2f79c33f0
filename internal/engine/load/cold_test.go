package load_test

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

const coldLoadTime = 200 * time.Millisecond

func coldLoad(context.Context, string) (string, error) {
	time.Sleep(coldLoadTime)
	return "value", nil
}

// TestColdStartCosts counts the goroutines and requests of concurrent loads in a new
// cluster. It counts all goroutines of the process, and so cannot run in parallel.
func TestColdStartCosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const keys = 500
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: coldLoad})
		before, start := runtime.NumGoroutine(), time.Now()
		var wg sync.WaitGroup
		for _, key := range clustertest.KeysOf(c, keys, 1) {
			wg.Go(func() { assert.NoError(t, clustertest.Err(all[0].Get(t.Context(), key))) })
		}
		time.Sleep(coldLoadTime * 3 / 4) // Idle workers have exited by then.
		perKey := float64(runtime.NumGoroutine()-before) / keys
		wg.Wait()

		require.Less(t, perKey, 5.5, "goroutines: caller, request, handler, flight and loader")
		require.Equal(t, coldLoadTime, time.Since(start), "no load waits for a queue or a backoff")
		var loads, requests int64
		for _, cache := range all {
			loads += cache.Stats().Loads
			requests += cache.Stats().ServerRequests
		}
		require.EqualValues(t, keys, loads)
		require.LessOrEqual(t, requests, int64(3*keys), "one Get and two queries before the load")
	})
}

func TestMissBeforeLoadNeedsNoHandler(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{Load: coldLoad})[0]
		require.NoError(t, cache.DeleteTag(t.Context(), "tag"))
		require.NoError(t, cache.Clear(t.Context()))
		n := clustertest.InternalsOf(cache.Node())
		get := protocol.Get{Mode: protocol.GetBeforeLoad, Cache: cache.Name(), Key: "key"}
		req := mux.Request{Op: protocol.OpGet, Body: get.Append(nil)}
		_, ok := n.Reader.GetFast(1, &req)
		require.False(t, ok, "the views differ")

		req.Fields.Digest = n.Peers.View.Load().Digest
		want := n.Reader.ServeGet(t.Context(), 1, req, nil)
		want.Fields.TagSeq = n.Store.Tags.Seq()
		got, ok := n.Reader.GetFast(1, &req)
		require.True(t, ok)
		require.Equal(t, want, got)

		go cache.Get(t.Context(), "key")
		synctest.Wait()
		_, ok = n.Reader.GetFast(1, &req)
		require.False(t, ok, "the key is being loaded")
		time.Sleep(2 * coldLoadTime)
		_, ok = n.Reader.GetFast(1, &req)
		require.False(t, ok, "the key is stored")
	})
}
