package node

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

var createGolden = flag.Bool("golden", false, "create the missing snapshots of the current protocol version")

// firstSnapshotVersion is the protocol version of the oldest snapshots. It never
// rises, because every release reads the files of all earlier releases.
const firstSnapshotVersion = 2

// eachGolden calls test with the snapshots of one kind, in a bubble for each file.
// Each protocol version from first on must have the file KIND-vN.pcs in test/testdata,
// and may have further files KIND-vN-*.pcs. A file is never rewritten; with -golden,
// write creates the file of the current version.
func eachGolden(t *testing.T, kind string, first int, write func(*testing.T) []byte, test func(*testing.T, []byte)) {
	if ring.Shards != 4096 {
		t.Skip("the snapshots have 4,096 shards")
	}
	for version := first; version <= protocol.MaxVersion; version++ {
		stem := fmt.Sprintf("../testdata/%s-v%d", kind, version)
		if _, err := os.Stat(stem + ".pcs"); os.IsNotExist(err) && *createGolden && version == protocol.MaxVersion {
			synctest.Test(t, func(t *testing.T) { require.NoError(t, os.WriteFile(stem+".pcs", write(t), 0o644)) })
		}
		variants, err := filepath.Glob(stem + "-*.pcs")
		require.NoError(t, err)
		for _, file := range append(variants, stem+".pcs") {
			data, err := os.ReadFile(file)
			require.NoError(t, err)
			t.Run(filepath.Base(file), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					time.Sleep(20 * time.Second) // Every bubble starts at the same time.
					test(t, data)
				})
			})
		}
	}
}

// openBothModes opens an Available cache and a Linearizable cache on n.
func openBothModes(t *testing.T, n *peercache.Node) (available, linear *peercache.Cache[string]) {
	available, err := peercache.New(n, "available", peercache.Options[string]{IdleTTL: time.Hour})
	require.NoError(t, err)
	linear, err = peercache.New(n, "linear", peercache.Options[string]{Consistency: peercache.Linearizable})
	require.NoError(t, err)
	require.NoError(t, n.WaitReady(t.Context()))
	return available, linear
}

// backUpEntryKinds returns a backup with one entry of each kind.
func backUpEntryKinds(t *testing.T) []byte {
	ctx := t.Context()
	n := peercachetest.NewCluster(t, 1, withSecretAndConsensus).Nodes[0]
	available, linear := openBothModes(t, n)
	require.NoError(t, linear.Set(ctx, "plain", "value"))
	require.NoError(t, available.SetMany(ctx, map[string]string{"plain": "value", "deleted": "value"}))
	require.NoError(t, available.Set(ctx, "expiring", "value", peercache.WithTTL(time.Minute)))
	require.NoError(t, available.Set(ctx, "tagged", "value", peercache.WithTags("a")))
	require.NoError(t, available.Set(ctx, "deleted by tag", "value", peercache.WithTags("b")))
	require.NoError(t, available.Delete(ctx, "deleted"))
	require.NoError(t, available.DeleteTag(ctx, "b"))
	return clustertest.ClusterSnapshot(t, n)
}

// TestGoldenSnapshots restores a backup from each protocol version.
func TestGoldenSnapshots(t *testing.T) {
	eachGolden(t, "snapshot", firstSnapshotVersion, backUpEntryKinds, func(t *testing.T, data []byte) {
		n := peercachetest.NewCluster(t, 1, withSecretAndConsensus).Nodes[0]
		available, linear := openBothModes(t, n)
		clustertest.Restore(t, n, data, snapshot.RestoreOptions{})
		requireKeys := func(c *peercache.Cache[string], want ...string) {
			var keys []string
			for key, e := range clustertest.Entries(t, c) {
				require.Equal(t, "value", e.Value)
				keys = append(keys, key)
			}
			require.ElementsMatch(t, want, keys)
		}
		requireKeys(linear, "plain")
		requireKeys(available, "plain", "expiring", "tagged")
		require.NoError(t, available.DeleteTag(t.Context(), "a"))
		time.Sleep(time.Minute)
		requireKeys(available, "plain")
	})
}

// firstReleasedVersion is the protocol version of release 0.1.0, which wrote the
// files of that version for the following tests. A build with Go 1.26 wrote
// values-v4-go1.26.pcs.
const firstReleasedVersion = 4

// TestGoldenValues restores backups that hold values of many types in the default codec.
func TestGoldenValues(t *testing.T) {
	eachGolden(t, "values", firstReleasedVersion, backUpValues, func(t *testing.T, data []byte) {
		n := peercachetest.NewCluster(t, 3, withSecretAndConsensus).Nodes[0]
		info := clustertest.Restore(t, n, data, snapshot.RestoreOptions{})
		require.Empty(t, info.Dropped)
		for _, c := range goldenCaches() {
			c.require(t, n)
		}
	})
}

// TestGoldenSnapshotDir starts a node from the files that earlier releases left in
// their SnapshotDir.
func TestGoldenSnapshotDir(t *testing.T) {
	eachGolden(t, "node", firstReleasedVersion, shutDownWithValues, func(t *testing.T, data []byte) {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, firstNodeSnapshot), data, 0o600))
		n := startInDir(t, dir).Nodes[0]
		for _, c := range goldenCaches() {
			c.require(t, n)
		}
	})
}
