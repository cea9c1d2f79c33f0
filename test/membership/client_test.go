package membership

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// clientUpdateTime is the time within which a client learns of a membership
// change from the member that it polls. clientFailoverTime is the time that a
// client may take to switch to another member when that member stops
// responding.
const (
	clientUpdateTime   = 500 * time.Millisecond
	clientFailoverTime = 10 * time.Second
)

// waitClientView waits until the client has the same members and routing table
// as the running nodes.
func waitClientView(c *peercachetest.Cluster, client *peercache.Node, within time.Duration) {
	c.WaitFor("the client's view matches the members' view", within, func() bool {
		digest := c.Running()[0].Stats().TableDigest
		return client.Stats().TableDigest == digest && len(client.Members()) == len(c.Running())
	})
}

func TestClientSeesClusterWithoutJoining(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		client := c.StartClient()
		require.NoError(t, client.WaitReady(context.Background()))
		require.Equal(t, c.Nodes[0].Members(), client.Members())
		for i := range 100 {
			key := strconv.Itoa(i)
			require.Equal(t, c.Nodes[0].Owners("users", key), client.Owners("users", key))
		}
		require.Empty(t, client.Addr())
		require.Equal(t, peercache.MemberJoining, client.Self().State)
		stats := client.Stats()
		require.Zero(t, stats.ShardsOwned)
		require.Equal(t, c.Nodes[0].Stats().TableDigest, stats.TableDigest)
		require.Len(t, stats.Peers, 3)

		time.Sleep(time.Minute)
		require.Zero(t, c.WaitAgree(), "the client should not appear as a member")
		require.NoError(t, client.Close())
		require.Zero(t, c.WaitAgree())
		require.Empty(t, client.Self().Addr)
	})
}

func TestClientTracksMembershipChanges(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		client := c.StartClient()
		for range 3 {
			c.Start(len(c.Nodes))
			c.WaitAgree()
			waitClientView(c, client, clientUpdateTime)
		}
		for i := range 3 {
			c.Kill(i)
			c.WaitAgree()
			waitClientView(c, client, clientUpdateTime)
		}
		c.Shutdown(3)
		c.WaitAgree()
		waitClientView(c, client, clientUpdateTime)
		c.Restart(4)
		c.WaitAgree()
		waitClientView(c, client, clientUpdateTime)
	})
}

func TestClientSurvivesUnresponsiveMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4)
		client := c.StartClient()
		for i := range 3 {
			c.Vanish(i)
			c.WaitAgree()
			waitClientView(c, client, clientFailoverTime)
		}
		c.Start(0)
		c.WaitAgree()
		waitClientView(c, client, clientUpdateTime)
		c.Pause(3)
		time.Sleep(10 * time.Second)
		require.Len(t, client.Members(), 1)
		c.Resume(3)
		c.WaitAgree()
		waitClientView(c, client, clientFailoverTime)
	})
}

func TestClientSurvivesTheDeathOfAllMembers(t *testing.T) {
	long.Medium(t)
	for name, end := range map[string]func(*peercachetest.Cluster, int){
		"killed": (*peercachetest.Cluster).Kill, "vanished": (*peercachetest.Cluster).Vanish,
		"shut down": (*peercachetest.Cluster).Shutdown,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				client := c.StartClient()
				for i := range c.Nodes {
					end(c, i)
				}
				time.Sleep(time.Minute)
				require.Empty(t, client.Members(), "the client should drop members that are all unreachable")
				c.StartTogether(0, 1, 2)
				c.WaitAgree()
				waitClientView(c, client, clustertest.MaxSeedInterval)
			})
		})
	}
}

func TestClientStartedBeforeMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 0)
		client := c.StartClient(func(cfg *peercache.Config) {
			cfg.Discover = func(context.Context) ([]string, error) { return []string{c.Addr(1)}, nil }
		})
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		require.ErrorIs(t, client.WaitReady(ctx), context.DeadlineExceeded)
		require.Empty(t, client.Members())
		require.Empty(t, client.Owners("users", "42"))

		c.StartTogether(0, 1)
		c.WaitAgree()
		waitClientView(c, client, clustertest.MaxSeedInterval)
		require.NoError(t, client.WaitReady(context.Background()))
	})
}

func TestClientCutOffFromItsMember(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		client := c.StartClient(
			func(cfg *peercache.Config) { cfg.DialContext = c.Network.Host("10.254.0.1").DialContext },
		)
		for i := range 2 {
			c.Network.Cut("10.254.0.1", c.Host(i))
			c.Start(len(c.Nodes))
			c.WaitAgree()
			waitClientView(c, client, clientFailoverTime)
			c.Network.HealAll()
		}
	})
}

