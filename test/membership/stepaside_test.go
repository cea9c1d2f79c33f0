package membership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// These tests inject faults into the handoff of an overloaded member.

// slowDownTransfers enlarges the sessions and limits the bandwidth of each link, so that
// transfers take several seconds.
func (c *overloadCluster) slowDownTransfers(bytesPerSecond int) {
	c.Network.SetBuffer(4 << 10) // Heartbeats must not queue for seconds behind a transfer.
	for i := range c.Nodes {
		for j := range i {
			c.Network.Reset(c.Host(i), c.Host(j)) // Only new connections get the small buffer.
		}
	}
	c.rewriteSessions()
	c.Network.RateAll(bytesPerSecond)
}

// waitOverload waits until member i reports the given state.
func (c *overloadCluster) waitOverload(i int, state report.Overload, within time.Duration) time.Duration {
	c.t.Helper()
	return c.WaitFor(fmt.Sprintf("member %d is in state %q", i, state), within, func() bool {
		return c.Nodes[i].Stats().Overload == state
	})
}

// readSessions reads all sessions concurrently through one member.
func (c *overloadCluster) readSessions(via int) {
	var wg sync.WaitGroup
	for key, want := range c.sessions {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(c.t.Context(), 20*time.Second)
			defer cancel()
			got, err := c.caches[via].Get(ctx, key)
			if assert.NoError(c.t, err, key) {
				assert.True(c.t, got == want, "%s is stale", key)
			}
		})
	}
	wg.Wait()
}

func TestOverloadedMemberServesUntilHandoffEnds(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		owned := c.Nodes[0].Stats().ShardsOwned
		c.slowDownTransfers(24 << 10) // The handoff takes longer than its timeout, but makes progress.
		c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		time.Sleep(35 * time.Second)
		require.Equal(t, report.HandingOff, c.overloadOf(0, 1))
		require.Equal(t, owned, c.Nodes[0].Stats().ShardsOwned)
		require.Contains(t, c.problems(1), "node-0 is overloaded and is handing off its shards")

		c.Network.RateAll(0)
		c.waitAside(0, 1)
		require.Empty(t, c.log.Matching("abandons"))
		c.Kill(0)
		c.Kill(1)
		c.requireSessions(2)
	})
}

// Each fault happens while member 0 is handing off, and must not lose a session.
func TestFaultDuringHandoff(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(c *overloadCluster){
		"the member crashes":    func(c *overloadCluster) { c.Vanish(0) },
		"the member leaves":     func(c *overloadCluster) { c.Shutdown(0) },
		"a new owner is killed": func(c *overloadCluster) { c.Kill(1) },
		"a new owner vanishes":  func(c *overloadCluster) { c.Vanish(1) },
		"a new owner leaves":    func(c *overloadCluster) { c.Shutdown(1) },
		"a deploy, then a crash": func(c *overloadCluster) {
			c.Start(len(c.Nodes))
			c.Shutdown(1)
			c.Kill(0)
		},
		"a new owner is overloaded, and the member crashes": func(c *overloadCluster) {
			c.overload(1, 200*time.Millisecond)
			time.Sleep(5 * time.Second)
			c.Kill(0)
		},
	} {
		for _, size := range []int{3, 6} {
			t.Run(fmt.Sprintf("%s/%d members", name, size), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := newOverloadCluster(t, size)
					c.slowDownTransfers((1 << 20) / (size * size))
					c.overload(0, 200*time.Millisecond)
					c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
					time.Sleep(time.Second)
					fault(c)
					time.Sleep(4 * time.Second)
					c.Network.RateAll(0)
					c.readSessions(2)
					time.Sleep(10 * time.Second)
					c.requireSessions(2)
				})
			})
		}
	}
}

// Member 1 leaves, and waits for the handoff of member 0. That handoff waits for the transfers
// of member 4, which joins after the Shutdown has begun.
func TestShutdownBehindHandoff(t *testing.T) {
	long.Test(t)
	start := func(t *testing.T) (c *overloadCluster, shutdownErr <-chan error) {
		c = newOverloadCluster(t, 4)
		c.slowDownTransfers(32 << 10)
		c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		result := make(chan error, 1)
		leaving := c.Nodes[1]
		go func() { result <- leaving.Shutdown(t.Context()) }()
		time.Sleep(time.Second)
		c.Start(4)
		time.Sleep(time.Second)
		c.Network.RateAll(0) // The other members finish their transfers.
		for i := range 4 {
			c.Network.Rate(c.Host(i), c.Host(4), 12<<10)
		}
		time.Sleep(5 * time.Second)
		return c, result
	}
	t.Run("slow transfers", func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			c, shutdownErr := start(t)
			time.Sleep(35 * time.Second) // longer than a handoff may go without progress
			require.Empty(t, shutdownErr, "Shutdown has returned during the transfers")
			c.Network.RateAll(0)
			require.NoError(t, <-shutdownErr)
			c.Kill(0)
			c.readSessions(2)
		})
	})
	t.Run("stalled transfers", func(t *testing.T) {
		clustertest.Bubble(t, func(t *testing.T) {
			c, shutdownErr := start(t)
			for i := range 4 {
				clustertest.RefuseTransfers(c.Nodes[i])
				c.Network.Reset(c.Host(i), c.Host(4)) // ends the pages in flight
			}
			c.Network.RateAll(0)
			c.WaitFor("Shutdown has returned", 40*time.Second, func() bool { return len(shutdownErr) > 0 })
			c.readSessions(2)
		})
	})
}

