package membership

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/startup"
	"github.com/peercache/peercache/internal/state/lifecycle"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/report"
)

// These tests stop a member in each state of package lifecycle.

func stateOf(n *peercache.Node) lifecycle.State { return clustertest.InternalsOf(n).Local.State.Load() }

// enterState lists, for each state of a running member, how to bring a member of a cluster of
// three into that state for a few seconds. The function returns the member's index.
var enterState = map[lifecycle.State]func(c *overloadCluster) int{
	lifecycle.Active: func(*overloadCluster) int { return 0 },
	lifecycle.Joining: func(c *overloadCluster) int {
		c.slowDownTransfers(64 << 10)
		c.Start(3)
		time.Sleep(time.Second)
		return 3
	},
	lifecycle.HandingOff: func(c *overloadCluster) int {
		c.slowDownTransfers(128 << 10)
		c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		return 0
	},
	lifecycle.Abandoning: func(c *overloadCluster) int {
		c.slowDownTransfers(128 << 10)
		c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		c.Kill(1) // Member 0 gains shards, and is needed as an owner.
		c.WaitFor("the member abandons its handoff", time.Minute, func() bool {
			return stateOf(c.Nodes[0]) == lifecycle.Abandoning
		})
		return 0
	},
	lifecycle.Aside: func(c *overloadCluster) int {
		c.stepAside()
		return 0
	},
	lifecycle.Returning: func(c *overloadCluster) int {
		stop := c.stepAside()
		time.Sleep(3 * time.Second)
		c.slowDownTransfers(128 << 10)
		stop()
		c.waitReturning()
		return 0
	},
}

// watchOwnership reports, when it is called, whether member 2 has listed the given member
// as the owner of a session at any time.
func (c *overloadCluster) watchOwnership(member *peercache.Node) (hasOwned func() bool) {
	ctx, cancel := context.WithCancel(c.t.Context())
	observer := clustertest.InternalsOf(c.Nodes[2])
	var wg sync.WaitGroup
	var owned bool
	wg.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(time.Millisecond) {
			_, owns := observer.Local.View.Load().Current.Index(member.Self().Incarnation)
			owned = owned || owns
		}
	})
	return func() bool {
		cancel()
		wg.Wait()
		return owned
	}
}

func TestShutdownInEachState(t *testing.T) {
	long.Medium(t)
	for state, enter := range enterState {
		t.Run(fmt.Sprint("state ", state), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3)
				i := enter(c)
				require.Equal(t, state, stateOf(c.Nodes[i]))
				wasOwner := c.Nodes[i].Stats().ShardsOwned > 0
				hasOwned := c.watchOwnership(c.Nodes[i])
				c.Shutdown(i)
				require.Equal(t, lifecycle.Gone, stateOf(c.Nodes[i]))
				c.Network.RateAll(0)
				c.WaitAgree()
				require.Equal(t, wasOwner, hasOwned())
				c.requireSessions(2)
			})
		})
	}
}

// A crash makes member 2 the next primary of shards that it is still copying from member 0.
func TestHandoffSendsEachValueOnce(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		i := enterState[lifecycle.Abandoning](c)
		successor := c.Nodes[2]
		var missingBytes int
		for key, value := range c.sessions {
			if _, isStored := clustertest.InternalsOf(successor).Peek("things", key); !isStored {
				missingBytes += len(value)
			}
		}
		before := successor.Stats().SyncBytes
		c.Shutdown(i)
		require.InEpsilon(t, missingBytes, successor.Stats().SyncBytes-before, 0.2)
	})
}

// The member is cut off until its peers have removed it, and misses a write of every session.
func TestFalseDeathInEachState(t *testing.T) {
	long.Test(t)
	for state, enter := range enterState {
		t.Run(fmt.Sprint("state ", state), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3)
				i := enter(c)
				cache := c.caches[0]
				if i == 3 {
					cache = clustertest.NewCache(t, c.Nodes[i], peercache.Options[string]{})
				}
				others := slices.DeleteFunc(clustertest.UpTo(len(c.Nodes)), func(j int) bool { return j == i })
				c.Network.Partition(c.Hosts(i), c.Hosts(others...))
				c.Network.RateAll(0)
				isCutOff := func(m peercache.Member) bool { return m.Addr == c.Addr(i) }
				c.WaitFor("the member is removed", time.Minute, func() bool {
					return !slices.ContainsFunc(c.Nodes[2].Members(), isCutOff)
				})
				for key := range c.sessions {
					c.sessions[key] = "new"
				}
				require.NoError(t, c.caches[2].SetMany(t.Context(), c.sessions))
				c.Network.HealAll()
				c.WaitAgree()
				for key := range c.sessions {
					clustertest.RequireAll(t, key, "new", cache, c.caches[2])
				}
			})
		})
	}
}

