package node

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/engine/backup"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/snapshot"
)

// A singleNode is a node without peers, together with its only cache.
type singleNode struct {
	*peercache.Cache[string]
	t    *testing.T
	node *peercache.Node
	log  *bytes.Buffer // safe to read only after the node is closed
}

func startSingleNode(t *testing.T, ctx context.Context, cfg peercache.Config) singleNode {
	t.Helper()
	log := new(bytes.Buffer)
	cfg.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	node, err := peercache.Start(ctx, cfg)
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	return singleNode{clustertest.NewStore(t, node, "a"), t, node, log}
}

func (n singleNode) shutdown() { require.NoError(n.t, n.node.Shutdown(context.Background())) }

func (n singleNode) requireLen(want int) singleNode {
	n.t.Helper()
	got, err := n.Len(n.t.Context())
	require.NoError(n.t, err)
	require.Equal(n.t, want, got)
	return n
}

// withSnapshot returns a configuration whose SnapshotDir contains a snapshot of
// 300 keys.
func withSnapshot(t *testing.T, secret string) peercache.Config {
	cfg := peercache.Config{SnapshotDir: t.TempDir(), Secret: secret}
	n := startSingleNode(t, t.Context(), cfg)
	require.NoError(t, n.SetMany(t.Context(), clustertest.NumberedValues(300)))
	n.shutdown()
	return cfg
}

func requireFiles(t *testing.T, dir string, want ...string) {
	t.Helper()
	var names []string
	for _, path := range savedFiles(t, dir) {
		names = append(names, filepath.Base(path))
	}
	require.Equal(t, want, names)
}

// startInterrupted is like startSingleNode, but cancels the context of Start while
// it is loading the snapshot.
func startInterrupted(t *testing.T, cfg peercache.Config) singleNode {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	shards := 0
	startup.SettingsOf(&cfg).OnSnapshotProgress = func(_, _ int64) {
		shards++
		if shards == 20 {
			cancel()
		}
	}
	return startSingleNode(t, ctx, cfg)
}

func TestInterruptedStartKeepsTheSnapshot(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		for range 3 {
			startInterrupted(t, cfg).shutdown()
			startInterrupted(t, cfg).node.Close()
		}
		periodic := cfg
		periodic.SnapshotEvery = time.Second
		n := startInterrupted(t, periodic)
		time.Sleep(time.Minute)
		n.shutdown()
		requireFiles(t, cfg.SnapshotDir, "snapshot-000001.pcs")
		startSingleNode(t, t.Context(), cfg).requireLen(300).shutdown()

		// After a write, the partially loaded state is newer than the snapshot
		// and replaces it.
		n = startInterrupted(t, cfg)
		require.NoError(t, n.Clear(t.Context()))
		n.shutdown()
		requireFiles(
			t,
			cfg.SnapshotDir,
			"snapshot-000001.pcs.unloaded",
			"snapshot-000002.pcs.unloaded",
			"snapshot-000003.pcs",
		)
		startSingleNode(t, t.Context(), cfg).requireLen(0)
	})
}

func TestRestoreAfterAnInterruptedStartIsSaved(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		file, err := os.ReadFile(filepath.Join(cfg.SnapshotDir, "snapshot-000001.pcs"))
		require.NoError(t, err)
		n := startInterrupted(t, cfg)
		clustertest.Restore(t, n.node, file, snapshot.RestoreOptions{})
		n.shutdown()
		requireFiles(t, cfg.SnapshotDir, "snapshot-000001.pcs.unloaded", "snapshot-000002.pcs")
		startSingleNode(t, t.Context(), cfg).requireLen(300)
	})
}

// TestShutdownWhileJoiningKeepsTheSnapshot checks that a node that is shut down
// before it has joined does not write a snapshot. It owns no shards yet, so the
// snapshot would be empty.
func TestShutdownWhileJoiningKeepsTheSnapshot(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		joining := clustertest.ListenAt(t, peercachetest.NewNetwork(), "a:7600", cfg)
		joining.Discover = func(ctx context.Context) ([]string, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		startSingleNode(t, ctx, joining).shutdown()
		requireFiles(t, cfg.SnapshotDir, "snapshot-000001.pcs")
		startSingleNode(t, t.Context(), cfg).requireLen(300)
	})
}

