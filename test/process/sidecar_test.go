//go:build linux

package process

import (
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// startProxy starts HAProxy in TCP mode, and waits until it listens.
func startProxy(t *testing.T, addr, backend string) *os.Process {
	config := filepath.Join(t.TempDir(), "haproxy.cfg")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, `global
  maxconn 200
listen peer
  mode tcp
  retries 0
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  bind %s
  server peer %s
`, addr, backend), 0o600))
	cmd := exec.Command("haproxy", "-db", "-f", config)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})
	clustertest.Eventually(t, "the proxy listens", func() bool { return accepts(addr) })
	return cmd.Process
}

func accepts(addr string) bool {
	conn, err := net.Dial("tcp", addr)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// requireFound checks that the given peers find the values.
func (c *quorumProcesses) requireFound(values map[string]string, peers ...int) {
	c.t.Helper()
	for _, i := range peers {
		resp := c.call(i, quorumRequest{Lookup: slices.Collect(maps.Keys(values))})
		require.Empty(c.t, resp.Err)
		require.Equal(c.t, values, resp.Found)
	}
}

// One proxy dies, and later a member leaves behind a draining proxy. In a soft stop,
// HAProxy 2.6 refuses new connections and keeps established connections open. Each key
// has a single owner, so that a failed handoff loses data.
func TestBehindHAProxy(t *testing.T) {
	long.Scale(t)
	external.Require(t, "haproxy")
	for name, available := range map[string]bool{"Available": true, "Linearizable": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			all := clustertest.UpTo(3)
			c := &quorumProcesses{t: t, peers: make([]*quorumPeer, 3), config: quorumConfig{
				Addrs: loopback.Addrs(t, 3), Backends: loopback.Addrs(t, 3), ReplicationFactor: 1, Available: available,
			}}
			var proxies []*os.Process
			for i := range all {
				proxies = append(proxies, startProxy(t, c.config.Addrs[i], c.config.Backends[i]))
			}
			c.start(all, nil)
			for i := range all {
				clustertest.Eventually(t, "the peer is ready", func() bool {
					status := c.call(i, quorumRequest{})
					return status.Ready && status.Members == 3
				})
			}
			require.NoError(t, proxies[0].Kill())
			time.Sleep(3 * time.Second) // The failure detector would have removed the member by now.
			values := clustertest.PrefixedValues("k", 100)
			for i := range all {
				for key := range values {
					values[key] = fmt.Sprint(i)
				}
				require.Empty(t, c.call(i, quorumRequest{Set: values}).Err)
				c.requireFound(values, all...)
			}
			startProxy(t, c.config.Addrs[0], c.config.Backends[0])
			require.NoError(t, proxies[1].Signal(syscall.SIGUSR1))
			clustertest.Eventually(t, "the proxy drains", func() bool { return !accepts(c.config.Addrs[1]) })
			require.Empty(t, c.call(1, quorumRequest{Shutdown: true}).Err)
			c.requireFound(values, 0, 2)
		})
	}
}

// Members run in short bursts, as under a tight CPU quota, and one of them is restarted.
func TestRestartOfStarvedMember(t *testing.T) {
	long.Scale(t)
	c := startQuorumProcesses(t, 3)
	values := clustertest.PrefixedValues("k", 200)
	require.Empty(t, c.call(0, quorumRequest{Set: values}).Err)
	peers := c.byRole()
	for round := range 4 {
		c.signal(syscall.SIGSTOP, peers[1+round%2])
		time.Sleep(1100 * time.Millisecond)
		c.signal(syscall.SIGCONT, peers[1+round%2])
		time.Sleep(20 * time.Millisecond)
	}
	c.peers[peers[0]].kill()
	c.start(peers[:1], nil)
	c.awaitOneGroup(peers)
	c.requireFound(values, peers...)
}
