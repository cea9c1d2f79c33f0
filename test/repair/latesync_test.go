package repair

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// In the tests of this file, the last member deletes or overwrites a key during a long
// partition. The partition heals, but the syncs that would remove the old value are late.

// A layout describes a partition that separates the primary of a key, which is member 0,
// from the last member.
type layout struct {
	members int
	owners  []int
	sides   [][]int
}

var layouts = map[string]layout{
	"both owners on one side": {4, []int{0, 1}, [][]int{{0, 1}, {2, 3}}},
	"owners on both sides":    {3, []int{0, 1, 2}, [][]int{{0, 1}, {2}}},
	"three sides":             {3, []int{0, 1}, [][]int{{0}, {1}, {2}}},
}

// A lateSync is a cluster that will be partitioned as its layout describes.
type lateSync struct {
	*peercachetest.Cluster
	layout
	key string
}

// forEachLayout runs test with a new cluster for each of the layouts.
func forEachLayout(t *testing.T, test func(*testing.T, *lateSync)) {
	for name, s := range layouts {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { test(t, newLateSync(t, s)) })
		})
	}
}

func newLateSync(t *testing.T, s layout) *lateSync {
	c := peercachetest.NewCluster(t, s.members, func(_ int, cfg *peercache.Config) {
		cfg.ReplicationFactor = len(s.owners)
	})
	clustertest.WaitGracePeriod(c)
	return &lateSync{Cluster: c, layout: s, key: clustertest.KeyOf(c, s.owners...)}
}

func (c *lateSync) partition() {
	for i, side := range c.sides {
		for _, other := range c.sides[:i] {
			c.Network.Partition(c.Hosts(side...), c.Hosts(other...))
		}
	}
	for _, side := range c.sides {
		c.WaitAgreeAmong(c.Nodes[side[0] : side[0]+len(side)]...)
	}
}

// heal ends the partition, and waits until all members see each other. No shard is
// transferred until allowSyncs is called.
func (c *lateSync) heal(t *testing.T, cache string) (allowSyncs func()) {
	var allows []func()
	for _, n := range c.Nodes {
		allows = append(allows, clustertest.RefuseRequests(n, protocol.OpSync))
	}
	c.Network.HealAll()
	clustertest.Eventually(t, "all members see each other", func() bool {
		for _, n := range c.Nodes {
			if len(n.Members()) < c.members {
				return false
			}
		}
		return true
	})
	time.Sleep(2 * time.Second)
	primary := clustertest.InternalsOf(c.Nodes[0])
	require.True(t, primary.Shards.Syncing(ring.ShardOf(primary.Namespace(cache).Keyspace, c.key)))
	return func() {
		for _, allow := range allows {
			allow()
		}
	}
}

// outlastTombstones is longer than the lifetime of a tombstone.
const outlastTombstones = 7 * time.Minute

// deleteDuringPartition partitions the cluster, deletes the key, waits until its tombstone has
// expired, and heals the partition.
func deleteDuringPartition[V any](t *testing.T, c *lateSync, all []*peercache.Cache[V]) (allowSyncs func()) {
	c.partition()
	require.NoError(t, all[c.members-1].Delete(t.Context(), c.key))
	time.Sleep(outlastTombstones)
	return c.heal(t, all[0].Name())
}

// TestLateSyncServesNoOldNearCopy keeps a key in the near caches of its owners, while the other
// side overwrites the key.
func TestLateSyncServesNoOldNearCopy(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newLateSync(t, layouts["both owners on one side"])
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		require.NoError(t, all[0].Set(t.Context(), c.key, "old"))
		c.partition()
		require.NoError(t, all[3].Set(t.Context(), c.key, "new"))
		time.Sleep(outlastTombstones)
		for range 100 {
			clustertest.RequireAll(t, c.key, "old", all[:2]...)
		}
		c.heal(t, all[0].Name())
		clustertest.RequireAll(t, c.key, "new", all...)
	})
}

