package repair

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/version"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// plantEntry stores e on one node only, as if the node had it from a snapshot.
func plantEntry(t *testing.T, n *peercache.Node, cache, key string, e protocol.Entry) {
	internals := clustertest.InternalsOf(n)
	ns, err := internals.Store.Namespace(cache)
	require.NoError(t, err)
	_, stored, err := internals.Store.Apply(ns, key, e, store.FromRequest)
	require.NoError(t, err)
	require.True(t, stored)
}

// A request may end on the owner a moment before its caller stops waiting for the reply.
func TestUnfinishedReadRepairServesNothing(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		cache := clustertest.NewCache(t, c.Nodes[1], peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		clustertest.WaitGracePeriod(c)
		require.NoError(t, cache.Set(t.Context(), key, "old"))
		old, _ := clustertest.InternalsOf(c.Nodes[1]).Peek(cache.Name(), key)
		require.NoError(t, cache.Set(t.Context(), key, "new"))

		c.Network.Delay(c.Host(1), c.Host(2), 150*time.Millisecond)
		c.Kill(0)
		c.WaitFor("node 2 owns the key", time.Minute, func() bool { return len(c.Nodes[2].Members()) == 2 })
		plantEntry(t, c.Nodes[2], cache.Name(), key, old)

		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Millisecond)
		defer cancel()
		get := protocol.Get{Mode: protocol.GetStored, Cache: cache.Name(), Key: key}
		reply := clustertest.InternalsOf(c.Nodes[2]).Reader.ServeGet(
			ctx, c.Nodes[1].Self().Incarnation, mux.Request{Body: get.Append(nil)},
			func(mux.Reply) bool { return true })
		require.EqualValues(t, protocol.ReplyError, reply.Code)
	})
}

// A member that restarts from a snapshot may have an entry that has since been deleted,
// and whose tombstone the other owners have replaced with a watermark.
func TestReadRepairTakesNoDeletedEntryFromJoiningMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
		cache := clustertest.NewCache(t, c.Nodes[0], peercache.Options[string]{})
		owner := clustertest.InternalsOf(c.Nodes[0])
		repairer := clustertest.InternalsOf(c.Nodes[1])
		require.NoError(t, cache.Set(t.Context(), "k", "deleted"))
		old, _ := owner.Peek(cache.Name(), "k")
		require.NoError(t, cache.Delete(t.Context(), "k"))

		c.Network.DelayAll(100 * time.Millisecond)
		joining := c.Start(2)
		c.WaitFor("node 2 is joining", time.Minute, func() bool {
			return slices.ContainsFunc(c.Nodes[1].Members(), func(m peercache.Member) bool {
				return m.State == peercache.MemberJoining
			})
		})
		c.Network.Delay(c.Host(1), c.Host(2), 0)
		c.Network.Delay(c.Host(2), c.Host(1), 0)
		plantEntry(t, joining, cache.Name(), "k", old)
		owner.Evict(cache.Name(), "k")
		ns := repairer.Namespace(cache.Name())
		repairer.Store.Entries.Remove(ns.Key("k")) // Node 1 plays a new owner.

		repairer.Shards.CopyFromCoOwners(t.Context(), ns, "k", true)
		e, _ := repairer.Peek(cache.Name(), "k")
		require.Empty(t, e.Value)
	})
}

// deleteWithoutTombstone deletes key through cache. The given members then evict the
// tombstone, as a full store would, so that only their GC watermarks record the deletion.
func deleteWithoutTombstone(t *testing.T, cache *peercache.Cache[string], key string, members []*peercache.Node) {
	require.NoError(t, cache.Delete(t.Context(), key))
	for _, n := range members {
		if _, ok := clustertest.InternalsOf(n).Peek(cache.Name(), key); ok {
			clustertest.InternalsOf(n).Evict(cache.Name(), key)
		}
	}
}

// requireNeverOld reads key in every way. The reads may time out, but must not return "old".
func requireNeverOld(t *testing.T, cache *peercache.Cache[string], key string) {
	load := func(context.Context) (string, error) { return "new", nil }
	for _, read := range []func(context.Context) string{
		func(ctx context.Context) string { v, _, _ := cache.Lookup(ctx, key); return v },
		func(ctx context.Context) string { v, _ := cache.LookupMany(ctx, []string{key, "other"}); return v[key] },
		func(ctx context.Context) string { v, _ := cache.GetOrLoad(ctx, key, load); return v },
	} {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		require.NotEqual(t, "old", read(ctx))
		cancel()
	}
}

