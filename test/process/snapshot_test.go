//go:build unix

package process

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

// snapshotProcessEnv is the environment variable that makes TestSnapshotProcess
// run a node. Its value is the SnapshotDir.
const snapshotProcessEnv = "PEERCACHE_TEST_SNAPSHOTS"

// snapshotKeys is large enough that writing a snapshot takes a noticeable time.
const snapshotKeys = 30_000

// TestSnapshotProcess is not a real test. It is the child process of
// TestKillWhileSnapshotIsWritten. It fills its cache up to snapshotKeys entries
// and prints how many entries it had at startup.
func TestSnapshotProcess(t *testing.T) {
	dir := os.Getenv(snapshotProcessEnv)
	if dir == "" {
		t.Skip("runs only as a child process")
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

// newestSnapshot returns the sequence number of the newest snapshot in dir, or
// 0 if there is none.
func newestSnapshot(t *testing.T, dir string) (number int) {
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, file := range files { // The files are sorted by name.
		fmt.Sscanf(file.Name(), "snapshot-%d.pcs", &number)
	}
	return number
}

// TestKillWhileSnapshotIsWritten kills a node while its snapshot is half
// written. After a restart, the node must load the previous snapshot.
func TestKillWhileSnapshotIsWritten(t *testing.T) {
	long.Process(t)
	dir := t.TempDir()
	for round := range 3 {
		cmd := exec.Command(os.Args[0], "-test.run=^TestSnapshotProcess$")
		cmd.Env = append(os.Environ(), snapshotProcessEnv+"="+dir)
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
			first := newestSnapshot(t, dir)
			clustertest.Eventually(
				t,
				"a snapshot that contains all keys exists",
				func() bool { return newestSnapshot(t, dir) >= first+2 },
			)
		} else {
			require.Equal(t, snapshotKeys, held)
		}
		clustertest.Eventually(t, "a snapshot is partially written", func() bool {
			info, err := os.Stat(filepath.Join(dir, "unfinished.tmp"))
			return err == nil && info.Size() > 1<<20
		})
		require.NoError(t, cmd.Process.Kill())
		cmd.Wait()
		stdin.Close()
	}
}