// TestUnreadableSnapshotsAreSetAside checks that snapshots that cannot be
// decrypted are renamed instead of deleted, so that they can be restored later.
func TestUnreadableSnapshotsAreSetAside(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "the right secret, long enough")
		startSingleNode(t, t.Context(), cfg).shutdown()
		wrong := cfg
		wrong.Secret = "the wrong secret, long enough"
		for i := range 4 {
			n := startSingleNode(t, t.Context(), wrong).requireLen(i)
			require.NoError(t, n.Set(t.Context(), fmt.Sprint("new ", i), "v"))
			n.shutdown()
			if i == 0 {
				require.Contains(t, n.log.String(), "renamed skipped snapshot file")
			}
		}
		requireFiles(
			t,
			cfg.SnapshotDir,
			"snapshot-000001.pcs.unloaded",
			"snapshot-000002.pcs.unloaded",
			"snapshot-000005.pcs",
			"snapshot-000006.pcs",
		)

		file, err := os.ReadFile(filepath.Join(cfg.SnapshotDir, "snapshot-000002.pcs.unloaded"))
		require.NoError(t, err)
		require.EqualValues(
			t,
			300,
			clustertest.Restore(t, startSingleNode(t, t.Context(), cfg).node, file, snapshot.RestoreOptions{}).Entries,
		)
	})
}

// TestNoFallbackToAnOlderSnapshot checks that a node starts empty if its latest
// shutdown snapshot is unusable. Loading an older snapshot would resurrect
// deleted keys.
func TestNoFallbackToAnOlderSnapshot(t *testing.T) {
	long.Medium(t)
	const newest = "snapshot-000002.pcs"
	for name, spoil := range map[string]func(c *peercachetest.Cluster, file []byte) []byte{
		"clock behind": func(c *peercachetest.Cluster, file []byte) []byte {
			c.Network.Host(c.Host(0)).SetSkew(-2 * time.Second)
			return file
		},
		"truncated": func(_ *peercachetest.Cluster, file []byte) []byte { return file[:100] },
		"empty":     func(*peercachetest.Cluster, []byte) []byte { return nil },
		"bit flip": func(_ *peercachetest.Cluster, file []byte) []byte {
			file[len(file)/2] ^= 1
			return file
		},
	} {
		for _, every := range []time.Duration{0, time.Hour} {
			t.Run(fmt.Sprint(name, ", SnapshotEvery ", every), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					dir, dirs := clustertest.SnapshotDirs(t, every)
					c := peercachetest.NewCluster(t, 1, dirs)
					values := clustertest.NumberedValues(300)
					require.NoError(t, clustertest.NewStores(t, c, "a")[0].SetMany(t.Context(), values))
					c.Shutdown(0)
					time.Sleep(time.Minute)
					a := clustertest.NewStore(t, c.Start(0), "a")
					for key := range clustertest.NumberedValues(300) {
						require.NoError(t, a.Delete(t.Context(), key))
					}
					c.Shutdown(0)
					path := filepath.Join(dir, "0", newest)
					file, err := os.ReadFile(path)
					require.NoError(t, err)
					require.NoError(t, os.WriteFile(path, spoil(c, file), 0o600))
					for range 2 {
						count, err := clustertest.NewStore(t, c.Start(0), "a").Len(t.Context())
						require.NoError(t, err)
						require.Zero(t, count)
						c.Kill(0)
					}
				})
			})
		}
	}
}

// TestSnapshotIsNotReusedAfterACrash checks that a snapshot is not loaded again
// if the node accepted writes and then crashed, unless SnapshotEvery is set.
func TestSnapshotIsNotReusedAfterACrash(t *testing.T) {
	long.Medium(t)
	for name, write := range map[string]func(singleNode) error{
		"Delete": func(n singleNode) error { return n.Delete(context.Background(), "0") },
		"Clear":  func(n singleNode) error { return n.Clear(context.Background()) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				cfg := withSnapshot(t, "")
				crashAfterWrite := func(want int) {
					n := startSingleNode(t, t.Context(), cfg).requireLen(want)
					require.NoError(t, write(n))
					n.node.Close()
				}
				// A crash without any write leaves the snapshot usable.
				startSingleNode(t, t.Context(), cfg).node.Close()
				crashAfterWrite(300)

				periodic := cfg
				periodic.SnapshotEvery = time.Hour
				startSingleNode(t, t.Context(), periodic).requireLen(300).node.Close()

				n := startSingleNode(t, t.Context(), cfg).requireLen(0)
				n.shutdown()
				require.Contains(t, n.log.String(), "did not shut down cleanly")
				requireFiles(t, cfg.SnapshotDir, "snapshot-000001.pcs.outdated", "snapshot-000002.pcs")

				// Only the latest outdated snapshot is kept, so repeated crashes
				// do not fill the disk.
				crashAfterWrite(0)
				startSingleNode(t, t.Context(), cfg).shutdown()
				requireFiles(t, cfg.SnapshotDir, "snapshot-000002.pcs.outdated", "snapshot-000003.pcs")
			})
		})
	}
}