// Member 0 misses a deletion during a pause, and cannot finish its sync afterwards.
func TestUnfinishedSyncServesNoDeletedEntry(t *testing.T) {
	long.Medium(t)
	syncOnlyFromOwners := func(c *peercachetest.Cluster, interimOwners []int) int {
		for i := 1; i < len(c.Nodes); i++ {
			if !slices.Contains(interimOwners, i) {
				clustertest.RefuseRequests(c.Nodes[i], protocol.OpCompare)
			}
		}
		c.Resume(0)
		return 0
	}
	for name, tc := range map[string]struct {
		copies int
		// resume resumes member 0, and returns the member through which to read.
		resume func(c *peercachetest.Cluster, interimOwners []int) int
	}{
		"the owners have sent the shard": {2, syncOnlyFromOwners},
		"an owner sends the shard and dies": {2, func(c *peercachetest.Cluster, interimOwners []int) int {
			syncOnlyFromOwners(c, interimOwners)
			time.Sleep(5 * time.Second)
			c.Kill(1)
			return 0
		}},
		"only a previous owner has seen the deletion": {1, func(c *peercachetest.Cluster, interimOwners []int) int {
			clustertest.RefuseTransfers(c.Nodes[interimOwners[0]])
			c.Resume(0)
			return 0
		}},
		"a new owner copies the entry": {3, func(c *peercachetest.Cluster, _ []int) int {
			for _, n := range c.Nodes[1:] {
				clustertest.RefuseTransfers(n)
			}
			c.Resume(0)
			time.Sleep(time.Minute) // Member 3 drops the shard, and with it the watermark.
			c.Kill(2)
			return 3
		}},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) {
					cfg.ReplicationFactor = tc.copies
				})
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, []int{0, 1, 2}[:tc.copies]...)
				require.NoError(t, caches[1].Set(t.Context(), key, "old"))
				c.Pause(0)
				time.Sleep(8 * time.Second)
				deleteWithoutTombstone(t, caches[1], key, c.Nodes[1:])
				var interimOwners []int
				for i, n := range c.Nodes {
					if i > 0 && slices.Contains(n.Owners(caches[i].Name(), key), n.Self()) {
						interimOwners = append(interimOwners, i)
					}
				}

				reader := tc.resume(c, interimOwners)
				time.Sleep(5 * time.Second)
				require.Positive(t, c.Nodes[reader].Stats().ShardsSyncing)

				// This step follows a miss. The entry may have arrived since the read repair.
				n := clustertest.InternalsOf(c.Nodes[reader])
				ns := n.Namespace(caches[reader].Name())
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				_, found := n.Shards.FindBeforeLoad(ctx, ns, key, nil)
				assert.False(t, found)

				requireNeverOld(t, caches[reader], key)
			})
		})
	}
}

// A watermark that covers a whole shard must not hide the entries that its source has.
func TestUnfinishedSyncKeepsEntryOfCompletedSource(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, caches[1].Set(t.Context(), key, "v"))
		clustertest.WaitGracePeriod(c)
		clustertest.RefuseRequests(c.Nodes[2], protocol.OpCompare)
		c.Pause(0)
		source := clustertest.InternalsOf(c.Nodes[1])
		shard := ring.ShardOf(ring.Keyspace(caches[1].Name()), key)
		source.Store.MergeGCWatermarks(shard, version.Watermarks{All: source.Local.HLC.Next()})
		source.Store.Vectors.NextSeq(shard)
		time.Sleep(1500 * time.Millisecond)
		c.Resume(0)

		time.Sleep(time.Second)
		require.Positive(t, c.Nodes[0].Stats().ShardsSyncing)
		clustertest.RequireAll(t, key, "v", caches[0])
	})
}