func TestTwoClientsTrackRestart(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		a := c.StartClient()
		b := c.StartClient()
		c.Restart(0)
		c.WaitAgree()
		waitClientView(c, a, clientFailoverTime)
		waitClientView(c, b, clientFailoverTime)
	})
}

// A client must not keep polling a member that has left, or it would miss the
// next steps of a fast deploy, and could be left with no member that it knows.
func TestClientFollowsFastDeploy(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		c.Network.DelayAll(time.Millisecond)
		var clients []*peercache.Node // Each client polls a random member.
		for range 8 {
			clients = append(clients, c.StartClient())
		}
		time.Sleep(5 * time.Second)
		leaving := c.Nodes[0]
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, leaving.Shutdown(t.Context())) })
		c.WaitFor("the member has left", time.Second, func() bool { return len(c.Nodes[1].Members()) == 1 })
		joined := c.Start(2)
		require.NoError(t, joined.WaitMembers(t.Context(), 2))
		time.Sleep(20 * time.Millisecond)
		for _, client := range clients {
			require.Contains(t, client.Members(), joined.Self())
		}
	})
}

// leaveSlowly shuts member i down, and returns once the observer has noticed. A load keeps
// member i responding to clients for about two more seconds. wait blocks until it has closed.
func leaveSlowly(t *testing.T, c *peercachetest.Cluster, i, observer int) (wait func()) {
	leaving := c.Nodes[i]
	cache := clustertest.NewCache(t, leaving, peercache.Options[string]{
		Load: func(context.Context, string) (string, error) {
			time.Sleep(2500 * time.Millisecond)
			return "v", nil
		},
	})
	key := clustertest.KeyOf(c, i)
	var wg sync.WaitGroup
	wg.Go(func() { _, _ = cache.Get(t.Context(), key) }) // The node may close before Get returns.
	time.Sleep(time.Millisecond)
	wg.Go(func() { assert.NoError(t, leaving.Shutdown(t.Context())) })
	c.WaitFor("the member has left", time.Second, func() bool { return len(c.Nodes[observer].Members()) == 1 })
	return wg.Wait
}

// The list of a seed that has left lacks the members that have joined since.
func TestClientIgnoresSeedThatHasLeft(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		client := c.StartClient()
		wait := leaveSlowly(t, c, 0, 1)
		defer wait()
		time.Sleep(500 * time.Millisecond)
		joined := c.Start(2)
		require.NoError(t, joined.WaitMembers(t.Context(), 2))
		for range 10 {
			time.Sleep(50 * time.Millisecond)
			require.Contains(t, client.Members(), joined.Self())
			client.Rediscover()
		}
	})
}

// The client knows only a member that has vanished, and its only other seed has left.
func TestClientUsesSeedThatHasLeftIfItKnowsNoListedMember(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		var seed atomic.Int32
		client := c.StartClient(func(cfg *peercache.Config) {
			cfg.Join = nil
			cfg.Discover = func(context.Context) ([]string, error) { return []string{c.Addr(int(seed.Load()))}, nil }
		})
		c.Vanish(0)
		c.StartTogether(1, 2)
		c.WaitAgree()
		// Otherwise the client would first wait for the member to answer a ping.
		c.WaitFor("the client knows that the member is unreachable", 3*time.Second, func() bool {
			peers := clustertest.InternalsOf(client).Peers
			return !slices.ContainsFunc(peers.Members(), peers.Healthy)
		})
		wait := leaveSlowly(t, c, 1, 2)
		defer wait()
		require.Len(t, client.Members(), 1, "the client has already dropped its list")

		seed.Store(1)
		client.Rediscover()
		time.Sleep(100 * time.Millisecond)
		require.Equal(t, c.Nodes[2].Members(), client.Members())
	})
}

// The client's only seed is the member that is cut off, and the client polls that member.
func TestClientLeavesIsolatedSeed(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		refuse := func(on bool) {
			c.Network.Refuse(c.Host(1), on)
			c.Network.Refuse(c.Host(2), on)
		}
		refuse(true)
		client := c.StartClient(func(cfg *peercache.Config) { cfg.Join = []string{c.Addr(0)} })
		time.Sleep(2 * time.Second)
		refuse(false)
		time.Sleep(5 * time.Second)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		time.Sleep(2 * clustertest.FailureDetectionTime)
		for range 30 {
			require.Equal(t, c.Nodes[1].Members(), client.Members())
			time.Sleep(time.Second)
		}
	})
}
