package membership

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestLeavingNodeIsRemovedPromptly(t *testing.T) {
	long.Test(t)
	for _, n := range []int{2, 3, 10} {
		t.Run(fmt.Sprint(n, " nodes"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, n)
				leaver := c.Nodes[n/2]
				others := slices.Concat(c.Nodes[:n/2], c.Nodes[n/2+1:])
				done := make(chan error, 1)
				go func() { done <- leaver.Shutdown(context.Background()) }()
				c.WaitFor("the leaving node is removed from all tables", clustertest.LeaveDetectionTime, func() bool {
					return !slices.ContainsFunc(others, func(n *peercache.Node) bool {
						return clustertest.HasMember(n, leaver)
					})
				})
				start := time.Now()
				require.NoError(t, <-done)
				require.Less(t, time.Since(start), time.Second)

				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgreeAmong(others...), "the departed node should not reappear")
			})
		})
	}
}

// TestCrashedIncarnationStaysDeadWhenSuccessorLeaves restarts a crashed node
// and shuts the new incarnation down before the failure detector has noticed
// the crash. The crashed incarnation must not reappear in any member list.
func TestCrashedIncarnationStaysDeadWhenSuccessorLeaves(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewStores(t, c, "plain")
		crashed := c.Nodes[0]
		next := c.Restart(0)
		c.WaitAgree()
		c.Shutdown(0)
		require.False(t, clustertest.HasMember(next, crashed),
			"the departed node should not list its crashed predecessor")
		for start := time.Now(); time.Since(start) < 3*time.Second; time.Sleep(10 * time.Millisecond) {
			for _, n := range c.Running() {
				require.False(t, clustertest.HasMember(n, crashed), time.Since(start))
			}
		}
		require.NoError(t, all[1].Set(t.Context(), "key", "value"))
	})
}

func TestConcurrentLeaves(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 5)
		var leavers sync.WaitGroup
		for _, n := range c.Nodes[1:] {
			leavers.Go(func() { assert.NoError(t, n.Shutdown(context.Background())) })
		}
		leavers.Wait()
		require.LessOrEqual(t, c.WaitAgreeAmong(c.Nodes[0]), clustertest.LeaveDetectionTime)
	})
}

// TestConcurrentLeavesLoseNoData covers three of four nodes leaving at once:
//
//  1. The leave broadcasts of nodes 1 and 2 are delayed.
//  2. Node 3, which stays, therefore expects nodes 1 and 2 to take over some of
//     node 0's shards.
//  3. Nodes 1 and 2 know that they are leaving, and expect node 3 to take over
//     those shards.
//
// Node 0 must not exit until node 3 has all of its data.
func TestConcurrentLeavesLoseNoData(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 4, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 100, 0)
		noise := make([]byte, 10<<10)
		rand.NewChaCha8([32]byte{}).Read(noise)
		value := string(noise)
		for _, key := range keys {
			require.NoError(t, all[0].Set(t.Context(), key, value))
		}
		c.Network.Rate(c.Host(0), c.Host(3), 500<<10)
		for _, from := range []int{1, 2} {
			for _, to := range []int{0, 3} {
				c.Network.Delay(c.Host(from), c.Host(to), 300*time.Millisecond)
			}
		}
		var leavers sync.WaitGroup
		for _, n := range c.Nodes[:3] {
			leavers.Go(func() { assert.NoError(t, n.Shutdown(context.Background())) })
		}
		leavers.Wait()
		for _, key := range keys {
			v, err := all[3].Get(t.Context(), key)
			require.NoError(t, err, key)
			require.Equal(t, value, v)
		}
	})
}

// TestLeavingNodeFinishesRequestsInFlight checks that a leaving node completes
// its in-flight loads after it has been removed from all routing tables. The
// requesting member waits for the results instead of loading the keys again.
func TestLeavingNodeFinishesRequestsInFlight(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.DelayAll(5 * time.Millisecond)
		var loads atomic.Int64
		all := clustertest.NewCaches(
			t,
			c,
			peercache.Options[string]{Load: func(context.Context, string) (string, error) {
				time.Sleep(500 * time.Millisecond)
				return fmt.Sprint("load ", loads.Add(1)), nil
			}},
		)
		for i := range 20 {
			key := clustertest.KeysOf(c, i+1, 0)[i]
			go func() {
				v, err := all[1].Get(context.Background(), key)
				assert.NoError(t, err)
				assert.Contains(t, v, "load ")
			}()
		}
		time.Sleep(50 * time.Millisecond)
		require.NoError(t, c.Nodes[0].Shutdown(t.Context()))
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 20, loads.Load())
	})
}

