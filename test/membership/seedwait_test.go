package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const (
	maxSeedWait = 45 * time.Second
	// aloneRound is the longest time between the discovery rounds of a starting
	// node that knows no peer.
	aloneRound = 1500 * time.Millisecond

	waitingLog = "not ready: waiting until a peer responds or the seeds list only this node"
	gaveUpLog  = "gave up waiting for the seeds"
)

// newNetwork returns a network that is closed when the test ends.
func newNetwork(t *testing.T) *peercachetest.Network {
	nw := peercachetest.NewNetwork()
	t.Cleanup(func() { nw.Close() })
	return nw
}

// readyNow returns the result of WaitReady without blocking.
func readyNow(n *peercache.Node) error {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	return n.WaitReady(ctx)
}

// A faultyDNS is a listener whose node resolves host names with lookup.
type faultyDNS struct {
	net.Listener
	lookup func(ctx context.Context) error
}

func (l faultyDNS) LookupHost(ctx context.Context, _ string) ([]string, error) {
	return nil, l.lookup(ctx)
}

// TestReadinessOfNodeWithoutPeers checks which seeds make a node wait before it
// becomes ready alone, and that the log and WaitReady report the reason.
func TestReadinessOfNodeWithoutPeers(t *testing.T) {
	long.Medium(t)
	const (
		self, other = "10.0.0.1:7600", "10.0.0.2:7600"
		notListed   = "this node's address 10.0.0.1:7600 is not among the addresses from "
	)
	type option = func(*peercache.Config)
	discover := func(err error, addrs ...string) option {
		return func(c *peercache.Config) {
			c.Discover = func(context.Context) ([]string, error) { return addrs, err }
		}
	}
	dns := func(lookup func(context.Context) error) option {
		return func(c *peercache.Config) { c.Listener = faultyDNS{c.Listener, lookup} }
	}
	// Hiding the listener's resolver leaves host names to Config.DialContext.
	dialerResolves := func(c *peercache.Config) { c.Listener = struct{ net.Listener }{c.Listener} }
	for name, c := range map[string]struct {
		listen string // self if empty
		join   []string
		option option
		reason string // empty if the node is ready at once
	}{
		"no seeds":                      {},
		"static seeds that refuse":      {join: []string{other, "[fd00::2]:7600", "[fe80::2%eth0]:7600"}},
		"localhost":                     {join: []string{"localhost:7601"}},
		"name lists only the node":      {join: []string{"self.test:7600"}},
		"name lists another member":     {join: []string{"both.test:7600"}, reason: other},
		"one name for each member":      {join: []string{"self.test:7600", "other.test:7600"}, reason: other},
		"SRV name lists another member": {join: []string{"_both._tcp.test"}, reason: other},
		"advertised host name": {
			join: []string{"self.test:7600"}, option: func(c *peercache.Config) { c.Advertise = "self.test:7600" },
		},
		"another IPv6 spelling": {
			listen: "[fd00::1]:7600", join: []string{"six.test:7600"},
			option: func(c *peercache.Config) { c.Advertise = "[FD00:0:0::0001]:7600" },
		},
		"Discover lists the node":        {option: discover(nil, self)},
		"Discover lists another member":  {option: discover(nil, other, self), reason: other},
		"Discover lists it IPv4-mapped":  {option: discover(nil, "[::ffff:10.0.0.1]:7600")},
		"dialer resolves it to the node": {join: []string{"self.test:7600"}, option: dialerResolves},

		"name does not exist":   {join: []string{"none.test:7600"}, reason: "no such host"},
		"one of two names":      {join: []string{"self.test:7600", "none.test:7600"}, reason: "none.test"},
		"name omits the node":   {join: []string{"other.test:7600"}, reason: notListed + "other.test:7600"},
		"name has another port": {join: []string{"self.test:7601"}, reason: notListed + "self.test:7601"},
		"only a static seed lists the node": {
			join: []string{self, "other.test:7600"}, reason: notListed + "other.test:7600",
		},
		"SRV name does not exist":   {join: []string{"dnssrv+none.test"}, reason: "no such host"},
		"SRV target does not exist": {join: []string{"_broken._tcp.test"}, reason: "none.test"},
		"SERVFAIL": {
			join: []string{"self.test:7600"}, reason: "server misbehaving",
			option: dns(func(context.Context) error { return &net.DNSError{Err: "server misbehaving"} }),
		},
		"DNS timeout": {
			join: []string{"self.test:7600"}, reason: "deadline exceeded",
			option: dns(func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }),
		},
		"dialer cannot resolve": {
			join: []string{"self.test:7600", "none.test:7600"}, option: dialerResolves, reason: "no such host",
		},
		"Discover fails":          {option: discover(errors.New("registry is down")), reason: "registry is down"},
		"Discover is empty":       {option: discover(nil), reason: notListed + "Discover"},
		"Discover omits the node": {option: discover(nil, other), reason: notListed + "Discover"},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := newNetwork(t)
				nw.SetName("none.test")
				nw.SetName("localhost", "127.0.0.1")
				nw.SetName("self.test", self)
				nw.SetName("other.test", other)
				nw.SetName("both.test", self, other)
				nw.SetName("six.test", "fd00::1")
				target := func(host string) net.SRV { return net.SRV{Target: host, Port: 7600} }
				nw.SetSRV("_both._tcp.test", target("self.test"), target("other.test"))
				nw.SetSRV("_broken._tcp.test", target("self.test"), target("none.test"))
				var logs clustertest.LogRecorder
				if c.listen == "" {
					c.listen = self
				}
				cfg := clustertest.ListenAt(t, nw, c.listen, peercache.Config{Join: c.join, Logger: logs.Logger()})
				if c.option != nil {
					c.option(&cfg)
				}
				start := time.Now()
				n := clustertest.StartNode(t, cfg)
				if c.reason == "" {
					require.NoError(t, readyNow(n))
					time.Sleep(2 * maxSeedWait)
					require.Empty(t, logs.Matching(waitingLog))
					require.Empty(t, logs.Matching(gaveUpLog))
					require.Zero(t, n.Stats().ConnsRejected)
					return
				}
				require.ErrorContains(t, readyNow(n), c.reason)
				require.Len(t, logs.Matching("level=INFO", waitingLog, c.reason), 1, logs.Text())

				cache, err := peercache.New(n, "users", peercache.Options[string]{})
				require.NoError(t, err)
				require.NoError(t, cache.Set(t.Context(), "key", "value"), "only readiness should wait")

				require.NoError(t, n.WaitReady(t.Context()))
				require.Equal(t, maxSeedWait, time.Since(start))
				require.Len(t, logs.Matching(waitingLog), 1, "an unchanged reason should be logged once")
				require.Len(t, logs.Matching("level=WARN", gaveUpLog, c.reason), 1, logs.Text())
			})
		})
	}
}

