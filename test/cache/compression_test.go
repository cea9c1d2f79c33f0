package cache

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/codec"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/raw"
	"github.com/peercache/peercache/snapshot"
	"github.com/peercache/peercache/status"
)

// compressibleText returns size bytes of text that differs between keys.
func compressibleText(key string, size int) string {
	return strings.Repeat("<p>"+key+"</p>", size/len(key))[:size]
}

// compressedCopies returns the number of members that store key in compressed form.
func compressedCopies(c *peercachetest.Cluster, key string) (n int) {
	time.Sleep(100 * time.Millisecond) // The load reaches the replica.
	for _, node := range c.Running() {
		if e, ok := clustertest.InternalsOf(node).Peek("things", key); ok && e.CodecID == codec.CompressedID {
			n++
		}
	}
	return n
}

func TestCompressionStartsAtHalfFull(t *testing.T) {
	const room = 4 << 20
	for name, options := range map[string]peercache.Options[string]{
		"node's limit":  {},
		"cache's limit": {MaxBytes: room},
		"disabled":      {DisableCompression: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
					cfg.MaxBytes = room + 8*options.MaxBytes
				})
				cache := clustertest.NewCache(t, c.Nodes[0], options)
				isCompressed := func(key string, size int) bool {
					_, err := cache.GetOrLoad(t.Context(), key, func(context.Context) (string, error) {
						return compressibleText(key, size), nil
					})
					require.NoError(t, err)
					return compressedCopies(c, key) > 0
				}
				pageSaysSo := func() bool {
					page := httptest.NewRecorder()
					request := httptest.NewRequest(http.MethodGet, "http://localhost/", nil)
					status.Handler(c.Nodes[0], status.Options{}).ServeHTTP(page, request)
					require.Equal(t, http.StatusOK, page.Code)
					return strings.Contains(page.Body.String(), ">compressing<")
				}

				for i := range room / 3 / 50_000 {
					require.False(t, isCompressed(fmt.Sprint("early", i), 50_000))
				}
				require.False(t, pageSaysSo())
				for i := range room / 4 / 50_000 {
					isCompressed(fmt.Sprint("late", i), 50_000)
				}

				require.NoError(t, cache.Clear(t.Context())) // The process does not switch back.
				require.Equal(t, !options.DisableCompression, isCompressed("large", 1024))
				require.Equal(t, !options.DisableCompression, pageSaysSo())
				require.False(t, isCompressed("small", 1023))
				require.NoError(t, cache.Set(t.Context(), "written", compressibleText("w", 4000)))
				require.Zero(t, compressedCopies(c, "written"))
			})
		})
	}
}

// A client cannot tell how full the members are.
func TestClientAlwaysCompresses(t *testing.T) {
	for _, isDisabled := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 2)
			cache := clustertest.NewCache(t, c.StartClient(), peercache.Options[string]{DisableCompression: isDisabled})
			want := compressibleText("page", 20_000)
			got, err := cache.GetOrLoad(t.Context(), "page", func(context.Context) (string, error) { return want, nil })
			require.NoError(t, err)
			require.Equal(t, want, got)
			require.Equal(t, isDisabled, compressedCopies(c, "page") == 0)
			clustertest.RequireHeld(t, []*peercache.Cache[string]{cache}, "page", want)
		})
	}
}

func TestCompressedValuesBehaveLikePlainValues(t *testing.T) {
	long.Medium(t)
	type page struct{ Text string }
	// The sizes cover near updates, pooled buffers and values that callers share.
	for _, size := range []int{1500, 20_000, 300_000} {
		t.Run(fmt.Sprint("string/", size), func(t *testing.T) {
			testCompressedValues(t, func(key string) string { return compressibleText(key, size) })
		})
		t.Run(fmt.Sprint("bytes/", size), func(t *testing.T) {
			testCompressedValues(t, func(key string) []byte { return []byte(compressibleText(key, size)) })
		})
		t.Run(fmt.Sprint("struct/", size), func(t *testing.T) {
			testCompressedValues(t, func(key string) page { return page{compressibleText(key, size)} })
		})
	}
}

