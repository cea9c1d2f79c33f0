package linearizable

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// TestLinearizableSnapshot checks that a cluster snapshot includes linearizable
// caches, and that such a cache is restored only if it has had no other writes.
// Otherwise a restore could resurrect deleted keys.
func TestLinearizableSnapshot(t *testing.T) {
	long.Test(t)
	for _, by := range []string{"member", "client"} {
		t.Run(by, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				// begin starts a cluster. It returns the node that takes and
				// restores snapshots, and the members' caches.
				begin := func() (*peercache.Node, []*peercache.Cache[string]) {
					c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
					caches := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
					if by == "client" {
						return c.StartClient(), caches
					}
					return c.Nodes[1], caches
				}
				n, locks := begin()
				for i := range 300 {
					require.NoError(
						t,
						locks[i%3].Set(
							ctx,
							fmt.Sprint(i),
							fmt.Sprint("held by ", i),
							peercache.WithTTL(time.Duration(i%2)*time.Hour),
						),
					)
				}
				require.NoError(t, locks[0].Delete(ctx, "7"))
				before, _, err := locks[0].LookupEntry(ctx, "1")
				require.NoError(t, err)
				var file bytes.Buffer
				info, err := n.Snapshot(ctx, &file, snapshot.Options{Scope: snapshot.Cluster})
				require.NoError(t, err)
				require.EqualValues(t, 299, info.Entries)
				info, err = snapshot.Verify(bytes.NewReader(file.Bytes()))
				require.NoError(t, err)
				require.EqualValues(t, 299, info.Entries)

				n, locks = begin()
				restore := func(o snapshot.RestoreOptions) snapshot.RestoreInfo {
					info, err := n.Restore(ctx, bytes.NewReader(file.Bytes()), o)
					require.NoError(t, err)
					return info
				}
				time.Sleep(time.Minute)
				require.EqualValues(t, 299, restore(snapshot.RestoreOptions{DryRun: true}).Entries)
				_, ok, err := locks[0].Lookup(ctx, "1")
				require.NoError(t, err)
				require.False(t, ok)

				require.EqualValues(t, 299, restore(snapshot.RestoreOptions{}).Entries)
				for i := range 300 {
					e, ok, err := locks[i%3].LookupEntry(ctx, fmt.Sprint(i))
					require.NoError(t, err)
					require.Equal(t, i != 7, ok, i)
					if ok {
						require.Equal(t, fmt.Sprint("held by ", i), e.Value)
						require.Equal(t, i%2 == 1, !e.Expires.IsZero())
					}
				}
				after, _, err := locks[0].LookupEntry(ctx, "1")
				require.NoError(t, err)
				require.Positive(t, after.Version.Compare(before.Version), "restored entries should get newer versions")
				require.False(t, after.Expires.After(before.Expires), "a restore should not extend the TTL")

				again := restore(snapshot.RestoreOptions{})
				require.Zero(t, again.Entries)
				require.Equal(t, map[string]int64{snapshot.DroppedHeld: 299}, again.Dropped)
				require.NoError(t, locks[2].Delete(ctx, "1"))
				// Wait until the record of the delete has been garbage collected.
				time.Sleep(time.Minute)
				again = restore(snapshot.RestoreOptions{})
				require.Zero(t, again.Entries)
				require.Equal(t, map[string]int64{snapshot.DroppedInUse: 299}, again.Dropped)
				_, ok, err = locks[0].Lookup(ctx, "1")
				require.NoError(t, err)
				require.False(t, ok)
			})
		})
	}
}

// TestLinearizableSnapshotIsNotRestoredIntoUsedCache checks that an empty
// linearizable cache still counts as used after a Clear or a Delete, even if
// all members have been replaced since.
func TestLinearizableSnapshotIsNotRestoredIntoUsedCache(t *testing.T) {
	long.Test(t)
	replace := func(t *testing.T, c *peercachetest.Cluster) {
		time.Sleep(time.Minute)
		for i := range 3 {
			c.Shutdown(i)
			c.Start(i)
			c.WaitAgree()
			newLinear(t, "locks", peercache.Options[string]{}, c.Nodes[i])
			time.Sleep(20 * time.Second)
		}
	}
	for name, use := range map[string]func(*testing.T, *peercachetest.Cluster, *peercache.Cache[string]){
		"cleared": func(t *testing.T, _ *peercachetest.Cluster, locks *peercache.Cache[string]) {
			require.NoError(t, locks.Clear(t.Context()))
		},
		"deleted, and all members replaced": func(
			t *testing.T, c *peercachetest.Cluster, locks *peercache.Cache[string],
		) {
			require.NoError(t, locks.Delete(t.Context(), "7"))
			replace(t, c)
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
				locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
				for i := range 20 {
					require.NoError(t, locks[0].Set(t.Context(), fmt.Sprint(i), "v"))
				}
				file := clustertest.ClusterSnapshot(t, c.Nodes[0])
				c = peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
				locks = newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
				use(t, c, locks[0])
				info, err := c.Nodes[1].Restore(t.Context(), bytes.NewReader(file), snapshot.RestoreOptions{})
				require.NoError(t, err)
				require.Equal(t, map[string]int64{snapshot.DroppedInUse: 20}, info.Dropped)
			})
		})
	}
}

// A slowReader reads at most 1 KiB per second.
type slowReader struct{ io.Reader }

func (r slowReader) Read(b []byte) (int, error) {
	time.Sleep(time.Second)
	return r.Reader.Read(b[:min(len(b), 1<<10)])
}

