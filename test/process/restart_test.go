//go:build unix

package process

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// restartedProcessEnv is the environment variable that makes
// TestRestartedProcess run a node. Its value holds the SnapshotDir, the listen
// address and the seed addresses.
const restartedProcessEnv = "PEERCACHE_TEST_RESTARTED"

// restartKeys is the number of keys that each process reads.
const restartKeys = 20_000

// TestRestartedProcess is not a real test. It is the child process of
// TestRestartOfAllProcesses. For each line on standard input, it reads all keys
// and prints the total number of loads that it has run. It shuts down at end of
// input.
func TestRestartedProcess(t *testing.T) {
	set := strings.Fields(os.Getenv(restartedProcessEnv))
	if len(set) == 0 {
		t.Skip("runs only as a child process")
	}
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{SnapshotDir: set[0], Listen: set[1], Join: set[1:]})
	require.NoError(t, err)
	var loads atomic.Int64
	cache, err := peercache.New(
		n,
		"users",
		peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
			loads.Add(1)
			return "value of " + key, nil
		}},
	)
	require.NoError(t, err)
	keys := make([]string, restartKeys)
	for i := range keys {
		keys[i] = fmt.Sprint(i)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		require.NoError(t, n.WaitReady(ctx))
		values, err := cache.GetMany(ctx, keys)
		require.NoError(t, err)
		require.Len(t, values, len(keys))
		fmt.Println("\nloaded", loads.Load())
	}
	require.NoError(t, n.Shutdown(ctx))
}

// TestRestartOfAllProcesses shuts down three processes at once, as in a host
// reboot, and starts them again. At most 1% of the keys may need to be
// reloaded.
func TestRestartOfAllProcesses(t *testing.T) {
	long.Process(t)
	addrs := loopback.Addrs(t, 3)
	dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
	runCluster := func() (loaded int) {
		type peer struct {
			cmd *exec.Cmd
			in  io.WriteCloser
			out *bufio.Scanner
		}
		peers := make([]peer, 3)
		for i := range peers {
			cmd := exec.Command(os.Args[0], "-test.run=^TestRestartedProcess$")
			own := append([]string{dirs[i], addrs[i]}, addrs...)
			cmd.Env = append(os.Environ(), restartedProcessEnv+"="+strings.Join(own, " "))
			cmd.Stderr = os.Stderr
			in, err := cmd.StdinPipe()
			require.NoError(t, err)
			out, err := cmd.StdoutPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())
			t.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
			peers[i] = peer{cmd, in, bufio.NewScanner(out)}
		}
		read := func() (loaded int) {
			for _, p := range peers {
				fmt.Fprintln(p.in, "read")
				part := -1
				var output strings.Builder
				for part < 0 && p.out.Scan() {
					fmt.Fprintln(&output, p.out.Text())
					fmt.Sscanf(p.out.Text(), "loaded %d", &part)
				}
				require.GreaterOrEqual(t, part, 0, "the process has exited:\n%s", &output)
				loaded += part
			}
			return loaded
		}
		read()
		// Read twice, so that each count includes the loads run for the other
		// processes.
		loaded = read()
		// Wait for the loaded values to reach their replicas.
		time.Sleep(300 * time.Millisecond)
		var ending sync.WaitGroup
		for _, p := range peers {
			ending.Go(func() {
				p.in.Close()
				for p.out.Scan() {
				}
				p.cmd.Wait()
			})
		}
		ending.Wait()
		return loaded
	}
	require.GreaterOrEqual(t, runCluster(), restartKeys)
	again := runCluster()
	t.Logf("%d of %d keys were loaded again", again, restartKeys)
	require.LessOrEqual(t, again, restartKeys/100)
}
