package test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
)

// loopbackCaches starts nodes on loopback in this process, each with a cache.
func loopbackCaches(t *testing.T, count int, opts peercache.Options[string]) (all []*peercache.Cache[string]) {
	var nodes []*peercache.Node
	var join []string
	for range count {
		n, err := peercache.Start(t.Context(), peercache.Config{Listen: "127.0.0.1:0", Join: join})
		require.NoError(t, err)
		t.Cleanup(func() { n.Close() })
		join = append(join, n.Addr())
		nodes = append(nodes, n)
		all = append(all, clustertest.NewCache(t, n, opts))
	}
	clustertest.Eventually(t, "all are there", func() bool {
		for _, n := range nodes {
			if len(n.Members()) != count || n.WaitReady(t.Context()) != nil || n.Stats().TableDigest != nodes[0].Stats().TableDigest {
				return false
			}
		}
		return true
	})
	return all
}

// stampede lets callers get keys from each of the askers, all at once.
func stampede(t *testing.T, callers, keys int, askers ...*peercache.Cache[string]) {
	t.Helper()
	var wait sync.WaitGroup
	start := make(chan struct{})
	for i := range callers {
		for _, asker := range askers {
			wait.Go(func() {
				key := fmt.Sprint("cold-", i%keys)
				<-start
				if v, err := asker.Get(t.Context(), key); err != nil || v != "value of "+key {
					t.Errorf("Get %s: %q, %v", key, v, err)
				}
			})
		}
	}
	close(start)
	wait.Wait()
}

// busyProcess in the environment makes TestBusyProcess one that spin starts.
const busyProcess = "PEERCACHE_TEST_BUSY"

// spin keeps processors busy with other processes until the test ends.
func spin(t *testing.T, loops int) {
	self, err := os.Executable()
	require.NoError(t, err)
	for range loops {
		cmd := exec.Command(self, "-test.run=^TestBusyProcess$")
		cmd.Env = append(os.Environ(), busyProcess+"=1")
		parent, err := cmd.StdinPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { parent.Close(); cmd.Wait() })
	}
}

func TestBusyProcess(t *testing.T) {
	if os.Getenv(busyProcess) == "" {
		t.Skip("runs in the processes of TestStampedeLoadsOnce only")
	}
	var orphan atomic.Bool
	go func() { os.Stdin.Read(make([]byte, 1)); orphan.Store(true) }()
	for !orphan.Load() {
	}
}

// Thousands of callers that ask at once make this process late, and not the
// owners silent: nothing is loaded twice.
func TestStampedeLoadsOnce(t *testing.T) {
	long.Test(t)
	for _, procs := range []int{0, 1} {
		for _, loops := range []int{0, 2} {
			if procs == 1 && loops > 0 {
				continue // beside other tests a process may then not run for a second, which is a pause
			}
			for _, askers := range []int{1, 3} {
				t.Run(fmt.Sprintf("procs %d, busy loops %d, askers %d", procs, loops, askers), func(t *testing.T) {
					if procs != 0 {
						before := runtime.GOMAXPROCS(procs)
						t.Cleanup(func() { runtime.GOMAXPROCS(before) })
					}
					var loads atomic.Int64
					all := loopbackCaches(t, 3, peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
						loads.Add(1)
						time.Sleep(200 * time.Millisecond)
						return "value of " + key, nil
					}})
					spin(t, loops)
					keys := 10000
					if askers > 1 {
						keys = 5000
					}
					stampede(t, keys, keys, all[:askers]...)
					require.EqualValues(t, keys, loads.Load())
				})
			}
		}
	}
}
