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
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
	"github.com/peercache/peercache/report"
)

// A member that hardly runs hears nothing from its peers. These tests check that it does not
// take that silence for a partition.

// TestStarvedMemberReadsAreRightOrFail stops a member again and again, while another member
// counts up the values of some keys.
func TestStarvedMemberReadsAreRightOrFail(t *testing.T) {
	long.Medium(t)
	for _, size := range []int{2, 3, 5} {
		for _, gap := range []time.Duration{1100 * time.Millisecond, 2500 * time.Millisecond} {
			t.Run(fmt.Sprintf("%d members/%v", size, gap), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) { readOnStarvedMember(t, size, gap) })
			})
		}
	}
}

func readOnStarvedMember(t *testing.T, size int, gap time.Duration) {
	c := peercachetest.NewCluster(t, size)
	c.Network.DelayAll(2 * time.Millisecond) // A new connection needs several periods of running.
	caches := clustertest.NewCaches(t, c, peercache.Options[int64]{})
	acknowledged := make([]atomic.Int64, 12)
	for i := range acknowledged {
		require.NoError(t, caches[1].Set(t.Context(), fmt.Sprint(i), 0))
	}
	stop := clustertest.Overload(t, c, 0, gap)
	end := time.Now().Add(30 * time.Second)
	var wg sync.WaitGroup
	for i := range acknowledged {
		key := fmt.Sprint(i)
		wg.Go(func() {
			for count := int64(1); time.Now().Before(end); count++ {
				if caches[1].Set(t.Context(), key, count) == nil {
					acknowledged[i].Store(count)
				}
				time.Sleep(300 * time.Millisecond)
			}
		})
		wg.Go(func() {
			for ; time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
				c.Network.Host(c.Host(0)).Running(t.Context()) // A stopped process makes no calls.
				want := acknowledged[i].Load()
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
				if i%2 == 0 {
					if got, found, err := caches[0].Lookup(ctx, key); err == nil {
						assert.True(t, found && got >= want, "Lookup: %d, found %v, want %d", got, found, want)
					}
				} else if all, err := caches[0].LookupMany(ctx, []string{key, "absent"}); err == nil {
					got, found := all[key]
					assert.True(t, found && got >= want, "LookupMany: %d, found %v, want %d", got, found, want)
				}
				cancel()
			}
		})
	}
	time.Sleep(time.Until(end) - 5*time.Second)
	require.Len(t, c.Nodes[0].Members(), size)
	stop()
	wg.Wait()
	c.WaitAgree()
}

// A starved member is cut off, and its peer changes a key. The member's reads must wait or
// fail until the link is back.
func TestStarvedMemberGivesUpNoReadRepair(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 2)
		c.Network.Cut(c.Host(0), c.Host(1))
		c.Pause(0)
		time.Sleep(4 * time.Second)
		for key := range c.sessions {
			c.sessions[key] = "new"
		}
		require.NoError(t, c.caches[1].SetMany(t.Context(), c.sessions))
		c.Resume(0)
		stop := c.overload(0, 200*time.Millisecond)
		time.Sleep(4 * time.Second) // The rejoin times out.
		var wg sync.WaitGroup
		for key := range c.sessions {
			wg.Go(func() {
				got, found, err := c.caches[0].Lookup(t.Context(), key)
				assert.True(t, err != nil || (found && got == "new"), "got %q, found %v", got, found)
			})
		}
		time.Sleep(10 * time.Second)
		c.Network.HealAll()
		stop()
		wg.Wait()
		c.requireSessions(0)
	})
}

// A starved member has gained shards, and loses contact with their only source.
func TestStarvedMemberReportsNoFalseMiss(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		clustertest.RefuseTransfers(c.Nodes[1])
		c.Kill(2)
		clustertest.WaitTables(c.Cluster, clustertest.FailureDetectionTime, c.Running()...)
		c.overload(0, 200*time.Millisecond)
		time.Sleep(2 * time.Second)
		c.Network.Cut(c.Host(0), c.Host(1))
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		for key := range c.sessions {
			wg.Go(func() {
				_, found, err := c.caches[0].Lookup(ctx, key)
				assert.True(t, found || err != nil, key)
			})
		}
		wg.Wait()
	})
}

// Every pause breaks the connections of the member, including those that its handoff uses.
func TestMemberThatKeepsPausingStepsAside(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 5)
		c.overload(0, 1100*time.Millisecond)
		c.waitOverload(0, report.SteppedAside, 25*time.Second)
		c.waitAside(0, 1)
		c.Shutdown(1) // A leaving member does not wait for it.
		c.requireSessions(2)
	})
}

