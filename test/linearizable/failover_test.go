package linearizable

import (
	"context"
	"fmt"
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

// keepCalling calls f at the given interval, and expects each call to succeed. stop returns
// the duration of the slowest call.
func keepCalling(t *testing.T, interval time.Duration, f func(i int) error) (stop func() time.Duration) {
	ctx, cancel := context.WithCancel(t.Context())
	var caller sync.WaitGroup
	var slowest time.Duration
	caller.Go(func() {
		for i := 0; ctx.Err() == nil && !t.Failed(); i++ {
			slowest = max(slowest, clustertest.Elapsed(func() { assert.NoError(t, f(i)) }))
			time.Sleep(interval)
		}
	})
	t.Cleanup(caller.Wait)
	return func() time.Duration {
		cancel()
		caller.Wait()
		return slowest
	}
}

// A follower's failure delays no call, and the leader's failure delays calls until the
// election. Every increment is applied exactly once.
func TestLinearizableFailover(t *testing.T) {
	for name, tc := range map[string]struct {
		victim int
		limit  time.Duration
	}{"leader": {0, 2 * time.Second}, "follower": {1, 5 * time.Millisecond}} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, 3, withMinMembers(0))
				caches := newLinear(t, "c", peercache.Options[int64]{}, c.Nodes...)
				nodes := c.byRole()
				c.Network.DelayAll(time.Millisecond / 2)
				stop := keepCalling(t, 20*time.Millisecond, func(i int) error {
					if i == 3 { // The followers have the entry, and the caller has no response yet.
						time.AfterFunc(1200*time.Microsecond, func() { c.Vanish(nodes[tc.victim]) })
					}
					e, err := peercache.Increment(t.Context(), caches[nodes[2]], "k", 1)
					assert.EqualValues(t, i+1, e.Value)
					return err
				})
				time.Sleep(3 * time.Second)
				require.Less(t, stop(), tc.limit)
			})
		})
	}
}

// The log's time keeps running while the group has no leader, and through a recovery.
func TestLinearizableExpiryAcrossFailures(t *testing.T) {
	long.Medium(t)
	for name, members := range map[string]int{"election": 3, "recovery": 2} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newQuorumCluster(t, members, withMinMembers(0))
				c.fill(clustertest.UpTo(members)...)
				leader := c.byRole()[0]
				expiry := time.Now().Add(15 * time.Second)
				require.NoError(t, c.caches[leader].Set(t.Context(), "k", "v", peercache.WithTTL(time.Until(expiry))))
				c.Kill(leader) // No follower knows that the write is committed.
				time.Sleep(4 * time.Second)
				c.start(leader)
				c.awaitReady(leader)
				time.Sleep(time.Until(expiry) - time.Millisecond)
				clustertest.RequireAll(t, "k", "v", c.caches[leader])
				time.Sleep(2 * time.Millisecond)
				require.ErrorIs(t, clustertest.Err(c.caches[leader].Get(t.Context(), "k")), peercache.ErrNotFound)
			})
		})
	}
}

// TestResumedMemberReportsNoLostQuorum covers a member that is paused while its lease
// request is in flight. That request fails, but the quorum was never lost, so the calls
// of the resumed member must wait for its readmission instead of failing.
func TestResumedMemberReportsNoLostQuorum(t *testing.T) {
	long.Medium(t)
	const hop = 30 * time.Millisecond
	// With the longer timeout, the member does not notice the pause.
	for _, timeout := range []time.Duration{0, 10 * time.Second} {
		for phase := time.Duration(0); phase < time.Second/3; phase += 2 * hop {
			t.Run(fmt.Sprint("timeout ", timeout, " after ", phase), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
						func(_ int, cfg *peercache.Config) { cfg.Heartbeat.Timeout = timeout })
					caches := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)
					member := followerOf(c)
					require.NoError(t, caches[member].Set(t.Context(), "k", "v"))
					c.Network.DelayAll(hop)
					time.Sleep(time.Second + phase)
					pauseFor(c, member, 3*time.Second)
					var reads sync.WaitGroup
					for range 100 {
						reads.Go(func() { assert.NoError(t, clustertest.Err(caches[member].Get(t.Context(), "k"))) })
						time.Sleep(10 * time.Millisecond)
					}
					reads.Wait()
				})
			})
		}
	}
}

