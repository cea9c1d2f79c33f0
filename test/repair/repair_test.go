package repair

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// repairTime is the time within which a replica receives the writes that it
// missed, once its link has healed.
const repairTime = 2 * time.Second

// TestMissedWritesAreRepaired checks that anti-entropy delivers a Set, Delete
// or Clear to an owner that missed it during a brief partition.
func TestMissedWritesAreRepaired(t *testing.T) {
	for _, what := range []string{"set", "delete", "clear"} {
		t.Run(what, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				caches := clustertest.NewStores(t, c, "plain")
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
				require.Error(t, err, "the write should fail without the partitioned owner's acknowledgement")
				c.Network.HealAll()

				c.WaitFor("the third owner has the write", repairTime, func() bool {
					now := clustertest.InternalsOf(c.Nodes[2]).Describe("plain", key)
					return now != old && clustertest.InternalsOf(c.Nodes[0]).Describe("plain", key) == now &&
						clustertest.InternalsOf(c.Nodes[1]).Describe("plain", key) == now
				})
				c.WaitFor("no replica is behind", repairTime, func() bool {
					return c.Nodes[0].Stats().ReplicasBehind+
						c.Nodes[1].Stats().ReplicasBehind+
						c.Nodes[2].Stats().ReplicasBehind == 0
				})
			})
		})
	}
}

// TestShardTransferSurvivesExpiringWrites covers this race:
//
//  1. An owner dies, and the new owners transfer its shards over slow links.
//  2. During the transfer, the new owners receive writes that expire and raise
//     the GC watermark.
//  3. The transferred entries are older than the watermark, but must still be
//     stored.
func TestShardTransferSurvivesExpiringWrites(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) {
			// With an Expired callback, entries are removed as soon as they
			// expire instead of when their memory is needed.
			cfg.Events = &peercache.Events{Key: peercache.KeyEvents{Expired: func(peercache.KeyEvent) {}}}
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
				require.NotEmpty(
					t,
					clustertest.InternalsOf(c.Nodes[owner]).Describe("things", key),
					"%s at %d",
					key,
					owner,
				)
			}
		}
	})
}

// TestDeleteOutlivesTombstoneForPausedNode pauses a node for longer than
// tombstones are kept. The node must still drop the deleted keys when it
// resumes, because they are below the other members' GC watermarks.
func TestDeleteOutlivesTombstoneForPausedNode(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 2 })
		caches := clustertest.NewStores(t, c, "plain")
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

// TestShardsSyncedEvent checks that the ShardsSynced events of a restarted node
// account for all of its shards and transferred bytes.
func TestShardsSyncedEvent(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		events := make(chan peercache.ShardsSynced, 100)
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 2 {
				cfg.Events = &peercache.Events{ShardsSynced: func(f peercache.ShardsSynced) { events <- f }}
			}
		})
		caches := clustertest.NewStores(t, c, "plain")
		for i := range 500 {
			require.NoError(t, caches[0].Set(t.Context(), fmt.Sprint(i), "value"))
		}
		c.Kill(2)
		c.WaitAgreeAmong(c.Nodes[:2]...)
		for len(events) > 0 {
			<-events
		}
		n := c.Restart(2)
		c.WaitAgree()
		synctest.Wait()
		shards := 0
		bytes := int64(0)
		for len(events) > 0 {
			f := <-events
			shards += f.Shards
			bytes += f.Bytes
		}
		require.GreaterOrEqual(t, shards, n.Stats().ShardsOwned)
		require.Positive(t, bytes)
		require.Equal(t, n.Stats().SyncBytes, bytes)
		require.Zero(t, n.Stats().ShardsSyncing)
	})
}

// hitRatio reads Zipf-distributed keys from the caches in turn and returns the
// fraction of reads that did not cause a load.
func hitRatio(t *testing.T, caches []*peercache.Cache[[]byte], loads *int, random *rand.Zipf, requests int) float64 {
	before := *loads
	for i := range requests {
		_, err := caches[i%len(caches)].Get(t.Context(), fmt.Sprint("page", random.Uint64()))
		require.NoError(t, err)
		if i%20 == 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	return 1 - float64(*loads-before)/float64(requests)
}

// TestReplicasKeepHotKeys checks that the replicas of a full cache retain the
// keys that are hot on their primaries. Soon after one of five nodes dies, the
// hit ratio must match that of a cluster that always had four nodes.
func TestReplicasKeepHotKeys(t *testing.T) {
	long.Scale(t)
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
				hitRatio(t, caches, &loads, random, 20_000) // Allow 5 s for recovery.
			}
			ratio = hitRatio(t, caches, &loads, random, 10_000)
		})
		return ratio
	}
	four := measure(t, 4, false)
	five := measure(t, 5, true)
	t.Logf("four: %.4f, four of five: %.4f", four, five)
	require.Greater(t, four, 0.5)
	require.InEpsilon(t, four, five, 0.05)
}

// Two members have outlived so many younger members that their version vectors are
// full. Each must still notice the other's writes after a partition.
func TestRepairWithFullVersionVectors(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{ReadReplicas: true})
		for _, n := range c.Nodes {
			node := clustertest.InternalsOf(n)
			shard := ring.ShardOf(node.Namespace("things").Keyspace, "k")
			for i := range uint64(version.MaxOrigins) {
				node.Store.Vectors.Record(shard, node.Store.Vectors.DropCount(shard), 1<<63+i, 1)
			}
		}
		for round := range 8 {
			c.Network.Partition(c.Hosts(0), c.Hosts(1))
			time.Sleep(6 * time.Second)
			require.NoError(t, all[round%2].Set(t.Context(), "k", "old"))
			time.Sleep(time.Second)
			require.NoError(t, all[1-round%2].Set(t.Context(), "k", fmt.Sprint(round)))
			c.Network.HealAll()
			c.WaitAgree()
			time.Sleep(10 * time.Second)
			clustertest.RequireAll(t, "k", fmt.Sprint(round), all...)
		}
	})
}
