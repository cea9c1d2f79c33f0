package test

import (
	"context"
	"log/slog"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// BenchmarkColdLoad measures Gets of new keys in a cluster of five members.
func BenchmarkColdLoad(b *testing.B) {
	addrs := loopback.Addrs(b, 5)
	var cache *peercache.Cache[string]
	load := func(context.Context, string) (string, error) { return strings.Repeat("v", 600), nil }
	for _, addr := range addrs {
		cfg := peercache.Config{Listen: addr, Join: addrs, Logger: slog.New(slog.DiscardHandler)}
		n := clustertest.StartNode(b, cfg)
		var err error
		cache, err = peercache.New(n, "cold", peercache.Options[string]{Load: load})
		require.NoError(b, err)
	}
	require.NoError(b, cache.Node().WaitMembers(b.Context(), len(addrs)))
	var next atomic.Int64
	b.ReportAllocs()
	b.SetParallelism(16)
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			if _, err := cache.Get(context.Background(), strconv.FormatInt(next.Add(1), 10)); err != nil {
				b.Error(err)
			}
		}
	})
}
