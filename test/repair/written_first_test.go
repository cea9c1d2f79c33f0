package repair

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// In these tests, a member copies from more sources than it fetches rows from at once. All
// values fit. On each link, the rows take at least ten times as long as the sessions.

const (
	sourceCount = 8
	// narrowRate is the bandwidth of each link, in bytes per second.
	narrowRate = 100_000
	// These times are ample for the sessions, but too short for the rows of any source. In a
	// handoff, each receiver gets four times as many values as a joining member.
	joinTime    = 3 * time.Second
	handoffTime = 5 * time.Second
)

// newNarrowCluster starts a cluster whose connections have small buffers. At narrowRate,
// heartbeats would queue behind a transfer for seconds in a buffer of the default size.
func newNarrowCluster(t *testing.T, members int) *serviceCluster {
	c := peercachetest.NewCluster(t, 0)
	c.Network.SetBuffer(16 << 10)
	for i := range members {
		c.Start(i)
	}
	c.WaitAgree()
	return startService(t, c, 0)
}

// fillForTransfer writes sessions that are never read, and loads rows that are read often.
func (c *serviceCluster) fillForTransfer(member int) (rows []string) {
	rows = rowKeys(0, 4000)
	c.writeSessions(member, 500)
	c.getRows(member, rows)
	c.getRows(member+1, rows)
	return rows
}

// toArrive returns the keys that a member is about to own, but whose values it lacks.
func (c *serviceCluster) toArrive(member int, cache string, keys []string) []string {
	n := clustertest.InternalsOf(c.Nodes[member])
	target := n.Local.View.Load().Target
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		shard := ring.ShardOf(n.Namespace(cache).Keyspace, key)
		return target.ReplicaIndex(n.Local.Incarnation, shard) < 0 || c.stores(member, cache, key)
	})
}

func (c *serviceCluster) requireSessionsOn(member int) {
	c.t.Helper()
	require.Zero(c.t, len(c.toArrive(member, "sessions", c.sessionKeys())), "sessions that member %d lacks", member)
}

// requireSessionsFirst sleeps for d. The receivers must then have all their
// sessions, and must still lack many of their rows.
func (c *serviceCluster) requireSessionsFirst(d time.Duration, rows []string, receivers ...int) {
	c.t.Helper()
	time.Sleep(d)
	for _, member := range receivers {
		c.requireSessionsOn(member)
		require.Greater(c.t, len(c.toArrive(member, "things", rows)), len(rows)/20, "the rows have arrived too")
	}
}

// requireAllArrive lifts the limit on the bandwidth, and checks that all values get two copies.
func (c *serviceCluster) requireAllArrive(rows []string) {
	c.t.Helper()
	c.Network.RateAll(0)
	c.WaitAgree()
	c.WaitFor("all rows have two copies", time.Minute, func() bool {
		time.Sleep(time.Second)
		return c.countWithCopies("things", rows, 2) == len(rows)
	})
	require.Equal(c.t, len(c.sessions), c.countWithCopies("sessions", c.sessionKeys(), 2))
}

func TestJoinCopiesSessionsFirst(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newNarrowCluster(t, sourceCount)
		rows := c.fillForTransfer(0)
		c.Network.RateAll(narrowRate)
		c.startMember()
		c.requireSessionsFirst(joinTime, rows, sourceCount)
		c.requireAllArrive(rows)
	})
}

func TestHandoffCopiesSessionsFirst(t *testing.T) {
	long.Bulk(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newNarrowCluster(t, 2+sourceCount)
		rows := c.fillForTransfer(0)
		c.Network.RateAll(narrowRate)
		finish := c.startLeaving(2, len(c.Nodes))
		c.requireSessionsFirst(handoffTime, rows, 0, 1)
		c.Network.RateAll(0)
		require.Zero(t, finish(time.Minute))
		c.requireAllArrive(rows)
	})
}

// The sessions of the second step must not wait for the rows of the first step.
func TestSessionsOfLaterLeaversOvertakeRows(t *testing.T) {
	long.Bulk(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newNarrowCluster(t, 2+sourceCount)
		rows := c.fillForTransfer(0)
		c.Network.RateAll(narrowRate)
		finishFirst := c.startLeaving(5, len(c.Nodes))
		time.Sleep(time.Second)
		finishSecond := c.startLeaving(2, 5)
		c.requireSessionsFirst(handoffTime, rows, 0, 1)

		require.NotZero(t, finishFirst(0), "the first step has ended")
		finishSecond(0)
		c.Network.RateAll(0)
		c.WaitAgree()
		missing, _ := c.checkSessions(0)
		require.Zero(t, missing)
	})
}

