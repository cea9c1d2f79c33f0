//go:build unix

package process

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"os"
	"os/exec"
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

// peerProcessEnv is the environment variable that makes TestPeerProcess run a
// peer. Its value is the listen address followed by the seed addresses.
const peerProcessEnv = "PEERCACHE_TEST_PEER"

// replicationFactorEnv is the environment variable that optionally sets
// Config.ReplicationFactor in TestPeerProcess.
const replicationFactorEnv = "PEERCACHE_TEST_COPIES"

// maxBytesEnv is the environment variable that optionally sets Config.MaxBytes in
// TestPeerProcess.
const maxBytesEnv = "PEERCACHE_TEST_MAX_BYTES"

// A peerStatus is the state of a child process. The child prints it as a line
// of JSON whenever it changes.
type peerStatus struct {
	Self    uint64
	Addr    string
	Members []uint64
	Digest  uint64
	Ready   bool
	Pauses  uint64
	Loads   int64 // number of loads run by the child's cache

	// Only testdata/member reports the following fields.
	RPC      string // address of the RPC service
	Versions []int  // successive values of Stats.ProtocolVersion since the child became ready
}

// TestPeerProcess is not a real test. It runs a peer in a child process until
// its standard input is closed, which also happens if the parent dies.
func TestPeerProcess(t *testing.T) {
	addrs := strings.Fields(os.Getenv(peerProcessEnv))
	if len(addrs) == 0 {
		t.Skip("runs only as a child process")
	}
	spinOnSignal(t.Context())
	copies, _ := strconv.Atoi(os.Getenv(replicationFactorEnv))
	maxBytes, _ := strconv.ParseInt(os.Getenv(maxBytesEnv), 10, 64)
	n, err := peercache.Start(
		context.Background(),
		peercache.Config{Listen: addrs[0], Join: addrs[1:], ReplicationFactor: copies, MaxBytes: maxBytes},
	)
	require.NoError(t, err)
	things := clustertest.NewCache(t, n, peercache.Options[string]{Load: clustertest.EchoKey})
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		io.Copy(io.Discard, os.Stdin)
	}()
	now, cancel := context.WithCancel(context.Background())
	cancel()
	var last string
	for tick := time.Tick(20 * time.Millisecond); ; {
		s := n.Stats()
		r := peerStatus{
			Self:   n.Self().Incarnation,
			Addr:   n.Addr(),
			Digest: s.TableDigest,
			Ready:  n.WaitReady(now) == nil,
			Pauses: s.Pauses,
			Loads:  things.Stats().Loads,
		}
		for _, m := range n.Members() {
			r.Members = append(r.Members, m.Incarnation)
		}
		b, err := json.Marshal(r)
		require.NoError(t, err)
		if string(b) != last {
			last = string(b)
			os.Stdout.WriteString(last + "\n")
		}
		select {
		case <-tick:
		case <-ended:
			require.NoError(t, n.Shutdown(context.Background()))
			return
		}
	}
}

// A process is a handle to a child process that runs a peer.
type process struct {
	t     *testing.T
	cmd   *exec.Cmd
	stdin io.WriteCloser
	// ended is closed once all of the child's output has been read, after which
	// cmd.Wait may be called.
	ended chan struct{}

	mu   sync.Mutex
	last peerStatus
}

// startProcess starts a peer in a child process and waits for it to report its
// address. The process is killed when the test ends.
func startProcess(t *testing.T, listen string, join ...string) *process {
	t.Helper()
	self, err := os.Executable()
	require.NoError(t, err)
	cmd := exec.Command(self, "-test.run=^TestPeerProcess$")
	cmd.Env = append(os.Environ(), peerProcessEnv+"="+strings.Join(append([]string{listen}, join...), " "))
	return startCommand(t, cmd)
}

// startCommand is like startProcess, but runs any program that prints its peerStatus.
func startCommand(t *testing.T, cmd *exec.Cmd) *process {
	t.Helper()
	cmd.Stderr = os.Stderr
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	p := &process{t: t, cmd: cmd, stdin: stdin, ended: make(chan struct{})}
	stdout, err := p.cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, p.cmd.Start())
	t.Cleanup(p.kill)
	go func() {
		defer close(p.ended)
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			var r peerStatus
			if json.Unmarshal(lines.Bytes(), &r) == nil {
				p.mu.Lock()
				p.last = r
				p.mu.Unlock()
			}
		}
	}()
	clustertest.Eventually(t, "the process reports its address", func() bool { return p.latest().Addr != "" })
	return p
}

func (p *process) latest() peerStatus {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

func (p *process) signal(s syscall.Signal) {
	p.t.Helper()
	require.NoError(p.t, p.cmd.Process.Signal(s))
}

// kill sends SIGKILL to the process and waits for it to exit.
func (p *process) kill() {
	p.cmd.Process.Kill() // SIGKILL also works on a stopped process.
	<-p.ended
	p.cmd.Wait()
}

// waitProcesses waits until the given processes are ready, list exactly each
// other as members, and have the same routing table.
func waitProcesses(t *testing.T, processes ...*process) {
	t.Helper()
	var want []uint64
	for _, p := range processes {
		want = append(want, p.latest().Self)
	}
	slices.Sort(want)
	clustertest.Eventually(t, "the processes agree", func() bool {
		for _, p := range processes {
			r := p.latest()
			if !r.Ready || !slices.Equal(r.Members, want) || r.Digest != processes[0].latest().Digest {
				return false
			}
		}
		return true
	})
}

func TestProcessesKillStopAndRestart(t *testing.T) {
	long.Process(t)
	a := startProcess(t, loopback.Addr(t))
	b := startProcess(t, loopback.Addr(t), a.latest().Addr)
	c := startProcess(t, loopback.Addr(t), a.latest().Addr, b.latest().Addr)
	waitProcesses(t, a, b, c)

	start := time.Now()
	b.kill()
	waitProcesses(t, a, c)
	t.Logf("killed: removed from all tables after %v", time.Since(start).Round(time.Millisecond))

	old := b.latest()
	start = time.Now()
	b = startProcess(t, old.Addr, a.latest().Addr)
	waitProcesses(t, a, b, c)
	t.Logf("started again: in all tables after %v", time.Since(start).Round(time.Millisecond))
	require.Equal(t, old.Addr, b.latest().Addr)
	require.Greater(t, b.latest().Self, old.Self)

	start = time.Now()
	c.signal(syscall.SIGSTOP)
	waitProcesses(t, a, b)
	t.Logf("stopped: removed from all tables after %v", time.Since(start).Round(time.Millisecond))
	time.Sleep(time.Until(start.Add(5 * time.Second)))
	waitProcesses(t, a, b)
	start = time.Now()
	c.signal(syscall.SIGCONT)
	waitProcesses(t, a, b, c)
	t.Logf("continued: in all tables after %v", time.Since(start).Round(time.Millisecond))
	clustertest.Eventually(t, "the process reports a pause", func() bool { return c.latest().Pauses >= 1 })

	start = time.Now()
	require.NoError(t, a.stdin.Close())
	<-a.ended
	require.NoError(t, a.cmd.Wait(), "the process should exit cleanly")
	waitProcesses(t, b, c)
	t.Logf("left: removed from all tables after %v", time.Since(start).Round(time.Millisecond))
}
