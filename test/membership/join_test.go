package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// seeds returns an option that sets Config.Join of node i to join[i].
func seeds(join map[int][]string) func(int, *peercache.Config) {
	return func(i int, c *peercache.Config) { c.Join = join[i] }
}

// seed returns n's statistics for the seed at addr.
func seed(t *testing.T, n *peercache.Node, addr string) peercache.SeedStats {
	t.Helper()
	for _, s := range n.Stats().Seeds {
		if s.Addr == addr {
			return s
		}
	}
	require.Fail(t, "not a seed", addr)
	return peercache.SeedStats{}
}

func TestSeedStartsLater(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, seeds(map[int][]string{1: {"10.0.0.1:7600"}}))
		require.Equal(t, "10.0.0.1:7600", c.Addr(0))

		early := c.Start(1)
		require.Zero(t, c.WaitAgree(), "a lone node should be active when Start returns")
		s := seed(t, early, c.Addr(0))
		require.True(t, sockerr.IsRefused(s.Err), s.Err)
		require.Zero(t, s.LastContact)

		time.Sleep(time.Minute)
		c.Start(0) // node 0 has no seeds, so node 1 must find it
		require.LessOrEqual(t, c.WaitAgree(), clustertest.MaxSeedInterval)
		s = seed(t, early, c.Addr(0))
		require.NoError(t, s.Err)
		require.WithinDuration(t, time.Now(), s.LastContact, time.Second)
	})
}

func TestSeedHangsInitially(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		c.Network.Cut(c.Host(0), c.Host(1))
		start := time.Now()
		late := c.Start(1)
		require.Equal(t, 2*time.Second, time.Since(start), "Start should wait for one dial timeout")
		c.WaitAgreeAmong(late)
		require.ErrorIs(t, seed(t, late, c.Addr(0)).Err, context.DeadlineExceeded)

		c.Network.HealAll()
		require.LessOrEqual(t, c.WaitAgree(), time.Second, "a node without peers should retry its seeds quickly")
	})
}

func TestWaitReadyWaitsForTheFirstRound(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		nw.Host("10.0.0.2").Vanish()
		listener, err := nw.Listen("10.0.0.1:7600")
		require.NoError(t, err)
		start := time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		n, err := peercache.Start(ctx, peercache.Config{
			Listener: listener, Join: []string{"10.0.0.2:7600"}, DialContext: nw.Host("10.0.0.1").DialContext,
		})
		require.NoError(t, err)
		defer n.Close()
		require.Equal(t, 100*time.Millisecond, time.Since(start), "ctx should bound only Start")
		require.ErrorIs(t, n.WaitReady(ctx), context.DeadlineExceeded)
		require.NoError(t, n.WaitReady(context.Background()))
		require.Equal(t, 2*time.Second, time.Since(start))
		require.Equal(t, peercache.MemberActive, n.Self().State)
	})
}

func TestStartWaitsAtMostOneRoundForHangingSeeds(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) {
			cfg.Join = nil
			for i := range 200 {
				cfg.Join = append(cfg.Join, fmt.Sprintf("10.9.0.%d:7600", i+1))
			}
		})
		for i := range 200 {
			c.Network.Host(fmt.Sprintf("10.9.0.%d", i+1)).Vanish()
		}
		start := time.Now()
		c.Start(0)
		require.Equal(t, 5*time.Second, time.Since(start))
		// Only readiness waits for the seeds that the first round did not reach.
		require.Less(t, c.WaitAgree(), 30*time.Second)
	})
}

