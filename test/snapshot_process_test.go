//go:build unix

package test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// snapshotProcess, set in the environment, makes the test's own program a node with that SnapshotDir.
const snapshotProcess = "PEERCACHE_TEST_SNAPSHOTS"

// snapshotKeys are so many that the disk is busy with them for a while.
const snapshotKeys = 30_000

// TestSnapshotProcess is no test but the life of that node: it says how many entries it began with, and sees to it
// that it has all.
func TestSnapshotProcess(t *testing.T) {
	dir := os.Getenv(snapshotProcess)
	if dir == "" {
		t.Skip("a node that another test starts")
	}
	n, err := peercache.Start(context.Background(), peercache.Config{SnapshotDir: dir, SnapshotEvery: time.Second})
	require.NoError(t, err)
	a := clustertest.NewStore(t, n, "a")
	held, err := a.Len(t.Context())
	require.NoError(t, err)
	for i := held; i < snapshotKeys; i++ {
		require.NoError(t, a.Set(t.Context(), fmt.Sprint(i), clustertest.LargeValue(2000, uint64(i))))
	}
	fmt.Println("\nbegan with", held)
	io.Copy(io.Discard, os.Stdin)
}

// newest returns the number of the newest file; 0: there is none.
func newest(t *testing.T, dir string) (number int) {
	for _, file := range savedFiles(t, dir) { // sorted
		fmt.Sscanf(filepath.Base(file), "snapshot-%d.pcs", &number)
	}
	return number
}

// TestKillWhileSnapshotIsWritten kills a node with half a file on the disk. The next one goes on with the file before.
func TestKillWhileSnapshotIsWritten(t *testing.T) {
	long.Test(t)
	dir := t.TempDir()
	for round := range 3 {
		cmd := exec.Command(os.Args[0], "-test.run=^TestSnapshotProcess$")
		cmd.Env = append(os.Environ(), snapshotProcess+"="+dir)
		cmd.Stderr = os.Stderr
		stdin, err := cmd.StdinPipe()
		require.NoError(t, err)
		stdout, err := cmd.StdoutPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		held := -1
		for lines := bufio.NewScanner(stdout); held < 0 && lines.Scan(); {
			fmt.Sscanf(lines.Text(), "began with %d", &held)
		}
		if round == 0 {
			require.Zero(t, held)
			first := newest(t, dir)
			clustertest.Eventually(t, "there is a file that was begun when all were written", func() bool { return newest(t, dir) >= first+2 })
		} else {
			require.Equal(t, snapshotKeys, held)
		}
		clustertest.Eventually(t, "half a file is there", func() bool {
			info, err := os.Stat(filepath.Join(dir, "unfinished.tmp"))
			return err == nil && info.Size() > 1<<20
		})
		require.NoError(t, cmd.Process.Kill())
		cmd.Wait()
		stdin.Close()
	}
}
