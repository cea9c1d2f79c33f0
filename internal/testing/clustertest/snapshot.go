package clustertest

import (
	"bytes"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// WholeCluster selects a snapshot of the whole cluster.
var WholeCluster = snapshot.Options{Scope: snapshot.Cluster}

// Restore restores a snapshot on a node, and fails the test on an error.
func Restore(t *testing.T, n *peercache.Node, file []byte, o snapshot.RestoreOptions) snapshot.RestoreInfo {
	t.Helper()
	info, err := n.Restore(t.Context(), bytes.NewReader(file), o)
	require.NoError(t, err)
	return info
}

// RequireHeld fails the test unless Lookup returns want from every cache. An
// empty want means that the key is absent.
func RequireHeld(t *testing.T, caches []*peercache.Cache[string], key, want string) {
	t.Helper()
	for i, cache := range caches {
		v, ok, err := cache.Lookup(t.Context(), key)
		require.NoError(t, err)
		require.Equal(t, want != "", ok, "%s on member %d", key, i)
		require.Equal(t, want, v, "%s on member %d", key, i)
	}
}

// NewStores calls [NewStore] on every running node.
func NewStores(t *testing.T, c *peercachetest.Cluster, name string) (caches []*peercache.Cache[string]) {
	for _, n := range c.Running() {
		caches = append(caches, NewStore(t, n, name))
	}
	return caches
}

// NewStore creates a cache of strings without a loader.
func NewStore(t *testing.T, n *peercache.Node, name string) *peercache.Cache[string] {
	cache, err := peercache.New(n, name, peercache.Options[string]{})
	require.NoError(t, err)
	return cache
}

// Snapshot takes a snapshot in memory, and fails the test on an error.
func Snapshot(t *testing.T, n *peercache.Node, o snapshot.Options) ([]byte, snapshot.Info) {
	var file bytes.Buffer
	info, err := n.Snapshot(t.Context(), &file, o)
	require.NoError(t, err)
	require.EqualValues(t, file.Len(), info.Bytes)
	return file.Bytes(), info
}

// ClusterSnapshot returns a snapshot of the whole cluster, taken on n.
func ClusterSnapshot(t *testing.T, n *peercache.Node) []byte {
	t.Helper()
	var file bytes.Buffer
	_, err := n.Snapshot(t.Context(), &file, WholeCluster)
	require.NoError(t, err)
	return file.Bytes()
}

// SnapshotDirs returns a temporary directory and a cluster option that gives
// each node its own SnapshotDir inside it.
func SnapshotDirs(t *testing.T, every time.Duration) (string, func(int, *peercache.Config)) {
	dir := t.TempDir()
	return dir, func(i int, cfg *peercache.Config) {
		cfg.SnapshotDir = filepath.Join(dir, fmt.Sprint(i))
		cfg.SnapshotEvery = every
	}
}
