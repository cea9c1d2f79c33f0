package node

import (
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestSnapshotOnFullDisk checks that a snapshot that fails with ENOSPC leaves
// the cache working and the previous file intact, and that snapshots resume
// once the data fits again.
func TestSnapshotOnFullDisk(t *testing.T) {
	long.Medium(t)
	disk := t.TempDir()
	if err := syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=1m"); err != nil {
		// TestSnapshotFails covers write errors without needing a mount.
		t.Skip("cannot mount tmpfs: ", err)
	}
	defer syscall.Unmount(disk, syscall.MNT_DETACH)
	clustertest.Bubble(t, func(t *testing.T) {
		var reported atomic.Pointer[error]
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
			cfg.SnapshotDir = disk
			cfg.SnapshotEvery = time.Minute
			cfg.Events = &peercache.Events{SnapshotFailed: func(err error) { reported.Store(&err) }}
		})
		a := clustertest.NewStores(t, c, "a")
		require.NoError(t, a[0].Set(t.Context(), "little", "v"))
		time.Sleep(time.Minute + time.Second)
		first := []string{filepath.Join(disk, "snapshot-000001.pcs")}
		require.Equal(t, first, savedFiles(t, disk))
		require.Nil(t, reported.Load())

		much := clustertest.LargeValue(2<<20, 1)
		require.NoError(t, a[0].Set(t.Context(), "much", much))
		time.Sleep(time.Minute)
		require.ErrorIs(t, *reported.Load(), syscall.ENOSPC)
		require.Equal(t, first, savedFiles(t, disk), "the incomplete file should be removed")
		clustertest.RequireHeld(t, a, "much", much)
		c.Restart(0)
		a = clustertest.NewStores(t, c, "a")
		clustertest.RequireHeld(t, a, "little", "v")

		require.NoError(t, a[0].Set(t.Context(), "more", "v"))
		time.Sleep(time.Minute + time.Second)
		require.Len(t, savedFiles(t, disk), 2)
	})
}