// roundRobinDialer returns a dialer for the host of from that connects to the
// addresses of a name in turn.
func roundRobinDialer(nw *peercachetest.Network, from string) func(context.Context, string, string) (net.Conn, error) {
	var dials atomic.Int64
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		host, port, _ := net.SplitHostPort(addr)
		ips, err := nw.LookupHost(ctx, host)
		if err != nil {
			return nil, err
		}
		return nw.Host(from).DialContext(ctx, network, net.JoinHostPort(ips[int(dials.Add(1))%len(ips)], port))
	}
}

// TestPodsAreNotReadyBeforeTheirNameResolves starts three nodes while a DNS
// server has cached that their name does not exist. No node may become ready as
// a cluster of its own.
func TestPodsAreNotReadyBeforeTheirNameResolves(t *testing.T) {
	const cached = 40 * time.Second
	for name, mounted := range map[string]bool{"own listener": false, "mounted": true} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := newNetwork(t)
				nw.SetName("cache.test")
				nw.DelayAll(time.Millisecond)
				addrs := []string{"10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"}
				members := make(chan int, len(addrs))
				start := time.Now()
				for _, addr := range addrs {
					cfg := peercache.Config{Join: []string{"cache.test:7600"}}
					var n *peercache.Node
					if mounted {
						cfg.Advertise = addr
						cfg.DialContext = roundRobinDialer(nw, addr)
						cfg.Insecure = true
						n = clustertest.StartNode(t, cfg)
						clustertest.ServeHTTP(t, nw, addr, &http.Server{Handler: n})
					} else {
						n = clustertest.StartNode(t, clustertest.ListenAt(t, nw, addr, cfg))
					}
					go func() {
						n.WaitReady(t.Context())
						members <- len(n.Members())
					}()
				}
				time.Sleep(cached)
				require.Empty(t, members)
				nw.SetName("cache.test", addrs...)
				for range addrs {
					require.Greater(t, <-members, 1)
				}
				require.Less(t, time.Since(start), cached+aloneRound+time.Second)
			})
		})
	}
}

// TestSeedWaitEnds checks each event that ends the wait early, and that the wait
// does not resume when the name and the peer disappear afterwards.
func TestSeedWaitEnds(t *testing.T) {
	for name, event := range map[string]func(c *peercachetest.Cluster){
		"the name lists the node": func(c *peercachetest.Cluster) { c.Network.SetName("cache.test", c.Host(0)) },
		"the name lists a peer":   func(c *peercachetest.Cluster) { c.Network.SetName("cache.test", c.Host(1)) },
		"a peer joins the node": func(c *peercachetest.Cluster) {
			c.Start(2)
			time.Sleep(aloneRound)
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 0, seeds(map[int][]string{
					0: {"cache.test:7600"}, 1: {"10.0.0.2:7600"}, 2: {"10.0.0.1:7600"},
				}))
				c.StartTogether(0, 1)
				n := c.Nodes[0]
				time.Sleep(5 * time.Second)
				require.Error(t, readyNow(n))
				event(c)
				time.Sleep(aloneRound)
				c.Network.SetName("cache.test")
				for i := 1; i < len(c.Nodes); i++ {
					c.Kill(i)
				}
				n.Rediscover()
				time.Sleep(10 * time.Second)
				require.Len(t, n.Members(), 1)
				require.NoError(t, readyNow(n))
			})
		})
	}
}