func TestDiscoverRecoversFromErrorsAndWrongAddresses(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		errDiscover := errors.New("the registry is down")
		var phase atomic.Int32
		var c *peercachetest.Cluster
		c = peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			cfg.Join = nil
			if i == 0 {
				return
			}
			cfg.Discover = func(context.Context) ([]string, error) {
				switch phase.Load() {
				case 0:
					return nil, errDiscover
				case 1:
					return []string{"10.0.9.9:7600"}, nil
				default:
					return []string{c.Addr(0)}, nil
				}
			}
		})
		late := c.Start(1)
		c.WaitAgreeAmong(late)
		require.ErrorIs(t, late.Stats().DiscoverErr, errDiscover)
		require.Empty(t, late.Stats().Seeds)

		phase.Store(1)
		time.Sleep(clustertest.MaxSeedInterval)
		require.NoError(t, late.Stats().DiscoverErr)
		require.True(t, sockerr.IsRefused(seed(t, late, "10.0.9.9:7600").Err))
		require.Len(t, late.Members(), 1)

		phase.Store(2)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.MaxSeedInterval)

		phase.Store(0)
		time.Sleep(2 * clustertest.MaxSeedInterval)
		require.Error(t, late.Stats().DiscoverErr)
		require.Equal(t, c.Addr(0), late.Stats().Seeds[0].Addr, "a Discover error should keep the previous seeds")
		require.NoError(t, late.Stats().Seeds[0].Err)
	})
}

func TestDiscoverThatPanicsOrHangs(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var phase atomic.Int32
		c := peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			if i == 0 {
				return
			}
			join := cfg.Join
			cfg.Join = nil
			cfg.Discover = func(ctx context.Context) ([]string, error) {
				switch phase.Load() {
				case 0:
					panic("user panic")
				case 1:
					time.Sleep(time.Hour) // deliberately ignores ctx
				}
				return join, nil
			}
		})
		late := c.Start(1)
		c.WaitAgreeAmong(late)
		require.ErrorContains(t, late.Stats().DiscoverErr, "user panic")

		c.Kill(1)
		phase.Store(1)
		start := time.Now()
		late = c.Start(1)
		require.LessOrEqual(t, time.Since(start), 5*time.Second, "Start should not block on Discover")
		c.WaitAgreeAmong(late)
		require.ErrorIs(t, late.Stats().DiscoverErr, context.DeadlineExceeded)

		phase.Store(2)
		time.Sleep(time.Hour)
		c.WaitAgree()
	})
}

func TestNodesWithDiscoverOnly(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			join := cfg.Join
			cfg.Join = nil
			cfg.Discover = func(context.Context) ([]string, error) { return join, nil }
		})
		c.Kill(1)
		c.WaitAgree()
		c.Start(1)
		require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
	})
}

func TestSeedNameResolvesLater(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const name = "cache.test:7600"
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) { cfg.Join = []string{name} })
		c.StartTogether(0, 1, 2)
		for _, n := range c.Nodes {
			c.WaitAgreeAmong(n)
			var unknown *net.DNSError
			require.ErrorAs(t, seed(t, n, name).Err, &unknown)
		}

		c.Network.SetName("cache.test", c.Hosts(0)...)
		require.LessOrEqual(
			t,
			c.WaitAgree(),
			3*time.Second,
			"the name resolves to node 0, so the other nodes should find it",
		)
		c.Network.SetName("cache.test", c.Hosts(0, 1, 2)...)
		time.Sleep(clustertest.MaxSeedInterval)
		for _, n := range c.Nodes {
			require.NoError(t, seed(t, n, name).Err)
		}

		c.Network.SetName("cache.test")
		time.Sleep(clustertest.MaxSeedInterval)
		require.Error(t, seed(t, c.Nodes[0], name).Err)
		require.Zero(t, c.WaitAgree(), "members should remain when the name stops resolving")
	})
}

func TestSeedNameExpandsToAllAddresses(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const name = "cache.test:7600"
		c := peercachetest.NewCluster(t, 0, func(i int, cfg *peercache.Config) {
			cfg.Join = nil
			if i == 3 {
				cfg.Join = []string{name}
			}
		})
		// The name resolves to three unconnected nodes and two dead addresses.
		c.StartTogether(0, 1, 2)
		c.Network.Host("10.9.0.2").Vanish()
		c.Network.SetName("cache.test", append(c.Hosts(0, 1, 2), "10.9.0.1", "10.9.0.2")...)
		c.Start(3)
		require.LessOrEqual(
			t,
			c.WaitAgree(),
			clustertest.JoinDetectionTime,
			"node 3 should merge all nodes into one cluster",
		)
		require.NoError(t, seed(t, c.Nodes[3], name).Err, "one responding address should be enough")
	})
}

