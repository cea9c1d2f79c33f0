package clients

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// hangTimeout limits every wait in the long tests. It only detects hangs, and
// is far longer than a loaded machine needs.
const hangTimeout = 2 * time.Minute

// A process is a running server.
type process struct {
	cmd     *exec.Cmd
	logFile string
	exited  chan struct{}
}

// startProcess runs a server until the test ends, and prints the server's log
// if the test fails.
func startProcess(t *testing.T, program string, args ...string) *process {
	dir := t.TempDir()
	log, err := os.Create(filepath.Join(dir, "log"))
	require.NoError(t, err)
	defer log.Close()
	p := &process{cmd: exec.Command(program, args...), logFile: log.Name(), exited: make(chan struct{})}
	p.cmd.Dir = dir
	p.cmd.Stdout = log
	p.cmd.Stderr = log
	p.cmd.Env = append(os.Environ(), "PEERCACHE_PASSWORD=")
	require.NoError(t, p.cmd.Start())
	go func() {
		p.cmd.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("%s:\n%s", p.cmd, p.log())
		}
		p.kill()
	})
	return p
}

// kill stops the process without a graceful shutdown and waits for it to exit.
func (p *process) kill() {
	p.cmd.Process.Kill()
	<-p.exited
}

func (p *process) log() string {
	text, _ := os.ReadFile(p.logFile)
	return string(text)
}

// await polls condition until it holds. The test fails if the process exits.
func (p *process) await(t *testing.T, condition func() bool) {
	t.Helper()
	timeout := time.After(hangTimeout)
	for !condition() {
		select {
		case <-p.exited:
			t.Fatalf("%s: %s", p.cmd, p.cmd.ProcessState)
		case <-timeout:
			t.Fatalf("%s: not ready after %s", p.cmd, hangTimeout)
		case <-time.After(10 * time.Millisecond):
		}
	}
}

func (p *process) awaitListening(t *testing.T, addr string) {
	p.await(t, func() bool {
		conn, err := net.Dial("tcp", addr)
		if err == nil {
			conn.Close()
		}
		return err == nil
	})
}

// buildPeercache builds the peercache command and returns its path.
func buildPeercache(t *testing.T) string {
	program := filepath.Join(t.TempDir(), "peercache")
	build := exec.Command("go", "-C", "../..", "build", "-ldflags=-s", "-o", program, "./cmd/peercache")
	output, err := build.CombinedOutput()
	require.NoError(t, err, "%s", output)
	return program
}

// startMembers starts a cluster of three "peercache serve" processes, and
// returns the processes and their client addresses once all are ready.
func startMembers(t *testing.T, program string, flags ...string) (members []*process, addrs []string) {
	free := loopback.Addrs(t, 6)
	addrs = free[:3]
	peers := free[3:]
	for i, addr := range addrs {
		args := []string{"serve", "-front", addr, "-listen", peers[i], "-join", strings.Join(peers[:i], ",")}
		members = append(members, startProcess(t, program, append(args, flags...)...))
		members[i].awaitListening(t, peers[i])
		if i == 0 {
			continue // a linearizable member is not ready on its own
		}
		for _, member := range members {
			member.await(t, func() bool { return strings.Contains(member.log(), "msg=ready") })
		}
	}
	return members, addrs
}

// The reference servers, by program name.
const (
	redisServer = "redis-server"
	memcached   = "memcached"
)

// startReference starts a reference server, or skips the test if the server is
// not installed. It returns the address three times, in place of a cluster's.
func startReference(t *testing.T, program string) (addrs []string) {
	external.Require(t, program)
	addr := loopback.Addr(t)
	host, port, _ := net.SplitHostPort(addr)
	args := []string{"--bind", host, "--port", port, "--save", ""}
	if program == memcached {
		args = []string{"-l", host, "-p", port, "-u", "nobody"}
	}
	startProcess(t, program, args...).awaitListening(t, addr)
	return []string{addr, addr, addr}
}