// A primary misses a deletion during a pause, while it is loading the key.
func TestReadJoinsNoLoadFromBeforePause(t *testing.T) {
	long.Medium(t)
	for _, tc := range []struct{ ownLoader, syncing bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", tc), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				start := time.Now()
				load := func(ctx context.Context) (string, error) {
					if time.Since(start) > 3*time.Second {
						return "new", nil
					}
					task.Sleep(ctx, 6200*time.Millisecond)
					return "old", nil
				}
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{
					Load: func(ctx context.Context, _ string) (string, error) { return load(ctx) },
				})
				key := clustertest.KeyOf(c, 0, 1)
				get := func() (string, error) {
					if tc.ownLoader {
						return caches[0].GetOrLoad(t.Context(), key, load)
					}
					return caches[0].Get(t.Context(), key)
				}
				var wg sync.WaitGroup
				defer wg.Wait()
				wg.Go(func() { _, _ = get() })
				time.Sleep(100 * time.Millisecond)
				c.Pause(0)
				time.Sleep(4 * time.Second)
				deleteWithoutTombstone(t, caches[1], key, c.Nodes[1:])
				if tc.syncing {
					clustertest.RefuseTransfers(c.Nodes[1])
				}
				c.Resume(0)

				time.Sleep(2 * time.Second)
				got, err := get()
				require.NoError(t, err)
				require.Equal(t, "new", got)
			})
		})
	}
}

// While shard transfers saturate the processors, each round trip can take hundreds of
// milliseconds. A read repair needs only one round trip, even for a key without a value, and
// even if another cache has tag watermarks that the source has not acknowledged.
func TestReadRepairTakesOneRoundTrip(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 12, 0, 1)
		stored := keys[:4]
		deleted := keys[4:8]
		neverWritten := keys[8:]
		for _, key := range slices.Concat(stored, deleted) {
			require.NoError(t, caches[1].Set(t.Context(), key, "v"))
		}
		clustertest.WaitGracePeriod(c)
		for _, n := range c.Nodes[1:] {
			clustertest.RefuseRequests(n, protocol.OpCompare)
			clustertest.RefuseRequests(n, protocol.OpPushTags)
		}
		c.Pause(0)
		time.Sleep(1500 * time.Millisecond)
		c.Resume(0)
		time.Sleep(time.Second)
		require.NoError(t, caches[1].Delete(t.Context(), deleted...))
		primary := clustertest.InternalsOf(c.Nodes[0])
		primary.Store.Tags.MergeWatermarks([]protocol.TagWatermark{{
			Cache: protocol.AnyTag(ring.Keyspace("other")).Cache(), Origin: 1, Seq: 1, DeletedAt: 1,
		}}, nil)
		const roundTrip = 20 * time.Millisecond
		c.Network.DelayAll(roundTrip / 2)

		kinds := map[string][]string{"stored": stored, "deleted": deleted, "never written": neverWritten}
		for name, keys := range kinds {
			// Member 2 owns none of the keys, and needs a further round trip to the primary.
			for i, tc := range []struct {
				reader  int
				isBatch bool
				want    time.Duration
			}{
				{0, false, roundTrip}, {0, true, roundTrip}, {2, false, 2 * roundTrip}, {2, true, 2 * roundTrip},
			} {
				var found bool
				var err error
				took := clustertest.Elapsed(func() {
					if tc.isBatch {
						var values map[string]string
						values, err = caches[tc.reader].LookupMany(t.Context(), keys[i:i+1])
						found = len(values) == 1
					} else {
						_, found, err = caches[tc.reader].Lookup(t.Context(), keys[i])
					}
				})
				require.NoError(t, err)
				assert.Equal(t, name == "stored", found, "%s: %+v", name, tc)
				assert.Less(t, took, tc.want+roundTrip/2, "%s: %+v", name, tc)
			}
		}
		require.True(t, primary.Shards.Syncing(ring.ShardOf(ring.Keyspace(caches[0].Name()), keys[0])))
	})
}

// raiseWatermarkOver writes keys that expire at once through cache, until n has merged their
// GC watermarks into a watermark that also covers key.
func raiseWatermarkOver(t *testing.T, n *peercache.Node, cache *peercache.Cache[string], key string) {
	internals := clustertest.InternalsOf(n)
	ns := internals.Namespace(cache.Name())
	shard := ring.ShardOf(ns.Keyspace, key)
	require.True(t, internals.Shards.Syncing(shard))
	for i := 0; internals.Store.MinVersion(ns, key).Order.Write.IsZero(); i++ {
		if other := fmt.Sprint("other-", i); ring.ShardOf(ns.Keyspace, other) == shard {
			require.NoError(t, cache.Set(t.Context(), other, "v", peercache.WithTTL(time.Millisecond)))
			time.Sleep(2 * time.Millisecond)
			internals.Store.Purge(shard, nil)
		}
	}
}

