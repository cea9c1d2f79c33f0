//go:build unix

package process

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// traffic generates continuous reads and writes from the node in the test
// process.
type traffic struct {
	cache      *peercache.Cache[string]
	keys       int
	failed     atomic.Int64
	gets       atomic.Int64
	maxLatency atomic.Int64 // latency of the slowest Get, in nanoseconds

	mu      sync.Mutex
	written map[string]string // acknowledged writes; guarded by mu
}

// run reads the loaded keys and occasionally writes other keys until stop is
// closed.
func (tr *traffic) run(t *testing.T, stop <-chan struct{}) {
	for i := 0; ; i++ {
		select {
		case <-stop:
			return
		default:
		}
		key := fmt.Sprint("loaded-", i*7919%tr.keys)
		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		v, err := tr.cache.Get(ctx, key)
		cancel()
		tr.gets.Add(1)
		tr.maxLatency.Store(max(tr.maxLatency.Load(), int64(time.Since(start))))
		if err != nil || v != "value of "+key {
			tr.failed.Add(1)
			t.Errorf("Get %s: %q, %v", key, v, err)
		}
		if i%20 == 0 {
			tr.write(t, fmt.Sprint("written-", i/20%500), fmt.Sprint(i))
		}
	}
}

func (tr *traffic) write(t *testing.T, key, value string) {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if err := tr.cache.Set(ctx, key, value); err != nil {
		t.Errorf("Set %s: %v", key, err)
		return
	}
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.written[key] = value
}

// check verifies that every acknowledged write can be read back.
func (tr *traffic) check(t *testing.T) {
	t.Helper()
	for key, value := range tr.written {
		v, ok, err := tr.cache.Lookup(t.Context(), key)
		require.NoError(t, err)
		require.True(t, ok, "%s is lost", key)
		require.Equal(t, value, v, key)
	}
}

// TestProcessesShareACache kills, restarts, stops and resumes peer processes
// while the test's own node keeps reading and writing. No call may fail and no
// key may be reloaded.
func TestProcessesShareACache(t *testing.T) {
	long.Process(t)
	ctx := t.Context()
	n, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0"})
	require.NoError(t, err)
	defer n.Close()
	things := clustertest.NewCache(t, n, peercache.Options[string]{Load: clustertest.EchoKey})
	peers := make([]*process, 3)
	for i := range peers {
		peers[i] = startProcess(t, loopback.Addr(t), n.Addr())
	}
	together := func(members int, peers ...*process) {
		t.Helper()
		clustertest.Eventually(t, "all processes agree", func() bool {
			for _, p := range peers {
				if r := p.latest(); !r.Ready || len(r.Members) != members || r.Digest != n.Stats().TableDigest {
					return false
				}
			}
			ended, cancel := context.WithCancel(ctx)
			cancel()
			return n.WaitReady(ended) == nil && len(n.Members()) == members
		})
	}
	loads := func() (all int64) {
		for _, p := range peers {
			all += p.latest().Loads
		}
		return all + things.Stats().Loads
	}
	together(4, peers...)

	tr := &traffic{cache: things, keys: 2000, written: make(map[string]string)}
	for i := range tr.keys {
		_, err := things.Get(ctx, fmt.Sprint("loaded-", i))
		require.NoError(t, err)
	}
	clustertest.Eventually(t, "every key was loaded once", func() bool { return loads() == int64(tr.keys) })
	time.Sleep(200 * time.Millisecond) // Loaded values are replicated within 100 ms.

	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range 2 {
		wg.Go(func() { tr.run(t, stop) })
	}
	time.Sleep(300 * time.Millisecond)

	old := peers[1].latest()
	before := loads() - old.Loads
	peers[1].kill()
	together(3, peers[0], peers[2])
	t.Logf("killed: %d Gets, slowest %v", tr.gets.Load(), time.Duration(tr.maxLatency.Swap(0)))
	peers[1] = startProcess(t, old.Addr, n.Addr())
	together(4, peers...)
	t.Logf("started again: %d Gets, slowest %v", tr.gets.Load(), time.Duration(tr.maxLatency.Swap(0)))

	peers[2].signal(syscall.SIGSTOP)
	together(3, peers[0], peers[1])
	t.Logf("stopped: %d Gets, slowest %v", tr.gets.Load(), time.Duration(tr.maxLatency.Swap(0)))
	peers[2].signal(syscall.SIGCONT)
	together(4, peers...)
	t.Logf("continued: %d Gets, slowest %v", tr.gets.Load(), time.Duration(tr.maxLatency.Swap(0)))

	close(stop)
	wg.Wait()
	tr.check(t)
	require.Zero(t, tr.failed.Load())
	require.Equal(t, before, loads(), "keys were reloaded")
}

// TestResumedProcessesServeNoStaleReads stops owner processes with SIGSTOP,
// overwrites their keys and resumes them. The resumed owners still have their
// old routing tables, and the new values are on members that are about to lose
// the shards again. No read may return an old value.
func TestResumedProcessesServeNoStaleReads(t *testing.T) {
	long.Process(t)
	for _, c := range []struct {
		name    string
		copies  int
		stopped int
		killed  int // number of other peers to kill when the stopped peers resume
	}{
		{name: "both owners stopped", copies: 2, stopped: 2},
		{name: "only owner stopped", copies: 1, stopped: 1},
		{name: "one owner stopped and another killed", copies: 2, stopped: 1, killed: 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Setenv(replicationFactorEnv, strconv.Itoa(c.copies))
			ctx := t.Context()
			n, err := peercache.Start(ctx, peercache.Config{Listen: "127.0.0.1:0", ReplicationFactor: c.copies})
			require.NoError(t, err)
			defer n.Close()
			peers := make([]*process, 3)
			for i := range peers {
				peers[i] = startProcess(t, loopback.Addr(t), n.Addr())
			}
			members := func(count int) func() bool {
				return func() bool { return len(n.Members()) == count && n.WaitReady(ctx) == nil }
			}
			clustertest.Eventually(t, "all members have joined", members(4))
			things := clustertest.NewCache(t, n, peercache.Options[string]{})
			const keys = 500
			write := func(value string) {
				for i := range keys {
					require.NoError(t, things.Set(ctx, fmt.Sprint("key-", i), value))
				}
			}
			write("before")
			for _, p := range peers[:c.stopped] {
				p.signal(syscall.SIGSTOP)
			}
			clustertest.Eventually(t, "the stopped peers are removed", members(4-c.stopped))
			write("after")
			for _, p := range peers[len(peers)-c.killed:] {
				p.kill()
			}
			for _, p := range peers[:c.stopped] {
				p.signal(syscall.SIGCONT)
			}
			older := 0
			for start := time.Now(); time.Since(start) < 3*time.Second; {
				for i := range keys {
					v, _, err := things.Lookup(ctx, fmt.Sprint("key-", i))
					require.NoError(t, err)
					if v != "after" {
						older++
					}
				}
			}
			clustertest.Eventually(t, "all live peers are members", members(4-c.killed))
			require.Zero(t, older, "reads returned stale values")
		})
	}
}