// The healthy owner dies during the handoff, so that its successor depends on the overloaded member.
func TestReadWaitsForOverloadedSource(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 4)
		c.Network.DelayAll(5 * time.Millisecond) // Each round trip takes a gap.
		for _, n := range c.Nodes {
			clustertest.RefuseTransfers(n)
		}
		stop := c.overload(0, 100*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		c.Kill(1)
		time.Sleep(4 * time.Second)
		stop()
		c.overload(0, 900*time.Millisecond) // The delay exceeds the latency that its peers expect.
		c.readSessions(2)
		c.readSessions(3)
	})
}

// Two members start their handoffs 0.7 s apart, and a third vanishes at about that time.
func TestTwoHandoffsAndCrash(t *testing.T) {
	long.Medium(t)
	for after := 3 * time.Second; after <= 4*time.Second; after += 250 * time.Millisecond {
		t.Run(after.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 6)
				c.sessions = clustertest.PrefixedValues("session", 2400)
				require.NoError(t, c.caches[0].SetMany(t.Context(), c.sessions))
				c.overload(0, 200*time.Millisecond)
				time.Sleep(700 * time.Millisecond)
				c.overload(1, 200*time.Millisecond)
				time.Sleep(after)
				c.Vanish(2)
				time.Sleep(15 * time.Second)
				c.readSessions(3)
			})
		})
	}
}

// Two members become overloaded or get a wrong clock, and any member crashes at about the
// time at which the cluster reacts.
func TestRandomPressureAndCrash(t *testing.T) {
	long.Test(t)
	for seed := range uint64(24) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				random := rand.New(rand.NewPCG(seed, 0))
				upTo := func(d time.Duration) time.Duration { return time.Duration(random.Int64N(int64(d))) }
				size := 4 + random.IntN(4)
				c := newOverloadCluster(t, size)
				c.slowDownTransfers((4 << 20) / (size * size))
				var stops []func()
				for i := range 2 {
					if random.IntN(3) == 0 {
						clustertest.SetClock(c.Cluster, i, []time.Duration{time.Second, -time.Hour}[random.IntN(2)])
					} else {
						stops = append(stops, c.overload(i, 100*time.Millisecond+upTo(700*time.Millisecond)))
					}
					time.Sleep(upTo(time.Second))
				}
				time.Sleep(2*time.Second + upTo(5*time.Second))
				[]func(int){c.Kill, c.Vanish}[random.IntN(2)](random.IntN(size - 1))
				time.Sleep(10 * time.Second)
				for _, stop := range stops {
					stop()
				}
				c.Network.RateAll(0)
				time.Sleep(25 * time.Second)
				c.requireSessions(size - 1)
			})
		})
	}
}

func TestCalmMemberAbandonsHandoff(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		c.slowDownTransfers(16 << 10)
		owned := c.Nodes[0].Stats().ShardsOwned
		stop := c.overload(0, 200*time.Millisecond)
		first := c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		stop()
		require.InDelta(t, 17, c.waitOverload(0, "", time.Minute).Seconds(), 1)
		require.Len(t, c.log.Matching("node abandons its handoff"), 1)
		require.Empty(t, c.log.Matching("owns no shards"))
		require.Equal(t, owned, c.Nodes[0].Stats().ShardsOwned)

		c.overload(0, 200*time.Millisecond)
		second := c.waitOverload(0, report.HandingOff, time.Minute)
		require.InDelta(t, 2.5, (second - first).Seconds(), 0.5, "the wait doubles")
	})
}

func TestStalledHandoffIsAbandoned(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		for _, n := range c.Nodes {
			clustertest.RefuseTransfers(n)
		}
		c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		require.InDelta(t, 31, c.waitOverload(0, report.Lagging, time.Minute).Seconds(), 2)
		require.Len(t, c.log.Matching("handoff of overloaded node failed", "too little progress"), 1)
		require.InDelta(t, 5, c.waitOverload(0, report.HandingOff, time.Minute).Seconds(), 1, "the wait doubles")
		c.readSessions(1)
	})
}