// TestPartialAnswerLeadsToOneCluster checks that the nodes are ready as one
// cluster while a cached answer lists only the first node.
func TestPartialAnswerLeadsToOneCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) {
			cfg.Join = []string{"cache.test:7600"}
		})
		c.Network.SetName("cache.test", c.Host(0))
		c.StartTogether(1, 2)
		time.Sleep(10 * time.Second)
		require.Error(t, readyNow(c.Nodes[1]))
		require.Error(t, readyNow(c.Nodes[2]))
		require.NoError(t, readyNow(c.Start(0)))
		require.Less(t, c.WaitAgree(), aloneRound+clustertest.JoinDetectionTime)
	})
}

// TestLoadBalancerAsSeed checks that a node does not mistake a load balancer
// for its own address when some connections lead back to the node.
func TestLoadBalancerAsSeed(t *testing.T) {
	const balancer, self, other = "10.96.0.1:7600", "10.0.0.1:7600", "10.0.0.2:7600"
	for name, c := range map[string]struct {
		backends []string
		members  int
	}{
		"only this node": {[]string{self}, 1},
		"also a peer":    {[]string{self, self, self, other}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := newNetwork(t)
				nw.SetName("cache.test", balancer)
				clustertest.StartNode(t, clustertest.ListenAt(t, nw, other, peercache.Config{}))
				cfg := clustertest.ListenAt(t, nw, self, peercache.Config{Join: []string{"cache.test:7600"}})
				var dials atomic.Int64
				cfg.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
					if addr == balancer {
						addr = c.backends[min(int(dials.Add(1)), len(c.backends))-1]
					}
					return nw.Host(self).DialContext(ctx, network, addr)
				}
				start := time.Now()
				n := clustertest.StartNode(t, cfg)
				require.NoError(t, n.WaitReady(t.Context()))
				require.Len(t, n.Members(), c.members)
				require.Less(t, time.Since(start), aloneRound)
			})
		})
	}
}

// TestClientIsReadyOnlyWithAMember checks that a client neither gives up nor
// expects the seeds to list it.
func TestClientIsReadyOnlyWithAMember(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		c.Network.SetName("cache.test")
		var logs clustertest.LogRecorder
		cfg := peercache.Config{
			Client: true, Join: []string{"cache.test:7600"}, DialContext: c.Network.DialContext, Logger: logs.Logger(),
		}
		early := clustertest.StartNode(t, cfg)
		time.Sleep(2 * maxSeedWait)
		require.ErrorContains(t, readyNow(early), "no such host")
		c.Network.SetName("cache.test", c.Host(0))
		start := time.Now()
		require.NoError(t, clustertest.StartNode(t, cfg).WaitReady(t.Context()))
		require.Less(t, time.Since(start), time.Second)
		require.NoError(t, early.WaitReady(t.Context()))
		require.Empty(t, logs.Matching("the seeds"))
	})
}

// TestReadinessWaitsUntilAllSeedsWereTried checks that a node does not become
// ready alone when its first round ends before it has contacted the only live
// member among many unresponsive addresses.
func TestReadinessWaitsUntilAllSeedsWereTried(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			if i > 0 {
				cfg.Join = []string{"peers.test:7600"}
			}
		})
		hosts := c.Hosts(0, 1)
		for i := range 600 {
			host := fmt.Sprintf("10.9.%d.%d", i/200, i%200+1)
			c.Network.Host(host).Vanish()
			hosts = append(hosts, host)
		}
		c.Network.SetName("peers.test", hosts...)
		// The addresses are contacted in random order, so try more than once.
		for range 3 {
			n := c.Start(1)
			require.NoError(t, n.WaitReady(t.Context()))
			require.Len(t, n.Members(), 2)
			c.Shutdown(1)
		}
	})
}

// TestReadinessWithManyStaticSeeds checks the same rule for a list of IP addresses,
// and that a first member still becomes ready at once if all seeds refuse.
func TestReadinessWithManyStaticSeeds(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		var seeds []string
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) { cfg.Join = seeds })
		for i := range 100 {
			seeds = append(seeds, fmt.Sprintf("10.9.0.%d:7600", i+1))
			c.Network.Host(fmt.Sprintf("10.9.0.%d", i+1))
		}
		start := time.Now()
		first := c.Start(0)
		require.NoError(t, first.WaitReady(t.Context()))
		require.Less(t, time.Since(start), time.Second)

		for i := range seeds {
			c.Network.Host(fmt.Sprintf("10.9.0.%d", i+1)).Vanish()
		}
		seeds = append(slices.Clone(seeds), first.Self().Addr)
		for range 5 {
			n := c.Start(1)
			require.NoError(t, n.WaitReady(t.Context()))
			require.Len(t, n.Members(), 2)
			c.Shutdown(1)
		}
	})
}
