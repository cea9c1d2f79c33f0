package repair

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/state/store"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestPausedNodeIsRemovedAndRejoins checks that peers remove a paused node and
// readmit it when it resumes. The node itself keeps its member list and reports
// no membership events.
func TestPausedNodeIsRemovedAndRejoins(t *testing.T) {
	long.Test(t)
	for _, n := range []int{2, 3, 5} {
		t.Run(fmt.Sprint(n, " nodes"), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c, eventLogs := clustertest.NewClusterWithEventLogs(t, n)
				paused := c.Nodes[1]
				others := slices.Concat(c.Nodes[:1], c.Nodes[2:])

				before := paused.Members()
				pauses := []time.Duration{10 * time.Second, 5 * time.Second, 5 * time.Second}
				for i, pause := range pauses {
					c.Pause(1)
					start := time.Now()
					clustertest.WaitTables(c, clustertest.FailureDetectionTime, others...)
					time.Sleep(pause - time.Since(start))
					require.EqualValues(t, i, paused.Stats().Pauses, "a pause should be counted only after it ends")
					require.Len(t, paused.Members(), n)
					for _, other := range others {
						require.Len(t, other.Members(), n-1, "peers should have removed the paused node")
					}

					c.Resume(1)
					synctest.Wait()
					require.Equal(t, before, paused.Members())
					require.LessOrEqual(t, c.WaitAgree(), 3*time.Second)
					require.EqualValues(t, i+1, paused.Stats().Pauses)
					for _, other := range others {
						require.Zero(t, other.Stats().Pauses)
					}
					// Let suspicions clear, or a suspected peer could be declared
					// dead during the next pause.
					time.Sleep(5 * time.Second)
				}
				time.Sleep(time.Minute)
				require.Zero(t, c.WaitAgree(), "the node should remain a member")
				require.EqualValues(t, len(pauses), paused.Stats().Pauses)
				require.Empty(t, eventLogs[1].Drain())
			})
		})
	}
}

func TestShortPauseGoesUnnoticed(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c, eventLogs := clustertest.NewClusterWithEventLogs(t, 3)
		for range 10 {
			c.Pause(1)
			time.Sleep(500 * time.Millisecond)
			c.Resume(1)
			time.Sleep(5 * time.Second)
		}
		for i, n := range c.Nodes {
			require.Empty(t, eventLogs[i].Drain())
			require.Zero(t, n.Stats().Pauses)
		}
	})
}

// TestPauseDetectedOnlyByPausedNode pauses a node too briefly for its peers to
// remove it. The node must still detect the pause, because it cannot know what
// its peers did. It drops requests from before the pause and closes its
// connections, and later calls must succeed on new connections at the first
// attempt.
func TestPauseDetectedOnlyByPausedNode(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c, eventLogs := clustertest.NewClusterWithEventLogs(t, 3)
		caller := c.Nodes[0]
		paused := c.Nodes[1]
		third := c.Nodes[2]
		ctx := context.Background()
		require.NoError(t, clustertest.InternalsOf(caller).RequestView(ctx, paused.Self()))
		require.NoError(t, clustertest.InternalsOf(third).RequestView(ctx, paused.Self()))
		require.NoError(t, clustertest.InternalsOf(paused).RequestView(ctx, third.Self()))

		c.Pause(1)
		answered := make(chan error, 1)
		go func() { answered <- clustertest.InternalsOf(caller).RequestView(ctx, paused.Self()) }()
		// Choose a duration that does not coincide with any of the node's
		// timers.
		time.Sleep(1225 * time.Millisecond)
		c.Resume(1)
		require.Error(t, <-answered, "a request sent during the pause should fail")
		require.EqualValues(t, 1, paused.Stats().Pauses)

		synctest.Wait() // Wait for the old connections to be closed.
		require.NoError(
			t,
			clustertest.InternalsOf(caller).RequestView(ctx, paused.Self()),
			"a request on a new connection should succeed",
		)
		require.NoError(t, clustertest.InternalsOf(third).RequestView(ctx, paused.Self()))
		require.NoError(t, clustertest.InternalsOf(paused).RequestView(ctx, third.Self()))

		time.Sleep(10 * time.Second)
		for i := range eventLogs {
			require.Empty(t, eventLogs[i].Drain())
		}
	})
}