func TestNodesStartedSimultaneously(t *testing.T) {
	for _, n := range []int{2, 5} {
		t.Run(fmt.Sprint(n, " nodes"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 0)
				c.StartTogether(clustertest.UpTo(n)...)
				require.LessOrEqual(t, c.WaitAgree(), clustertest.JoinDetectionTime)
			})
		})
	}
}

func TestSeedErrors(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const refuses, hangs, bad = "10.9.0.1:7600", "10.9.0.2:7600", "10.9.0.3"
		c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Join = []string{"10.0.0.1:7600", "10.0.0.2:7600", refuses, hangs}
				cfg.Discover = func(context.Context) ([]string, error) { return []string{bad, refuses}, nil }
			}
		})
		c.Network.Host("10.9.0.2").Vanish()
		n := c.Nodes[0]
		n.Rediscover()
		time.Sleep(3 * time.Second)
		var addrs []string
		for _, s := range n.Stats().Seeds {
			addrs = append(addrs, s.Addr)
		}
		require.Equal(
			t,
			[]string{"10.0.0.1:7600", "10.0.0.2:7600", refuses, hangs, bad},
			addrs,
			"seeds should be sorted and unique",
		)
		require.NoError(t, seed(t, n, c.Addr(0)).Err, "the node's own address should not be an error")
		require.NoError(t, seed(t, n, c.Addr(1)).Err)
		require.True(t, sockerr.IsRefused(seed(t, n, refuses).Err))
		require.ErrorIs(t, seed(t, n, hangs).Err, context.DeadlineExceeded)
		require.ErrorContains(t, seed(t, n, bad).Err, "missing port")
		for _, s := range n.Stats().Seeds {
			require.Equal(t, s.Err != nil, s.LastContact.IsZero(), s.Addr)
		}

		met := seed(t, n, c.Addr(1)).LastContact
		require.NotZero(t, met)
		c.Kill(1)
		c.WaitAgree()
		time.Sleep(clustertest.MaxSeedInterval + 3*time.Second)
		gone := seed(t, n, c.Addr(1))
		require.True(t, sockerr.IsRefused(gone.Err), gone.Err)
		require.False(t, gone.LastContact.Before(met), "LastContact should be kept after a failure")
	})
}

// TestOwnAddressUnderAnotherName checks that a node does not report a seed
// error when it reaches itself at an address other than the advertised one.
func TestOwnAddressUnderAnotherName(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, func(_ int, cfg *peercache.Config) { cfg.Advertise = "node.test:7600" })
		c.Network.SetName("node.test", c.Host(0))
		n := c.Start(0)
		c.WaitAgree()
		require.Equal(t, "node.test:7600", n.Addr())
		require.NoError(t, seed(t, n, c.Addr(0)).Err)
	})
}

func TestRediscoverContactsSeedsImmediately(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0, seeds(map[int][]string{1: {"10.0.0.1:7600"}}))
		early := c.Start(1)
		time.Sleep(time.Hour)
		c.Start(0)
		early.Rediscover()
		require.LessOrEqual(t, c.WaitAgree(), 500*time.Millisecond)
	})
}

func TestUnresponsivePeerReportsTimeout(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(
			t,
			2,
			func(i int, cfg *peercache.Config) { cfg.Heartbeat.Timeout = 10 * time.Second },
		)
		c.Network.Host(c.Hosts(1)[0]).Vanish()
		clustertest.InternalsOf(c.Nodes[0]).Disconnect()
		time.Sleep(3 * time.Second)
		require.ErrorIs(t, c.Nodes[0].Stats().Peers[0].Err, context.DeadlineExceeded)
	})
}

// TestJoinOverHighLatencyLink checks that Start waits for a slow but responsive
// seed. A node that gave up on the seed would form its own cluster and reload
// values that are already cached.
func TestJoinOverHighLatencyLink(t *testing.T) {
	for _, latency := range []time.Duration{50 * time.Millisecond, 150 * time.Millisecond} {
		t.Run(latency.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 1)
				c.Network.DelayAll(latency)
				n := c.Start(1)
				require.Len(t, n.Members(), 2, "when Start returns")
				require.NoError(t, n.WaitReady(t.Context()))
				require.Len(t, n.Members(), 2)
			})
		})
	}
}
