package peercachetest

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/cgroup"
	"github.com/peercache/peercache/internal/engine/linear"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/state/local"
	"github.com/peercache/peercache/internal/testing/parts"
	"github.com/peercache/peercache/peercachetest/memnet"
)

// Network is an in-memory network with fault injection. Its methods take host
// names, which [Cluster.Host] returns:
//
//	Cut, CutOneWay, Partition  drop all traffic until Heal or HealAll
//	Delay, Jitter, Rate        slow down one link
//	DelayAll, JitterAll        slow down all links
//	Reset                      reset existing connections
//	Resets                     reset existing connections and refuse new ones
//	Refuse                     make a host refuse new connections
//	Host                       return a host, to stop it or change its clock
//
// See [memnet.Network] for details.
type Network = memnet.Network

// Host is a simulated machine on a [Network], with its own clock:
//
//	Pause, Resume        simulate SIGSTOP and SIGCONT
//	Crash, Vanish        simulate kill -9 and a power loss, until Restart
//	SetSkew, SetRate     change the offset and speed of the clock
//	Listen, DialContext  connect your own servers and clients
//
// See [memnet.Host] for details. To stop a host together with its node, use the
// methods of [Cluster].
type Host = memnet.Host

// NewNetwork returns a network with no faults. Call it inside the
// [testing/synctest] bubble that will use it.
func NewNetwork() *Network { return memnet.New() }

// Port is the port on which every node of a [Cluster] listens.
const Port = "7600"

const (
	convergeTimeout = time.Minute           // limit for WaitAgree, in virtual time
	pollInterval    = 10 * time.Millisecond // time between condition checks
)

// A Cluster is a set of nodes on an in-memory network. Its methods must be
// called from the test's goroutine.
type Cluster struct {
	// Network connects the nodes. Node i listens on Addr(i).
	Network *Network
	// Nodes holds the nodes by index. A node that was killed or shut down
	// remains in the slice until Start replaces it.
	Nodes []*peercache.Node

	t       testing.TB
	mutate  []func(i int, c *peercache.Config)
	running []bool
	seed    uint64      // placement seed
	starts  map[int]int // number of times each node has been started, by index

	mu sync.Mutex
	// pendingHosts holds the hosts that were named in a fault injection call
	// before they existed. It maps each host to the file and line of that call,
	// and is guarded by mu.
	pendingHosts map[string]string
}

// NewCluster starts n nodes one after another and waits until they agree on the
// routing table. It must be called inside a [testing/synctest] bubble. The
// nodes are closed when the test ends. If n is 0, the cluster starts empty. Keys
// have the same owners in every run; see the package documentation.
//
// Before any node starts, including a node started later, each non-nil mutate
// function is called with the node's index and configuration.
func NewCluster(t testing.TB, n int, mutate ...func(i int, c *peercache.Config)) *Cluster {
	t.Helper()
	if !inBubble() {
		t.Fatal("peercachetest: NewCluster requires virtual time; " +
			"call it within synctest.Test(t, func(t *testing.T) { ... })")
	}
	if n < 0 {
		t.Fatalf("peercachetest: NewCluster: invalid node count %d", n)
	}
	c := &Cluster{
		Network: NewNetwork(), t: t, mutate: slices.Clone(mutate), seed: placementSeed(t),
		starts: make(map[int]int), pendingHosts: make(map[string]string),
	}
	c.Network.Strict(c.onUnknownHost)
	t.Cleanup(c.close)
	// Allocate all slots first so that every node's Join list includes the
	// nodes that have not started yet.
	c.Nodes = make([]*peercache.Node, n)
	c.running = make([]bool, n)
	for i := range n {
		c.Start(i)
	}
	c.WaitAgree()
	return c
}

const unknownHostFormat = "peercachetest: %s: unknown host %q; use Cluster.Host(i) to name a node's host"

// onUnknownHost is called when a fault refers to a host that does not exist. It
// fails the test, unless the host may be created later.
func (c *Cluster) onUnknownHost(host string) {
	line := callerLocation()
	switch {
	case strings.HasPrefix(host, "10."):
		// The host may belong to a node that starts later, so defer the check
		// until the test ends.
		c.mu.Lock()
		defer c.mu.Unlock()
		c.pendingHosts[host] = line
	case host != memnet.Anonymous:
		c.t.Fatalf(unknownHostFormat, line, host)
	}
}

