//go:build unix

package process

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// starvedEnv makes TestStarvedProcess run a member. It holds the listen address, a seed
// address, the path of the result file, and the number of calls without a deadline that the
// member starts while it is starved.
const starvedEnv = "PEERCACHE_TEST_STARVED"

const (
	starvedKeys = 200
	// starvation is how long the process runs busyGoroutines on one processor. Each of them
	// runs for at least 10 ms at a time, so scheduling delays exceed 2 s.
	starvation     = 22 * time.Second
	busyGoroutines = 250
)

// A counterRead is a successful read of a key whose value only grows. A missing key has the value 0.
type counterRead struct {
	Key   int
	Start time.Time
	Value int64
}

// A starvedResult is what the starved process has observed.
type starvedResult struct {
	Reads    []counterRead
	Failed   int
	Members  int           // at the end
	MaxDelay time.Duration // longest scheduling delay
	// LastSlow is when the last read that failed or took over 100 ms ended, counted from the
	// end of the starvation.
	LastSlow time.Duration
	// LastWaiting is when the last call without a deadline ended, counted in the same way.
	LastWaiting time.Duration
}

// TestStarvedProcess is not a real test. It runs a member in a child process, which starves
// itself when it receives a byte on its standard input, and keeps reading.
func TestStarvedProcess(t *testing.T) {
	args := strings.Fields(os.Getenv(starvedEnv))
	if len(args) == 0 {
		t.Skip("runs only as a child process")
	}
	runtime.GOMAXPROCS(1)
	n := clustertest.StartNode(t, peercache.Config{Listen: args[0], Join: args[1:2]})
	counters, err := peercache.New(n, "counters", peercache.Options[int64]{})
	require.NoError(t, err)
	require.NoError(t, json.NewEncoder(os.Stdout).Encode(peerStatus{Addr: n.Addr()}))
	_, err = os.Stdin.Read(make([]byte, 1))
	require.NoError(t, err)

	var mu sync.Mutex
	var result starvedResult
	var wg sync.WaitGroup
	recovery := time.Now().Add(starvation)
	for range 20 {
		wg.Go(func() {
			for time.Since(recovery) < 8*time.Second {
				read := counterRead{Key: rand.N(starvedKeys), Start: time.Now()}
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				value, _, err := counters.Lookup(ctx, fmt.Sprint(read.Key))
				cancel()
				ended := time.Now()
				time.Sleep(20 * time.Millisecond)

				mu.Lock()
				result.MaxDelay = max(result.MaxDelay, time.Since(ended))
				if err != nil || ended.Sub(read.Start) > 100*time.Millisecond {
					result.LastSlow = max(result.LastSlow, ended.Sub(recovery))
				}
				if err == nil {
					read.Value = value
					result.Reads = append(result.Reads, read)
				} else {
					result.Failed++
				}
				mu.Unlock()
			}
		})
	}
	for range busyGoroutines {
		wg.Go(func() {
			for time.Now().Before(recovery) { //nolint:revive // The loop is meant to use the CPU.
			}
		})
	}
	waitingCalls, err := strconv.Atoi(args[3])
	require.NoError(t, err)
	time.Sleep(starvation / 4)
	for i := range waitingCalls {
		wg.Go(func() {
			counters.Lookup(t.Context(), fmt.Sprint(i))
			mu.Lock()
			defer mu.Unlock()
			result.LastWaiting = max(result.LastWaiting, time.Since(recovery))
		})
	}
	wg.Wait()
	result.Members = len(n.Members())
	encoded, err := json.Marshal(result)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(args[2], encoded, 0o600))
}

// startStarvedProcess starts a member that joins seed. The function starve starves the member,
// and waits until it has recovered and exited.
func startStarvedProcess(t *testing.T, seed string, waitingCalls int) (starve func() starvedResult) {
	self, err := os.Executable()
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "result")
	cmd := exec.Command(self, "-test.run=^TestStarvedProcess$")
	args := fmt.Sprintf("%s %s %s %d", loopback.Addr(t), seed, path, waitingCalls)
	cmd.Env = append(os.Environ(), starvedEnv+"="+args)
	p := startCommand(t, cmd)
	return func() (result starvedResult) {
		_, err := p.stdin.Write([]byte{1})
		require.NoError(t, err)
		<-p.ended
		encoded, err := os.ReadFile(path)
		require.NoError(t, err)
		require.NoError(t, json.Unmarshal(encoded, &result))
		t.Logf("%d reads succeeded and %d failed; longest scheduling delay %v; last slow read %v after the recovery",
			len(result.Reads), result.Failed, result.MaxDelay, result.LastSlow)
		return result
	}
}

// TestWaitingCallsDoNotKeepProcessOverloaded stops the only peer of a starved process. The
// process removes that peer only once it is steady, so its waiting calls must be cheap.
func TestWaitingCallsDoNotKeepProcessOverloaded(t *testing.T) {
	long.Process(t)
	peer := startProcess(t, loopback.Addr(t))
	starve := startStarvedProcess(t, peer.latest().Addr, 10_000)
	clustertest.Eventually(t, "the pair is ready", func() bool {
		status := peer.latest()
		return status.Ready && len(status.Members) == 2
	})
	time.Sleep(time.Second)
	peer.signal(syscall.SIGSTOP)
	result := starve()
	t.Logf("the last waiting call ended %v after the recovery", result.LastWaiting)
	require.Equal(t, 1, result.Members)
}

// TestStarvedProcessReadsAreNotStale starves one of five processes, while this process
// counts up the values of all keys.
func TestStarvedProcessReadsAreNotStale(t *testing.T) {
	long.Process(t)
	n := clustertest.StartNode(t, peercache.Config{Listen: loopback.Addr(t)})
	for range 3 {
		startProcess(t, loopback.Addr(t), n.Addr())
	}
	starve := startStarvedProcess(t, n.Addr(), 0)
	require.NoError(t, n.WaitMembers(t.Context(), 5))
	counters, err := peercache.New(n, "counters", peercache.Options[int64]{})
	require.NoError(t, err)

	// acked[key] holds the acknowledged values of a key, with the time of the acknowledgement.
	acked := make([][]counterRead, starvedKeys)
	write := func(key int) {
		value := time.Now().UnixNano()
		if counters.Set(t.Context(), fmt.Sprint(key), value) == nil {
			acked[key] = append(acked[key], counterRead{key, time.Now(), value})
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var wg sync.WaitGroup
	for key := range starvedKeys {
		write(key)
		wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(rand.N(time.Second)) {
				write(key)
			}
		})
	}
	result := starve()
	stop()
	wg.Wait()

	for _, read := range result.Reads {
		isMissed := func(w counterRead) bool { return w.Start.Before(read.Start) && w.Value > read.Value }
		require.False(t, slices.ContainsFunc(acked[read.Key], isMissed), "stale read: %+v", read)
	}
}
