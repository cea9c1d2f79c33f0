package network

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

// startFetch starts a member and a client that are connected over loopback TCP.
// It returns the client's cache and keys that are stored on the member.
func startFetch(b *testing.B, size int, secret string) (*peercache.Cache[[]byte], []string) {
	b.Helper()
	ctx := b.Context()
	owner, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", Secret: secret})
	require.NoError(b, err)
	b.Cleanup(func() { owner.Close() })
	client, err := peercache.Start(ctx, peercache.Config{Client: true, Join: []string{owner.Addr()}, Secret: secret})
	require.NoError(b, err)
	b.Cleanup(func() { client.Close() })
	require.NoError(b, client.WaitReady(ctx))
	held, err := peercache.New(owner, "things", peercache.Options[[]byte]{})
	require.NoError(b, err)
	keys := make([]string, 10_000)
	for i := range keys {
		keys[i] = fmt.Sprint("user:", 1_000_000+i)
		if i*size < 64<<20 {
			require.NoError(b, held.Set(ctx, keys[i], make([]byte, size)))
		} else {
			keys[i] = keys[i-64<<20/size] // repeat all keys, so that few Gets are coalesced
		}
	}
	asked, err := peercache.New(client, "things", peercache.Options[[]byte]{})
	require.NoError(b, err)
	return asked, keys
}

// benchmarkFetch measures remote Gets of values of the given size from the
// given number of goroutines.
func benchmarkFetch(b *testing.B, goroutines, size int, deadlines bool, secret string) {
	cache, keys := startFetch(b, size, secret)
	get := func(key string) ([]byte, error) { return cache.Get(b.Context(), key) }
	if deadlines {
		get = func(key string) ([]byte, error) {
			ctx, cancel := context.WithTimeout(b.Context(), time.Minute)
			defer cancel()
			return cache.Get(ctx, key)
		}
	}
	var next atomic.Int64
	b.ReportAllocs()
	b.ResetTimer()
	var wg sync.WaitGroup
	for range goroutines {
		wg.Go(func() {
			for {
				i := int(next.Add(1))
				if i > b.N {
					return
				}
				if v, err := get(keys[i%len(keys)]); err != nil || len(v) != size {
					b.Error(len(v), err)
					return
				}
			}
		})
	}
	wg.Wait()
	b.StopTimer()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "gets/s")
}

func BenchmarkFetch(b *testing.B) { benchmarkFetchSizes(b, "") }

// BenchmarkFetchSecret is like BenchmarkFetch, but encrypts the traffic.
func BenchmarkFetchSecret(b *testing.B) { benchmarkFetchSizes(b, "a secret of sixteen") }

func benchmarkFetchSizes(b *testing.B, secret string) {
	for _, size := range []int{128, 4 << 10, 1 << 20} {
		for _, goroutines := range []int{1, 64} {
			b.Run(fmt.Sprintf("%d bytes, %d goroutines", size, goroutines), func(b *testing.B) {
				benchmarkFetch(b, goroutines, size, false, secret)
			})
		}
	}
}

// BenchmarkFetchDeadline is like BenchmarkFetch, but creates a context with a
// deadline for each Get.
func BenchmarkFetchDeadline(b *testing.B) { benchmarkFetch(b, 64, 128, true, "") }

// BenchmarkMany compares single-key calls with batch calls for 1,000 keys
// stored on three members.
func BenchmarkMany(b *testing.B) {
	ctx := b.Context()
	var nodes []*peercache.Node
	var join []string
	for range 3 {
		n, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", Join: join})
		require.NoError(b, err)
		b.Cleanup(func() { n.Close() })
		nodes = append(nodes, n)
		join = append(join, n.Addr())
	}
	client, err := peercache.Start(ctx, peercache.Config{Client: true, Join: join})
	require.NoError(b, err)
	b.Cleanup(func() { client.Close() })
	clustertest.Eventually(b, "the client lists all members", func() bool { return len(client.Members()) == 3 })
	for _, n := range nodes {
		require.NoError(b, n.WaitReady(ctx))
	}
	cache, err := peercache.New(client, "things", peercache.Options[[]byte]{})
	require.NoError(b, err)
	values := make(map[string][]byte)
	var keys []string
	for i := range 1000 {
		keys = append(keys, fmt.Sprint("user:", 1_000_000+i))
		values[keys[i]] = make([]byte, 128)
	}
	require.NoError(b, cache.SetMany(ctx, values))
	b.Run("Get", func(b *testing.B) {
		for range b.N {
			for _, key := range keys {
				if _, err := cache.Get(ctx, key); err != nil {
					b.Fatal(err)
				}
			}
		}
	})
	b.Run("GetMany", func(b *testing.B) {
		b.ReportAllocs()
		for range b.N {
			if got, err := cache.GetMany(ctx, keys); err != nil || len(got) != len(keys) {
				b.Fatal(len(got), err)
			}
		}
	})
	b.Run("Set", func(b *testing.B) {
		for range b.N {
			for _, key := range keys {
				if err := cache.Set(ctx, key, values[key]); err != nil {
					b.Fatal(err)
				}
			}
		}
	})
	b.Run("SetMany", func(b *testing.B) {
		b.ReportAllocs()
		for range b.N {
			if err := cache.SetMany(ctx, values); err != nil {
				b.Fatal(err)
			}
		}
	})
}

// BenchmarkDeleteTag measures DeleteTag on five members with few and with many
// tagged entries. Only the first call removes entries, so it is also reported alone.
func BenchmarkDeleteTag(b *testing.B) {
	for _, entries := range []int{10, 1_000_000} {
		b.Run(fmt.Sprint(entries), func(b *testing.B) {
			ctx := b.Context()
			first := clustertest.StartNode(b, peercache.Config{Listen: "127.0.0.1:0"})
			for range 4 {
				clustertest.StartNode(b, peercache.Config{Listen: "127.0.0.1:0", Join: []string{first.Addr()}})
			}
			require.NoError(b, first.WaitMembers(ctx, 5))
			cache, err := peercache.New(first, "things", peercache.Options[string]{})
			require.NoError(b, err)
			for keys := range slices.Chunk(clustertest.NumberedKeys("key-", entries), 10_000) {
				values := make(map[string]string)
				for _, key := range keys {
					values[key] = "value"
				}
				require.NoError(b, cache.SetMany(ctx, values, peercache.WithTags("tag")))
			}
			time.Sleep(2 * time.Second) // Let anti-entropy finish with the writes.
			var firstCall time.Duration
			for b.Loop() {
				took := clustertest.Elapsed(func() { err = cache.DeleteTag(ctx, "tag") })
				require.NoError(b, err)
				firstCall = cmp.Or(firstCall, took)
			}
			b.ReportMetric(float64(firstCall.Nanoseconds()), "first-ns")
		})
	}
}