// TestClusterCrashResurrectsNoKeys checks that a deleted key does not return
// from an old snapshot after all nodes crash. The last node to shut down has
// every key in its snapshot, including keys that it does not own after the
// restart and whose deletes it never sees.
func TestClusterCrashResurrectsNoKeys(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		_, dirs := clustertest.SnapshotDirs(t, 0)
		c := peercachetest.NewCluster(t, 3, dirs)
		key := clustertest.KeyOf(c, 0, 1)
		require.NoError(t, clustertest.NewStores(t, c, "things")[0].Set(t.Context(), key, "v"))
		restartAll := func(stop func(int)) []*peercache.Cache[string] {
			for i := range 3 {
				stop(i)
			}
			c.StartTogether(0, 1, 2)
			c.WaitAgree()
			time.Sleep(2 * time.Second)
			return clustertest.NewStores(t, c, "things")
		}
		all := restartAll(c.Shutdown)
		clustertest.RequireHeld(t, all, key, "v")
		require.NoError(t, all[0].Delete(t.Context(), key))
		clustertest.RequireHeld(t, restartAll(c.Kill), key, "")
	})
}

func TestSnapshotDirLeavesOtherFilesAlone(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		others := []string{"snapshot-000001.pcs.bak", "snapshot-000009.pcs~", "snapshot-1.pcs", "snapshot-99.pcsx"}
		for _, name := range others {
			require.NoError(t, os.WriteFile(filepath.Join(cfg.SnapshotDir, name), []byte("not a snapshot"), 0o600))
		}
		for range 3 {
			startSingleNode(t, t.Context(), cfg).requireLen(300).shutdown()
		}
		requireFiles(
			t,
			cfg.SnapshotDir,
			others[0],
			"snapshot-000003.pcs",
			"snapshot-000004.pcs",
			others[1],
			others[2],
			others[3],
		)
	})
}

func TestSnapshotDirIsLocked(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		first := startSingleNode(t, t.Context(), cfg)
		network := peercachetest.NewNetwork()
		_, err := peercache.Start(t.Context(), clustertest.ListenAt(t, network, "a:7600", cfg))
		require.ErrorContains(t, err, cfg.SnapshotDir+": in use by another node")
		first.shutdown()
		startSingleNode(t, t.Context(), clustertest.ListenAt(t, network, "a:7600", cfg)).requireLen(300)
	})
}

func TestNodeWithSecretRejectsPlainSnapshot(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		cfg := withSnapshot(t, "")
		cfg.Secret = "of the whole cluster"
		path := filepath.Join(cfg.SnapshotDir, "snapshot-000001.pcs")
		plain, err := os.ReadFile(path)
		require.NoError(t, err)
		require.NotZero(t, backup.PlacementToken(cfg.SnapshotDir, nil))
		require.Zero(t, backup.PlacementToken(cfg.SnapshotDir, []string{cfg.Secret}))
		// Even after a crash, the file must not count as outdated, and be deleted later.
		require.NoError(t, os.WriteFile(filepath.Join(cfg.SnapshotDir, "dirty"), nil, 0o600))

		n := startSingleNode(t, t.Context(), cfg).requireLen(0)
		_, err = n.node.Restore(t.Context(), bytes.NewReader(plain), snapshot.RestoreOptions{})
		require.ErrorContains(t, err, "not encrypted")
		n.requireLen(0)
		clustertest.Restore(t, n.node, plain, snapshot.RestoreOptions{Plain: true})
		n.shutdown()
		require.Contains(t, n.log.String(), "not encrypted")
		for range 2 {
			startSingleNode(t, t.Context(), cfg).requireLen(300).shutdown()
		}
		kept, err := os.ReadFile(path + ".unloaded")
		require.NoError(t, err)
		require.Equal(t, plain, kept)
	})
}
