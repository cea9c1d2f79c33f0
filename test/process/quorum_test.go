//go:build linux

package process

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// quorumProcessEnv is the environment variable that makes TestQuorumProcess run
// a peer. Its value is a quorumConfig in JSON.
const quorumProcessEnv = "PEERCACHE_TEST_QUORUM"

// A quorumConfig configures a child process that runs TestQuorumProcess.
type quorumConfig struct {
	Index             int      // position of the child's address in Addrs
	Addrs             []string // addresses of all peers
	Blocked           []string // addresses that the child cannot dial at first
	MinMembers        int
	ReplicationFactor int
	Backends          []string // listen addresses, if Addrs belong to proxies
	Available         bool     // whether the cache is Available instead of Linearizable
}

// A quorumRequest is a command for a child process. The zero value only
// requests the child's status.
type quorumRequest struct {
	Block    *[]string         // new set of addresses that the child cannot dial
	Set      map[string]string // values to write
	Lookup   []string          // keys to read
	Fill     bool              // whether to write until the cache is full
	Shutdown bool
}

// A quorumResponse holds the result of a quorumRequest and the child's status.
type quorumResponse struct {
	Err        string
	Found      map[string]string
	Ready      bool
	Leased     bool
	Members    int
	Entries    int64
	Generation uint64
	GroupsLost int64
	Voters     []string // addresses of the leader and the voters, in this order
}

// A blockingDialer simulates a partition without network privileges. Both sides
// must block each other's addresses.
type blockingDialer struct {
	mu      sync.Mutex
	blocked []string
	conns   map[string][]net.Conn // dialed connections, by address
}

// block closes the connections to addrs and makes new dials to them hang. It
// replaces the previous set of blocked addresses.
func (d *blockingDialer) block(addrs []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.blocked = addrs
	for _, addr := range addrs {
		for _, conn := range d.conns[addr] {
			conn.Close()
		}
		delete(d.conns, addr)
	}
}

func (d *blockingDialer) isBlocked(addr string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Contains(d.blocked, addr)
}

func (d *blockingDialer) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	for d.isBlocked(addr) {
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(50 * time.Millisecond):
		}
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if slices.Contains(d.blocked, addr) {
		conn.Close() // The address was blocked during the dial.
	}
	d.conns[addr] = append(d.conns[addr], conn)
	return conn, nil
}

// TestQuorumProcess is not a real test. It runs a peer with a linearizable
// cache in a child process, and executes the requests on its standard input.
func TestQuorumProcess(t *testing.T) {
	var config quorumConfig
	if json.Unmarshal([]byte(os.Getenv(quorumProcessEnv)), &config) != nil {
		t.Skip("runs only as a child process")
	}
	dialer := &blockingDialer{blocked: config.Blocked, conns: make(map[string][]net.Conn)}
	listen := config.Addrs
	model := peercache.Linearizable
	if config.Backends != nil {
		listen = config.Backends
	}
	if config.Available {
		model = peercache.Available
	}
	n := clustertest.StartNode(t, peercache.Config{
		Listen:            listen[config.Index],
		Advertise:         config.Addrs[config.Index],
		Join:              config.Addrs,
		DialContext:       dialer.dial,
		ReplicationFactor: config.ReplicationFactor,
		Consensus:         consensus.New(consensus.Options{MinMembers: config.MinMembers}),
	})
	cache, err := peercache.New(n, "locks", peercache.Options[string]{Consistency: model})
	require.NoError(t, err)
	done, cancel := context.WithCancel(t.Context())
	cancel()
	for in := json.NewDecoder(os.Stdin); ; {
		var req quorumRequest
		if in.Decode(&req) != nil {
			return
		}
		var resp quorumResponse
		var err error
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		switch {
		case req.Block != nil:
			dialer.block(*req.Block)
		case req.Shutdown:
			err = n.Shutdown(ctx)
		case req.Fill:
			for i := 0; !errors.Is(err, peercache.ErrFull); i++ {
				err = cache.SetMany(t.Context(), fillValues(i, "a"))
			}
		case req.Set != nil:
			err = cache.SetMany(ctx, req.Set)
		case req.Lookup != nil:
			resp.Found, err = cache.LookupMany(ctx, req.Lookup)
		}
		cancel()
		if err != nil {
			resp.Err = fmt.Sprintf("%.500s", err)
		}
		g := n.ConsensusStats()
		resp.Entries = cache.Stats().Entries
		resp.Ready = n.WaitReady(done) == nil
		resp.Leased = g.LeaseLeft > 0
		resp.Generation = g.Generation
		resp.GroupsLost = g.GroupsLost
		resp.Members = len(n.Members())
		for _, m := range append([]peercache.Member{g.Leader}, g.Voters...) {
			resp.Voters = append(resp.Voters, m.Addr)
		}
		require.NoError(t, json.NewEncoder(os.Stdout).Encode(resp))
	}
}

