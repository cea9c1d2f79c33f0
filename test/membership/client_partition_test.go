package membership

import (
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// sideClientHost is the host of the processes that observe a partition from outside.
const sideClientHost = "10.254.0.1"

// sideChangeTime is the time within which a client changes sides once it has a reason to.
const sideChangeTime = 3 * time.Second

// splitMembers partitions the members into two sides, and waits until each side has
// removed the other side.
func splitMembers(c *peercachetest.Cluster, a, b []int) {
	c.Network.Partition(c.Hosts(a...), c.Hosts(b...))
	for _, side := range [][]int{a, b} {
		c.WaitFor("the side has removed the other side", time.Minute, func() bool {
			return !slices.ContainsFunc(side, func(i int) bool { return !isOnSide(c, c.Nodes[i], side) })
		})
	}
}

// isOnSide reports whether the active members in the view of n are exactly the given members.
func isOnSide(c *peercachetest.Cluster, n *peercache.Node, side []int) bool {
	isInactive := func(m peercache.Member) bool { return m.State != peercache.MemberActive }
	members := slices.DeleteFunc(n.Members(), isInactive)
	isMissing := func(i int) bool { return !slices.Contains(members, c.Nodes[i].Self()) }
	return len(members) == len(side) && !slices.ContainsFunc(side, isMissing)
}

func waitOnSide(c *peercachetest.Cluster, n *peercache.Node, side []int, within time.Duration) {
	c.WaitFor(fmt.Sprint("the view has the members ", side), within, func() bool { return isOnSide(c, n, side) })
}

// startClientAt starts a client that first polls member i. It then reaches all members.
func startClientAt(c *peercachetest.Cluster, i int) *peercache.Node {
	for other := range c.Nodes {
		c.Network.Refuse(c.Host(other), other != i)
	}
	client := c.StartClient(func(cfg *peercache.Config) {
		cfg.DialContext = c.Network.Host(sideClientHost).DialContext
	})
	time.Sleep(2 * time.Second)
	for other := range c.Nodes {
		c.Network.Refuse(c.Host(other), false)
	}
	time.Sleep(2 * time.Second)
	return client
}

// requireStaysOnSide checks that n keeps its view for several discovery rounds, and that it
// reads its own writes meanwhile.
func requireStaysOnSide(t *testing.T, c *peercachetest.Cluster, n *peercache.Node, side []int) {
	t.Helper()
	cache := clustertest.NewStore(t, n, "sessions")
	defer cache.Close()
	views := n.Stats().Views
	missed := 0
	for i := range 100 {
		key := fmt.Sprint(time.Now().UnixNano(), i)
		setErr := cache.Set(t.Context(), key, "v")
		time.Sleep(400 * time.Millisecond)
		if _, err := cache.Get(t.Context(), key); err != nil || setErr != nil {
			missed++
		}
	}
	changes := n.Stats().Views - views
	require.True(t, changes == 0 && missed == 0, "%d view changes, %d of 100 Sets missed", changes, missed)
	require.True(t, isOnSide(c, n, side), "members: %v", n.Members())
}

func TestClientStaysWithMajority(t *testing.T) {
	long.Medium(t)
	minority := []int{0}
	majority := []int{1, 2}
	for name, start := range map[string]func(*testing.T, *peercachetest.Cluster) *peercache.Node{
		"polls the majority": func(_ *testing.T, c *peercachetest.Cluster) *peercache.Node {
			defer splitMembers(c, minority, majority)
			return startClientAt(c, 1)
		},
		"polls the minority": func(_ *testing.T, c *peercachetest.Cluster) *peercache.Node {
			defer splitMembers(c, minority, majority)
			return startClientAt(c, 0)
		},
		"starts during the partition": func(_ *testing.T, c *peercachetest.Cluster) *peercache.Node {
			splitMembers(c, minority, majority)
			return c.StartClient()
		},
		"starts on the minority side": func(_ *testing.T, c *peercachetest.Cluster) *peercache.Node {
			splitMembers(c, minority, majority)
			client := startClientAt(c, 0)
			time.Sleep(clustertest.MaxSeedInterval)
			return client
		},
		"mounted node that does not gossip yet": func(t *testing.T, c *peercachetest.Cluster) *peercache.Node {
			splitMembers(c, minority, majority)
			seeds := []string{c.Addr(0), c.Addr(1), c.Addr(2)}
			cfg := peercache.Config{Join: seeds, Logger: slog.New(slog.DiscardHandler)}
			return clustertest.StartNode(t, clustertest.AdvertiseAt(c.Network, sideClientHost+":80", cfg))
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				c.Network.DelayAll(time.Millisecond)
				client := start(t, c)
				waitOnSide(c, client, majority, sideChangeTime)
				requireStaysOnSide(t, c, client, majority)

				c.Network.HealAll()
				c.WaitAgree()
				waitOnSide(c, client, []int{0, 1, 2}, clientUpdateTime)
			})
		})
	}
}

