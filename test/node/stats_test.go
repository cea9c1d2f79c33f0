package node

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

func TestStats(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		start := time.Now()
		c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) { cfg.MaxBytes = int64(i+1) << 20 })
		// Wait for a seed poll that runs after all nodes have started.
		time.Sleep(20 * time.Second)
		owned := 0
		primary := 0
		for i, n := range c.Nodes {
			s := n.Stats()
			require.Equal(t, peercache.MemberActive, s.State)
			require.Equal(t, int64(i+1)<<20, s.MaxBytes)
			require.Equal(t, c.Nodes[0].Stats().TableDigest, s.TableDigest)
			require.Equal(t, ring.Shards, s.Shards)
			require.Equal(t, s.ShardsOwned, s.ShardsSynced)
			owned += s.ShardsOwned
			primary += s.ShardsPrimary
			require.NotZero(t, s.Views)
			require.False(t, s.LastViewChange.Before(start))
			require.False(t, s.ClockSkewed)
			require.Zero(t, s.Pauses)
			require.Zero(t, s.ConnsRejected)
			require.Zero(t, s.EventsDropped)
			require.NoError(t, s.DiscoverErr)
			require.NoError(t, s.AnnounceErr)

			require.Len(t, s.Seeds, 3, "Seeds should include the node's own address")
			for _, seed := range s.Seeds {
				require.NoError(t, seed.Err)
				require.False(t, seed.LastContact.Before(start))
			}
			require.Len(t, s.Peers, 2)
			for _, p := range s.Peers {
				require.NotEqual(t, n.Self().Incarnation, p.Incarnation)
				require.Contains(t, n.Members(), p.Member)
			}
		}
		require.Equal(t, 2*ring.Shards, owned)
		require.Equal(t, ring.Shards, primary)

		for _, p := range c.Nodes[0].Stats().Peers {
			require.True(t, p.Connected, "peers should be connected before the first request")
			require.NoError(t, p.Err)
			require.WithinDuration(t, time.Now(), p.LastHeard, 10*time.Second)
			require.Positive(t, p.BytesOut)
		}

		// A dead peer first shows an error and then disappears from
		// Stats.Peers.
		c.Kill(1)
		clustertest.Eventually(t, "Stats reports the peer's error", func() bool {
			for _, p := range c.Nodes[0].Stats().Peers {
				if p.Err != nil {
					require.Equal(t, "node-1", p.Name)
					require.ErrorContains(t, p.Err, "connection refused")
					return true
				}
			}
			return false
		})
		c.WaitAgree()
		require.Len(t, c.Nodes[0].Stats().Peers, 1)
		require.Greater(t, c.Nodes[0].Stats().Views, uint64(2))
	})
}

// TestReturnedSlicesAreCopies checks that callers may modify the slices
// returned by Members, Owners and Stats without affecting the node.
func TestReturnedSlicesAreCopies(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		n := c.Nodes[0]
		members := n.Members()
		owners := n.Owners("users", "42")
		stats := n.Stats()
		wreck := func(m []peercache.Member) {
			for i := range m {
				m[i] = peercache.Member{Name: "wrecked"}
			}
			_ = append(m[:0], peercache.Member{Name: "wrecked"})
		}
		wreck(n.Members())
		wreck(n.Owners("users", "42"))
		s := n.Stats()
		for i := range s.Seeds {
			s.Seeds[i] = peercache.SeedStats{Addr: "wrecked"}
		}
		for i := range s.Peers {
			s.Peers[i] = peercache.PeerStats{}
		}
		require.Equal(t, members, n.Members())
		require.Equal(t, owners, n.Owners("users", "42"))
		require.Equal(t, stats.Seeds, n.Stats().Seeds)
		require.Len(t, n.Stats().Peers, 2)
		for _, p := range n.Stats().Peers {
			require.NotZero(t, p.Incarnation)
		}
		require.Zero(t, c.WaitAgree())
	})
}