// A quorumPeer is a handle to a child process that runs TestQuorumProcess.
type quorumPeer struct {
	cmd *exec.Cmd
	in  io.Writer
	out *bufio.Reader
}

// kill sends SIGKILL to the process and waits for it to exit.
func (p *quorumPeer) kill() {
	p.cmd.Process.Kill()
	p.cmd.Wait()
}

// A quorumProcesses is a cluster of child processes at fixed addresses.
type quorumProcesses struct {
	t      *testing.T
	config quorumConfig
	peers  []*quorumPeer
}

// startQuorumProcesses starts a cluster and waits until it has formed a group.
// MinMembers is a majority of the processes.
func startQuorumProcesses(t *testing.T, count int) *quorumProcesses {
	c := &quorumProcesses{t: t, peers: make([]*quorumPeer, count)}
	c.config = quorumConfig{MinMembers: count/2 + 1}
	c.config.Addrs = loopback.Addrs(t, count)
	all := clustertest.UpTo(count)
	c.start(all, nil)
	c.awaitOneGroup(all)
	time.Sleep(3 * time.Second) // Let the group choose its voters.
	c.awaitOneGroup(all)
	return c
}

// start starts the given peers, which cannot dial the blocked peers.
func (c *quorumProcesses) start(peers, blocked []int) {
	c.t.Helper()
	self, err := os.Executable()
	require.NoError(c.t, err)
	for _, i := range peers {
		config := c.config
		config.Index = i
		config.Blocked = c.addrs(blocked)
		text, err := json.Marshal(config)
		require.NoError(c.t, err)
		p := &quorumPeer{cmd: exec.Command(self, "-test.run=^TestQuorumProcess$")}
		p.cmd.Env = append(os.Environ(), quorumProcessEnv+"="+string(text))
		p.cmd.Stderr = os.Stderr
		p.in, err = p.cmd.StdinPipe()
		require.NoError(c.t, err)
		out, err := p.cmd.StdoutPipe()
		require.NoError(c.t, err)
		p.out = bufio.NewReader(out)
		c.peers[i] = p
		require.NoError(c.t, p.cmd.Start())
		c.t.Cleanup(p.kill)
	}
}

func (c *quorumProcesses) addrs(peers []int) []string {
	addrs := []string{}
	for _, i := range peers {
		addrs = append(addrs, c.config.Addrs[i])
	}
	return addrs
}

// call sends req to a peer and returns its response.
func (c *quorumProcesses) call(peer int, req quorumRequest) (resp quorumResponse) {
	c.t.Helper()
	p := c.peers[peer]
	require.NoError(c.t, json.NewEncoder(p.in).Encode(req))
	line, err := p.out.ReadBytes('\n')
	require.NoError(c.t, err)
	require.NoError(c.t, json.Unmarshal(line, &resp), "peer %d: %s", peer, line)
	return resp
}

// block prevents the given peers from dialing the blocked peers.
func (c *quorumProcesses) block(peers, blocked []int) {
	c.t.Helper()
	for _, i := range peers {
		c.call(i, quorumRequest{Block: new(c.addrs(blocked))})
	}
}

func (c *quorumProcesses) signal(s syscall.Signal, peers ...int) {
	c.t.Helper()
	for _, i := range peers {
		require.NoError(c.t, c.peers[i].cmd.Process.Signal(s))
	}
}

// byRole returns the indexes of all peers. The leader comes first, followed by
// the other voters.
func (c *quorumProcesses) byRole() (peers []int) {
	for _, addr := range slices.Concat(c.call(0, quorumRequest{}).Voters, c.config.Addrs) {
		if i := slices.Index(c.config.Addrs, addr); i >= 0 && !slices.Contains(peers, i) {
			peers = append(peers, i)
		}
	}
	return peers
}

// awaitOneGroup waits until the given peers are ready and hold leases of the
// same group. It returns the group's generation.
func (c *quorumProcesses) awaitOneGroup(peers []int) (generation uint64) {
	c.t.Helper()
	clustertest.Eventually(c.t, fmt.Sprint("peers ", peers, " are ready in one group"), func() bool {
		generation = c.call(peers[0], quorumRequest{}).Generation
		return !slices.ContainsFunc(peers, func(i int) bool {
			s := c.call(i, quorumRequest{})
			return !s.Ready || !s.Leased || s.Generation != generation
		})
	})
	return generation
}

// set writes values through a peer. It retries, because a loaded machine can
// make a lease expire.
func (c *quorumProcesses) set(peer int, values map[string]string) {
	c.t.Helper()
	clustertest.Eventually(c.t, "the writes succeed", func() bool {
		return c.call(peer, quorumRequest{Set: values}).Err == ""
	})
}