func TestAllNodesPausedAtOnce(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		for i := range c.Nodes {
			c.Pause(i)
		}
		time.Sleep(10 * time.Minute)
		for i := range c.Nodes {
			c.Resume(i)
		}
		require.LessOrEqual(t, c.WaitAgree(), 3*time.Second)
		for _, n := range c.Nodes {
			require.EqualValues(t, 1, n.Stats().Pauses)
		}
	})
}

func TestRepeatedPauses(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		for i := range 5 {
			c.Pause(i % 3)
			time.Sleep(4 * time.Second)
			c.Resume(i % 3)
			time.Sleep(300 * time.Millisecond)
		}
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Running()...)
	})
}

// TestDeleteSurvivesPauseOfTwoOfThreeOwners pauses two of a key's three owners,
// and then clears the cache, or deletes the key and lets the tombstone expire.
// The key must stay deleted after the owners resume, although both still have
// the old value.
func TestDeleteSurvivesPauseOfTwoOfThreeOwners(t *testing.T) {
	long.Scale(t)
	// In a cluster of five, other members take over the keys during the pause.
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " members"), func(t *testing.T) { testDeleteDuringPauseOfTwo(t, size) })
	}
}

func testDeleteDuringPauseOfTwo(t *testing.T, size int) {
	ways := map[string]func(ctx context.Context, cache *peercache.Cache[string], keys []string) error{
		"cleared": func(ctx context.Context, cache *peercache.Cache[string], _ []string) error {
			return cache.Clear(ctx)
		},
		"deleted": func(ctx context.Context, cache *peercache.Cache[string], keys []string) error {
			defer time.Sleep(store.TombstoneTime + time.Minute)
			return cache.Delete(ctx, keys...)
		},
	}
	for name, remove := range ways {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ctx := t.Context()
				c := peercachetest.NewCluster(t, size, func(_ int, cfg *peercache.Config) { cfg.ReplicationFactor = 3 })
				all := clustertest.NewCaches(t, c, peercache.Options[string]{})
				keys := append(clustertest.KeysOf(c, 10, 0, 1), clustertest.KeysOf(c, 10, 2, 0, 1)...)
				for _, key := range keys {
					require.NoError(t, all[2].Set(ctx, key, "before"))
				}
				c.Pause(0)
				c.Pause(1)
				clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[2:]...)
				time.Sleep(time.Second)
				require.NoError(t, remove(ctx, all[2], keys))
				c.Resume(0)
				c.Resume(1)
				for start := time.Now(); time.Since(start) < 300*time.Millisecond; time.Sleep(time.Millisecond) {
					for i, cache := range all {
						for _, key := range keys[i : i+3] {
							v, ok, err := cache.Lookup(ctx, key)
							require.NoError(t, err)
							require.False(t, ok, "%q at %d", v, i)
						}
					}
					keys = append(keys[3:], keys[:3]...)
				}
				c.WaitAgree()
				for _, key := range keys {
					require.NoError(t, all[size-1].Set(ctx, key, "after"))
					v, _, err := all[0].Lookup(ctx, key)
					require.NoError(t, err)
					require.Equal(t, "after", v)
				}
			})
		})
	}
}

// TestPeersAreReplacedDuringPause restarts all running peers of a paused node.
// The node resumes with a routing table of dead incarnations, none of which can
// correct its view. It must still not serve stale values.
func TestPeersAreReplacedDuringPause(t *testing.T) {
	long.Medium(t)
	t.Run("alone", func(t *testing.T) { replacePeersDuringPause(t, 1) })
	t.Run("with another paused node", func(t *testing.T) { replacePeersDuringPause(t, 2) })
}

func replacePeersDuringPause(t *testing.T, paused int) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, paused+2)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := append(clustertest.KeysOf(c, 10, 0), clustertest.KeysOf(c, 10, 1, 0)...)
		for _, key := range keys {
			require.NoError(t, all[1].Set(ctx, key, "before"))
		}
		for i := range paused {
			c.Pause(i)
		}
		clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[paused:]...)
		for i := paused; i < len(c.Nodes); i++ {
			c.Shutdown(i)
			c.Start(i)
			clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[paused:]...)
		}
		fresh := clustertest.NewCache(t, c.Nodes[paused], peercache.Options[string]{})
		for _, key := range keys {
			require.NoError(t, fresh.Set(ctx, key, "after"))
		}
		for i := range paused {
			for j := paused; j < len(c.Nodes); j++ {
				// Make discovering the new members slower than a request between
				// the paused nodes.
				c.Network.Delay(c.Host(j), c.Host(i), 30*time.Millisecond)
			}
			c.Resume(i)
		}
		for i, start := 0, time.Now(); time.Since(start) < 6*time.Second; i++ {
			v, _, err := all[0].Lookup(ctx, keys[i%len(keys)])
			require.NoError(t, err)
			require.Equal(t, "after", v, "%v after the pause", time.Since(start))
			time.Sleep(10 * time.Millisecond)
		}
		c.WaitAgree()
	})
}

