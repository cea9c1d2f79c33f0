//go:build unix

package main

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// Four nodes with 20 connections each get 240 requests per second for 400 keys, with timeouts
// of one second. The database finishes 40 queries per second. Without the pause of GetOrLoad
// and without MaxLoads, hardly any query finishes in time, and the cache stays empty.
func TestPostgreSQLFillsAColdCache(t *testing.T) {
	const keys, requestsPerSecond = 400, 240
	for name, maxLoads := range map[string]int{"default options": 0, "MaxLoads": 4} {
		t.Run(name, func(t *testing.T) {
			s := startServer(t, "max_connections=300")
			var nodes []*poolNode
			var seeds []string
			for range 4 {
				n := startPoolNode(t, s.ConnString(), peercache.Config{Join: seeds, MaxLoads: maxLoads})
				nodes = append(nodes, n)
				seeds = append(seeds, n.cache.Node().Addr())
			}
			for _, n := range nodes {
				require.NoError(t, n.cache.Node().WaitReady(t.Context()))
			}

			popularity := rand.NewZipf(rand.New(rand.NewPCG(1, 1)), 1.01, 1, keys-1)
			tick := time.NewTicker(time.Second / requestsPerSecond)
			defer tick.Stop()
			var requests, lastFailed atomic.Int64
			var wg sync.WaitGroup
			hasRecovered := func() bool { return requests.Load()-lastFailed.Load() > 4*requestsPerSecond }
			for !hasRecovered() && requests.Load() < 120*requestsPerSecond {
				<-tick.C
				i := requests.Add(1)
				key := popularity.Uint64()
				wg.Go(func() {
					if nodes[i%4].get(t.Context(), key) != nil {
						lastFailed.Store(requests.Load())
					}
				})
			}
			wg.Wait()

			var loads, loaded, pauses int64
			for _, n := range nodes {
				stats := n.cache.Stats()
				loads += stats.Loads
				loaded += stats.LoadsOK
				pauses += stats.LoadPauses
			}
			t.Logf("last failure after %d s; %d queries, of which %d finished; %d pauses",
				lastFailed.Load()/requestsPerSecond, loads, loaded, pauses)
			assert.Less(t, requests.Load(), int64(120*requestsPerSecond), "the calls keep failing")
			assert.Less(t, loaded, int64(2*keys), "most results must be cached")
			assert.Less(t, loads, requests.Load()/2)
		})
	}
}

// A poolNode is a node with its own connection pool.
type poolNode struct {
	pool  *pgxpool.Pool
	cache *peercache.Cache[string]
}

func startPoolNode(t *testing.T, connString string, cfg peercache.Config) *poolNode {
	poolConfig, err := pgxpool.ParseConfig(connString)
	require.NoError(t, err)
	poolConfig.MaxConns = 20
	pool, err := pgxpool.NewWithConfig(t.Context(), poolConfig)
	require.NoError(t, err)
	t.Cleanup(pool.Close)

	cfg.Listen = "127.0.0.1:0"
	cfg.Logger = slog.New(slog.DiscardHandler)
	node, err := peercache.Start(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, node.Close()) })
	cache, err := peercache.New(node, "rows", peercache.Options[string]{})
	require.NoError(t, err)
	return &poolNode{pool, cache}
}

// busyQuery holds one of four advisory locks for 100 ms, in five slices. The locks stand for
// the server's processors, which the running queries share.
const busyQuery = `SELECT pg_advisory_lock($1), pg_sleep(0.02), pg_advisory_unlock($1)
	FROM generate_series(1, 5)`

func (n *poolNode) get(ctx context.Context, key uint64) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err := n.cache.GetOrLoad(ctx, fmt.Sprint(key), func(ctx context.Context) (string, error) {
		_, err := n.pool.Exec(ctx, busyQuery, rand.Int64N(4))
		return "row", err
	})
	return err
}