// TestJoinThroughDepartedNodeFails checks that a node that has left the
// cluster, but is still finishing requests, does not serve as a seed. It no
// longer receives membership updates, so its member list may be stale.
func TestJoinThroughDepartedNodeFails(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var c *peercachetest.Cluster
		c = peercachetest.NewCluster(t, 4, func(i int, cfg *peercache.Config) {
			if i == 3 {
				cfg.Join = []string{c.Addr(0)}
			}
		})
		options := peercache.Options[string]{Load: func(context.Context, string) (string, error) {
			time.Sleep(900 * time.Millisecond)
			return "loaded", nil
		}}
		clustertest.NewCaches(t, c, options)
		client, err := peercache.New(c.StartClient(), "things", options)
		require.NoError(t, err)
		key := clustertest.KeyOf(c, 0)
		c.Shutdown(3)
		asked := make(chan error, 1)
		left := make(chan error, 1)
		go func() {
			_, err := client.Get(context.Background(), key)
			asked <- err
		}()
		time.Sleep(10 * time.Millisecond)
		go func() { left <- c.Nodes[0].Shutdown(context.Background()) }()
		c.WaitFor("node 0 is removed from all tables", clustertest.LeaveDetectionTime, func() bool {
			return !clustertest.HasMember(c.Nodes[1], c.Nodes[0]) && !clustertest.HasMember(c.Nodes[2], c.Nodes[0])
		})
		c.Network.Cut(c.Host(0), c.Host(1))
		c.Network.Cut(c.Host(0), c.Host(2))
		go func() { left <- c.Nodes[1].Shutdown(context.Background()) }()
		c.WaitFor(
			"node 1 is removed from all tables",
			clustertest.LeaveDetectionTime,
			func() bool { return !clustertest.HasMember(c.Nodes[2], c.Nodes[1]) },
		)
		require.Len(t, c.Start(3).Members(), 1, "joining through the departed node 0 should find no members")
		require.Empty(t, left, "node 0 should still be shutting down")
		require.NoError(t, <-asked)
		require.NoError(t, <-left)
		require.NoError(t, <-left)
	})
}

func TestShutdownWithCanceledContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		start := time.Now()
		require.ErrorIs(t, c.Nodes[1].Shutdown(ctx), context.Canceled)
		require.Less(t, time.Since(start), time.Millisecond)
		require.ErrorIs(t, c.Nodes[1].WaitReady(context.Background()), peercache.ErrClosed)
		require.NoError(t, c.Nodes[1].Shutdown(t.Context()), "a second Shutdown should be a no-op")
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2])
	})
}

func TestShutdownWhilePartitioned(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		start := time.Now()
		require.NoError(t, c.Nodes[0].Shutdown(context.Background()), "Shutdown should succeed without reachable peers")
		require.LessOrEqual(t, time.Since(start), clustertest.FailureDetectionTime+time.Second)
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1], c.Nodes[2])

		c.Network.HealAll()
		time.Sleep(time.Minute)
		require.Zero(t, c.WaitAgreeAmong(c.Nodes[1], c.Nodes[2]))
	})
}

func TestShutdownRespectsDeadline(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		start := time.Now()
		err := c.Nodes[0].Shutdown(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "peercache: shutdown")
		require.WithinDuration(t, start.Add(100*time.Millisecond), time.Now(), time.Millisecond)
	})
}

func TestConcurrentShutdownAndClose(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		n := c.Nodes[1]
		var calls sync.WaitGroup
		for range 2 {
			calls.Go(func() {
				if err := n.Shutdown(context.Background()); err != nil {
					assert.ErrorIs(t, err, peercache.ErrClosed)
				}
			})
			calls.Go(func() { assert.NoError(t, n.Close()) })
		}
		calls.Wait()
		require.NoError(t, n.Shutdown(context.Background()))
		require.NoError(t, n.Close())
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[0], c.Nodes[2])
	})
}

func TestCloseInterruptsShutdown(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		c.Network.Cut(c.Host(0), c.Host(1))
		result := make(chan error, 1)
		go func() { result <- c.Nodes[0].Shutdown(context.Background()) }()
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		require.NoError(t, c.Nodes[0].Close())
		require.Less(t, time.Since(start), time.Millisecond)
		require.ErrorIs(t, <-result, peercache.ErrClosed)
	})
}

func TestCloseDuringInitialJoin(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		nw.Host("10.0.0.2").Vanish()
		listener, err := nw.Listen("10.0.0.1:7600")
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		start := time.Now()
		n, err := peercache.Start(ctx, peercache.Config{
			Listener: listener, Join: []string{"10.0.0.2:7600"}, DialContext: nw.Host("10.0.0.1").DialContext,
		})
		require.NoError(t, err)
		require.Equal(t, 100*time.Millisecond, time.Since(start))
		require.Equal(t, peercache.MemberJoining, n.Self().State)
		require.Empty(t, n.Owners("users", "42"))
		ready := make(chan error, 1)
		go func() { ready <- n.WaitReady(context.Background()) }()
		synctest.Wait()
		require.NoError(t, n.Close())
		require.ErrorIs(t, <-ready, peercache.ErrClosed)
		require.Equal(t, 100*time.Millisecond, time.Since(start))
		require.Zero(t, nw.Open())
	})
}

func TestStartWithCanceledContext(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		listener, err := nw.Listen("10.0.0.1:7600")
		require.NoError(t, err)
		_, err = peercache.Start(ctx, peercache.Config{Listener: listener})
		require.ErrorIs(t, err, context.Canceled)
	})
}

// TestHandoffToMemberThatJustJoined checks that a leaving node hands its data
// off to a member that joined only a moment earlier.
func TestHandoffToMemberThatJustJoined(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 1 })
		names := clustertest.NewCache(t, c.Nodes[0], peercache.Options[int]{})
		for i := range 100 {
			require.NoError(t, names.Set(t.Context(), fmt.Sprint(i), i))
		}
		joiner := clustertest.NewCache(t, c.Start(1), peercache.Options[int]{})
		c.Shutdown(0)
		count, err := joiner.Len(t.Context())
		require.NoError(t, err)
		require.Equal(t, 100, count)
	})
}