// callerLocation returns the file and line of the innermost caller outside of
// this package and memnet.
func callerLocation() string {
	var calls [32]uintptr
	frames := runtime.CallersFrames(calls[:runtime.Callers(1, calls[:])])
	for {
		f, more := frames.Next()
		internal := strings.Contains(f.Function, "/peercachetest.") ||
			strings.Contains(f.Function, "/memnet.")
		if !internal || !more {
			return fmt.Sprintf("%s:%d", filepath.Base(f.File), f.Line)
		}
	}
}

// inBubble reports whether the caller is in a synctest bubble. It relies on
// synctest.Wait, which panics outside of a bubble.
func inBubble() (in bool) {
	defer func() { in = recover() == nil }()
	synctest.Wait()
	return true
}

// node returns node i, and fails the test if that node is not running. The
// method argument names the calling Cluster method for the failure message. If
// the caller is Resume, a node that has stopped is also accepted.
func (c *Cluster) node(i int, method string) *peercache.Node {
	c.t.Helper()
	switch {
	case i < 0 || i >= len(c.Nodes):
		c.t.Fatalf("peercachetest: %s(%d): node index out of range; the cluster has %d nodes",
			method, i, len(c.Nodes))
	case c.Nodes[i] == nil:
		c.t.Fatalf("peercachetest: %s(%d): node was never started; call Start first", method, i)
	case !c.running[i] && method != "Resume":
		c.t.Fatalf("peercachetest: %s(%d): node is not running; call Start to restart it", method, i)
	}
	return c.Nodes[i]
}

// Host returns the host name of node i, for use with the methods of [Network].
func (c *Cluster) Host(i int) string {
	return fmt.Sprintf("10.0.%d.%d", (i+1)/250, (i+1)%250)
}

// Addr returns the address that node i listens on.
func (c *Cluster) Addr(i int) string { return c.Host(i) + ":" + Port }

// Start starts node i, which must not be running. It restarts a stopped node,
// or adds a new node if i is len(Nodes). Start does not wait for the other
// nodes to see the node. Use [Cluster.WaitAgree] for that.
func (c *Cluster) Start(i int) *peercache.Node {
	c.t.Helper()
	c.StartTogether(i)
	return c.Nodes[i]
}

// StartTogether is like [Cluster.Start], but starts several nodes concurrently,
// as after a power outage. The nodes list each other as seeds, and no node
// has a head start.
func (c *Cluster) StartTogether(indexes ...int) {
	c.t.Helper()
	for _, i := range indexes {
		if i < 0 {
			c.t.Fatalf("peercachetest: Start(%d): node index must not be negative", i)
		}
		for len(c.Nodes) <= i {
			c.Nodes = append(c.Nodes, nil)
			c.running = append(c.running, false)
		}
	}
	configs := make([]peercache.Config, len(indexes))
	for k, i := range indexes {
		configs[k] = c.config(i)
	}
	errs := make([]error, len(indexes))
	var wg sync.WaitGroup
	for k, i := range indexes {
		settings := startup.SettingsOf(&configs[k])
		settings.Seed = local.NodeSeed(c.seed, i, c.starts[i])
		settings.CgroupLimit = cgroup.NoLimit
		c.starts[i]++
		wg.Go(func() { c.Nodes[i], errs[k] = peercache.Start(context.Background(), configs[k]) })
	}
	wg.Wait()
	for k, i := range indexes {
		if errs[k] != nil {
			c.t.Fatalf("peercachetest: starting node %d: %v", i, errs[k])
		}
		c.running[i] = true
	}
}

// config opens the listener for node i, which must not be running, and returns
// the node's configuration.
func (c *Cluster) config(i int) peercache.Config {
	c.t.Helper()
	host := c.Network.Host(c.Host(i))
	host.Restart()
	listener, err := host.Listen(c.Addr(i))
	if err != nil {
		c.t.Fatalf("peercachetest: node %d cannot listen and may already be running: %v", i, err)
	}
	config := peercache.Config{
		Name:        fmt.Sprintf("node-%d", i),
		Listener:    listener,
		Join:        c.addrs(),
		DialContext: host.DialContext,
		Insecure:    true,
		// Discard logs, because the first node always fails to reach its seeds.
		Logger: slog.New(slog.DiscardHandler),
	}
	for _, f := range c.mutate {
		if f != nil {
			f(i, &config)
		}
	}
	return config
}

// Restart kills node i if it is running and immediately starts it again. This
// simulates a process that crashes and restarts with the same name and address.
func (c *Cluster) Restart(i int) *peercache.Node {
	c.t.Helper()
	if c.IsRunning(i) {
		c.Kill(i)
	}
	return c.Start(i)
}