// A deploy is rolled back while the new member copies its shards over slow links.
func TestMemberThatLeavesWhileJoiningDelaysNoRead(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		joiner := c.Nodes[enterState[lifecycle.Joining](c)]
		for i := range 3 {
			for j := range 3 {
				c.Network.Rate(c.Host(i), c.Host(j), 0)
			}
		}
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { assert.NoError(t, joiner.Shutdown(t.Context())) })
		for key, want := range c.sessions {
			time.Sleep(5 * time.Millisecond)
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
				defer cancel()
				got, err := c.caches[0].Get(ctx, key)
				assert.NoError(t, err)
				assert.True(t, err != nil || got == want)
			})
		}
	})
}

// Both owners of some keys crash, and a member that was about to become an owner shuts down.
// It has the only copy of the writes that it has received.
func TestMemberWithoutShardsHandsOverItsWrites(t *testing.T) {
	long.Medium(t)
	for name, tc := range map[string]struct {
		state    lifecycle.State
		owners   []int
		survivor int
	}{
		"joining":   {lifecycle.Joining, []int{0, 1}, 2},
		"returning": {lifecycle.Returning, []int{1, 2}, 3},
	} {
		for _, delay := range []time.Duration{0, clustertest.FailureDetectionTime} {
			t.Run(fmt.Sprint(name, " ", delay), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := newOverloadCluster(t, tc.survivor+1)
					leaving := c.Nodes[enterState[tc.state](c)]
					target := clustertest.InternalsOf(leaving)
					var keys []string
					for _, key := range clustertest.KeysOf(c.Cluster, 40, tc.owners...) {
						require.NoError(t, c.caches[tc.survivor].Set(t.Context(), key, "late"))
						if _, isReceived := target.Peek("things", key); isReceived {
							keys = append(keys, key)
						}
					}
					require.NotEmpty(t, keys)
					require.Equal(t, tc.state, stateOf(leaving))
					for _, i := range tc.owners {
						c.Kill(i)
					}
					time.Sleep(delay)
					require.NoError(t, leaving.Shutdown(t.Context()))
					time.Sleep(clustertest.FailureDetectionTime)
					for _, key := range keys {
						clustertest.RequireAll(t, key, "late", c.caches[tc.survivor])
					}
				})
			})
		}
	}
}

// The owners never confirm the writes of a member that leaves without shards.
func TestHandoffWithoutShardsTimesOut(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		joiner := c.Nodes[enterState[lifecycle.Joining](c)]
		require.NoError(t, c.caches[0].SetMany(t.Context(), clustertest.PrefixedValues("late", 20)))
		for _, n := range c.Nodes[:3] {
			clustertest.RefuseRequests(n, protocol.OpCompare, joiner)
		}
		start := time.Now()
		require.ErrorContains(t, joiner.Shutdown(t.Context()), "no replica has acknowledged the writes")
		require.Less(t, time.Since(start), 40*time.Second)
	})
}

// The member's state has changed, but its view has not. Its peers must not learn of the state
// yet, even if the member gossips for another reason.
func TestStateIsGossipedOnlyAfterOwnView(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var isHeld atomic.Bool
		nextView := make(chan struct{})
		c := newOverloadCluster(t, 3, func(i int, cfg *peercache.Config) {
			startup.SettingsOf(cfg).OnView = func(int) {
				if i == 3 && isHeld.Load() {
					<-nextView
				}
			}
		})
		joiner := c.Nodes[enterState[lifecycle.Joining](c)]
		isHeld.Store(true)
		require.NoError(t, joiner.SetMaxBytes(64<<20)) // causes a view
		time.Sleep(time.Second)

		var wg sync.WaitGroup
		defer wg.Wait()
		defer close(nextView)
		wg.Go(func() { assert.NoError(t, joiner.Shutdown(t.Context())) })
		time.Sleep(time.Millisecond)
		require.Equal(t, lifecycle.LeavingWithoutShards, stateOf(joiner))
		require.NoError(t, joiner.SetMaxBytes(32<<20))
		time.Sleep(time.Second)
		seen, _ := clustertest.InternalsOf(c.Nodes[0]).Local.View.Load().Find(joiner.Self().Incarnation)
		require.EqualValues(t, 32<<20, seen.Memory.Bytes)
		require.True(t, seen.IsNew())
	})
}
