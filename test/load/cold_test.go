package load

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
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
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
		before := runtime.NumGoroutine()
		start := time.Now()
		var wg sync.WaitGroup
		for _, key := range clustertest.KeysOf(c, keys, 1) {
			wg.Go(func() { assert.NoError(t, clustertest.Err(all[0].Get(t.Context(), key))) })
		}
		time.Sleep(coldLoadTime * 3 / 4) // Idle workers have exited by then.
		perKey := float64(runtime.NumGoroutine()-before) / keys
		wg.Wait()

		require.Less(t, perKey, 4.5, "goroutines: caller, request, handler and loader")
		require.Equal(t, coldLoadTime, time.Since(start), "no load waits for a queue or a backoff")
		var loads int64
		for _, cache := range all {
			loads += cache.Stats().Loads
		}
		require.EqualValues(t, keys, loads)
		require.LessOrEqual(t, served(all), int64(3*keys), "one Get and at most two queries before the load")
	})
}

// served returns the number of reads and queries that the caches have served for peers.
func served[V any](all []*peercache.Cache[V]) (requests int64) {
	for _, cache := range all {
		requests += cache.Stats().ServerRequests
	}
	return requests
}

func TestQueriesBeforeLoadsAreBatched(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const delay = 10 * time.Millisecond
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: coldLoad})
		c.Network.DelayAll(delay)
		keys := clustertest.KeysOf(c, 2*protocol.MaxQueriedKeys, 0)
		require.True(t, clustertest.InternalsOf(all[0].Node()).Shards.NeedsQuery(namespaceOf(all[0]), keys[0]))
		start := time.Now()
		var wg sync.WaitGroup
		for _, key := range keys {
			wg.Go(func() { assert.NoError(t, clustertest.Err(all[0].Get(t.Context(), key))) })
		}
		wg.Wait()
		require.Positive(t, served(all))
		require.LessOrEqual(t, served(all), int64(2*3), "a first batch and two more for each peer")
		require.Less(t, time.Since(start), coldLoadTime+3*delay, "no batch waits for a whole round trip")
	})
}

func namespaceOf(cache *peercache.Cache[string]) *store.Namespace {
	return clustertest.InternalsOf(cache.Node()).Namespace(cache.Name())
}

func TestKeyQueryReportsKnownKeys(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		cache := clustertest.NewCaches(t, c, peercache.Options[string]{Load: coldLoad})[0]
		n := clustertest.InternalsOf(cache.Node())
		ns := namespaceOf(cache)
		require.NoError(t, cache.Clear(t.Context()))
		require.NoError(t, cache.Set(t.Context(), "stored", "value"))
		require.NoError(t, cache.Delete(t.Context(), "deleted"))
		go cache.Get(t.Context(), "loading")
		synctest.Wait()
		q := protocol.KeyQuery{Cache: cache.Name(), Keys: []protocol.QueriedKey{{Key: "cleared"}}}
		for _, key := range []string{"stored", "deleted", "loading", "unknown"} {
			cleared := n.Store.ClearWatermark(ns, ring.ShardOf(ns.Keyspace, key))
			q.Keys = append(q.Keys, protocol.QueriedKey{Key: key, ClearWatermark: cleared})
		}
		require.Equal(t, []byte{1, 1, 1, 1, 0}, n.Reader.ServeQueryKeys(&mux.Request{Body: q.Encode()}).Body)
		time.Sleep(coldLoadTime)
	})
}

func TestFastLoadNeedsNoProgressReply(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		load := func(_ context.Context, key string) (string, error) {
			d, err := time.ParseDuration(key)
			time.Sleep(d)
			return "value", err
		}
		cache := clustertest.NewCaches(t, peercachetest.NewCluster(t, 1), peercache.Options[string]{Load: load})[0]
		progressTimes := func(key string) (times []time.Duration) {
			var mu sync.Mutex
			get := protocol.Get{Mode: protocol.GetLoad, Cache: cache.Name(), Key: key}
			start := time.Now()
			progress := func(mux.Reply) bool {
				mu.Lock()
				defer mu.Unlock()
				times = append(times, time.Since(start))
				return true
			}
			reader := clustertest.InternalsOf(cache.Node()).Reader
			reply := reader.ServeGet(t.Context(), 1, mux.Request{Body: get.Append(nil)}, progress)
			require.EqualValues(t, protocol.ReplyLoaded, reply.Code)
			time.Sleep(time.Second)
			mu.Lock()
			defer mu.Unlock()
			return times
		}
		require.Equal(t, []time.Duration{0}, progressTimes("100us"), "no load is known to be fast")
		require.Empty(t, progressTimes("200us"))
		require.Equal(t, []time.Duration{time.Millisecond}, progressTimes("1s"))
	})
}

// TestCallerKeepsItsOwnValue counts the requests of the node that reloads a deleted key.
func TestCallerKeepsItsOwnValue(t *testing.T) {
	for name, caller := range map[string]int{"replica": 1, "other member": 2} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[[]byte]{})
				time.Sleep(5 * time.Second) // The members confirm the view, and stop their queries.
				ctx := t.Context()
				key := clustertest.KeyOf(c, 0, 1)
				getOrLoad := func(value string, during func()) []byte {
					v, err := all[caller].GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
						during()
						return []byte(value), nil
					})
					require.NoError(t, err)
					return v
				}
				remove := func() { require.NoError(t, all[0].Delete(ctx, key)) }
				for _, value := range []string{"first", "second"} {
					remove()
					before := served(all)
					clear(getOrLoad(value, func() {})) // The caller owns the result of its function.
					require.Equal(t, value, string(getOrLoad("unused", func() {})))
					require.EqualValues(t, 1, served(all)-before, "the only read carries the claim")
				}

				remove()
				require.Equal(t, "outdated", string(getOrLoad("outdated", remove)))
				require.Equal(t, "third", string(getOrLoad("third", func() {})), "a Delete during the load wins")
			})
		})
	}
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
		require.Equal(t, n.Store.Tags.Seq(), want.Fields.TagSeq)
		got, ok := n.Reader.GetFast(1, &req)
		require.True(t, ok)
		require.Equal(t, want, got)
		query := protocol.KeyQuery{Cache: cache.Name()}
		got = n.Reader.ServeQueryKeys(&mux.Request{Op: protocol.OpQueryKeys, Body: query.Encode()})
		require.Equal(t, want.Fields.TagSeq, got.Fields.TagSeq)

		go cache.Get(t.Context(), "key")
		synctest.Wait()
		_, ok = n.Reader.GetFast(1, &req)
		require.False(t, ok, "the key is being loaded")
		time.Sleep(2 * coldLoadTime)
		_, ok = n.Reader.GetFast(1, &req)
		require.False(t, ok, "the key is stored")
	})
}