// StartClient starts a client node, which uses the cluster but stores no data.
// The node is closed when the test ends.
func (c *Cluster) StartClient(mutate ...func(*peercache.Config)) *peercache.Node {
	c.t.Helper()
	config := peercache.Config{
		Name:        "client",
		Client:      true,
		Join:        c.addrs(),
		DialContext: c.Network.Host("10.255.0.1").DialContext,
		Logger:      slog.New(slog.DiscardHandler),
	}
	for _, f := range mutate {
		if f != nil {
			f(&config)
		}
	}
	startup.SettingsOf(&config).CgroupLimit = cgroup.NoLimit
	n, err := peercache.Start(context.Background(), config)
	if err != nil {
		c.t.Fatalf("peercachetest: starting client: %v", err)
	}
	c.t.Cleanup(func() { n.Close() })
	return n
}

func (c *Cluster) addrs() []string {
	addrs := make([]string, len(c.Nodes))
	for i := range addrs {
		addrs[i] = c.Addr(i)
	}
	return addrs
}

// Hosts returns the host names of the given nodes, for use with
// [memnet.Network.Partition]:
//
//	c.Network.Partition(c.Hosts(0, 1), c.Hosts(2, 3, 4))
//	...
//	c.Network.HealAll()
func (c *Cluster) Hosts(indexes ...int) []string {
	hosts := make([]string, len(indexes))
	for k, i := range indexes {
		hosts[k] = c.Host(i)
	}
	return hosts
}

// Running returns the nodes that have been started and have not been killed or
// shut down.
func (c *Cluster) Running() []*peercache.Node {
	var running []*peercache.Node
	for i, n := range c.Nodes {
		if c.running[i] {
			running = append(running, n)
		}
	}
	return running
}

// IsRunning reports whether node i has been started and has not been killed or
// shut down.
func (c *Cluster) IsRunning(i int) bool { return i >= 0 && i < len(c.running) && c.running[i] }

// Kill simulates kill -9 of node i. The node's connections are closed, and
// dials to it are refused.
func (c *Cluster) Kill(i int) {
	c.t.Helper()
	node := c.node(i, "Kill")
	c.Network.Host(c.Host(i)).Crash()
	c.running[i] = false
	node.Close()
}

// Vanish simulates a power loss of node i. The node's connections stall, and
// dials to it hang until it is restarted.
func (c *Cluster) Vanish(i int) {
	c.t.Helper()
	node := c.node(i, "Vanish")
	c.Network.Host(c.Host(i)).Vanish()
	c.running[i] = false
	node.Close()
}

// Shutdown gracefully removes node i from the cluster by calling
// [peercache.Node.Shutdown].
func (c *Cluster) Shutdown(i int) {
	c.t.Helper()
	node := c.node(i, "Shutdown")
	c.running[i] = false
	if err := node.Shutdown(context.Background()); err != nil {
		c.t.Errorf("peercachetest: shutting down node %d: %v", i, err)
	}
}

// Pause simulates SIGSTOP by freezing node i and its clock. Data that the node
// has already written is still delivered, and data sent to it is buffered.
func (c *Cluster) Pause(i int) {
	c.t.Helper()
	c.node(i, "Pause")
	c.Network.Host(c.Host(i)).Pause()
}

// Resume resumes the paused node i. Its clock jumps to the current time.
func (c *Cluster) Resume(i int) {
	c.t.Helper()
	c.node(i, "Resume")
	c.Network.Host(c.Host(i)).Resume()
}

// WaitAgree waits until all running nodes are ready, see exactly the running
// nodes as members, and have confirmed to each other that they use the same
// routing table, which a node needs in order to keep near copies of remote keys.
// It returns the time spent waiting. After one minute of virtual time, it fails
// the test and reports each node's members and readiness error.
//
// WaitAgree does not wait for background work, such as the repair that follows a
// pause or a partition. For a second or two, that work can make a read miss the
// near cache. Use [Cluster.WaitFor] to wait for a near cache hit.
func (c *Cluster) WaitAgree() time.Duration {
	c.t.Helper()
	return c.WaitAgreeAmong(c.Running()...)
}

// WaitAgreeAmong is like [Cluster.WaitAgree], but considers only the given
// nodes. It waits until each node's member list consists of exactly those
// nodes. Use it for one side of a network partition.
func (c *Cluster) WaitAgreeAmong(nodes ...*peercache.Node) time.Duration {
	c.t.Helper()
	elapsed, ok := poll(convergeTimeout, func() bool { return converged(nodes) })
	if !ok {
		c.t.Fatalf("peercachetest: timed out after %v waiting for the nodes to be ready and agree:\n%s",
			convergeTimeout, describe(nodes))
	}
	return elapsed
}