// Member 0 has accepted writes while it was alone, and is overloaded when the partition heals.
func TestHandoffIncludesWritesOfPartition(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		c.WaitAgreeAmong(c.Nodes[0])
		c.WaitAgreeAmong(c.Nodes[1:]...)
		for key := range c.sessions {
			c.sessions[key] = clustertest.LargeValue(5_000, rand.Uint64())
		}
		require.NoError(t, c.caches[0].SetMany(t.Context(), c.sessions))
		c.Network.SetBuffer(16 << 10)
		c.overload(0, 200*time.Millisecond)
		c.Network.RateAll(48 << 10)
		c.Network.HealAll()
		c.waitOverload(0, report.SteppedAside, 5*time.Minute)
		c.Kill(0)
		c.Network.RateAll(0)
		c.requireSessions(1)
	})
}

func TestPairKeepsTwoCopiesOfWrittenValues(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 2)
		stop := c.overload(0, 200*time.Millisecond)
		time.Sleep(6 * time.Second)
		require.Equal(t, report.OnlyCopy, c.overloadOf(0, 1))
		stop()
		time.Sleep(10 * time.Second)
		c.Kill(1)
		c.requireSessions(0)
	})
}

// newLoadingPair returns a cluster of two that has only loaded values, and whose member 0 has
// stepped aside.
func newLoadingPair(t *testing.T) (c *overloadCluster, stop func()) {
	c = &overloadCluster{t: t}
	c.Cluster = peercachetest.NewCluster(t, 2, func(_ int, cfg *peercache.Config) { cfg.Logger = c.log.Logger() })
	c.caches = clustertest.NewCaches(t, c.Cluster, peercache.Options[string]{Load: clustertest.EchoKey})
	clustertest.RequireAll(t, "row", "value of row", c.caches...)
	require.NoError(t, c.caches[0].Delete(t.Context(), "other row"))
	stop = c.overload(0, 200*time.Millisecond)
	c.waitAside(0, 1)
	return c, stop
}

func TestFirstWrittenValueRecallsMemberOfPair(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c, _ := newLoadingPair(t)
		time.Sleep(2 * time.Second)
		require.Len(t, c.log.Matching("copies_left=1"), 1)
		require.Contains(t, c.problems(1), "each key has only one copy")
		require.NoError(t, c.caches[1].Set(t.Context(), "session", "v"))
		c.WaitFor("the member owns shards", 3*time.Second, func() bool { return c.Nodes[0].Stats().ShardsOwned > 0 })
		c.waitOverload(0, report.OnlyCopy, clustertest.StepAsideTime)
		c.Kill(1)
		clustertest.RequireAll(t, "session", "v", c.caches[0])
	})
}

func TestLastOwnerRecallsMemberOfPair(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c, stop := newLoadingPair(t)
		time.Sleep(5 * time.Second)
		c.Shutdown(1)
		stop()
		_, found, err := c.caches[0].Lookup(t.Context(), "row")
		require.NoError(t, err)
		require.True(t, found)
	})
}

// Member 0 of three has stepped aside. It must return when only one other member remains.
func TestLossOfMemberRecallsAsideMember(t *testing.T) {
	long.Medium(t)
	for name, lose := range map[string]func(*peercachetest.Cluster, int){
		"leave": (*peercachetest.Cluster).Shutdown,
		"kill":  (*peercachetest.Cluster).Kill,
		"power": (*peercachetest.Cluster).Vanish,
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3)
				stop := c.overload(0, 200*time.Millisecond)
				c.waitAside(0, 1)
				time.Sleep(2 * time.Second)
				lose(c.Cluster, 2)
				limit := clustertest.StepAsideTime
				if name == "power" {
					// If member 0 declares the death first, no peer confirms it, and the removal
					// takes about 12 seconds; see "Failures" in docs/design/corner-cases.md.
					limit = 15 * time.Second
				}
				c.WaitFor("the member owns shards", limit, func() bool {
					return c.Nodes[0].Stats().ShardsOwned > 0
				})
				c.Kill(1)
				stop()
				c.requireSessions(0)
			})
		})
	}
}

func TestAsideMemberServesItselfAfterSpike(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		stop := c.overload(0, 800*time.Millisecond)
		c.waitAside(0, 1)
		stop()
		time.Sleep(3 * time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		require.NoError(t, c.caches[0].Set(ctx, "key", "v"))
		require.NoError(t, clustertest.Err(c.caches[0].Get(ctx, "session0")))
	})
}
