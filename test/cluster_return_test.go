package test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
)

// An exclusion takes member 0 out of the routing tables. The member starts to return some
// time after end has been called.
type exclusion func(c *overloadCluster) (end func())

var exclusions = map[string]exclusion{
	"overload": func(c *overloadCluster) func() {
		stop := c.overload(0, 200*time.Millisecond)
		c.waitAside(0, 1)
		return stop
	},
	"clock": func(c *overloadCluster) func() {
		clustertest.SetClock(c.Cluster, 0, 10*time.Second)
		c.WaitFor("the member is excluded", time.Minute, func() bool { return c.Nodes[0].Stats().ShardsOwned == 0 })
		return func() { clustertest.SetClock(c.Cluster, 0, 0) }
	},
}

func forEachExclusion(t *testing.T, test func(*testing.T, exclusion)) {
	for name, exclude := range exclusions {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) { test(t, exclude) })
		})
	}
}

// rewriteSessions gives every session a new value of 20 KB.
func (c *overloadCluster) rewriteSessions() {
	for key := range c.sessions {
		c.sessions[key] = clustertest.LargeValue(20_000, rand.Uint64())
		require.NoError(c.t, c.caches[1].Set(c.t.Context(), key, c.sessions[key]))
	}
}

// waitReturning waits until member 0 has started to take back its shards.
func (c *overloadCluster) waitReturning() {
	c.WaitFor("the member returns", time.Minute, func() bool {
		stats := c.Nodes[0].Stats()
		return !stats.ClockSkewed && stats.Overload != report.SteppedAside
	})
	time.Sleep(150 * time.Millisecond)
}

func TestCrashDuringReturnLosesNothing(t *testing.T) {
	forEachExclusion(t, func(t *testing.T, exclude exclusion) {
		c := newOverloadCluster(t, 3)
		end := exclude(c)
		time.Sleep(3 * time.Second)
		c.rewriteSessions()
		c.Network.RateAll(256 << 10)
		end()
		c.waitReturning()
		require.Equal(t, peercache.MemberJoining, c.Nodes[0].Self().State)
		done, cancel := context.WithCancel(t.Context())
		cancel()
		for _, n := range c.Nodes {
			require.NoError(t, n.WaitMembers(done, 3))
		}
		c.Kill(1)
		time.Sleep(5 * time.Second)
		c.Network.RateAll(0)
		c.WaitAgree()
		c.requireSessions(0)
		c.requireSessions(2)
	})
}

// The links are so slow that the new owners have not copied the shards when the member returns.
func TestReturningMemberKeepsOnlyCopy(t *testing.T) {
	long.Medium(t)
	forEachExclusion(t, func(t *testing.T, exclude exclusion) {
		c := newOverloadCluster(t, 3)
		c.rewriteSessions()
		c.Network.SetBuffer(4 << 10) // Heartbeats must not queue for seconds behind a transfer.
		c.Network.RateAll(48 << 10)
		end := exclude(c)
		time.Sleep(2 * time.Second)
		end()
		c.waitReturning()
		c.Kill(1)
		time.Sleep(5 * time.Second)
		c.Network.RateAll(0)
		c.WaitAgree()
		c.requireSessions(2)
	})
}

func TestReturningMemberOutlivesAllOwners(t *testing.T) {
	long.Medium(t)
	forEachExclusion(t, func(t *testing.T, exclude exclusion) {
		c := newOverloadCluster(t, 2)
		end := exclude(c)
		time.Sleep(3 * time.Second)
		c.rewriteSessions()
		c.Network.RateAll(256 << 10)
		end()
		c.waitReturning()
		time.Sleep(time.Second)
		late := clustertest.PrefixedValues("late", 200)
		require.NoError(t, c.caches[1].SetMany(t.Context(), late))
		c.Kill(1)
		c.WaitAgree()
		for key, want := range late {
			clustertest.RequireAll(t, key, want, c.caches[0])
		}
		for key, want := range c.sessions {
			got, found, err := c.caches[0].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, found && got != want, "%s is stale", key)
		}
	})
}

// The owner, which is the only successor, fails while the returning member has old entries.
func TestReturningMemberHidesOldEntries(t *testing.T) {
	long.Medium(t)
	for name, fault := range map[string]func(*overloadCluster){
		"crash": func(c *overloadCluster) { c.Kill(1) },
		"cut":   func(c *overloadCluster) { c.Network.Cut(c.Host(0), c.Host(1)) },
		"join and crash": func(c *overloadCluster) {
			c.Start(2)
			time.Sleep(time.Second)
			c.Kill(1)
			c.WaitAgree()
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 2)
				exclusions["overload"](c)()
				time.Sleep(3 * time.Second)
				c.rewriteSessions()
				c.Network.RateAll(256 << 10)
				c.waitReturning()
				fault(c)
				for key, want := range c.sessions {
					got, found, _ := c.caches[0].Lookup(t.Context(), key)
					require.False(t, found && got != want, "%s is stale", key)
				}
			})
		})
	}
}

// The member is away for so long that the other members discard the tombstones.
func TestReturningMemberRevivesNothing(t *testing.T) {
	long.Test(t)
	forEachExclusion(t, func(t *testing.T, exclude exclusion) {
		c := newOverloadCluster(t, 3)
		end := exclude(c)
		time.Sleep(3 * time.Second)
		require.NoError(t, c.caches[1].Delete(t.Context(), slices.Collect(maps.Keys(c.sessions))...))
		time.Sleep(7 * time.Minute)
		end()
		c.waitReturning()
		c.WaitAgree()
		require.Empty(t, clustertest.Keys(t, c.caches[0]))
		clustertest.RequireOwnersAgree(t, c.Cluster)
	})
}

// A member that has stepped aside has near hits. Each kind of write waits out its short lease,
// even if the grantor has just crashed.
func TestAsideMemberHoldsShortLeases(t *testing.T) {
	type cache = *peercache.Cache[string]
	writes := map[string]func(ctx context.Context, c cache, key string) error{
		"Set":       func(ctx context.Context, c cache, key string) error { return c.Set(ctx, key, "new") },
		"DeleteTag": func(ctx context.Context, c cache, _ string) error { return c.DeleteTag(ctx, "tag") },
		"Clear":     func(ctx context.Context, c cache, _ string) error { return c.Clear(ctx) },
	}
	for name, write := range writes {
		for _, crash := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/crash=%v", name, crash), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					ctx := t.Context()
					c := newOverloadCluster(t, 3)
					exclusions["overload"](c)()
					time.Sleep(2 * time.Second)
					key := clustertest.KeyOf(c.Cluster, 1, 2)
					require.NoError(t, c.caches[2].Set(ctx, key, "old", peercache.WithTags("tag")))
					before := c.caches[0].Stats().PeerGets
					for range 100 {
						time.Sleep(5 * time.Millisecond)
						clustertest.RequireAll(t, key, "old", c.caches[0])
					}
					require.EqualValues(t, 1, c.caches[0].Stats().PeerGets-before)

					if crash {
						c.Kill(1)
					} else {
						c.Network.Delay(c.Host(1), c.Host(0), 200*time.Millisecond)
						c.Network.Delay(c.Host(2), c.Host(0), 200*time.Millisecond)
					}
					start := time.Now()
					require.NoError(t, write(ctx, c.caches[2], key))
					require.Less(t, time.Since(start), 110*time.Millisecond) // A crash adds one retry.
					got, _, err := c.caches[0].Lookup(ctx, key)
					require.NoError(t, err)
					require.NotEqual(t, "old", got)
				})
			})
		}
	}
}