func TestLateSyncServesNoDeletedValue(t *testing.T) {
	long.Test(t)
	forEachLayout(t, func(t *testing.T, c *lateSync) {
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		require.NoError(t, all[0].Set(t.Context(), c.key, "old"))
		clustertest.RequireAll(t, c.key, "old", all...)
		allowSyncs := deleteDuringPartition(t, c, all)

		var wg sync.WaitGroup
		for _, cache := range all {
			wg.Go(func() {
				_, found, err := cache.Lookup(t.Context(), c.key)
				assert.NoError(t, err)
				assert.False(t, found)
			})
			wg.Go(func() {
				values, err := cache.GetMany(t.Context(), []string{c.key, "other"})
				assert.NoError(t, err)
				assert.Empty(t, values)
			})
		}
		time.Sleep(2 * time.Second)
		allowSyncs()
		wg.Wait()
		c.WaitAgree()
		time.Sleep(repairTime)
		clustertest.RequireHeld(t, all, c.key, "")
	})
}

func TestLateSyncIncrementsNoDeletedValue(t *testing.T) {
	long.Test(t)
	for name, store := range map[string]func(context.Context, *peercache.Cache[int64], string) error{
		"written": func(ctx context.Context, cache *peercache.Cache[int64], key string) error {
			return cache.Set(ctx, key, 100)
		},
		"loaded": func(ctx context.Context, cache *peercache.Cache[int64], key string) error {
			return clustertest.Err(cache.GetOrLoad(ctx, key, func(context.Context) (int64, error) { return 100, nil }))
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachLayout(t, func(t *testing.T, c *lateSync) {
				all := clustertest.NewCaches(t, c.Cluster, peercache.Options[int64]{})
				require.NoError(t, store(t.Context(), all[0], c.key))
				allowSyncs := deleteDuringPartition(t, c, all)

				defer time.AfterFunc(5*time.Second, allowSyncs).Stop()
				e, err := peercache.Increment(t.Context(), all[0], c.key, 1)
				require.NoError(t, err)
				require.EqualValues(t, 1, e.Value)
			})
		})
	}
}

// TestLateSyncRecoversNoDeletedValue checks that a write with IfVersion of the deleted value fails.
// The primary has dropped that value, but the replica on its side of the partition still has it.
func TestLateSyncRecoversNoDeletedValue(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newLateSync(t, layouts["owners on both sides"])
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		require.NoError(t, all[0].Set(t.Context(), c.key, "old"))
		old, _, err := all[0].LookupEntry(t.Context(), c.key)
		require.NoError(t, err)
		deleteDuringPartition(t, c, all)

		err = all[0].Set(t.Context(), c.key, "based on old", peercache.IfVersion(old.Version))
		require.ErrorIs(t, err, peercache.ErrConflict)
	})
}

// TestLateSyncLoadsDeletedValueOnce checks that a read of a deleted loaded value does not wait
// for the sync. The key is loaded once more, although the watermark covers the new value too.
func TestLateSyncLoadsDeletedValueOnce(t *testing.T) {
	long.Test(t)
	for _, loader := range []string{"Options.Load", "GetOrLoad"} {
		t.Run(loader, func(t *testing.T) {
			forEachLayout(t, func(t *testing.T, c *lateSync) {
				var source clustertest.Source
				var opts peercache.Options[string]
				if loader == "Options.Load" {
					opts.Load = source.Load
				}
				all := clustertest.NewCaches(t, c.Cluster, opts)
				get := func(cache *peercache.Cache[string]) (string, error) {
					if opts.Load != nil {
						return cache.Get(t.Context(), c.key)
					}
					return cache.GetOrLoad(t.Context(), c.key, func(ctx context.Context) (string, error) {
						return source.Load(ctx, c.key)
					})
				}
				source.Set("old")
				require.NoError(t, clustertest.Err(get(all[0])))
				source.Set("new")
				deleteDuringPartition(t, c, all)

				for range 3 {
					for _, cache := range all {
						value, err := get(cache)
						require.NoError(t, err)
						require.Equal(t, "new", value)
						time.Sleep(time.Second / 4) // The loaded value reaches the replicas.
					}
				}
				require.EqualValues(t, 2, source.Calls.Load())
			})
		})
	}
}

