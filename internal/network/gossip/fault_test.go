package gossip

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

func TestHalfOfClusterFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(10)
		time.Sleep(time.Second + rand.N(time.Second))
		for _, p := range all[5:] {
			n.isolate(p, true)
		}
		took := n.waitConverged(5*time.Second, all[:5])
		t.Logf("converged after %v", took)
	})
}

func TestBriefIsolationIsTolerated(t *testing.T) {
	long.Medium(t)
	for _, count := range []int{2, 3, 5, 10} {
		t.Run(fmt.Sprint(count), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(count)
				for _, silence := range []time.Duration{500 * time.Millisecond, time.Second} {
					time.Sleep(rand.N(time.Second))
					victim := all[rand.IntN(count)]
					n.isolate(victim, true)
					n.requireStable(silence, all)
					n.isolate(victim, false)
					n.requireStable(4*time.Second, all)
				}
			})
		})
	}
}

func TestPacketLossIsTolerated(t *testing.T) {
	long.Medium(t)
	t.Run("one", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			n := newNetwork(t)
			all := n.cluster(2)
			for _, route := range [][2]string{{all[0].addr, all[1].addr}, {all[1].addr, all[0].addr}} {
				n.mu.Lock()
				n.dropNext[route] = 1
				n.mu.Unlock()
				n.requireStable(3*time.Second, all)
			}
		})
	})
	t.Run("many", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			n := newNetwork(t)
			all := n.cluster(10)
			n.mu.Lock()
			n.loss = 0.2
			n.mu.Unlock()
			n.requireStable(30*time.Second, all)
		})
	})
}

// TestSingleLinkFailureIsTolerated checks that indirect probes keep two members
// alive when the link between them fails.
func TestSingleLinkFailureIsTolerated(t *testing.T) {
	for _, f := range []linkAction{drop, refuse} {
		t.Run(fmt.Sprint(f), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(5)
				n.partition(all[:1], all[1:2], f)
				n.requireStable(20*time.Second, all)
			})
		})
	}
}

// TestFrozenMemberRejoins checks that a frozen member rejoins after the other
// members have declared it dead or pruned it. The frozen member has a long
// Timeout, so it still considers its peers live.
func TestFrozenMemberRejoins(t *testing.T) {
	long.Medium(t)
	for _, frozen := range []time.Duration{4 * time.Second, 25 * time.Second, 50 * time.Second, 4 * time.Minute} {
		t.Run(frozen.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(5)
				frozenPeer := n.add(func(c *Config) { c.Timeout = time.Hour })
				require.NoError(t, frozenPeer.Join(t.Context(), all[0].addr))
				n.waitConverged(time.Second, append(all[:5:5], frozenPeer))
				n.isolate(frozenPeer, true)
				time.Sleep(frozen)
				n.waitConverged(0, all)
				n.isolate(frozenPeer, false)
				took := n.waitConverged(1500*time.Millisecond, append(all[:5:5], frozenPeer))
				t.Logf("rejoined after %v", took)
				n.requireStable(3*time.Second, append(all[:5:5], frozenPeer))
			})
		})
	}
}

// TestUnknownSenderIsAdded checks that a packet from an unknown member triggers
// a push/pull that adds the sender to the cluster.
func TestUnknownSenderIsAdded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := append(n.cluster(3), n.add())
		time.Sleep(time.Second)
		nack := encode(kindNack, "SeqNo", 1)
		require.NoError(t, all[3].Send(Peer{Name: all[0].name, Addr: all[0].addr}, nack))
		took := n.waitConverged(time.Second, all)
		t.Logf("converged after %v", took)

		// A member that has left gracefully is not added again.
		require.NoError(t, all[3].Leave(t.Context()))
		n.waitConverged(time.Second, all[:3])
		opened := func() int { n.mu.Lock(); defer n.mu.Unlock(); return n.opened[all[3].addr] }
		before := opened()
		require.NoError(t, all[3].Send(Peer{Name: all[0].name, Addr: all[0].addr}, nack))
		n.requireStable(time.Second, all[:3])
		require.Equal(t, before, opened())
	})
}

