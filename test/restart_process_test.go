//go:build unix

package test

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
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// restartedProcess, set in the environment to a SnapshotDir and addresses, makes the test's own program a node that
// listens at the first of these.
const restartedProcess = "PEERCACHE_TEST_RESTARTED"

// restartKeys are what each of the processes reads.
const restartKeys = 20_000

// TestRestartedProcess is no test but the life of that node: for each line that it gets it reads all keys and says how
// many it has loaded, for itself and for others. It shuts down when there are no more.
func TestRestartedProcess(t *testing.T) {
	set := strings.Fields(os.Getenv(restartedProcess))
	if len(set) == 0 {
		t.Skip("a node that another test starts")
	}
	ctx := context.Background()
	n, err := peercache.Start(ctx, peercache.Config{SnapshotDir: set[0], Listen: set[1], Join: set[1:]})
	require.NoError(t, err)
	var loads atomic.Int64
	cache, err := peercache.New(n, "users", peercache.Options[string]{Load: func(_ context.Context, key string) (string, error) {
		loads.Add(1)
		return "value of " + key, nil
	}})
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

// TestRestartOfAllProcesses: three processes stop at once, as when a host is updated, and are started again. They have
// what they had.
func TestRestartOfAllProcesses(t *testing.T) {
	long.Test(t)
	addrs, dirs := make([]string, 3), []string{t.TempDir(), t.TempDir(), t.TempDir()}
	for i := range addrs {
		addrs[i] = clustertest.FreeAddr(t)
	}
	life := func() (loaded int) {
		type peer struct {
			cmd *exec.Cmd
			in  io.WriteCloser
			out *bufio.Scanner
		}
		peers := make([]peer, 3)
		for i := range peers {
			cmd := exec.Command(os.Args[0], "-test.run=^TestRestartedProcess$")
			own := append([]string{dirs[i], addrs[i]}, addrs...)
			cmd.Env = append(os.Environ(), restartedProcess+"="+strings.Join(own, " "))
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
		loaded = read()                    // the others may have loaded for the first
		time.Sleep(300 * time.Millisecond) // loaded values are on their way to the second owners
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
	require.GreaterOrEqual(t, life(), restartKeys)
	again := life()
	t.Logf("%d of %d keys were loaded again", again, restartKeys)
	require.LessOrEqual(t, again, restartKeys/100)
}