func TestLateSyncDelaysNoOverwrite(t *testing.T) {
	long.Test(t)
	forEachLayout(t, func(t *testing.T, c *lateSync) {
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		require.NoError(t, all[0].Set(t.Context(), c.key, "old"))
		allowSyncs := deleteDuringPartition(t, c, all)

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		require.NoError(t, all[0].Set(ctx, c.key, "new"))
		clustertest.RequireAll(t, c.key, "new", all...)
		allowSyncs()
		c.WaitAgree()
		clustertest.RequireAll(t, c.key, "new", all...)
	})
}

// TestLateSyncLosesNoWriteToReloads reloads more keys of a shard than the shard has watermarks.
// The sync must still copy the older sessions that only the other side has.
func TestLateSyncLosesNoWriteToReloads(t *testing.T) {
	long.Test(t)
	forEachLayout(t, func(t *testing.T, c *lateSync) {
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{Load: clustertest.EchoKey})
		keyspace := clustertest.InternalsOf(c.Nodes[0]).Namespace(all[0].Name()).Keyspace
		var keys []string
		for i := 0; len(keys) < 110; i++ {
			if key := fmt.Sprint(i); ring.ShardOf(keyspace, key) == ring.ShardOf(keyspace, c.key) {
				keys = append(keys, key)
			}
		}
		sessions := keys[:10]
		rows := keys[10:]
		last := all[c.members-1]
		c.partition()
		for _, key := range sessions {
			require.NoError(t, last.Set(t.Context(), key, "session"))
		}
		time.Sleep(time.Second)
		require.NoError(t, all[0].Delete(t.Context(), rows...))
		require.NoError(t, clustertest.Err(all[0].GetMany(t.Context(), rows)))
		time.Sleep(time.Second)
		require.NoError(t, last.Delete(t.Context(), rows...))
		time.Sleep(outlastTombstones)
		allowSyncs := c.heal(t, all[0].Name())

		for _, owner := range all[:2] {
			require.NoError(t, clustertest.Err(owner.GetMany(t.Context(), rows)))
		}
		allowSyncs()
		c.WaitAgree()
		time.Sleep(repairTime)
		for _, key := range sessions {
			clustertest.RequireAll(t, key, "session", all...)
		}
	})
}

// TestLateSyncWaitEndsWithSilentSource cuts the deleting side off again. The owners then serve
// their value, as in any partition.
func TestLateSyncWaitEndsWithSilentSource(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newLateSync(t, layouts["both owners on one side"])
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		require.NoError(t, all[0].Set(t.Context(), c.key, "old"))
		deleteDuringPartition(t, c, all)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _, err := all[0].Lookup(ctx, c.key)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		time.AfterFunc(time.Second, func() { c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3)) })
		clustertest.RequireAll(t, c.key, "old", all[0])
	})
}

// TestSlowSyncOutlastsOrphanRetention lets the other side load so many values that their transfer
// takes longer than a member normally keeps the shards that it has lost.
func TestSlowSyncOutlastsOrphanRetention(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newLateSync(t, layouts["both owners on one side"])
		all := clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{})
		keys := clustertest.KeysOf(c.Cluster, 50, 0, 1)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, "old"))
		}
		c.partition()
		require.NoError(t, all[2].Delete(t.Context(), keys...))
		for i := range 6000 {
			_, err := all[2].GetOrLoad(t.Context(), fmt.Sprint("row-", i), func(context.Context) (string, error) {
				return clustertest.LargeValue(16<<10, uint64(i)), nil
			})
			require.NoError(t, err)
		}
		time.Sleep(outlastTombstones)

		c.Network.RateAll(256 << 10)
		c.Network.HealAll()
		time.Sleep(clustertest.OrphanRetention)
		require.False(t, clustertest.InternalsOf(c.Nodes[0]).Synced())
		c.WaitFor("the owners have synced", 10*time.Minute, func() bool {
			return clustertest.InternalsOf(c.Nodes[0]).Synced() && clustertest.InternalsOf(c.Nodes[1]).Synced()
		})
		values, err := all[0].GetMany(t.Context(), keys)
		require.NoError(t, err)
		require.Empty(t, values)
	})
}