// TestShortPartitionHeals checks that periodic reconnects to dead members heal
// a partition without a call to Join.
func TestShortPartitionHeals(t *testing.T) {
	long.Medium(t)
	for _, duration := range []time.Duration{4 * time.Second, 20 * time.Second, 80 * time.Second, 8 * time.Minute} {
		t.Run(duration.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(6)
				n.partition(all[:3], all[3:], drop)
				time.Sleep(duration)
				n.waitConverged(0, all[:3])
				n.waitConverged(0, all[3:])
				n.partition(all[:3], all[3:], pass)
				// Allow time for a hung attempt, the reconnect delay and a second
				// attempt.
				took := n.waitConverged(3500*time.Millisecond, all)
				t.Logf("partition healed after %v", took)
				n.requireStable(3*time.Second, all)
			})
		})
	}
}

func TestJoinHealsPartition(t *testing.T) {
	long.Test(t)
	for _, duration := range []time.Duration{4 * time.Second, 20 * time.Second, 80 * time.Second, 15 * time.Minute} {
		t.Run(duration.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(10)
				n.partition(all[:5], all[5:], drop)
				time.Sleep(duration)
				n.waitConverged(0, all[:5])
				n.waitConverged(0, all[5:])
				n.partition(all[:5], all[5:], pass)
				if duration > 10*time.Minute {
					time.Sleep(20 * time.Second)
					n.waitConverged(0, all[:5])
					n.waitConverged(0, all[5:])
				}
				require.NoError(t, all[2].Join(t.Context(), all[7].addr))
				took := n.waitConverged(time.Second, all)
				t.Logf("partition healed after %v", took)
				n.requireStable(3*time.Second, all)
			})
		})
	}
}

// TestPartitionHealKeepsMembers heals a partition while each side is still
// broadcasting that the other side is dead. Members must not drop peers on
// their own side when they receive those dead messages.
func TestPartitionHealKeepsMembers(t *testing.T) {
	long.Medium(t)
	for duration := 1800 * time.Millisecond; duration < 3*time.Second; duration += 200 * time.Millisecond {
		t.Run(duration.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNetwork(t)
				all := n.cluster(7)
				sides := [][]*peer{all[:3], all[3:]}
				n.partition(sides[0], sides[1], drop)
				time.Sleep(duration)
				n.partition(sides[0], sides[1], pass)
				for range 600 {
					for _, side := range sides {
						for _, p := range side {
							require.Subset(t, p.list(), names(side))
						}
					}
					time.Sleep(5 * time.Millisecond)
				}
			})
		})
	}
}

// TestNonGossipTrafficProvesLiveness checks that a dead message does not remove
// a member that Config.SinceLastSeen reports as recently seen.
func TestNonGossipTrafficProvesLiveness(t *testing.T) {
	for _, sinceSeen := range []time.Duration{0, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			n := newNetwork(t)
			all := n.cluster(2, func(c *Config) { c.SinceLastSeen = func(string) time.Duration { return sinceSeen } })
			n.partition(all[:1], all[1:], drop)
			time.Sleep(1300 * time.Millisecond)
			dead := encode(kindDead, "Incarnation", 1, "Node", all[1].name, "From", testName)
			all[0].Packet(Peer{Name: testName}, withCRC(dead))
			time.Sleep(time.Millisecond)
			require.Equal(t, sinceSeen == 0, len(all[0].list()) == 2)
		})
	}
}

// TestSchedulerLagExtendsSuspicion checks that a suspect's time to refute is
// extended by the local scheduler lag, and by no more than that.
func TestSchedulerLagExtendsSuspicion(t *testing.T) {
	withLag := func(c *Config) {
		c.SchedulerLag = func(last time.Duration) time.Duration { return min(time.Second, last) }
	}
	timeToDeath := func(t *testing.T, mutate ...func(*Config)) (after time.Duration) {
		synctest.Test(t, func(t *testing.T) {
			n := newNetwork(t)
			all := n.cluster(3, mutate...)
			n.partition(all[:2], all[2:], drop)
			after = n.eventually(5*time.Second, func() bool { return len(all[0].list()) == 2 })
		})
		return after
	}
	usual := timeToDeath(t)
	require.InDelta(t, usual+time.Second, timeToDeath(t, withLag), float64(300*time.Millisecond))

	synctest.Test(t, func(t *testing.T) {
		n := newNetwork(t)
		all := n.cluster(3, withLag)
		n.partition(all[:2], all[2:], drop)
		n.eventually(5*time.Second, func() bool {
			all[0].table.mu.Lock()
			defer all[0].table.mu.Unlock()
			return all[0].table.members[all[2].name].inGrace
		})
		n.partition(all[:2], all[2:], pass)
		n.requireStable(5*time.Second, all) // The suspect refutes within the grace period.
	})
}