// The other member of a pair has lost power.
func TestStarvedMemberRemovesSilentPeerAfterRecovery(t *testing.T) {
	long.Medium(t)
	for _, gap := range []time.Duration{200 * time.Millisecond, 1100 * time.Millisecond} {
		t.Run(gap.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 2)
				stop := c.overload(0, gap)
				time.Sleep(3 * time.Second)
				c.Vanish(1)
				time.Sleep(20 * time.Second)
				require.Len(t, c.Nodes[0].Members(), 2)
				stop()
				clustertest.WaitTables(c.Cluster, 5*time.Second, c.Nodes[0])
				c.requireSessions(0)
			})
		})
	}
}

func TestStarvedMemberRemovesExitedPeer(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 2)
		c.overload(0, 200*time.Millisecond)
		time.Sleep(3 * time.Second)
		c.Kill(1)
		clustertest.WaitTables(c.Cluster, 10*time.Second, c.Nodes[0])
	})
}

// The two survivors hear each other, so they are a majority. One survivor may learn of the
// death before it has reached its own verdict. The other survivor then hears of no other
// verdict, and first discounts its scheduler lag, of which it remembers ten seconds.
func TestOverloadedSurvivorsRemoveVanishedMember(t *testing.T) {
	long.Medium(t)
	for _, gap := range []time.Duration{100 * time.Millisecond, 195 * time.Millisecond, 795 * time.Millisecond} {
		t.Run(gap.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 3)
				time.Sleep(20 * time.Millisecond) // The members do not run when their probes are due.
				c.overload(0, gap)
				time.Sleep(20 * time.Millisecond)
				c.overload(1, gap)
				time.Sleep(3 * time.Second)
				c.Vanish(2)
				c.WaitFor("a survivor has removed the member", 8*time.Second, func() bool {
					return len(c.Nodes[0].Members()) == 2 || len(c.Nodes[1].Members()) == 2
				})
				clustertest.WaitTables(c.Cluster, 12*time.Second, c.Running()...)
			})
		})
	}
}

// After a crash, a starved member has the only copy of some shards. It is not handing off,
// because the values would be left with one copy.
func TestNewOwnerWaitsForStarvedSource(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 3)
		clustertest.RefuseTransfers(c.Nodes[0])
		c.Kill(2)
		clustertest.WaitTables(c.Cluster, clustertest.FailureDetectionTime, c.Running()...)
		c.overload(0, 900*time.Millisecond)
		time.Sleep(time.Millisecond)
		c.readSessions(1)
	})
}

// The removal of a member ends the requests to it. A read repair that then tried the member
// again would wait for the dial timeout, which a starved process stretches to many seconds.
func TestReadRepairEndsWhenSourceIsRemoved(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 4)
		key := clustertest.KeyOf(c.Cluster, 3, 1)
		require.NoError(t, c.caches[0].Set(t.Context(), key, "v"))
		clustertest.RefuseTransfers(c.Nodes[1])
		c.Kill(3)
		clustertest.WaitTables(c.Cluster, clustertest.FailureDetectionTime, c.Running()...)
		newOwner := clustertest.OwnersOf(c.Cluster, key)[1]
		n := clustertest.InternalsOf(c.Nodes[newOwner])
		ns := n.Namespace("things")
		shard := ring.ShardOf(ns.Keyspace, key)
		c.overload(newOwner, 200*time.Millisecond)
		time.Sleep(2 * time.Second)
		require.True(t, n.Shards.Syncing(shard))

		c.Vanish(1)
		var repairs sync.WaitGroup
		for ; len(c.Nodes[newOwner].Members()) > 2; time.Sleep(50 * time.Millisecond) {
			repairs.Go(func() { n.Shards.ReadRepair(t.Context(), ns, key, shard) })
		}
		removed := time.Now()
		repairs.Wait()
		require.Less(t, time.Since(removed), 2*time.Second)
	})
}

