package test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// startStandalone starts a standalone node that supports Linearizable caches.
func startStandalone(t *testing.T, maxBytes int64) *peercache.Node {
	cfg := peercache.Config{MaxBytes: maxBytes}
	clustertest.WithConsensus(0, &cfg)
	return clustertest.StartNode(t, cfg)
}

// TestLinearizableLocksDoNotFillTheCache acquires and releases distinct locks
// for longer than tombstones and operations are remembered.
func TestLinearizableLocksDoNotFillTheCache(t *testing.T) {
	long.Scale(t)
	for _, tc := range []struct {
		name                  string
		nodeBytes, cacheBytes int64
		perSecond, seconds    int
	}{
		{"cache limit", 64 << 20, 1 << 20, 200, 70},
		{"node limit", 1 << 20, 0, 2000, 20},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if tc.seconds*tc.perSecond > 20_000 {
				long.Test(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus, func(_ int, cfg *peercache.Config) {
					cfg.MaxBytes = tc.nodeBytes
				})
				all := newLinear(t, "locks", peercache.Options[string]{MaxBytes: tc.cacheBytes}, c.Nodes...)
				for i := range tc.perSecond * tc.seconds {
					var v peercache.Version
					locks, key := all[i%3], fmt.Sprint(i)
					err := locks.Set(t.Context(), key, "held", peercache.IfAbsent(), peercache.ReportVersion(&v))
					require.NoError(t, err)
					require.NoError(t, locks.DeleteVersion(t.Context(), key, v))
					if i%1000 == 0 {
						require.LessOrEqual(t, locks.Node().Stats().Bytes, tc.nodeBytes)
					}
					time.Sleep(time.Second / time.Duration(tc.perSecond))
				}
			})
		})
	}
}

// TestLinearizableWritesWithoutEffectStayWithinMaxBytes deletes absent keys and
// makes conditional writes that fail.
func TestLinearizableWritesWithoutEffectStayWithinMaxBytes(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		n := startStandalone(t, 1<<20)
		locks := newLinear(t, "locks", peercache.Options[string]{}, n)[0]
		require.NoError(t, locks.Set(t.Context(), "held", "1"))
		for i := range 10_000 {
			require.NoError(t, locks.Delete(t.Context(), fmt.Sprint(i)))
			require.ErrorIs(t, locks.Set(t.Context(), "held", "2", peercache.IfAbsent()), peercache.ErrConflict)
		}
		time.Sleep(time.Second)
		require.LessOrEqual(t, n.Stats().Bytes, int64(1<<20))
		require.NoError(t, locks.Set(t.Context(), "new", "1"))
	})
}

// TestEvictionKeepsHotKeysDuringScan reads 300 hot keys between the keys of a
// scan that is many times larger than the cache.
func TestEvictionKeepsHotKeysDuringScan(t *testing.T) {
	long.Medium(t)
	for _, members := range []int{1, 3} {
		t.Run(fmt.Sprint(members), func(t *testing.T) {
			if members > 1 {
				long.Test(t)
			}
			clustertest.Bubble(t, func(t *testing.T) {
				var hotLoads atomic.Int64
				nodes := []*peercache.Node{startStandalone(t, 64<<20)}
				if members > 1 {
					nodes = peercachetest.NewCluster(t, members, clustertest.WithConsensus).Nodes
				}
				cache := newLinear(t, "c", peercache.Options[string]{
					MaxBytes: 1 << 20,
					Load: func(_ context.Context, key string) (string, error) {
						if strings.HasPrefix(key, "hot") {
							hotLoads.Add(1)
						}
						return strings.Repeat("v", 1000), nil
					},
				}, nodes...)[0]
				for i := range 15_000 {
					for _, key := range []string{fmt.Sprint("hot", i%300), fmt.Sprint("scan", i)} {
						_, err := cache.Get(t.Context(), key)
						require.NoError(t, err)
					}
					time.Sleep(time.Millisecond)
				}
				t.Log("loads of hot keys:", hotLoads.Load())
				require.Positive(t, cache.Stats().NearHits)
				require.Less(t, hotLoads.Load(), int64(330))
			})
		})
	}
}

// TestUnreadLinearizableEntriesYieldMemory checks that a busy Available cache
// displaces the unread entries of a Linearizable cache, but neither entries
// that are in use nor entries that cannot be reloaded.
func TestUnreadLinearizableEntriesYieldMemory(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		n := startStandalone(t, 16<<20)
		var loads atomic.Int64
		o := peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			loads.Add(1)
			return strings.Repeat("v", 8000), nil
		}}
		read := func(cache *peercache.Cache[string], keys int) (loaded int64) {
			before := loads.Load()
			for i := range keys {
				_, err := cache.Get(t.Context(), fmt.Sprint(i))
				require.NoError(t, err)
				time.Sleep(time.Millisecond)
			}
			return loads.Load() - before
		}
		locks := newLinear(t, "locks", peercache.Options[string]{}, n)[0]
		require.NoError(t, locks.Set(t.Context(), "k", "held"))
		used, unread := newLinear(t, "used", o, n)[0], newLinear(t, "unread", o, n)[0]
		read(used, 50)
		read(used, 50)
		read(unread, 2000)
		require.Greater(t, unread.Stats().Bytes, int64(12<<20))

		hot := clustertest.NewCache(t, n, o)
		for range 5 {
			t.Log("loads:", read(hot, 1200), "unread bytes:", unread.Stats().Bytes)
			require.Zero(t, read(used, 50))
		}
		require.Less(t, read(hot, 1200), int64(12))
		clustertest.RequireAll(t, "k", "held", locks)

		// The memory moves back when the Linearizable cache is the busy one.
		for range 3 {
			read(unread, 1200)
		}
		require.Less(t, read(unread, 1200), int64(12))
	})
}