// A starved member's lease requests time out although the quorum is intact. The calls that
// follow the overload must wait for the member's readmission instead of failing.
func TestStarvedMemberReportsNoLostQuorum(t *testing.T) {
	long.Medium(t)
	for _, gap := range []time.Duration{200 * time.Millisecond, 1300 * time.Millisecond} {
		t.Run(gap.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
				caches := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)
				member := followerOf(c)
				require.NoError(t, caches[member].Set(t.Context(), "k", "v"))
				c.Network.DelayAll(30 * time.Millisecond)
				stop := clustertest.Overload(t, c, member, gap)
				time.Sleep(30 * time.Second)
				stop()
				require.NoError(t, clustertest.Err(caches[member].Get(t.Context(), "k")))
				require.NoError(t, caches[member].Set(t.Context(), "k", "new"))
			})
		})
	}
}

// A starved member cannot tell that it is cut off, so its calls fail only after their retries.
// They fail at once again when the member has recovered.
func TestStarvedMemberInPartitionFailsItsCalls(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		cache := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)[0]
		requireUnavailable := func() {
			require.ErrorIs(t, clustertest.Err(cache.Get(t.Context(), "k")), peercache.ErrUnavailable)
		}
		stop := clustertest.Overload(t, c, 0, 200*time.Millisecond)
		time.Sleep(3 * time.Second)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		time.Sleep(10 * time.Second)
		require.Less(t, clustertest.Elapsed(requireUnavailable), 7*time.Second)
		stop()
		time.Sleep(3 * time.Second)
		require.Zero(t, clustertest.Elapsed(requireUnavailable))
	})
}

// A pause that is too short for the pause detector follows a failed lease request. The member has
// then been failing only briefly, so its calls must wait for its readmission.
func TestShortPauseAfterFailedRenewal(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus,
			func(_ int, cfg *peercache.Config) { cfg.Heartbeat.Timeout = 10 * time.Second })
		caches := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)
		member := followerOf(c)
		require.NoError(t, caches[member].Set(t.Context(), "k", "v"))
		c.Network.DelayAll(30 * time.Millisecond)
		c.Network.Partition(c.Hosts(member), c.Hosts((member+1)%3, (member+2)%3))
		time.Sleep(600 * time.Millisecond)
		c.Pause(member)
		c.Network.HealAll()
		time.Sleep(3 * time.Second)
		c.Resume(member)
		var reads sync.WaitGroup
		for range 100 {
			reads.Go(func() { assert.NoError(t, clustertest.Err(caches[member].Get(t.Context(), "k"))) })
			time.Sleep(10 * time.Millisecond)
		}
		reads.Wait()
	})
}

func TestPartitionedMemberStillFailsAtOnceAfterPause(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3, clustertest.WithConsensus)
		cache := newLinear(t, "things", peercache.Options[string]{}, c.Nodes...)[0]
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		time.Sleep(3 * time.Second)
		pauseFor(c, 0, 2*time.Second)
		require.Zero(t, clustertest.Elapsed(func() {
			require.ErrorIs(t, clustertest.Err(cache.Get(t.Context(), "k")), peercache.ErrUnavailable)
		}))
	})
}

// pauseFor pauses node i, and resumes it after d.
func pauseFor(c *peercachetest.Cluster, i int, d time.Duration) {
	c.Pause(i)
	time.Sleep(d)
	c.Resume(i)
}

// followerOf returns the index of a node that is not the Raft leader.
func followerOf(c *peercachetest.Cluster) int {
	return slices.IndexFunc(c.Nodes, func(n *peercache.Node) bool {
		return n.ConsensusStats().Leader.Incarnation != n.Self().Incarnation
	})
}