// TestNoStaleReadsAfterPause checks that a resumed node does not serve reads
// from its own store until its peers have added it back, because it receives no
// writes until then.
func TestNoStaleReadsAfterPause(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := append(clustertest.KeysOf(c, 20, 0), clustertest.KeysOf(c, 20, 1, 0)...)
		for _, key := range keys {
			require.NoError(t, all[1].Set(ctx, key, "before"))
		}
		for range 5 {
			c.Pause(0)
			clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
			time.Sleep(time.Second)
			c.Resume(0)
			for i := range 100 {
				key := keys[i%len(keys)]
				value := fmt.Sprint("value ", i)
				require.NoError(t, all[1].Set(ctx, key, value))
				shortCtx, cancel := context.WithTimeout(ctx, time.Duration(i%7)*time.Millisecond)
				v, ok, err := all[0].Lookup(shortCtx, key)
				cancel()
				if err == nil {
					require.True(t, ok)
					require.Equal(t, value, v)
				}
				v, ok, err = all[0].Lookup(ctx, key)
				require.NoError(t, err)
				require.True(t, ok)
				require.Equal(t, value, v)
				time.Sleep(5 * time.Millisecond)
			}
			c.WaitAgree()
		}
	})
}

// TestClearRightAfterAPause checks that a Clear on a node that has just resumed
// either reaches the current owners or returns an error. In both cases all
// members must eventually agree.
func TestClearRightAfterAPause(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 4)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := append(clustertest.KeysOf(c, 20, 0), clustertest.KeysOf(c, 20, 1, 0)...)
		cleared := 0
		failed := 0
		timeouts := []time.Duration{
			0, 3 * time.Millisecond, 30 * time.Millisecond, 300 * time.Millisecond, 3 * time.Second,
		}
		for _, timeout := range timeouts {
			c.Pause(0)
			clustertest.WaitTables(c, clustertest.FailureDetectionTime, c.Nodes[1:]...)
			for _, key := range keys {
				require.NoError(t, all[1].Set(ctx, key, "meanwhile"))
			}
			c.Resume(0)
			shortCtx, cancel := context.WithTimeout(ctx, timeout)
			err := all[0].Clear(shortCtx)
			cancel()
			if err == nil {
				cleared++
			} else {
				failed++
			}
			held := func(node int) (held []string) {
				for _, key := range keys {
					_, ok, lost := all[node].Lookup(ctx, key)
					require.NoError(t, lost)
					if ok {
						held = append(held, key)
					}
				}
				return held
			}
			for node := range c.Nodes {
				if err == nil {
					require.Empty(t, held(node), "node %d after %v", node, timeout)
				}
			}
			c.WaitAgree()
			for node := range c.Nodes {
				require.Equal(t, held(1), held(node), "after %v: %v", timeout, err)
			}
		}
		require.NotZero(t, cleared)
		require.NotZero(t, failed)
	})
}

// TestNodeDeclaredDeadResyncsWithoutViewChange has the peers of a node declare
// it dead and write without it, while the node's own routing table never
// changes. The node must pick up those writes after the partition heals.
func TestNodeDeclaredDeadResyncsWithoutViewChange(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3, func(i int, config *peercache.Config) {
			if i == 0 {
				config.Heartbeat.Timeout = time.Minute
			}
		})
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		keys := clustertest.KeysOf(c, 20, 0)
		for _, key := range keys {
			require.NoError(t, all[0].Set(ctx, key, "before"))
			_, err := all[0].Get(ctx, key) // Put the key in the near cache.
			require.NoError(t, err)
		}
		c.Network.Partition(c.Hosts(0), c.Hosts(1, 2))
		c.WaitAgreeAmong(c.Nodes[1:]...)
		for _, key := range keys {
			require.NoError(t, all[1].Set(ctx, key, "meanwhile"))
		}
		require.Len(t, c.Nodes[0].Members(), 3)
		c.Network.HealAll()
		c.WaitAgree()
		for _, key := range keys {
			got, err := all[0].Get(ctx, key)
			require.NoError(t, err)
			require.Equal(t, "meanwhile", got)
		}
	})
}