// TestLinearizableSnapshotWithManyEntries takes a snapshot on a client that
// spans several messages, and restores it slowly. The slow restore must not
// extend TTLs, and a cache that is too small for its entries must not block the
// other caches.
func TestLinearizableSnapshotWithManyEntries(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		many := newLinear(t, "many", peercache.Options[string]{}, c.Nodes...)
		values := make(map[string]string)
		for i := range 5000 {
			values[fmt.Sprint(i)] = "v"
		}
		require.NoError(t, many[0].SetMany(ctx, values, peercache.WithTTL(time.Hour)))
		large := newLinear(t, "large", peercache.Options[string]{}, c.Nodes...)
		for i := range 100 {
			require.NoError(t, large[0].Set(ctx, fmt.Sprint(i), strings.Repeat("x", 20_000)))
		}
		before, _, err := many[0].LookupEntry(ctx, "1")
		require.NoError(t, err)
		file := clustertest.ClusterSnapshot(t, c.StartClient())

		c = peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		many = newLinear(t, "many", peercache.Options[string]{}, c.Nodes...)
		newLinear(t, "large", peercache.Options[string]{MaxBytes: 1 << 20}, c.Nodes...)
		info, err := c.Nodes[1].Restore(ctx, slowReader{bytes.NewReader(file)}, snapshot.RestoreOptions{})
		require.NoError(t, err)
		require.Greater(t, info.Took, time.Minute)
		require.Positive(t, info.Dropped[snapshot.DroppedTooLarge])
		count, err := many[0].Len(ctx)
		require.NoError(t, err)
		require.Equal(t, 5000, count)
		after, _, err := many[0].LookupEntry(ctx, "1")
		require.NoError(t, err)
		require.Less(t, after.Expires.Sub(before.Expires), time.Second)
	})
}

// TestSnapshotIsCompleteAfterMemberDies checks that a cluster snapshot taken
// right after a member dies contains every key, although some shards have only
// just changed owners.
func TestSnapshotIsCompleteAfterMemberDies(t *testing.T) {
	long.Medium(t)
	endings := map[string]func(*peercachetest.Cluster, int){
		"killed":   (*peercachetest.Cluster).Kill,
		"vanished": (*peercachetest.Cluster).Vanish,
	}
	for name, end := range endings {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4)
				cache := clustertest.NewStore(t, c.Nodes[0], "plain")
				for i := range 200 {
					require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "v"))
				}
				time.Sleep(10 * time.Second)
				end(c, 2)
				info, err := snapshot.Verify(bytes.NewReader(clustertest.ClusterSnapshot(t, c.Nodes[0])))
				require.NoError(t, err)
				require.EqualValues(t, 200, info.Entries)
			})
		})
	}
}

func TestBackupOfAvailableCachesNeedsNoQuorum(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(
			t,
			3,
			clustertest.WithConsensus,
			func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 },
		)
		locks := newLinear(t, "locks", peercache.Options[string]{}, c.Nodes...)
		require.NoError(t, locks[0].Set(ctx, "k", "v"))
		clustertest.NewStore(t, c.Nodes[0], "empty")
		closed := clustertest.NewStore(t, c.Nodes[0], "a")
		require.NoError(t, closed.SetMany(ctx, clustertest.NumberedValues(100)))
		require.NoError(t, closed.Close())
		client := c.StartClient()
		c.Kill(1)
		c.Kill(2)
		time.Sleep(20 * time.Second)

		for _, n := range []*peercache.Node{c.Nodes[0], client} {
			_, info := clustertest.Snapshot(
				t,
				n,
				snapshot.Options{Scope: snapshot.Cluster, Caches: []string{"a", "empty", "unknown"}},
			)
			require.EqualValues(t, 100, info.Entries)
			_, err := n.Snapshot(
				ctx,
				new(bytes.Buffer),
				snapshot.Options{Scope: snapshot.Cluster, Caches: []string{"a", "locks"}},
			)
			require.ErrorIs(t, err, peercache.ErrUnavailable)
		}
	})
}

// TestRestoreIntoTheOtherConsistency checks that Restore skips and reports
// caches whose Consistency differs between the snapshot and the cluster.
func TestRestoreIntoTheOtherConsistency(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		source := peercachetest.NewCluster(t, 1, clustertest.WithConsensus)
		for _, cache := range []*peercache.Cache[string]{
			clustertest.NewStore(t, source.Nodes[0], "same"),
			clustertest.NewStore(t, source.Nodes[0], "was available"),
			newLinear(t, "was linearizable", peercache.Options[string]{}, source.Nodes...)[0],
		} {
			require.NoError(t, cache.SetMany(ctx, clustertest.NumberedValues(100)))
		}
		file := clustertest.ClusterSnapshot(t, source.Nodes[0])

		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		newLinear(t, "was available", peercache.Options[string]{}, c.Nodes...)
		clustertest.NewStore(t, c.Nodes[2], "was linearizable")
		for i, n := range []*peercache.Node{c.Nodes[0], c.StartClient()} {
			info, err := n.Restore(ctx, bytes.NewReader(file), snapshot.RestoreOptions{DryRun: i == 0})
			require.ErrorContains(
				t,
				err,
				`cache "was available" is Available in the snapshot and Linearizable in the cluster`,
			)
			require.EqualValues(t, 100, info.Entries)
			require.Equal(t, map[string]int64{snapshot.DroppedConsistency: 200}, info.Dropped)
		}
	})
}