func TestClientStaysInItsHalf(t *testing.T) {
	long.Medium(t)
	halves := [][]int{{0, 1}, {2, 3}}
	for _, half := range halves {
		t.Run(fmt.Sprint(half), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 4)
				client := startClientAt(c, half[0])
				splitMembers(c, halves[0], halves[1])
				time.Sleep(clientUpdateTime)
				requireStaysOnSide(t, c, client, half)
			})
		})
	}
}

// A client follows the member that it polls, until a seed shows it the larger side.
func TestClientLeavesIsolatedMemberOnce(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		client := startClientAt(c, 0)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		const step = 10 * time.Millisecond
		var onMinority time.Duration
		wasOnMajority := false
		for range 15 * time.Second / step {
			time.Sleep(step)
			if isOnSide(c, client, []int{0}) {
				onMinority += step
			}
			isOnMajority := isOnSide(c, client, []int{1, 2})
			require.True(t, isOnMajority || !wasOnMajority, "the client has left the majority")
			wasOnMajority = isOnMajority
		}
		t.Logf("%v on the minority side", onMinority)
		require.True(t, wasOnMajority)
		require.Less(t, onMinority, sideChangeTime)
	})
}

func TestClientUsesMinorityIfMajorityIsUnreachable(t *testing.T) {
	long.Medium(t)
	minority := []int{0}
	majority := []int{1, 2}
	for name, lose := range map[string]func(*peercachetest.Cluster, int){
		"cut":    func(c *peercachetest.Cluster, i int) { c.Network.Cut(sideClientHost, c.Host(i)) },
		"killed": (*peercachetest.Cluster).Kill, "vanished": (*peercachetest.Cluster).Vanish,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3)
				client := startClientAt(c, 1)
				splitMembers(c, minority, majority)
				time.Sleep(time.Minute)
				for _, i := range majority {
					lose(c, i)
				}
				// The client need not wait until its polls have failed.
				client.Rediscover()
				waitOnSide(c, client, minority, sideChangeTime)
				requireStaysOnSide(t, c, client, minority)
			})
		})
	}
}

func TestClientReturnsToMajority(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		splitMembers(c, []int{0}, []int{1, 2})
		c.Network.Partition([]string{sideClientHost}, c.Hosts(1, 2))
		client := startClientAt(c, 0)
		requireStaysOnSide(t, c, client, []int{0})
		for _, host := range c.Hosts(1, 2) {
			c.Network.Heal(sideClientHost, host)
		}
		waitOnSide(c, client, []int{1, 2}, clustertest.MaxSeedInterval+sideChangeTime)
		requireStaysOnSide(t, c, client, []int{1, 2})
	})
}

// The isolated member removes its peers late, so its list is the longest for a while.
func TestClientIgnoresOverlappingListOfMinority(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
			if i == 0 {
				cfg.Heartbeat.Timeout = 20 * time.Second
			}
		})
		client := startClientAt(c, 1)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		waitOnSide(c, client, []int{1, 2}, time.Minute)
		require.Len(t, c.Nodes[0].Members(), 3)
		requireStaysOnSide(t, c, client, []int{1, 2})
	})
}

// The client changes sides while a response of the minority is in transit. The polled
// member is leaving, because the client would otherwise close the connection to it.
func TestClientIgnoresLatePollResponse(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		c.Network.DelayAll(time.Millisecond)
		majority := []int{2, 3, 4}
		splitMembers(c, []int{0, 1}, majority)
		c.Network.Partition([]string{sideClientHost}, c.Hosts(majority...))
		client := startClientAt(c, 0)
		time.Sleep(time.Minute)
		c.Network.Delay(c.Host(1), c.Host(0), 30*time.Millisecond) // prolongs the handoff
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, c.Nodes[0].Shutdown(t.Context())) })
		waitOnSide(c, client, []int{1}, clientUpdateTime)
		require.Len(t, client.Members(), 2, "member 0 has already left")
		c.Network.Delay(c.Host(0), sideClientHost, time.Second)
		for _, host := range c.Hosts(majority...) {
			c.Network.Heal(sideClientHost, host)
		}
		client.Rediscover()
		waitOnSide(c, client, majority, sideChangeTime)
		requireStaysOnSide(t, c, client, majority)
	})
}

// A smaller cluster that replaces all members is not the minority of a partition.
func TestClientFollowsReplacementOfAllMembers(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		client := c.StartClient()
		time.Sleep(time.Minute)
		for i := range c.Nodes {
			c.Kill(i)
		}
		c.StartTogether(0, 1)
		c.WaitAgree()
		waitOnSide(c, client, []int{0, 1}, clientFailoverTime)
		requireStaysOnSide(t, c, client, []int{0, 1})
	})
}
