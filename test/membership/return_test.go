package membership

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

// stepAside overloads member 0 until it has stepped aside. The member starts to return some
// time after stop has been called.
func (c *overloadCluster) stepAside() (stop func()) {
	stop = c.overload(0, 200*time.Millisecond)
	c.waitAside(0, 1)
	return stop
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
		return c.Nodes[0].Stats().Overload != report.SteppedAside
	})
	time.Sleep(150 * time.Millisecond)
}

func TestCrashDuringReturnLosesNothing(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		stop := c.stepAside()
		time.Sleep(3 * time.Second)
		c.rewriteSessions()
		c.Network.RateAll(256 << 10)
		stop()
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

// Both owners die while member 0 returns. It must keep the writes that it has received since,
// and must not serve the entries from before it stepped aside.
func TestReturningMemberOutlivesAllOwners(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		c.stepAside()()
		time.Sleep(3 * time.Second)
		c.rewriteSessions()
		c.Network.RateAll(256 << 10)
		c.waitReturning()
		time.Sleep(time.Second)
		late := clustertest.KeysOf(c.Cluster, 50, 1, 2)
		for _, key := range late {
			require.NoError(t, c.caches[1].Set(t.Context(), key, "late"))
		}
		c.Kill(1)
		c.Kill(2)
		c.WaitAgree()
		survivors, err := c.caches[0].LookupMany(t.Context(), late)
		require.NoError(t, err)
		require.NotEmpty(t, survivors)
		for key, want := range c.sessions {
			got, found, err := c.caches[0].Lookup(t.Context(), key)
			require.NoError(t, err)
			require.False(t, found && got != want, "%s is stale", key)
		}
	})
}

// The member is away for so long that the other members discard the tombstones.
func TestReturningMemberRevivesNothing(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		stop := c.stepAside()
		time.Sleep(3 * time.Second)
		require.NoError(t, c.caches[1].Delete(t.Context(), slices.Collect(maps.Keys(c.sessions))...))
		time.Sleep(7 * time.Minute)
		stop()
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
					c.stepAside()()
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
