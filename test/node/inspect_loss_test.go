package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// lossAlarm returns the text of the alarm about lost shards in the report of n, or "".
func lossAlarm(t *testing.T, n *peercache.Node) string {
	for _, p := range n.Report(t.Context(), report.Options{}).Problems {
		if p.Severity == report.Alarm && strings.Contains(p.What, "lost all") {
			return p.What
		}
	}
	return ""
}

// alarmFor returns the alarm that the loss of the given members must cause.
func alarmFor(t *testing.T, c *peercachetest.Cluster, members ...int) string {
	r := c.Nodes[0].Report(t.Context(), report.Options{})
	survives := func(owner int) bool {
		return !slices.ContainsFunc(members, func(i int) bool { return c.Addr(i) == r.Members[owner].Addr })
	}
	lost := 0
	for _, owners := range r.Shards {
		if !slices.ContainsFunc(owners, survives) {
			lost++
		}
	}
	require.Positive(t, lost)
	return fmt.Sprintf("%d of %d shards have lost all their copies", lost, len(r.Shards))
}

func TestAlarmForLostSessions(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		sessions := clustertest.NewStore(t, c.Nodes[0], "sessions")
		for i := range 300 {
			require.NoError(t, sessions.Set(t.Context(), fmt.Sprint(i), "v"))
		}
		want := alarmFor(t, c, 3, 4)
		c.Kill(3)
		c.Kill(4)
		c.WaitAgree()
		require.Less(t, len(clustertest.Keys(t, sessions)), 300)
		for _, n := range append(c.Running(), c.StartClient()) {
			require.Equal(t, want, lossAlarm(t, n))
		}
	})
}

func TestAlarmForLostShards(t *testing.T) {
	long.Medium(t)
	type cluster = peercachetest.Cluster
	each := func(f func(*cluster, int), members ...int) func(*cluster) {
		return func(c *cluster) {
			for _, i := range members {
				f(c, i)
			}
		}
	}
	kill := (*cluster).Kill
	killAndWait := func(c *cluster, i int) {
		c.Kill(i)
		c.WaitAgree()
		time.Sleep(time.Second)
	}
	// Member 0 is away while members 3 and 4 hand off their shards.
	missShutdowns := func(c *cluster) {
		c.WaitAgreeAmong(c.Nodes[1:]...)
		each((*cluster).Shutdown, 3, 4)(c)
		time.Sleep(2 * time.Second)
	}
	for name, tt := range map[string]struct {
		members, copies, zones int
		fail                   func(*cluster)
		lost                   []int // members whose common shards are lost
	}{
		"two vanish":              {5, 2, 0, each((*cluster).Vanish, 3, 4), []int{3, 4}},
		"two of three":            {3, 2, 0, each(kill, 1, 2), []int{1, 2}},
		"one copy":                {3, 1, 0, each(kill, 2), []int{2}},
		"one copy in a pair":      {2, 1, 0, each(kill, 1), []int{1}},
		"three with three copies": {5, 3, 0, each((*cluster).Vanish, 2, 3, 4), []int{2, 3, 4}},
		"replaced at the same addresses": {5, 2, 0, func(c *cluster) {
			each(kill, 3, 4)(c)
			c.StartTogether(3, 4)
		}, []int{3, 4}},
		"second crash before the copy": {5, 2, 0, func(c *cluster) {
			c.Vanish(3)
			time.Sleep(time.Second)
			c.Vanish(4)
		}, []int{3, 4}},
		"killed during the handoff": {3, 1, 0, func(c *cluster) {
			c.Network.DelayAll(100 * time.Millisecond)
			go c.Nodes[2].Shutdown(context.Background())
			c.WaitFor("member 2 is leaving", time.Second, func() bool {
				return slices.ContainsFunc(c.Nodes[0].Members(), func(m peercache.Member) bool {
					return m.State == peercache.MemberLeaving
				})
			})
			c.Kill(2)
			c.Network.DelayAll(0)
		}, []int{2}},

		"shutdowns during a pause": {5, 2, 0, func(c *cluster) {
			c.Pause(0)
			missShutdowns(c)
			c.Resume(0)
		}, nil},
		"shutdowns during a partition": {5, 2, 0, func(c *cluster) {
			c.Network.Partition(c.Hosts(0), c.Hosts(1, 2, 3, 4))
			missShutdowns(c)
			c.Network.HealAll()
		}, nil},
		"one crash":                      {5, 2, 0, each(kill, 4), nil},
		"one crash in a pair":            {2, 2, 0, each(kill, 1), nil},
		"two with three copies":          {5, 3, 0, each(kill, 3, 4), nil},
		"two of three with three copies": {3, 3, 0, each(kill, 1, 2), nil},
		"two in one zone":                {4, 2, 2, each(kill, 1, 3), nil},
		"shutdowns":                      {3, 1, 0, each((*cluster).Shutdown, 1, 2), nil},
		"second crash after the copy":    {5, 2, 0, each(killAndWait, 2, 3, 4), nil},
		"second crash after a pause": {3, 2, 0, func(c *cluster) {
			killAndWait(c, 2)
			c.Pause(0)
			time.Sleep(1500 * time.Millisecond)
			c.Vanish(1)
			c.Resume(0)
		}, nil},
		"healed partition, then shutdowns": {3, 2, 0, func(c *cluster) {
			c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
			time.Sleep(10 * time.Second)
			c.Network.HealAll()
			c.WaitAgree()
			each((*cluster).Shutdown, 1, 2)(c)
		}, nil},
		"one of two owners returns": {5, 2, 0, func(c *cluster) {
			c.Pause(3)
			time.Sleep(time.Second)
			c.Vanish(4)
			time.Sleep(10 * time.Second)
			c.Resume(3)
		}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, tt.members, func(i int, cfg *peercache.Config) {
					cfg.ReplicationFactor = tt.copies
					if tt.zones > 0 {
						cfg.Zone = fmt.Sprint(i % tt.zones)
					}
				})
				want := ""
				if tt.lost != nil {
					want = alarmFor(t, c, tt.lost...)
				}
				tt.fail(c)
				c.WaitAgree()
				time.Sleep(5 * time.Second)
				require.Equal(t, want, lossAlarm(t, c.Nodes[0]))
			})
		})
	}
}

