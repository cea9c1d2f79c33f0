package groupcache

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

const groupName = "things"

// shutdown stops the registry's goroutines and closes its nodes.
func (r *registry) shutdown() {
	r.cancel()
	r.wg.Wait()
	var nodes []*peercache.Node
	r.bindMu.Lock()
	if r.standalone != nil {
		nodes = append(nodes, r.standalone.node)
	}
	if p := r.currentPool(); p != nil {
		if p.state.backend != nil {
			nodes = append(nodes, p.state.backend.node)
		}
		if n := p.inbound.Load(); n != nil {
			nodes = append(nodes, n)
		}
	}
	r.bindMu.Unlock()
	for _, n := range nodes {
		n.Close()
	}
}

// newTestRegistry returns a registry that is shut down when the test ends.
func newTestRegistry(t testing.TB) *registry {
	r := newRegistry()
	t.Cleanup(func() { r.shutdown() })
	return r
}

// echo is a Getter that returns "ECHO:" plus the key and counts its calls.
type echo struct {
	loads atomic.Int64
	fail  atomic.Pointer[error]
}

func (e *echo) Get(_ context.Context, key string, dest Sink) error {
	e.loads.Add(1)
	if err := e.fail.Load(); err != nil {
		return *err
	}
	return dest.SetString("ECHO:" + key)
}

// A process simulates a groupcache program running on a host of an in-memory
// network.
type process struct {
	t      testing.TB
	nw     *peercachetest.Network
	addr   string
	r      *registry
	pool   *HTTPPool
	group  *Group
	origin *echo
	server *http.Server
	once   sync.Once
}

func urlOf(addr string) string { return "http://" + addr }

func addrOf(i int) string { return fmt.Sprintf("10.0.0.%d:8000", i+1) }

func urls(n int) []string {
	var all []string
	for i := range n {
		all = append(all, urlOf(addrOf(i)))
	}
	return all
}

// newProcess returns a process that has a pool and a group but has not called
// Set.
func newProcess(t testing.TB, nw *peercachetest.Network, self string, o *HTTPPoolOptions) *process {
	p := &process{t: t, nw: nw, r: newRegistry(), origin: new(echo)}
	p.pool = p.r.newPool(self, o)
	if u, ok := parsePeer(self); ok {
		p.addr = u.addr
	}
	p.pool.Configure(func(c *peercache.Config) {
		c.Name = p.addr
		c.DialContext = nw.DialContext
		if p.addr != "" {
			c.DialContext = nw.Host(p.addr).DialContext
		}
	})
	p.group = p.r.newGroup(groupName, 8<<20, p.origin, GroupOptions{})
	t.Cleanup(p.kill)
	return p
}

// serve starts an HTTP server for h, which is the pool or a handler that wraps
// it.
func (p *process) serve(h http.Handler) *process {
	p.t.Helper()
	listener, err := p.nw.Host(p.addr).Listen(p.addr)
	require.NoError(p.t, err)
	p.server = &http.Server{Handler: h}
	go p.server.Serve(listener)
	return p
}

// startProcess starts process i with the given peers and serves its pool, as a
// typical groupcache program does.
func startProcess(t testing.TB, nw *peercachetest.Network, i int, peers ...string) *process {
	t.Helper()
	p := newProcess(t, nw, urlOf(addrOf(i)), nil)
	p.pool.Set(peers...)
	mux := http.NewServeMux()
	mux.Handle(p.pool.opts.BasePath, p.pool)
	return p.serve(mux)
}

// kill simulates kill -9 of the process.
func (p *process) kill() {
	p.once.Do(func() {
		if p.addr != "" {
			p.nw.Host(p.addr).Crash()
		}
		if p.server != nil {
			p.server.Close()
		}
		p.r.shutdown()
	})
}

func (p *process) get(key string) (string, error) {
	var value string
	err := p.group.Get(context.Background(), key, StringSink(&value))
	return value, err
}

func (p *process) mustGet(key string) {
	p.t.Helper()
	value, err := p.get(key)
	require.NoError(p.t, err)
	require.Equal(p.t, "ECHO:"+key, value)
}

func (p *process) node() *peercache.Node { return p.group.Node() }

func eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for start := time.Now(); !cond(); time.Sleep(20 * time.Millisecond) {
		require.Less(t, time.Since(start), time.Minute, "timed out waiting for: "+what)
	}
}

// waitConverged waits until the processes are ready, are the only members of
// the cluster, and have the same routing table.
func waitConverged(t testing.TB, processes ...*process) {
	t.Helper()
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	eventually(t, "cluster converged", func() bool {
		digest := processes[0].node().Stats().TableDigest
		for _, p := range processes {
			n := p.node()
			// A client that becomes a member starts a new node. Until its
			// groups move to that node, p.node returns the old client node,
			// which already lists the new member, so the node's own state must
			// be checked too.
			if n.Self().State != peercache.MemberActive || len(n.Members()) != len(processes) ||
				n.WaitReady(canceled) != nil ||
				n.Stats().TableDigest != digest {
				return false
			}
		}
		return true
	})
}

func loads(processes ...*process) (all int64) {
	for _, p := range processes {
		all += p.origin.loads.Load()
	}
	return all
}