// resumeWithoutTransfers resumes the given members, whose syncs then cannot finish.
func resumeWithoutTransfers(c *peercachetest.Cluster, members ...int) {
	for _, n := range c.Nodes {
		clustertest.RefuseTransfers(n)
	}
	for _, i := range members {
		c.Resume(i)
	}
	time.Sleep(5 * time.Second)
}

// A primary misses a Set during a pause, and its GC watermark later covers the key.
func TestReadRepairFindsValueBelowWatermark(t *testing.T) {
	long.Medium(t)
	for name, read := range map[string]func(context.Context, *peercache.Cache[string], string) (string, error){
		"Lookup": func(ctx context.Context, cache *peercache.Cache[string], key string) (string, error) {
			v, _, err := cache.Lookup(ctx, key)
			return v, err
		},
		"LookupMany": func(ctx context.Context, cache *peercache.Cache[string], key string) (string, error) {
			values, err := cache.LookupMany(ctx, []string{key})
			return values[key], err
		},
		"GetOrLoad": func(ctx context.Context, cache *peercache.Cache[string], key string) (string, error) {
			return cache.GetOrLoad(ctx, key, func(context.Context) (string, error) { return "loaded", nil })
		},
	} {
		for _, reader := range []int{0, 2} {
			t.Run(fmt.Sprintf("%s on member %d", name, reader), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3)
					caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
					key := clustertest.KeyOf(c, 0, 1)
					c.Pause(0)
					clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
					require.NoError(t, caches[1].Set(t.Context(), key, "v"))
					resumeWithoutTransfers(c, 0)
					raiseWatermarkOver(t, c.Nodes[0], caches[1], key)

					v, err := read(t.Context(), caches[reader], key)
					require.NoError(t, err)
					require.Equal(t, "v", v)
				})
			})
		}
	}
}

// Member 0 misses two writes of a key, and member 1 misses the second write.
func TestReadRepairRecoversNoOlderValue(t *testing.T) {
	long.Medium(t)
	for write, want := range map[string]string{"Set": "new", "Delete": "", "Delete without tombstone": ""} {
		t.Run(write, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
				key := clustertest.KeyOf(c, 0, 1, 2)
				c.Pause(0)
				time.Sleep(8 * time.Second)
				require.NoError(t, caches[1].Set(t.Context(), key, "old"))
				c.Pause(1)
				time.Sleep(8 * time.Second)
				switch write {
				case "Set":
					require.NoError(t, caches[2].Set(t.Context(), key, want))
				case "Delete":
					require.NoError(t, caches[2].Delete(t.Context(), key))
				default:
					deleteWithoutTombstone(t, caches[2], key, c.Nodes[2:])
				}
				resumeWithoutTransfers(c, 0, 1)
				raiseWatermarkOver(t, c.Nodes[0], caches[2], key)

				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				v, _, err := caches[0].Lookup(ctx, key)
				require.NoError(t, err)
				require.Equal(t, want, v)
			})
		})
	}
}

// The member that has replaced a paused primary keeps a value that the owners then delete.
func TestReadRepairDoesNotWaitForRejectedValue(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		c.Pause(0)
		time.Sleep(8 * time.Second)
		require.NoError(t, caches[1].Set(t.Context(), key, "old"))
		resumeWithoutTransfers(c, 0)
		deleteWithoutTombstone(t, caches[1], key, c.Nodes[:2])

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for _, cache := range caches {
			_, found, err := cache.Lookup(ctx, key)
			require.NoError(t, err)
			require.False(t, found)
		}
	})
}

// During a pause, a small primary misses a Set whose value is too large for its store.
func TestReadRepairOfOversizedValueDropsOlderValue(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			cfg.MaxBytes = []int64{1 << 20, 256 << 20}[i]
		})
		caches := clustertest.NewCaches(t, c, peercache.Options[string]{})
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, caches[1].Set(t.Context(), key, "old"))
		c.Pause(0)
		time.Sleep(8 * time.Second)
		require.NoError(t, caches[1].Set(t.Context(), key, strings.Repeat("x", 512<<10)))
		resumeWithoutTransfers(c, 0)
		requireNeverOld(t, caches[0], key)
	})
}
