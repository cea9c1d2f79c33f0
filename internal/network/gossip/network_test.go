package gossip

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // Short-lived members produce a lot of garbage.
	goleak.VerifyTestMain(m)
}

// A linkAction determines how the network treats traffic in one direction
// between two addresses.
type linkAction int

const (
	pass   linkAction = iota
	refuse            // the sender gets a "connection refused" error
	drop              // traffic is silently discarded
)

// A network connects the members of a test in memory, inside a synctest bubble.
type network struct {
	t        *testing.T
	mu       sync.Mutex
	byAddr   map[string]*peer         // running members
	actions  map[[2]string]linkAction // keyed by source and destination address
	isolated map[string]bool          // addresses whose traffic is all dropped
	dropNext map[[2]string]int        // number of packets to drop, per route
	skew     map[string]time.Duration
	loss     float64        // probability of dropping a packet
	sent     int            // number of packets sent
	opened   map[string]int // number of streams opened, by destination
	last     int
}

// A peer is a member on a test network. It is also the member's Link.
type peer struct {
	net  *network
	name string
	addr string
	*Gossip

	mu      sync.Mutex
	extra   string // metadata after the address
	changed int
	offsets map[string]time.Duration
}

var errConnRefused = errors.New("connection refused")

func newNetwork(t *testing.T) *network {
	return &network{
		t: t, byAddr: make(map[string]*peer), actions: make(map[[2]string]linkAction), isolated: make(map[string]bool),
		dropNext: make(map[[2]string]int), skew: make(map[string]time.Duration), opened: make(map[string]int),
	}
}

// add starts a member without joining it to a cluster.
func (n *network) add(mutate ...func(*Config)) *peer {
	n.mu.Lock()
	n.last++
	p := &peer{
		net: n, name: fmt.Sprintf("%016x", n.last), addr: fmt.Sprintf("node-%d.test:7600", n.last),
		offsets: make(map[string]time.Duration),
	}
	n.mu.Unlock()
	cfg := Config{
		Name:      p.name,
		Meta:      func() []byte { p.mu.Lock(); defer p.mu.Unlock(); return []byte(p.addr + "|" + p.extra) },
		ParseAddr: parseTestAddr,
		Link:      p,
		OnChange: func() {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.changed++
		},
		Now: func() time.Time {
			n.mu.Lock()
			defer n.mu.Unlock()
			return time.Now().Add(n.skew[p.addr])
		},
		OnClockOffset: func(name string, offset, rtt time.Duration) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.offsets[name] = offset
		},
	}
	for _, f := range mutate {
		f(&cfg)
	}
	g, err := Start(cfg)
	require.NoError(n.t, err)
	p.Gossip = g
	n.mu.Lock()
	defer n.mu.Unlock()
	n.byAddr[p.addr] = p
	n.t.Cleanup(func() {
		start := time.Now()
		p.Close()
		require.Zero(n.t, time.Since(start), "Close must not block")
		require.Zero(n.t, p.Stats().Malformed, "memberlist's own messages must pass validation")
	})
	return p
}

func parseTestAddr(meta []byte) (string, bool) {
	addr, _, ok := bytes.Cut(meta, []byte("|"))
	return string(addr), ok
}

// cluster starts count members, joins them and waits for their member lists to
// converge.
func (n *network) cluster(count int, mutate ...func(*Config)) []*peer {
	n.t.Helper()
	var all []*peer
	for i := range count {
		p := n.add(mutate...)
		if i > 0 {
			require.NoError(n.t, p.Join(n.t.Context(), all[rand.IntN(i)].addr))
		}
		all = append(all, p)
	}
	n.waitConverged(5*time.Second, all)
	return all
}

// waitConverged waits until the member list of each peer in all contains
// exactly those peers, and returns the time that it waited.
func (n *network) waitConverged(within time.Duration, all []*peer) time.Duration {
	n.t.Helper()
	want := names(all)
	return n.eventually(within, func() bool {
		for _, p := range all {
			if !slices.Equal(p.list(), want) {
				return false
			}
		}
		return true
	}, func() string {
		var b strings.Builder
		for _, p := range all {
			fmt.Fprintf(&b, "%s: %v\n", p.name, p.list())
		}
		return b.String()
	})
}