// Member 0 was declared dead, and has missed all writes and loads.
func TestReturnCopiesSessionsFirst(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newNarrowCluster(t, 1+sourceCount)
		clustertest.PauseUntilRemoved(c.Cluster)
		clustertest.WaitGracePeriod(c.Cluster)
		rows := c.fillForTransfer(1)
		c.Network.RateAll(narrowRate)
		c.Resume(0)
		c.requireSessionsFirst(joinTime, rows, 0)
		c.requireAllArrive(rows)
	})
}

// Member 0 stays an owner, but its store is as if it had missed all writes and loads.
func TestRepairCopiesSessionsFirst(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newNarrowCluster(t, 1+sourceCount)
		rows := c.fillForTransfer(1)
		c.Network.RateAll(narrowRate)
		behind := clustertest.InternalsOf(c.Nodes[0]).Store
		for shard := range ring.Shards {
			behind.Drop(shard)
			behind.Vectors.Drop(shard)
			for _, n := range c.Nodes {
				clustertest.InternalsOf(n).Store.Vectors.Touch(shard) // Anti-entropy compares the shard.
			}
		}
		c.WaitFor("the repair starts", time.Minute, func() bool { return c.Nodes[0].Stats().ShardsSyncing > 0 })
		require.True(t, clustertest.InternalsOf(c.Nodes[0]).Synced(), "the shards need a transfer instead of a repair")
		c.requireSessionsFirst(joinTime, rows, 0)
		c.requireAllArrive(rows)
	})
}

// stallRequests makes members leave the requests of one kind unanswered until resume is called.
// The members still answer heartbeats.
func (c *serviceCluster) stallRequests(op uint8, members ...int) (resume func()) {
	synctest.Wait()
	stalled, resume := context.WithCancel(c.t.Context())
	for _, member := range members {
		n := clustertest.InternalsOf(c.Nodes[member])
		serve := n.Peers.Inbound.Handler().Serve
		n.ReplaceServe(func(
			ctx context.Context, from mux.Identity, req mux.Request, progress func(mux.Reply) bool,
		) mux.Reply {
			if req.Op == op {
				select {
				case <-ctx.Done():
				case <-stalled.Done():
				}
			}
			return serve(ctx, from, req, progress)
		})
	}
	return resume
}

// All sources but two leave the joining member's requests unanswered. The member must copy
// both the sessions and the rows of these two sources long before the requests time out.
func TestSilentSourcesDelayNoOtherSource(t *testing.T) {
	long.Medium(t)
	const members, answering = 12, 2
	for name, op := range map[string]uint8{"compare": protocol.OpCompare, "sync": protocol.OpSync} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := newServiceCluster(t, members, 0)
				rows := rowKeys(0, 1000)
				c.writeSessions(0, 1000)
				c.getRows(0, rows)
				resume := c.stallRequests(op, clustertest.UpTo(members-answering)...)
				c.Network.DelayAll(time.Millisecond)
				c.startMember()
				time.Sleep(time.Second)

				for cache, keys := range map[string][]string{"sessions": c.sessionKeys(), "things": rows} {
					lacking := c.toArrive(members, cache, keys)
					require.NotEmpty(t, lacking, "the silent sources have answered")
					available := slices.DeleteFunc(lacking, func(key string) bool {
						return !c.stores(members-1, cache, key) && !c.stores(members-2, cache, key)
					})
					require.Zero(t, len(available), "values of %s that an answering source has", cache)
				}
				resume()
				c.requireAllArrive(rows)
			})
		})
	}
}

// A member leaves while the survivors are waiting for the answer of an earlier source.
func TestSilentSourceDelaysNoLaterSource(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := newServiceCluster(t, 5, 0)
		c.writeSessions(0, 1000)
		resume := c.stallRequests(protocol.OpSync, 4)
		finishSilent := c.startLeaving(4, 5)
		time.Sleep(time.Second)
		finishOthers := c.startLeaving(2, 4)
		time.Sleep(time.Second)
		for member := range 2 {
			c.requireSessionsOn(member)
		}
		resume()
		require.Zero(t, finishSilent(time.Minute)+finishOthers(time.Minute))
	})
}
