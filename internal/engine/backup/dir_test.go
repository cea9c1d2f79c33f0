package backup

import (
	"errors"
	"io"
	"os"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

func addSnapshots(t *testing.T, d dir, count int) {
	for range count {
		_, err := d.add(t.Context(), func(io.Writer) error { return nil })
		require.NoError(t, err)
	}
}

func requireFiles(t *testing.T, d dir, want ...string) {
	t.Helper()
	entries, err := os.ReadDir(string(d))
	require.NoError(t, err)
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	require.ElementsMatch(t, want, names)
}

func TestAddDeletesOnlyOldSnapshots(t *testing.T) {
	d := dir(t.TempDir())
	require.NoError(t, os.WriteFile(d.join("snapshot-000001.pcs.bak"), nil, 0o600))
	addSnapshots(t, d, 4)
	requireFiles(t, d, "snapshot-000001.pcs.bak", "snapshot-000003.pcs", "snapshot-000004.pcs")
}

func TestFailedAddChangesNothing(t *testing.T) {
	d := dir(t.TempDir())
	addSnapshots(t, d, 2)
	diskFull := errors.New("disk full")
	_, err := d.add(t.Context(), func(io.Writer) error { return diskFull })
	require.ErrorIs(t, err, diskFull)
	requireFiles(t, d, "snapshot-000001.pcs", "snapshot-000002.pcs")
}

func TestSetAsideKeepsUnloadedFilesAndTheLatestOutdatedFile(t *testing.T) {
	long.Medium(t)
	d := dir(t.TempDir())
	for _, suffix := range []string{unloadedSuffix, outdatedSuffix, unloadedSuffix, outdatedSuffix} {
		addSnapshots(t, d, 1)
		files, err := d.list()
		require.NoError(t, err)
		require.NoError(t, d.setAside(withSuffix(files, ""), suffix))
	}
	requireFiles(t, d, "snapshot-000001.pcs.unloaded", "snapshot-000003.pcs.unloaded", "snapshot-000004.pcs.outdated")
}

func TestLockIsExclusive(t *testing.T) {
	d := dir(t.TempDir())
	unlock, err := d.lock()
	require.NoError(t, err)
	_, err = d.lock()
	require.ErrorIs(t, err, errLocked)
	require.NoError(t, unlock())
	unlock, err = d.lock()
	require.NoError(t, err)
	require.NoError(t, unlock())
}

func TestSetAsideOverwritesNoFile(t *testing.T) {
	d := dir(t.TempDir())
	f := savedFile{path: d.join(snapshotName(1)), number: 1}
	for range 2 {
		require.NoError(t, os.WriteFile(f.path, nil, 0o600))
		require.NoError(t, d.setAside([]savedFile{f}, unloadedSuffix))
	}
	requireFiles(t, d, "snapshot-000001.pcs.unloaded", "snapshot-000001.pcs.unloaded.unloaded")
}

func TestSnapshotDoesNotInheritAMode(t *testing.T) {
	d := dir(t.TempDir())
	require.NoError(t, os.WriteFile(d.join(unfinishedName), nil, 0o644))
	addSnapshots(t, d, 1)
	info, err := os.Stat(d.join(snapshotName(1)))
	require.NoError(t, err)
	require.True(t, info.Mode() == 0o600 || runtime.GOOS == "windows", info.Mode())
}
