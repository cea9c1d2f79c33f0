package test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// mended is how soon after a link is back a holder has what it missed.
const mended = 2 * time.Second

// plain makes a cache without a loader on each node of a cluster.
func plain(t *testing.T, c *peercachetest.Cluster) (caches []*peercache.Cache[string]) {
	for _, n := range c.Nodes {
		cache, err := peercache.New(n, "plain", peercache.Options[string]{})
		require.NoError(t, err)
		caches = append(caches, cache)
	}
	return caches
}

func TestMissedWritesAreMended(t *testing.T) {
	for _, what := range []string{"set", "delete", "clear"} {
		t.Run(what, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				caches := plain(t, c)
				key := "k"
				for c.Nodes[0].Owners("plain", key)[0].Incarnation == c.Nodes[2].Self().Incarnation {
					key += "k"
				}
				require.NoError(t, caches[0].Set(t.Context(), key, "old"))
				old := clustertest.InternalsOf(c.Nodes[0]).Describe("plain", key)

				c.Network.Cut(c.Host(0), c.Host(2))
				c.Network.Cut(c.Host(1), c.Host(2))
				ctx, cancel := context.WithTimeout(t.Context(), 400*time.Millisecond)
				var err error
				switch what {
				case "set":
					err = caches[0].Set(ctx, key, "new")
				case "delete":
					err = caches[0].Delete(ctx, key)
				case "clear":
					err = caches[0].Clear(ctx)
				}
				cancel()
				require.Error(t, err, "an owner that may be living has not confirmed it")
				c.Network.HealAll()

				c.WaitFor("the third owner to have it", mended, func() bool {
					now := clustertest.InternalsOf(c.Nodes[2]).Describe("plain", key)
					return now != old && clustertest.InternalsOf(c.Nodes[0]).Describe("plain", key) == now && clustertest.InternalsOf(c.Nodes[1]).Describe("plain", key) == now
				})
				c.WaitFor("nothing to be pending", mended, func() bool {
					return c.Nodes[0].Stats().ReplicasBehind+c.Nodes[1].Stats().ReplicasBehind+c.Nodes[2].Stats().ReplicasBehind == 0
				})
			})
		})
	}
}

// 1. An owner dies, and the next ones copy what it had over slow links. 2. Writes come there meanwhile, and expire. What is
// copied is older than what was forgotten, and has to arrive all the same.
func TestCopiesArriveBesideWritesThatExpire(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) {
			cfg.Events = &peercache.Events{Key: peercache.KeyEvents{Expired: func(peercache.KeyEvent) {}}} // at once, and not when room is made
		})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		noise := make([]byte, 10_000)
		_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
		keys := make([]string, 1000)
		for i := range keys {
			keys[i] = fmt.Sprint("key", i)
			require.NoError(t, all[0].Set(t.Context(), keys[i], string(noise[i:])+string(noise[:i])))
		}
		time.Sleep(5 * time.Second)
		c.Network.RateAll(1_500_000)
		c.Vanish(3)
		for c.Nodes[0].Stats().ShardsSyncing == 0 || c.Nodes[1].Stats().ShardsSyncing == 0 {
			time.Sleep(10 * time.Millisecond)
		}
		short := make(map[string]string)
		for i := range 6000 {
			short[fmt.Sprint("short", i)] = "v"
		}
		require.NoError(t, all[0].SetMany(t.Context(), short, peercache.WithTTL(100*time.Millisecond)))
		time.Sleep(time.Minute)
		for _, key := range keys {
			for _, owner := range clustertest.OwnersOf(c, key) {
				require.NotEmpty(t, clustertest.InternalsOf(c.Nodes[owner]).Describe("things", key), "%s at %d", key, owner)
			}
		}
	})
}

// A node that was away for longer than a deletion is remembered as such still
// learns of it: what the others forgot is below their floors.
func TestDeletedStaysDeletedForWhoWasAwayForLong(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 2 })
		caches := plain(t, c)
		keys := make([]string, 100)
		for i := range keys {
			keys[i] = fmt.Sprint("key", i)
			require.NoError(t, caches[0].Set(t.Context(), keys[i], "old"))
		}
		c.Pause(2)
		c.WaitAgreeAmong(c.Nodes[:2]...)
		require.NoError(t, caches[0].Delete(t.Context(), keys[:50]...))
		time.Sleep(7 * time.Minute)
		c.Resume(2)
		c.WaitAgree()
		for i, key := range keys {
			for _, cache := range caches {
				v, ok, err := cache.Lookup(t.Context(), key)
				require.NoError(t, err)
				require.Equal(t, i >= 50, ok, "%s: %q", key, v)
			}
		}
	})
}

func TestShardsFilledIsTold(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		told := make(chan peercache.ShardsSynced, 100)
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 2 {
				cfg.Events = &peercache.Events{ShardsSynced: func(f peercache.ShardsSynced) { told <- f }}
			}
		})
		caches := plain(t, c)
		for i := range 500 {
			require.NoError(t, caches[0].Set(t.Context(), fmt.Sprint(i), "value"))
		}
		c.Kill(2)
		c.WaitAgreeAmong(c.Nodes[:2]...)
		for len(told) > 0 {
			<-told
		}
		n := c.Restart(2)
		c.WaitAgree()
		synctest.Wait()
		shards, bytes := 0, int64(0)
		for len(told) > 0 {
			f := <-told
			shards, bytes = shards+f.Shards, bytes+f.Bytes
		}
		require.GreaterOrEqual(t, shards, n.Stats().ShardsOwned)
		require.Positive(t, bytes)
		require.Equal(t, n.Stats().SyncBytes, bytes)
		require.Zero(t, n.Stats().ShardsSyncing)
	})
}

// hitRatio asks for keys by a zipf law, from all nodes in turn, and returns how
// many of the last part did not have to be loaded.
func hitRatio(t *testing.T, caches []*peercache.Cache[[]byte], loads *int, random *rand.Zipf, asks int) float64 {
	before := *loads
	for i := range asks {
		_, err := caches[i%len(caches)].Get(t.Context(), fmt.Sprint("page", random.Uint64()))
		require.NoError(t, err)
		if i%20 == 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	return 1 - float64(*loads-before)/float64(asks)
}

// The replicas of a full cache know what is hot at its primaries: soon after
// one of five died as much is hit as with four that never knew it.
func TestReplicasKnowWhatIsHot(t *testing.T) {
	long.Test(t)
	measure := func(t *testing.T, nodes int, dies bool) (ratio float64) {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, nodes, func(_ int, cfg *peercache.Config) { cfg.MaxBytes = 512 << 10 })
			var loads int
			var caches []*peercache.Cache[[]byte]
			for _, n := range c.Nodes {
				cache, err := peercache.New(n, "pages", peercache.Options[[]byte]{
					Load: func(context.Context, string) ([]byte, error) { loads++; return make([]byte, 200), nil },
				})
				require.NoError(t, err)
				caches = append(caches, cache)
			}
			random := rand.NewZipf(rand.New(rand.NewPCG(3, 4)), 1.1, 20, 20_000)
			hitRatio(t, caches, &loads, random, 40_000)
			if dies {
				c.Kill(0)
				caches = caches[1:]
				hitRatio(t, caches, &loads, random, 20_000) // 5 s
			}
			ratio = hitRatio(t, caches, &loads, random, 10_000)
		})
		return ratio
	}
	four, five := measure(t, 4, false), measure(t, 5, true)
	t.Logf("four: %.4f, four of five: %.4f", four, five)
	require.Greater(t, four, 0.5)
	require.InEpsilon(t, four, five, 0.05)
}
