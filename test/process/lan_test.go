//go:build linux

package process

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
)

// A lan is a set of virtual hosts, each in its own network namespace, connected
// by a router that can drop packets between them. The drops are silent, so TCP
// retransmits and recovers when the link heals.
type lan struct {
	t *testing.T
	// router is the router's network namespace. It is empty if namespaces are
	// unavailable, in which case all hosts use the loopback interface.
	router string
	hosts  int
}

// newLAN creates a network that is removed when the test ends. It needs root
// privileges and the ip command. Without them, the hosts use loopback addresses
// and cut has no effect, which is reported as a skipped subtest.
func newLAN(t *testing.T, hosts int) *lan {
	l := &lan{t: t, hosts: hosts}
	// Use a unique name, because a killed test leaves its namespaces behind.
	router := fmt.Sprintf("peercache-%d-%d", os.Getpid(), time.Now().UnixMilli())
	if out, err := exec.Command("ip", "netns", "add", router).CombinedOutput(); err != nil {
		t.Run("partitions", func(t *testing.T) {
			external.Missing(t, fmt.Sprintf("cannot create a network namespace: %v: %s", err, out))
		})
		return l
	}
	l.router = router
	t.Cleanup(func() { l.ip("netns", "del", router) })
	l.ip("netns", "exec", router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
	for i := range hosts {
		host := l.namespace(i)
		link := fmt.Sprint("to", i)
		gateway := fmt.Sprintf("10.77.%d.1", i)
		l.ip("netns", "add", host)
		t.Cleanup(func() { l.ip("netns", "del", host) })
		l.ip("-n", router, "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", host)
		l.ip("-n", router, "addr", "add", gateway+"/24", "dev", link)
		l.ip("-n", router, "link", "set", link, "up")
		l.ip("-n", host, "addr", "add", l.host(i)+"/24", "dev", "eth0")
		l.ip("-n", host, "link", "set", "eth0", "up")
		l.ip("-n", host, "link", "set", "lo", "up")
		l.ip("-n", host, "route", "add", "default", "via", gateway)
	}
	return l
}

func (l *lan) ip(args ...string) {
	l.t.Helper()
	out, err := exec.Command("ip", args...).CombinedOutput()
	require.NoError(l.t, err, "ip %s: %s", strings.Join(args, " "), out)
}

func (l *lan) namespace(host int) string { return fmt.Sprint(l.router, "-", host) }

// host returns the IP address of host i.
func (l *lan) host(i int) string {
	if l.router == "" {
		return fmt.Sprintf("127.0.77.%d", i+1)
	}
	return fmt.Sprintf("10.77.%d.2", i)
}

// addrs returns the host:port address of every host for the given port.
func (l *lan) addrs(port int) (addrs []string) {
	for i := range l.hosts {
		addrs = append(addrs, fmt.Sprintf("%s:%d", l.host(i), port))
	}
	return addrs
}

// command is like exec.Command, but runs the program in the network namespace
// of the given host.
func (l *lan) command(host int, name string, args ...string) *exec.Cmd {
	if l.router == "" {
		return exec.Command(name, args...)
	}
	return exec.Command("ip", append([]string{"netns", "exec", l.namespace(host), name}, args...)...)
}

// cut starts dropping packets from one host to the given hosts. The opposite
// direction is not affected.
func (l *lan) cut(from int, to ...int) { l.rules("add", from, to) }

func (l *lan) heal(from int, to ...int) { l.rules("del", from, to) }

func (l *lan) rules(change string, from int, to []int) {
	for _, i := range to {
		if l.router != "" {
			l.ip("-n", l.router, "rule", change, "from", l.host(from), "to", l.host(i), "blackhole")
		}
	}
}