// eventually waits until cond returns true and returns the time that it waited.
// It fails the test if that takes longer than within.
func (n *network) eventually(within time.Duration, cond func() bool, describe ...func() string) time.Duration {
	n.t.Helper()
	start := time.Now()
	for !cond() {
		if time.Since(start) >= within {
			why := ""
			for _, f := range describe {
				why += f()
			}
			n.t.Fatalf("condition not met within %v\n%s", within, why)
		}
		time.Sleep(5 * time.Millisecond)
	}
	return time.Since(start)
}

// requireStable checks, for the given duration, that the member list of each
// peer in all contains exactly those peers.
func (n *network) requireStable(during time.Duration, all []*peer) {
	n.t.Helper()
	want := names(all)
	for start := time.Now(); time.Since(start) < during; time.Sleep(10 * time.Millisecond) {
		for _, p := range all {
			require.Equal(n.t, want, p.list(), "member list of %s after %v", p.name, time.Since(start))
		}
	}
}

// kill closes a member and makes its address refuse connections.
func (n *network) kill(p *peer) {
	n.mu.Lock()
	delete(n.byAddr, p.addr)
	n.mu.Unlock()
	p.Close()
}

// isolate drops all traffic to and from p if silent is true, and restores the
// traffic otherwise.
func (n *network) isolate(p *peer, silent bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.isolated[p.addr] = silent
}

// partition applies f to the traffic between the groups a and b, in both
// directions.
func (n *network) partition(a, b []*peer, f linkAction) {
	for _, x := range a {
		for _, y := range b {
			n.setAction(x, y, f)
			n.setAction(y, x, f)
		}
	}
}

// setAction applies f to the traffic in one direction between two peers.
func (n *network) setAction(from, to *peer, f linkAction) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.actions[[2]string{from.addr, to.addr}] = f
}

// route returns the destination peer and the action to apply to traffic that is
// sent to it.
func (n *network) route(from *peer, to Peer) (*peer, linkAction) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if to.Addr == "" {
		for addr, p := range n.byAddr {
			if p.name == to.Name {
				to.Addr = addr
			}
		}
	}
	if n.isolated[from.addr] || n.isolated[to.Addr] {
		return nil, drop
	}
	route := [2]string{from.addr, to.Addr}
	target := n.byAddr[to.Addr]
	if target == nil || (to.Name != "" && target.name != to.Name) {
		return nil, refuse
	}
	if n.dropNext[route] > 0 {
		n.dropNext[route]--
		return nil, drop
	}
	return target, n.actions[route]
}

func latency() time.Duration { return 100*time.Microsecond + rand.N(900*time.Microsecond) }

// Send implements Link.
func (p *peer) Send(to Peer, packet []byte) error {
	target, f := p.net.route(p, to)
	switch f {
	case refuse:
		return errConnRefused
	case drop:
		return nil
	}
	p.net.mu.Lock()
	p.net.sent++
	lost := rand.Float64() < p.net.loss
	p.net.mu.Unlock()
	if lost {
		return nil
	}
	time.AfterFunc(latency(), func() {
		if _, f := p.net.route(p, to); f == pass {
			target.Packet(Peer{Name: p.name, Addr: p.addr}, packet)
		}
	})
	return nil
}

// Open implements Link.
func (p *peer) Open(ctx context.Context, to Peer) (net.Conn, error) {
	p.net.mu.Lock()
	p.net.opened[to.Addr]++
	p.net.mu.Unlock()
	target, f := p.net.route(p, to)
	if f == pass {
		if _, back := p.net.route(target, Peer{Addr: p.addr}); back == drop {
			f = drop
		}
	}
	switch f {
	case refuse:
		return nil, errConnRefused
	case drop:
		<-ctx.Done()
		return nil, ctx.Err()
	}
	select {
	case <-time.After(latency()):
	case <-ctx.Done(): // Close must not have to wait for the latency.
		return nil, ctx.Err()
	}
	a, b := net.Pipe()
	target.Stream(b)
	return a, nil
}

func (p *peer) list() []string {
	var l []string
	for _, m := range p.Members() {
		l = append(l, m.Name)
	}
	return l
}

func names(all []*peer) []string {
	var l []string
	for _, p := range all {
		l = append(l, p.name)
	}
	slices.Sort(l)
	return l
}

// without returns a copy of all with the given peers removed.
func without(all []*peer, some ...*peer) []*peer {
	return slices.DeleteFunc(slices.Clone(all), func(p *peer) bool { return slices.Contains(some, p) })
}
