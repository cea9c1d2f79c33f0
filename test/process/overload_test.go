//go:build unix

package process

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
	"github.com/peercache/peercache/report"
)

// overloadSignal makes a child process run 25 busy goroutines on one processor.
const overloadSignal = syscall.SIGUSR1

// spinOnSignal overloads this process for good when it receives overloadSignal
// before ctx is done.
func spinOnSignal(ctx context.Context) {
	received := make(chan os.Signal, 1)
	signal.Notify(received, overloadSignal)
	go func() {
		select {
		case <-received:
		case <-ctx.Done():
			return
		}
		runtime.GOMAXPROCS(1)
		for range 25 {
			go func() {
				for { //nolint:staticcheck // The loop is meant to use the CPU.
				}
			}()
		}
	}()
}

// TestOverloadedProcessStepsAside checks that a member whose application uses all of its
// CPU time gives up its shards, and logs the latencies of a healthy member.
func TestOverloadedProcessStepsAside(t *testing.T) {
	long.Process(t)
	sick := startProcess(t, loopback.Addr(t))
	other := startProcess(t, loopback.Addr(t), sick.latest().Addr)
	n := clustertest.StartNode(t, peercache.Config{Listen: loopback.Addr(t), Join: []string{other.latest().Addr}})
	require.NoError(t, n.WaitMembers(t.Context(), 3))
	cache := clustertest.NewCache(t, n, peercache.Options[string]{})
	sessions := clustertest.PrefixedValues("session", 5000)
	require.NoError(t, cache.SetMany(t.Context(), sessions))

	start := time.Now()
	sick.signal(overloadSignal)
	var wg sync.WaitGroup
	for name, call := range map[string]func(ctx context.Context, key string) error{
		"Set":       func(ctx context.Context, key string) error { return cache.Set(ctx, "set"+key, "v") },
		"DeleteTag": func(ctx context.Context, key string) error { return cache.DeleteTag(ctx, key) },
		"GetOrLoad": func(ctx context.Context, key string) error {
			return clustertest.Err(cache.GetOrLoad(ctx, key, func(context.Context) (string, error) { return "v", nil }))
		},
	} {
		wg.Go(func() {
			var lastSlow time.Duration
			for i := 0; time.Since(start) < 15*time.Second; i++ {
				began := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				if err := call(ctx, fmt.Sprint(i)); err != nil || time.Since(began) > 100*time.Millisecond {
					lastSlow = began.Sub(start)
				}
				cancel()
				time.Sleep(10 * time.Millisecond)
			}
			t.Logf("%s: the last slow call began after %v", name, lastSlow.Round(time.Millisecond))
		})
	}
	wg.Wait()

	clustertest.Eventually(t, "the process has stepped aside", func() bool {
		return slices.ContainsFunc(n.Stats().Peers, func(p peercache.PeerStats) bool {
			return p.Incarnation == sick.latest().Self && p.Overload == report.SteppedAside
		})
	})
	for key, want := range sessions {
		clustertest.RequireAll(t, key, want, cache)
	}
}
