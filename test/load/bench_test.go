//go:build unix

package load

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/loopback"
)

func loadRow(context.Context, string) (string, error) { return strings.Repeat("v", 600), nil }

// benchmarkLoads runs op in parallel with Get and with GetOrLoad, on a single member and
// on five members. The argument read reads a key on a random member, and i is unique.
func benchmarkLoads(b *testing.B, op func(cache *peercache.Cache[string], read func(key string) error, i int) error) {
	for _, method := range []string{"Get", "GetOrLoad"} {
		for _, members := range []int{1, 5} {
			b.Run(fmt.Sprintf("%s/members=%d", method, members), func(b *testing.B) {
				all := startLoaders(b, members)
				read := func(key string) error {
					cache := all[rand.N(members)]
					ctx := context.Background()
					if method == "Get" {
						return clustertest.Err(cache.Get(ctx, key))
					}
					load := func(ctx context.Context) (string, error) { return loadRow(ctx, key) }
					return clustertest.Err(cache.GetOrLoad(ctx, key, load))
				}
				var next atomic.Int64
				before := costsOf(b, all)
				b.ReportAllocs()
				b.SetParallelism(16)
				b.ResetTimer()
				b.RunParallel(func(pb *testing.PB) {
					for pb.Next() {
						if err := op(all[rand.N(members)], read, int(next.Add(1))); err != nil {
							b.Error(err)
						}
					}
				})
				for unit, total := range costsOf(b, all) {
					b.ReportMetric((total-before[unit])/float64(b.N), unit)
				}
			})
		}
	}
}

// startLoaders starts members on the loopback interface, and waits until the grace
// period has ended. BenchmarkColdStart in package process measures a new cluster.
func startLoaders(b *testing.B, members int) (all []*peercache.Cache[string]) {
	addrs := loopback.Addrs(b, members)
	for _, addr := range addrs {
		cfg := peercache.Config{Listen: addr, Join: addrs, Logger: slog.New(slog.DiscardHandler)}
		n := clustertest.StartNode(b, cfg)
		cache, err := peercache.New(n, "cold", peercache.Options[string]{Load: loadRow})
		require.NoError(b, err)
		all = append(all, cache)
	}
	for _, cache := range all {
		require.NoError(b, cache.Node().WaitMembers(b.Context(), members))
	}
	if members > 1 {
		time.Sleep(clustertest.InternalsOf(all[0].Node()).Local.Timeouts.Grace)
	}
	return all
}

// costsOf returns the work of the process so far, by the unit of its metric. These
// counts repeat better than the elapsed time does.
func costsOf(b *testing.B, all []*peercache.Cache[string]) map[string]float64 {
	var usage syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	costs := map[string]float64{"cpu-ns/op": float64(usage.Utime.Nano() + usage.Stime.Nano())}
	const sampleInterval = 8 // The runtime measures one in eight runs of a goroutine.
	latencies := []metrics.Sample{{Name: "/sched/latencies:seconds"}}
	metrics.Read(latencies)
	for _, count := range latencies[0].Value.Float64Histogram().Counts {
		costs["runs/op"] += float64(count * sampleInterval)
	}
	for _, cache := range all {
		costs["gets/op"] += float64(cache.Stats().ServerRequests)
		for _, p := range cache.Node().Stats().Peers {
			costs["requests/op"] += float64(p.Answers)
		}
	}
	return costs
}

// BenchmarkColdLoad measures reads of new keys.
func BenchmarkColdLoad(b *testing.B) {
	benchmarkLoads(b, func(_ *peercache.Cache[string], read func(string) error, i int) error {
		return read(strconv.Itoa(i))
	})
}

// BenchmarkDeleteAndReload measures a Delete that is followed by ten reads of the key.
func BenchmarkDeleteAndReload(b *testing.B) {
	benchmarkLoads(b, func(cache *peercache.Cache[string], read func(string) error, i int) error {
		key := strconv.Itoa(i % 1000)
		err := cache.Delete(context.Background(), key)
		for n := 0; n < 10 && err == nil; n++ {
			err = read(key)
		}
		return err
	})
}
