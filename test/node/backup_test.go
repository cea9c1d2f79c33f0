package node

import (
	"bytes"
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

func TestClusterSnapshotRoundTrip(t *testing.T) {
	long.Test(t)
	for nodes := 1; nodes <= 4; nodes++ {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				a := clustertest.NewStores(t, c, "a")
				for i := range 1000 {
					require.NoError(t, a[i%3].Set(t.Context(), fmt.Sprint(i), fmt.Sprint("v", i)))
				}
				require.NoError(t, a[0].Set(t.Context(), "brief", "x", peercache.WithTTL(time.Minute)))
				require.NoError(t, a[0].Delete(t.Context(), "0", "1"))
				file, info := clustertest.Snapshot(
					t,
					c.Nodes[1],
					snapshot.Options{Scope: snapshot.Cluster},
				)
				require.EqualValues(t, 999, info.Entries)
				require.EqualValues(t, 2, info.Tombstones)
				require.Equal(t, ring.Shards, info.Shards)
				verified, err := snapshot.Verify(bytes.NewReader(file))
				require.NoError(t, err)
				verified.Took = info.Took
				require.Equal(t, info, verified)
				time.Sleep(30 * time.Second)

				d := peercachetest.NewCluster(t, nodes)
				b := clustertest.NewStores(t, d, "a")
				got, err := d.Nodes[0].Restore(t.Context(), bytes.NewReader(file), snapshot.RestoreOptions{})
				require.NoError(t, err)
				require.EqualValues(t, 999, got.Entries, got)
				require.Empty(t, got.Dropped)
				for _, cache := range b {
					for i := range 1000 {
						v, ok, err := cache.Lookup(t.Context(), fmt.Sprint(i))
						require.NoError(t, err)
						require.Equal(t, i > 1, ok, i)
						if ok {
							require.Equal(t, fmt.Sprint("v", i), v)
						}
					}
				}
				e, ok, err := b[0].LookupEntry(t.Context(), "brief")
				require.NoError(t, err)
				require.True(t, ok)
				require.LessOrEqual(t, time.Until(e.Expires), 30*time.Second)
				require.Greater(t, time.Until(e.Expires), 28*time.Second)
				// Wait for the restored entries to be replicated.
				time.Sleep(2 * time.Second)
				if nodes > 1 {
					d.Kill(nodes - 1)
					n, err := b[0].Len(context.Background())
					require.NoError(t, err)
					require.Equal(t, 999, n)
				}
			})
		})
	}
}

// TestSnapshotHasHotEntriesFirst checks that frequently accessed entries come
// first in a shard, even if the shard is copied in several pages.
func TestSnapshotHasHotEntriesFirst(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		a := clustertest.NewStores(t, c, "a")[0]
		var keys []string
		keyspace := ring.Keyspace("a")
		for i := 0; len(keys) < 9; i++ {
			if key := fmt.Sprint(i); ring.ShardOf(keyspace, key) == 7 {
				keys = append(keys, key)
				require.NoError(t, a.Set(t.Context(), key, clustertest.LargeValue(1<<20, uint64(i))))
			}
		}
		hot := []string{keys[2], keys[5], keys[8]}
		n := clustertest.InternalsOf(c.Nodes[0])
		for _, key := range hot {
			e, _ := n.Peek("a", key)
			e.Frequency = 1
			require.NoError(t, n.Store.Entries.Put(n.Namespace("a").Key(key), store.MetaOf(&e), e.Value))
		}
		for _, scope := range []snapshot.Scope{snapshot.Local, snapshot.Cluster} {
			file, _ := clustertest.Snapshot(t, c.Nodes[0], snapshot.Options{Scope: scope})
			r, err := snapshot.Open(bytes.NewReader(file))
			require.NoError(t, err)
			var order []string
			for e, err := range r.Entries() {
				require.NoError(t, err)
				order = append(order, e.Key)
			}
			require.ElementsMatch(t, keys, order)
			require.ElementsMatch(t, hot, order[:3])
		}
	})
}
