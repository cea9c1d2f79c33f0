package network

import (
	"context"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A blackhole simulates half-open TCP connections. A connection that is written
// to while its link is cut silently discards all writes from then on, even
// after the link heals. Real TCP behaves like this for about as long as the
// outage lasted, because of retransmission backoff.
type blackhole struct {
	mu         sync.Mutex
	cut        bool
	lastDropAt time.Time // time of the last discarded write
}

func (d *blackhole) setCut(cut bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cut = cut
}

func (d *blackhole) lastDrop() time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.lastDropAt
}

// dialer wraps dial so that the blackhole applies to connections to the
// addresses for which crosses returns true.
func (d *blackhole) dialer(
	dial func(context.Context, string, string) (net.Conn, error),
	crosses func(addr string) bool,
) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, network, addr string) (net.Conn, error) {
		conn, err := dial(ctx, network, addr)
		if err != nil || !crosses(addr) {
			return conn, err
		}
		return &halfOpenConn{Conn: conn, d: d}, nil
	}
}

// A halfOpenConn is a connection that is subject to a blackhole.
type halfOpenConn struct {
	net.Conn
	d        *blackhole
	halfOpen bool // guarded by d.mu
}

func (c *halfOpenConn) Write(b []byte) (int, error) {
	c.d.mu.Lock()
	c.halfOpen = c.halfOpen || c.d.cut
	halfOpen := c.halfOpen
	if halfOpen {
		c.d.lastDropAt = time.Now()
	}
	c.d.mu.Unlock()
	if halfOpen {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// newHalfOpenCluster starts n nodes. The cut function separates the first few
// nodes from the rest, leaving half-open connections. The heal function ends
// the partition and checks that the cluster recovers.
func newHalfOpenCluster(t *testing.T, n, few int) (c *peercachetest.Cluster, cut, heal func()) {
	d := &blackhole{}
	nodes := make(map[string]bool) // addresses of the first few nodes
	c = peercachetest.NewCluster(t, 0)
	for i := range few {
		nodes[c.Addr(i)] = true
	}
	c = peercachetest.NewCluster(t, n, func(i int, cfg *peercache.Config) {
		cfg.DialContext = d.dialer(cfg.DialContext, func(addr string) bool { return nodes[addr] != (i < few) })
	})
	var sides [2][]string
	for i := range n {
		k := 0
		if i >= few {
			k = 1
		}
		sides[k] = append(sides[k], c.Host(i))
	}
	cut = func() {
		d.setCut(true)
		c.Network.Partition(sides[0], sides[1])
	}
	heal = func() {
		d.setCut(false)
		c.Network.HealAll()
		healed := time.Now()
		// The cluster must converge quickly and stop using the half-open
		// connections.
		require.LessOrEqual(t, c.WaitAgree(), 4*time.Second)
		time.Sleep(10 * time.Second)
		require.Zero(t, c.WaitAgree())
		require.LessOrEqual(t, d.lastDrop().Sub(healed), 2500*time.Millisecond)
	}
	return c, cut, heal
}

// TestHalfOpenConnectionsAreReplaced checks that connections left half-open by
// a partition are replaced soon after the partition heals.
func TestHalfOpenConnectionsAreReplaced(t *testing.T) {
	long.Test(t)
	for _, n := range []int{2, 5} {
		durations := []time.Duration{
			time.Second, 1900 * time.Millisecond, 3 * time.Second, 20 * time.Second, time.Minute,
		}
		for _, duration := range durations {
			t.Run(fmt.Sprint(n, " nodes, ", duration), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					_, cut, heal := newHalfOpenCluster(t, n, 1)
					cut()
					time.Sleep(duration)
					heal()
				})
			})
		}
	}
}

// TestRepeatedPartitionsKeepEachSideIntact checks that members on the same side
// of a partition never remove each other, over a series of partitions.
func TestRepeatedPartitionsKeepEachSideIntact(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c, cut, heal := newHalfOpenCluster(t, 5, 2)
		for _, duration := range []time.Duration{5, 60, 5, 30, 5, 120, 10} {
			cut()
			end := time.Now().Add(duration * time.Second)
			for ; time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
				for _, side := range [][]*peercache.Node{c.Nodes[:2], c.Nodes[2:]} {
					for _, n := range side {
						for _, other := range side {
							require.Contains(t, memberIncarnations(n), other.Self().Incarnation)
						}
					}
				}
			}
			heal()
		}
	})
}

func memberIncarnations(n *peercache.Node) (all []uint64) {
	for _, m := range n.Members() {
		all = append(all, m.Incarnation)
	}
	return all
}

// TestSurvivorFindsRestartedMembers kills all nodes but one and restarts them
// without the survivor in their seed lists. The survivor must find them
// quickly.
func TestSurvivorFindsRestartedMembers(t *testing.T) {
	long.Test(t)
	for name, gap := range map[string]time.Duration{
		"at once": 0, "one by one": 300 * time.Millisecond, "later": 5 * time.Second, "much later": 90 * time.Second,
	} {
		for _, n := range []int{2, 5, 12} {
			if n > 5 && gap != 0 {
				continue
			}
			t.Run(fmt.Sprint(name, ", ", n), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					var survivor string
					c := peercachetest.NewCluster(t, n, func(_ int, cfg *peercache.Config) {
						var seeds []string
						for _, addr := range cfg.Join {
							if addr != survivor {
								seeds = append(seeds, addr)
							}
						}
						cfg.Join = seeds
					})
					// Let the seed polling interval grow, so that the next poll may
					// be a long way off.
					time.Sleep(15 * time.Second)
					survivor = c.Addr(n - 1)
					for i := range n - 1 {
						c.Kill(i)
					}
					killed := time.Now()
					if gap == 0 {
						numbers := make([]int, n-1)
						for i := range numbers {
							numbers[i] = i
						}
						c.StartTogether(numbers...)
					} else {
						for i := range n - 1 {
							if gap > time.Second && i == 0 {
								c.WaitAgreeAmong(c.Nodes[n-1])
								require.LessOrEqual(t, time.Since(killed), clustertest.FailureDetectionTime)
								time.Sleep(gap)
							}
							c.Start(i)
							time.Sleep(min(gap, 300*time.Millisecond))
						}
					}
					started := time.Now()
					c.WaitAgree()
					require.LessOrEqual(t, time.Since(started), 1500*time.Millisecond)
				})
			})
		}
	}
}

// TestSurvivorRemovesVanishedMembers checks that a node detects within
// FailureDetectionTime that all of its 11 peers have vanished.
func TestSurvivorRemovesVanishedMembers(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const n = 12
		c := peercachetest.NewCluster(t, n)
		time.Sleep(15 * time.Second)
		for i := range n - 1 {
			c.Vanish(i)
		}
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[n-1])
	})
}