func testCompressedValues[V any](t *testing.T, valueOf func(key string) V) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		clustertest.WaitGracePeriod(c)
		var loads atomic.Int64
		caches := clustertest.NewCaches(t, c, peercache.Options[V]{
			Load: func(_ context.Context, key string) (V, error) {
				loads.Add(1)
				return valueOf(key), nil
			},
		})
		for _, node := range c.Nodes {
			clustertest.InternalsOf(node).StartCompressing("things")
		}
		client := clustertest.NewCache(t, c.StartClient(), peercache.Options[V]{DisableCompression: true})
		caches = append(caches, client)
		keys := []string{"get", "touch", "lookup and touch", "update", "own loader"}
		requireValues := func() {
			t.Helper()
			for _, cache := range caches {
				for _, key := range keys {
					for range 4 { // The later reads are near hits.
						v, err := cache.Get(ctx, key)
						require.NoError(t, err)
						require.Equal(t, valueOf(key), v)
					}
				}
				entries, err := cache.LookupEntries(ctx, keys)
				require.NoError(t, err)
				require.Len(t, entries, len(keys))
				for key, e := range clustertest.Entries(t, cache) {
					require.Equal(t, valueOf(key), e.Value)
					require.Equal(t, valueOf(key), entries[key].Value)
				}
			}
			require.EqualValues(t, len(keys)-1, loads.Load())
		}

		_, err := caches[0].GetOrLoad(ctx, "own loader", func(context.Context) (V, error) {
			return valueOf("own loader"), nil
		})
		require.NoError(t, err)
		_, err = caches[0].GetMany(ctx, keys)
		require.NoError(t, err)
		for _, key := range keys {
			require.Equal(t, 2, compressedCopies(c, key), key)
		}
		requireValues()

		require.NoError(t, caches[1].Touch(ctx, "touch", time.Hour))
		touched, _, err := client.LookupAndTouch(ctx, "lookup and touch", time.Hour)
		require.NoError(t, err)
		require.Equal(t, valueOf("lookup and touch"), touched)
		_, err = caches[2].Update(ctx, "update", func(old V, _ bool) (V, error) { return old, nil })
		require.NoError(t, err)
		requireValues()

		untyped := clustertest.NewCache(t, c.StartClient(), peercache.Options[raw.Value]{Codec: raw.Codec{}})
		encoded, _, err := untyped.Lookup(ctx, "get")
		require.NoError(t, err)
		decoded, err := raw.Decode[V](encoded, nil)
		require.NoError(t, err)
		require.Equal(t, valueOf("get"), decoded)

		file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: snapshot.Cluster})
		reader, err := snapshot.Open(bytes.NewReader(file))
		require.NoError(t, err)
		saved := map[string]snapshot.Entry{}
		for e, err := range reader.Entries() {
			require.NoError(t, err)
			saved[e.Key] = e
		}
		require.Equal(t, encoded.Data, saved["get"].Value)
		require.Equal(t, encoded.Codec, saved["get"].Codec)

		restored := peercachetest.NewCluster(t, 1)
		caches = clustertest.NewCaches(t, restored, peercache.Options[V]{})
		clustertest.Restore(t, restored.Nodes[0], file, snapshot.RestoreOptions{})
		requireValues()
	})
}

// A value that is too large for a member stays so, however well it compresses.
func TestSizeLimitsCountThePlainValue(t *testing.T) {
	const limit = 100_000
	limits := map[string]func(cfg *peercache.Config, o *peercache.Options[string]){
		"Config.MaxValueBytes": func(cfg *peercache.Config, _ *peercache.Options[string]) { cfg.MaxValueBytes = limit },
		"Options.MaxBytes":     func(_ *peercache.Config, o *peercache.Options[string]) { o.MaxBytes = limit },
	}
	for name, setLimit := range limits {
		for limited := range 2 {
			t.Run(fmt.Sprint(name, "/owner ", limited), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var options [3]peercache.Options[string]
					c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
						if i == limited {
							setLimit(cfg, &options[i])
						}
					})
					var loader *peercache.Cache[string]
					for i, node := range c.Nodes {
						loader = clustertest.NewCache(t, node, options[i])
						clustertest.InternalsOf(node).StartCompressing("things")
					}
					key := clustertest.KeyOf(c, 0, 1)
					want := compressibleText(key, 2*limit)

					load := func(context.Context) (string, error) { return want, nil }
					v, err := loader.GetOrLoad(t.Context(), key, load)
					require.NoError(t, err)
					require.Equal(t, want, v)
					time.Sleep(10 * time.Second)
					e, ok := clustertest.InternalsOf(c.Nodes[limited]).Peek("things", key)
					require.False(t, ok && e.IsValue())
				})
			})
		}
	}
}