func TestAlarmForLostShardsEnds(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		want := alarmFor(t, c, 1, 2)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		time.Sleep(10 * time.Second)
		require.Equal(t, want, lossAlarm(t, c.Nodes[0]))
		require.Empty(t, lossAlarm(t, c.Nodes[1]))
		c.Network.HealAll()
		c.WaitAgree()
		require.Empty(t, lossAlarm(t, c.Nodes[0]))

		time.Sleep(10 * time.Second)
		c.Kill(1)
		c.Kill(2)
		time.Sleep(9 * time.Minute)
		require.Equal(t, want, lossAlarm(t, c.Nodes[0]))
		time.Sleep(2 * time.Minute)
		require.Empty(t, lossAlarm(t, c.Nodes[0]))
	})
}

// setEveryShard writes one key to each shard of a cache named "sessions". It returns a
// function that counts the shards whose key is gone.
func setEveryShard(t *testing.T, n *peercache.Node) (countLost func() int) {
	sessions := clustertest.NewStore(t, n, "sessions")
	var keys []string
	var written protocol.ShardSet
	for i := 0; len(keys) < ring.Shards; i++ {
		key := fmt.Sprint(i)
		if shard := ring.ShardOf(ring.Keyspace("sessions"), key); !written.Has(shard) {
			written.Add(shard)
			keys = append(keys, key)
			require.NoError(t, sessions.Set(t.Context(), key, "v"))
		}
	}
	return func() int {
		found, err := sessions.LookupMany(t.Context(), keys)
		require.NoError(t, err)
		return len(keys) - len(found)
	}
}

func withCopies(copies int) func(int, *peercache.Config) {
	return func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = copies }
}

// Members start and shut down at random, without waiting for each other. That includes surges,
// scaling in both directions, and members that are shut down while they are joining.
func TestNoLossAlarmInOverlappingDeploys(t *testing.T) {
	long.Medium(t)
	for seed := range uint64(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const delay = 5 * time.Millisecond
				c := peercachetest.NewCluster(t, 3, withCopies(1))
				countLost := func() int { return 0 }
				if seed%2 == 0 { // Empty shards are handed off faster.
					countLost = setEveryShard(t, c.Nodes[0])
				}
				c.Network.DelayAll(delay)
				random := rand.New(rand.NewPCG(seed, 1))
				running := slices.Clone(c.Nodes[1:]) // oldest first; member 0 stays
				var shutdowns sync.WaitGroup
				for range 8 {
					if len(running) < 2 || (len(running) < 5 && random.IntN(2) == 0) {
						running = append(running, c.Start(len(c.Nodes)))
					} else {
						i := 0
						if random.IntN(5) == 0 {
							i = len(running) - 1
						}
						n := running[i]
						running = slices.Delete(running, i, i+1)
						shutdowns.Go(func() { assert.NoError(t, n.Shutdown(context.Background())) })
					}
					time.Sleep(delay * time.Duration(random.IntN(2<<random.IntN(5))))
				}
				shutdowns.Wait()
				c.WaitAgreeAmong(append(running, c.Nodes[0])...)
				require.Empty(t, lossAlarm(t, c.Nodes[0]))
				c.Network.DelayAll(0)
				require.Zero(t, countLost())
			})
		})
	}
}

func TestAlarmForCrashDuringJoin(t *testing.T) {
	long.Medium(t)
	for name, tt := range map[string]struct {
		members, copies int
		joining         []int
		killed          []int
		isLoss          bool
	}{
		"one copy":            {3, 1, []int{3}, []int{1}, true},
		"two members join":    {3, 1, []int{3, 4}, []int{1}, true},
		"two copies":          {4, 2, []int{4}, []int{1, 2}, true},
		"the joining member":  {3, 1, []int{3}, []int{3}, false},
		"one of two replicas": {3, 2, []int{3}, []int{1}, false},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, tt.members, withCopies(tt.copies))
				countLost := setEveryShard(t, c.Nodes[0])
				c.Network.DelayAll(20 * time.Millisecond)
				c.StartTogether(tt.joining...)
				c.WaitFor("all members know each other", time.Second, func() bool {
					return !slices.ContainsFunc(c.Nodes, func(n *peercache.Node) bool {
						return len(n.Members()) < len(c.Nodes)
					})
				})
				for _, i := range tt.killed {
					c.Kill(i)
				}
				c.Network.DelayAll(0)
				c.WaitAgree()

				want := ""
				if tt.isLoss {
					want = fmt.Sprintf("%d of %d shards have lost all their copies", countLost(), ring.Shards)
				}
				require.Equal(t, want, lossAlarm(t, c.Nodes[0]))
			})
		})
	}
}