// lookup reads the keys of values through a peer, and retries like set.
func (c *quorumProcesses) lookup(peer int, values map[string]string) map[string]string {
	c.t.Helper()
	var resp quorumResponse
	clustertest.Eventually(c.t, "the reads succeed", func() bool {
		resp = c.call(peer, quorumRequest{Lookup: slices.Sorted(maps.Keys(values))})
		return resp.Err == ""
	})
	return resp.Found
}

// requireValues checks that every peer returns all the given values.
func (c *quorumProcesses) requireValues(values map[string]string) {
	c.t.Helper()
	for i := range c.peers {
		found := c.lookup(i, values)
		require.True(c.t, maps.Equal(values, found), "peer %d has %d of %d keys", i, len(found), len(values))
	}
}

// groupsLost returns the sum of GroupsLost over all peers.
func (c *quorumProcesses) groupsLost() (sum int64) {
	for i := range c.peers {
		sum += c.call(i, quorumRequest{}).GroupsLost
	}
	return sum
}

// TestProcessesRestartedInPartition is like
// TestRestartedMajorityIsTheOnlyGroup, but uses real processes.
func TestProcessesRestartedInPartition(t *testing.T) {
	long.Process(t)
	c := startQuorumProcesses(t, 5)
	c.set(0, clustertest.PrefixedValues("old", 100))
	peers := c.byRole()
	minority := peers[:2]
	majority := peers[2:]
	c.block(minority, majority)
	c.block(majority, minority)
	for _, i := range majority {
		c.peers[i].kill()
	}
	c.start(majority, minority)
	generation := c.awaitOneGroup(majority)
	values := clustertest.PrefixedValues("new", 100)
	c.set(majority[0], values)
	for range 20 {
		for _, i := range minority {
			require.False(t, c.call(i, quorumRequest{}).Leased, "peer %d is in a second active group", i)
		}
		time.Sleep(100 * time.Millisecond)
	}

	c.block(peers, nil)
	require.Equal(t, generation, c.awaitOneGroup(peers))
	c.requireValues(values)
}

// TestProcessesPausedInTurn is like TestPauseChainLosesNoData, but uses real
// processes.
func TestProcessesPausedInTurn(t *testing.T) {
	long.Process(t)
	c := startQuorumProcesses(t, 5)
	values := clustertest.PrefixedValues("key", 300)
	c.set(0, values)
	peers := c.byRole()
	c.signal(syscall.SIGSTOP, peers[3:]...)
	for _, i := range []int{peers[2], peers[1]} {
		time.Sleep(3 * time.Second)
		c.signal(syscall.SIGSTOP, i)
		time.Sleep(2 * time.Second)
		c.signal(syscall.SIGCONT, i)
	}
	c.signal(syscall.SIGCONT, peers[3:]...)
	c.awaitOneGroup(peers)
	c.requireValues(values)
	require.Zero(t, c.groupsLost())
}

// TestProcessesRecoverFromKilledMajority kills and restarts two of three
// processes. The group must recover without ResetConsensus. It restarts empty,
// and counts the loss.
func TestProcessesRecoverFromKilledMajority(t *testing.T) {
	long.Process(t)
	c := startQuorumProcesses(t, 3)
	values := clustertest.PrefixedValues("key", 300)
	c.set(0, values)
	peers := c.byRole()
	old := c.awaitOneGroup(peers)
	c.signal(syscall.SIGKILL, peers[:2]...)
	for _, i := range peers[:2] {
		c.peers[i].kill()
	}
	c.start(peers[:2], nil)
	require.NotEqual(t, old, c.awaitOneGroup(peers))

	require.Empty(t, c.lookup(peers[2], values))
	require.EqualValues(t, 1, c.groupsLost())
	values = clustertest.PrefixedValues("new", 100)
	c.set(peers[0], values)
	c.requireValues(values)
}

// fillValues returns one batch of the values with which quorumRequest.Fill fills the cache.
func fillValues(batch int, letter string) map[string]string {
	values := make(map[string]string)
	for i := range 500 {
		values[fmt.Sprint(batch, "/", i)] = strings.Repeat(letter, 1000)
	}
	return values
}

// TestRestartedProcessCatchesUp restarts a voter while a full cache of the default size is
// being overwritten. The group must then survive the death of its leader.
func TestRestartedProcessCatchesUp(t *testing.T) {
	long.Process(t)
	c := startQuorumProcesses(t, 3)
	entries := c.call(c.byRole()[0], quorumRequest{Fill: true}).Entries
	require.Greater(t, entries, int64(33_000))
	peers := c.byRole()
	c.peers[peers[1]].kill()
	c.start(peers[1:2], nil)
	clustertest.Eventually(t, "the new process is ready", func() bool {
		c.set(peers[2], fillValues(0, "b"))
		return c.call(peers[1], quorumRequest{}).Ready
	})
	require.GreaterOrEqual(t, c.call(peers[1], quorumRequest{}).Entries, entries)
	c.peers[peers[0]].kill()
	require.Equal(t, fillValues(0, "b"), c.lookup(peers[1], fillValues(0, "b")))
}
