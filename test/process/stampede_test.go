package process

import (
	"context"
	"fmt"
	"log/slog"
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

// loopbackCaches starts count nodes on the loopback interface and returns one
// cache per node.
func loopbackCaches(t *testing.T, count int, opts peercache.Options[string]) (all []*peercache.Cache[string]) {
	var nodes []*peercache.Node
	var join []string
	for range count {
		n, err := peercache.Start(t.Context(), peercache.Config{
			Listen: "127.0.0.1:0",
			Join:   join,
			Logger: slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})),
		})
		require.NoError(t, err)
		t.Cleanup(func() { n.Close() })
		join = append(join, n.Addr())
		nodes = append(nodes, n)
		all = append(all, clustertest.NewCache(t, n, opts))
	}
	clustertest.Eventually(t, "all members have joined", func() bool {
		for _, n := range nodes {
			if len(n.Members()) != count || n.WaitReady(t.Context()) != nil ||
				n.Stats().TableDigest != nodes[0].Stats().TableDigest {
				return false
			}
		}
		return true
	})
	return all
}

// stampede starts the given number of concurrent Gets on each cache, spread
// over the given number of keys, and checks the results.
func stampede(t *testing.T, callers, keys int, caches ...*peercache.Cache[string]) {
	t.Helper()
	var wg sync.WaitGroup
	gate := make(chan struct{})
	for i := range callers {
		for _, caller := range caches {
			wg.Go(func() {
				key := fmt.Sprint("cold-", i%keys)
				<-gate
				if v, err := caller.Get(t.Context(), key); err != nil || v != "value of "+key {
					t.Errorf("Get %s: %q, %v", key, v, err)
				}
			})
		}
	}
	close(gate)
	wg.Wait()
}

// TestGetOrLoadStampedeLoadsOnce runs 999 cold callers on three members over TCP.
func TestGetOrLoadStampedeLoadsOnce(t *testing.T) {
	long.Process(t)
	all := loopbackCaches(t, 3, peercache.Options[string]{})
	for round := range int64(20) {
		var loads atomic.Int64
		var wg sync.WaitGroup
		for i := range 999 {
			wg.Go(func() {
				v, err := all[i%3].GetOrLoad(t.Context(), fmt.Sprint(round), func(context.Context) (string, error) {
					loads.Add(1)
					time.Sleep(time.Duration(round) * time.Millisecond)
					return "row", nil
				})
				if v != "row" || err != nil {
					t.Errorf("GetOrLoad: %q, %v", v, err)
				}
			})
		}
		wg.Wait()
		require.EqualValues(t, 1, loads.Load())
	}
}

// busyProcessEnv is the environment variable that makes TestBusyProcess spin in
// a child process.
const busyProcessEnv = "PEERCACHE_TEST_BUSY"

// startBusyProcesses starts child processes that keep CPUs busy until the test
// ends.
func startBusyProcesses(t *testing.T, loops int) {
	self, err := os.Executable()
	require.NoError(t, err)
	for range loops {
		cmd := exec.Command(self, "-test.run=^TestBusyProcess$")
		cmd.Env = append(os.Environ(), busyProcessEnv+"=1")
		parent, err := cmd.StdinPipe()
		require.NoError(t, err)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { parent.Close(); cmd.Wait() })
	}
}

// TestBusyProcess is not a real test. It is a child process of
// TestStampedeLoadsOnce that spins until its standard input is closed.
func TestBusyProcess(t *testing.T) {
	if os.Getenv(busyProcessEnv) == "" {
		t.Skip("runs only as a child process of TestStampedeLoadsOnce")
	}
	var orphan atomic.Bool
	go func() { os.Stdin.Read(make([]byte, 1)); orphan.Store(true) }()
	for !orphan.Load() {
	}
}

// TestStampedeLoadsOnce checks that each key is loaded only once when thousands
// of concurrent callers starve the scheduler. The scheduling delay must not be
// mistaken for unresponsive owners.
func TestStampedeLoadsOnce(t *testing.T) {
	long.Process(t)
	for _, procs := range []int{0, 1} {
		for _, loops := range []int{0, 2} {
			for _, nodes := range []int{1, 3} {
				t.Run(
					fmt.Sprintf("procs %d, busy loops %d, calling nodes %d", procs, loops, nodes),
					func(t *testing.T) {
						if procs != 0 {
							before := runtime.GOMAXPROCS(procs)
							t.Cleanup(func() { runtime.GOMAXPROCS(before) })
						}
						var loads atomic.Int64
						all := loopbackCaches(
							t,
							3,
							peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
								loads.Add(1)
								time.Sleep(200 * time.Millisecond)
								return "value of " + key, nil
							}},
						)
						startBusyProcesses(t, loops)
						keys := 10000
						if nodes > 1 {
							keys = 5000
						}
						stampede(t, keys, keys, all[:nodes]...)
						require.EqualValues(t, keys, loads.Load())
					},
				)
			}
		}
	}
}

// TestStarvedProcessKeepsItsLoads checks that busy goroutines, which delay every other
// goroutine for longer than the limit for pauses, do not make the nodes drop their
// connections, repeat loads or remove members.
func TestStarvedProcessKeepsItsLoads(t *testing.T) {
	long.Process(t)
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	const keys = 30
	var loads atomic.Int64
	fed := make(chan struct{})
	all := loopbackCaches(t, 3, peercache.Options[string]{Load: func(ctx context.Context, key string) (string, error) {
		loads.Add(1)
		<-fed
		return "value of " + key, ctx.Err()
	}})
	var callers, spinners sync.WaitGroup
	callers.Go(func() { stampede(t, keys, keys, all[0]) })
	clustertest.Eventually(t, "all loads have started", func() bool { return loads.Load() >= keys })
	end := time.Now().Add(5 * time.Second)
	for range 150 {
		spinners.Go(func() {
			for time.Now().Before(end) {
			}
		})
	}
	spinners.Wait()
	close(fed)
	callers.Wait()
	stampede(t, keys, keys, all...)
	require.EqualValues(t, keys, loads.Load())
	require.Zero(t, all[0].Stats().PeerErrors)
}