// TestMethodsAfterClose checks that Node methods are safe to call after Close
// or Shutdown on members, clients, mounted nodes and single nodes.
func TestMethodsAfterClose(t *testing.T) {
	for name, end := range map[string]func(*peercache.Node) error{
		"Close":    (*peercache.Node).Close,
		"Shutdown": func(n *peercache.Node) error { return n.Shutdown(context.Background()) },
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				c := peercachetest.NewCluster(t, 2)
				client := c.StartClient()
				mounted := clustertest.StartNode(
					t,
					clustertest.AdvertiseAt(c.Network, "10.1.0.1:80", peercache.Config{Join: []string{c.Addr(1)}}),
				)
				nodes := []*peercache.Node{
					c.Nodes[0], client, mounted, clustertest.StartNode(t, peercache.Config{}),
				}
				for _, n := range nodes {
					addr := n.Addr()
					self := n.Self()
					waiting := make(chan error, 1)
					if n == mounted {
						go func() { waiting <- n.WaitReady(context.Background()) }()
						synctest.Wait()
					}
					require.NoError(t, end(n))
					if n == c.Nodes[0] {
						if name == "Close" { // Shutdown changes the member's state.
							require.Equal(t, self, n.Self())
						}
						require.Equal(t, c.Addr(0), n.Addr())
						require.HTTPError(t, n.ServeHTTP, http.MethodGet, "/_peercache/v1/connect", nil)
						_, err := c.Network.DialContext(t.Context(), "tcp", addr)
						require.Error(t, err, "the listener should be closed")
					}
					if n == mounted {
						require.ErrorIs(
							t,
							<-waiting,
							peercache.ErrClosed,
							"a pending WaitReady should return ErrClosed",
						)
					}
					for range 2 {
						require.NoError(t, n.Close())
						require.NoError(t, n.Shutdown(context.Background()))
					}
					require.ErrorIs(t, n.WaitReady(context.Background()), peercache.ErrClosed)
					require.ErrorIs(t, n.SetMaxBytes(1<<20), peercache.ErrClosed)
					n.Rediscover()
					require.Equal(t, addr, n.Addr())
					require.NotZero(t, n.Self().Incarnation)
					n.Members()
					n.Owners("users", "42")
					n.Stats()
					code := http.StatusServiceUnavailable
					if n.Addr() == "" {
						code = http.StatusNotFound
					}
					require.Equal(t, code, clustertest.RequestUpgrade(n, "/_peercache/v1/connect", upgradeHeader).Code)
					require.ErrorIs(
						t,
						clustertest.InternalsOf(n).RequestView(t.Context(), c.Nodes[1].Self()),
						peercache.ErrClosed,
					)
				}
			})
		})
	}
}

// TestShardsSyncedCountsOnlyOwnedShards checks that ShardsSynced is below
// ShardsOwned only while a shard that the node already owns is syncing.
// Transfers to a pending owner during a join or a leave do not count.
func TestShardsSyncedCountsOnlyOwnedShards(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range 2000 {
			require.NoError(t, all[0].Set(t.Context(), fmt.Sprint(i), strings.Repeat("x", 1000)))
		}
		for i := range 4 {
			for j := range i {
				c.Network.Delay(c.Host(i), c.Host(j), 5*time.Millisecond)
			}
		}
		var mu sync.Mutex
		nodes := slices.Clone(c.Nodes)
		syncing := 0
		unsynced := 0
		// watch samples the nodes' statistics until f has returned and no shard
		// has been syncing for a second.
		watch := func(f func()) {
			done := make(chan struct{})
			go func() { defer close(done); f() }()
			for ended, quiet := false, 0; quiet < 1000; time.Sleep(time.Millisecond) {
				select {
				case <-done:
					ended = true
				default:
				}
				now := 0
				mu.Lock()
				all := slices.Clone(nodes)
				mu.Unlock()
				for _, n := range all {
					s := n.Stats()
					require.LessOrEqual(t, s.ShardsSynced, s.ShardsOwned)
					require.GreaterOrEqual(t, s.ShardsSynced, 0)
					now += s.ShardsSyncing
					unsynced += s.ShardsOwned - s.ShardsSynced
				}
				syncing += now
				quiet++
				if !ended || now > 0 {
					quiet = 0
				}
			}
		}
		watch(func() {
			n := c.Start(3)
			mu.Lock()
			defer mu.Unlock()
			nodes = append(nodes, n)
		})
		require.Positive(t, syncing)
		require.Zero(t, unsynced, "a joiner should sync shards before it owns them")
		syncing = 0
		watch(func() { require.NoError(t, c.Nodes[3].Shutdown(context.Background())) })
		nodes = nodes[:3]
		require.Positive(t, syncing)
		require.Zero(t, unsynced, "pending owners should sync shards before they own them")
		nodes = []*peercache.Node{c.Nodes[0], c.Nodes[2]}
		watch(func() {
			c.Kill(1)
			time.Sleep(5 * time.Second)
		})
		require.Positive(t, unsynced, "a dead member's shards should be owned before they are synced")
	})
}
