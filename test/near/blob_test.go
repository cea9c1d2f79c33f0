package near

import (
	"bytes"
	"context"
	"runtime"
	"strconv"
	"sync"
	"testing"
	"time"
	"unsafe"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// blobBytes is too large for the near caches of withFullCaches.
const blobBytes = 512 << 10

// staticBlob is outside the Go heap, where a weak pointer must not point.
var staticBlob [blobBytes]byte

type blob interface{ []byte | string }

func blobOf[V blob](fill byte) V { return V(bytes.Repeat([]byte{fill}, blobBytes)) }

// bufferOf returns the address of the first byte of v.
func bufferOf[V blob](v V) *byte { return *(**byte)(unsafe.Pointer(&v)) }

// withFullCaches calls f with the caches of the primary, the replica and a non-owner of key.
func withFullCaches[V blob](
	t *testing.T, opts peercache.Options[V], f func(t *testing.T, all []*peercache.Cache[V], key string),
) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 16 * blobBytes })
		all := clustertest.NewCaches(t, c, opts)
		filler := V(make([]byte, blobBytes/8))
		for i := range 250 {
			require.NoError(t, all[0].Set(t.Context(), "filler"+strconv.Itoa(i), filler))
		}
		clustertest.WaitGracePeriod(c)
		f(t, all, clustertest.KeyOf(c, 0, 1))
	})
}

// countBuffers returns the number of buffers that 50 concurrent calls of read receive.
func countBuffers[V blob](t *testing.T, want V, read func() (V, error)) int {
	held := make([]V, 50)
	var wg sync.WaitGroup
	for i := range held {
		wg.Go(func() {
			var err error
			held[i], err = read()
			assert.NoError(t, err)
		})
	}
	wg.Wait()
	buffers := make(map[*byte]bool)
	for _, v := range held {
		require.True(t, string(v) == string(want), "wrong value")
		buffers[bufferOf(v)] = true
	}
	return len(buffers)
}

func TestBlobIsSharedByItsFirstBurst(t *testing.T) {
	t.Run("bytes", testBlobBursts[[]byte])
	t.Run("string", testBlobBursts[string])
}

func testBlobBursts[V blob](t *testing.T) {
	want := blobOf[V](1)
	load := func(context.Context) (V, error) {
		time.Sleep(time.Millisecond)
		return want, nil
	}
	opts := peercache.Options[V]{Load: func(ctx context.Context, _ string) (V, error) { return load(ctx) }}
	withFullCaches(t, opts, func(t *testing.T, all []*peercache.Cache[V], key string) {
		ctx := t.Context()
		for i, cache := range all {
			reads := map[string]func() (V, error){
				"Get":       func() (V, error) { return cache.Get(ctx, key) },
				"GetOrLoad": func() (V, error) { return cache.GetOrLoad(ctx, key, load) },
				"GetMany": func() (V, error) {
					values, err := cache.GetMany(ctx, []string{key})
					return values[key], err
				},
			}
			for name, read := range reads {
				require.NoError(t, all[0].Set(ctx, key, want))
				written := countBuffers(t, want, read)
				require.NoError(t, all[0].Delete(ctx, key))
				loaded := countBuffers(t, want, read)
				t.Logf("%s on member %d: %d buffers if written, %d if loaded", name, i, written, loaded)
				assert.Equal(t, 1, written)
				assert.LessOrEqual(t, loaded, 3) // for the loader, its waiters and later callers
			}
		}
	})
}

func TestBlobIsInvalidated(t *testing.T) {
	opts := peercache.Options[string]{TagsFor: func(string, string) []string { return []string{"tag"} }}
	withFullCaches(t, opts, func(t *testing.T, all []*peercache.Cache[string], key string) {
		ctx := t.Context()
		for _, change := range []struct {
			apply func() error
			want  string
		}{
			{func() error { return all[0].Set(ctx, key, blobOf[string](2)) }, blobOf[string](2)},
			{func() error { return all[0].Set(ctx, key, "small") }, "small"},
			{func() error { return all[0].Delete(ctx, key) }, ""},
			{func() error { return all[0].DeleteTag(ctx, "tag") }, ""},
		} {
			require.NoError(t, all[0].Set(ctx, key, blobOf[string](1)))
			var held []string
			for _, cache := range all {
				held = append(held, holdBlob(t, cache, key))
			}
			require.NoError(t, change.apply())
			for i, cache := range all {
				got, _, err := cache.Lookup(ctx, key)
				require.NoError(t, err)
				require.True(t, got == change.want, "stale value on member %d", i)
			}
			runtime.KeepAlive(held)
		}
	})
}

// holdBlob reads key, and checks that a read after a garbage collection shares the buffer.
func holdBlob[V blob](t *testing.T, cache *peercache.Cache[V], key string) V {
	t.Helper()
	held, err := cache.Get(t.Context(), key)
	require.NoError(t, err)
	runtime.GC()
	hits := cache.Stats().NearHits
	again, err := cache.Get(t.Context(), key)
	require.NoError(t, err)
	require.Same(t, bufferOf(held), bufferOf(again))
	require.Equal(t, hits+1, cache.Stats().NearHits)
	return held
}

func TestBlobIsFreedAndDisplacesNothing(t *testing.T) {
	withFullCaches(t, peercache.Options[[]byte]{}, func(t *testing.T, all []*peercache.Cache[[]byte], key string) {
		require.NoError(t, all[0].Set(t.Context(), key, blobOf[[]byte](1)))
		require.NoError(t, all[0].Set(t.Context(), "small", []byte("value")))
		for _, cache := range all {
			small := holdBlob(t, cache, "small")
			buffer := weak.Make(bufferOf(holdBlob(t, cache, key)))
			runtime.GC()
			runtime.GC()
			require.Nil(t, buffer.Value())
			require.Equal(t, blobOf[[]byte](1), holdBlob(t, cache, key))
			require.Same(t, bufferOf(small), bufferOf(holdBlob(t, cache, "small")))
		}
	})
}

func TestBlobIsCloned(t *testing.T) {
	opts := peercache.Options[[]byte]{Clone: bytes.Clone}
	withFullCaches(t, opts, func(t *testing.T, all []*peercache.Cache[[]byte], key string) {
		require.NoError(t, all[0].Set(t.Context(), key, blobOf[[]byte](1)))
		for _, cache := range all {
			for range 3 {
				got, err := cache.Get(t.Context(), key)
				require.NoError(t, err)
				require.EqualValues(t, 1, got[0])
				got[0] = 2
			}
		}
	})
}

func TestBlobFromStaticData(t *testing.T) {
	load := func(context.Context) ([]byte, error) { return staticBlob[:], nil }
	opts := peercache.Options[[]byte]{Load: func(ctx context.Context, _ string) ([]byte, error) { return load(ctx) }}
	withFullCaches(t, opts, func(t *testing.T, all []*peercache.Cache[[]byte], key string) {
		ctx := t.Context()
		for _, cache := range all {
			for _, read := range []func() error{
				func() error { return clustertest.Err(cache.Get(ctx, key)) },
				func() error { return clustertest.Err(cache.GetMany(ctx, []string{key})) },
				func() error { return clustertest.Err(cache.GetOrLoad(ctx, key, load)) },
			} {
				require.NoError(t, cache.Delete(ctx, key))
				require.NoError(t, read())
				time.Sleep(time.Second) // The replica receives the value.
				require.NotSame(t, &staticBlob[0], bufferOf(holdBlob(t, cache, key)))
			}
		}
	})
}