// WaitFor polls cond until it returns true, and returns the time spent waiting.
// If cond is still false after timeout, in virtual time, WaitFor fails the test
// with a message that includes description.
func (c *Cluster) WaitFor(description string, timeout time.Duration, cond func() bool) time.Duration {
	c.t.Helper()
	elapsed, ok := poll(timeout, cond)
	if !ok {
		c.t.Fatalf("peercachetest: timed out after %v waiting for condition: %s\n%s",
			timeout, description, describe(c.Running()))
	}
	return elapsed
}

// poll calls cond immediately and then every pollInterval, until cond returns
// true or timeout has elapsed. The last call happens exactly at the timeout.
func poll(timeout time.Duration, cond func() bool) (elapsed time.Duration, ok bool) {
	for start := time.Now(); ; {
		synctest.Wait() // let other goroutines run until they block
		elapsed = time.Since(start)
		if cond() {
			return elapsed, true
		}
		if elapsed >= timeout {
			return elapsed, false
		}
		time.Sleep(min(pollInterval, timeout-elapsed))
	}
}

// converged reports whether the given nodes are all ready, have confirmed the
// same routing table, and have no members other than each other.
func converged(nodes []*peercache.Node) bool {
	var digest uint64
	for i, n := range nodes {
		if len(parts.Of(n).NearLeases.Unconfirmed()) > 0 || !hasMembers(n, nodes) || notReadyReason(n) != "" {
			return false
		}
		stats := n.Stats()
		if stats.State == peercache.MemberJoining { // A returning member is ready.
			return false
		}
		if i == 0 {
			digest = stats.TableDigest
		} else if stats.TableDigest != digest {
			return false
		}
	}
	return true
}

// notReadyReason returns the reason why n is not ready, or "" if n is ready.
func notReadyReason(n *peercache.Node) string {
	canceled, cancel := context.WithCancel(context.Background())
	cancel() // WaitReady then reports the current state without blocking.
	err := n.WaitReady(linear.AsObserver(canceled))
	if err == nil {
		return ""
	}
	_, reason, _ := strings.Cut(err.Error(), canceled.Err().Error()+": ")
	return cmp.Or(reason, err.Error())
}

// hasMembers reports whether n's member list consists of exactly the given
// nodes.
func hasMembers(n *peercache.Node, nodes []*peercache.Node) bool {
	members := n.Members()
	if len(members) != len(nodes) {
		return false
	}
	for _, other := range nodes {
		incarnation := other.Self().Incarnation
		if !slices.ContainsFunc(members, func(m peercache.Member) bool { return m.Incarnation == incarnation }) {
			return false
		}
	}
	return true
}

// describe formats each node's state, routing table digest, members, readiness
// and join errors for a failure message.
func describe(nodes []*peercache.Node) string {
	var b strings.Builder
	for _, n := range nodes {
		stats := n.Stats()
		fmt.Fprintf(&b, "%s: %s, table %016x:", n.Self().Name, n.Self().State, stats.TableDigest)
		for _, m := range n.Members() {
			fmt.Fprintf(&b, " %s=%s", m.Name, m.State)
		}
		if reason := notReadyReason(n); reason != "" {
			fmt.Fprintf(&b, "\n    not ready: %s", reason)
		}
		if members := parts.Of(n).NearLeases.Unconfirmed(); len(members) > 0 {
			fmt.Fprintf(&b, "\n    routing table not confirmed by %v", members)
		}
		for _, s := range stats.Seeds {
			if s.Err != nil {
				fmt.Fprintf(&b, "\n    seed %s: %v", s.Addr, s.Err)
			}
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// close fails the test if a fault was injected on a host that never started. It
// then closes the nodes and the network.
func (c *Cluster) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Network.Strict(func(host string) { c.t.Errorf(unknownHostFormat, c.pendingHosts[host], host) })
	if c.t.Failed() || c.t.Skipped() {
		clear(c.pendingHosts) // the test may have ended before starting these hosts
	}
	for host := range c.pendingHosts {
		// This call injects no fault. It only triggers the Strict callback if
		// the host still does not exist.
		c.Network.Refuse(host, false)
	}
	for i := range c.Nodes {
		c.Network.Host(c.Host(i)).Resume()
	}
	for _, n := range c.Nodes {
		if n != nil {
			n.Close()
		}
	}
	c.Network.Close()
}