// A starved member rejoins after a stall, which makes it a source of all shards, and then
// stalls again.
func TestStarvedMemberDelaysOnlyItsOwnKeys(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 5)
		c.Network.DelayAll(2 * time.Millisecond)
		keys := clustertest.KeysOf(c.Cluster, 2, 1, 2) // The second key stays absent.
		require.NoError(t, c.caches[1].Set(t.Context(), keys[0], "v"))
		clustertest.RefuseRequests(c.Nodes[0], protocol.OpCompare) // No sync ends between the stalls.
		stop := c.overload(0, 200*time.Millisecond)
		c.waitOverload(0, report.HandingOff, clustertest.StepAsideTime)
		stop()
		c.Pause(0)
		time.Sleep(6 * time.Second)
		c.Resume(0)
		starved := clustertest.InternalsOf(c.Nodes[0]).Local.Self()
		for _, owner := range c.Nodes[1:3] {
			// A read repair would skip a member that still counts as silent anyway.
			for len(owner.Members()) < 5 || !clustertest.InternalsOf(owner).Peers.Healthy(starved) {
				time.Sleep(time.Millisecond)
			}
		}
		c.Pause(0)
		require.Positive(t, c.Nodes[1].Stats().ShardsSyncing)

		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		for _, cache := range c.caches[1:] {
			for i, key := range keys {
				_, found, err := cache.Lookup(ctx, key)
				require.NoError(t, err)
				require.Equal(t, i == 0, found)
			}
			all, err := cache.LookupMany(ctx, keys)
			require.NoError(t, err)
			require.Len(t, all, 1)
		}
	})
}

// A member that has paused long ago lags when a partition heals. It is not starved, and
// has the only copy of the writes on its side.
func TestLaggingMemberIsAskedAfterPartition(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 2)
		c.Pause(0)
		time.Sleep(1500 * time.Millisecond)
		c.Resume(0)
		time.Sleep(15 * time.Second)
		c.Network.Cut(c.Host(0), c.Host(1))
		time.Sleep(5 * time.Second)
		for key := range c.sessions {
			c.sessions[key] = "new"
		}
		require.NoError(t, c.caches[0].SetMany(t.Context(), c.sessions))
		clustertest.RefuseTransfers(c.Nodes[0])
		c.overload(0, 100*time.Millisecond)
		time.Sleep(2 * time.Second)
		c.Network.HealAll()
		clustertest.WaitTables(c.Cluster, clustertest.RejoinDetectionTime, c.Running()...)
		time.Sleep(2 * time.Second) // Until then, reads compare the answers of both sides.
		c.readSessions(1)
	})
}

// A member is starved before it has synced the writes from the other side of a healed
// partition. Its peer may then seem silent, but is not partitioned from it.
func TestStarvedMemberAwaitsSourceAfterPartition(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newOverloadCluster(t, 2)
		c.Network.Cut(c.Host(0), c.Host(1))
		time.Sleep(5 * time.Second)
		for key := range c.sessions {
			c.sessions[key] = "new"
		}
		require.NoError(t, c.caches[1].SetMany(t.Context(), c.sessions))
		clustertest.RefuseTransfers(c.Nodes[1])
		c.Network.HealAll()
		clustertest.WaitTables(c.Cluster, clustertest.RejoinDetectionTime, c.Running()...)
		c.overload(0, 200*time.Millisecond)
		time.Sleep(2 * time.Second)
		c.Pause(1)
		defer c.Resume(1)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		var wg sync.WaitGroup
		for key := range c.sessions {
			wg.Go(func() {
				value, _, err := c.caches[0].Lookup(ctx, key)
				assert.True(t, value == "new" || err != nil, key)
			})
		}
		wg.Wait()
	})
}

// A member stalls, too briefly for a pause, just as a new member takes over its shards.
func TestStalledPreviousOwnerIsNotStale(t *testing.T) {
	long.Medium(t)
	for name, remove := range map[string]func(context.Context, *peercache.Cache[string], []string) error{
		"Delete": func(ctx context.Context, c *peercache.Cache[string], keys []string) error {
			return c.Delete(ctx, keys[0])
		},
		"batch": func(ctx context.Context, c *peercache.Cache[string], keys []string) error {
			return c.Delete(ctx, keys...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newOverloadCluster(t, 2)
				c.Network.DelayAll(5 * time.Millisecond)
				clustertest.WaitGracePeriod(c.Cluster)
				for joiner := c.Start(2); joiner.Self().State != peercache.MemberActive; {
					time.Sleep(time.Millisecond)
				}
				c.Pause(1)
				c.WaitFor("member 0 has the new table", 300*time.Millisecond, func() bool {
					return c.Nodes[0].Stats().TableDigest == c.Nodes[2].Stats().TableDigest
				})
				var moved []string
				for key := range c.sessions {
					if slices.Equal(clustertest.OwnersOf(c.Cluster, key), []int{0, 2}) {
						moved = append(moved, key)
					}
				}

				ctx, cancel := context.WithTimeout(t.Context(), 650*time.Millisecond)
				defer cancel()
				require.ErrorIs(t, remove(ctx, c.caches[0], moved), peercache.ErrPartialWrite)
				c.Resume(1)
				require.NoError(t, remove(t.Context(), c.caches[0], moved))
				clustertest.RequireHeld(t, c.caches, moved[0], "")
			})
		})
	}
}
