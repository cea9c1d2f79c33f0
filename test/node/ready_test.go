package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestReadyNodesAgreeOnTable checks that all nodes of a new cluster have the
// same routing table once WaitReady has returned on each, so that each key is
// loaded only once.
func TestReadyNodesAgreeOnTable(t *testing.T) {
	long.Test(t)
	for seed := range uint64(10) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const count = 5
				c := peercachetest.NewCluster(t, 1)
				c.Network.JitterAll(30*time.Millisecond, seed)
				var ready sync.WaitGroup
				c.StartTogether(1, 2, 3, 4)
				for _, n := range c.Nodes {
					ready.Go(func() { require.NoError(t, n.WaitReady(t.Context())) })
				}
				ready.Wait()
				for _, n := range c.Nodes {
					require.Equal(t, c.Nodes[0].Stats().TableDigest, n.Stats().TableDigest)
				}
				var loads atomic.Int64
				all := clustertest.NewCaches(
					t,
					c,
					peercache.Options[string]{Load: func(context.Context, string) (string, error) {
						return fmt.Sprint(loads.Add(1)), nil
					}},
				)
				var calls sync.WaitGroup
				const keys = 100
				for k := range keys {
					values := make([]string, count)
					for i := range values {
						calls.Go(func() {
							v, err := all[i].Get(t.Context(), fmt.Sprint(k))
							require.NoError(t, err)
							values[i] = v
						})
					}
				}
				calls.Wait()
				require.EqualValues(t, keys, loads.Load())
			})
		})
	}
}

// TestWaitReadyWaitsForPeersToAgree checks that WaitReady on a new node returns
// only after its peers have added it to their routing tables.
func TestWaitReadyWaitsForPeersToAgree(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		n := c.Start(3)
		require.NoError(t, n.WaitReady(t.Context()))
		for _, other := range c.Nodes {
			require.Equal(t, n.Stats().TableDigest, other.Stats().TableDigest)
		}

		// WaitReady waits for an unresponsive peer, but only for a limited
		// time.
		c.Pause(1)
		start := time.Now()
		require.NoError(t, n.WaitReady(t.Context()))
		require.Greater(t, time.Since(start), time.Second)
		require.LessOrEqual(t, time.Since(start), 5*time.Second)
		c.Resume(1)
		c.WaitAgree()
	})
}

// TestWaitMembers checks that WaitMembers blocks until enough members are
// active, and that its error reports how many are active and why the seeds
// failed.
func TestWaitMembers(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		first := c.Nodes[0]
		require.NoError(t, first.WaitMembers(t.Context(), 2))
		few, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Regexp(t, `2 of 3 members are active(: \w.*)?$`, first.WaitMembers(few, 3).Error())
		c.Kill(1)
		c.WaitAgree()
		first.Rediscover()
		time.Sleep(time.Second)
		ctx, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		err := first.WaitMembers(ctx, 2)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "1 of 2 members are active")
		require.ErrorContains(t, err, "refused")

		waits := make(chan error, 1)
		go func() { waits <- first.WaitMembers(t.Context(), 2) }()
		synctest.Wait()
		c.Start(1)
		require.NoError(t, <-waits)
		require.Len(t, first.Members(), 2)

		client := c.StartClient()
		require.NoError(t, client.WaitMembers(t.Context(), 2))
		go func() { waits <- first.WaitMembers(context.Background(), 3) }()
		synctest.Wait()
		require.NoError(t, first.Close())
		require.ErrorIs(t, <-waits, peercache.ErrClosed)
	})
}

// TestNodeWarnsIfNoSeedIsReachable checks that a node that cannot reach any
// seed logs the cause before Start returns, and repeats it periodically as a
// warning. The first record is a warning only if waiting cannot help.
func TestNodeWarnsIfNoSeedIsReachable(t *testing.T) {
	long.Test(t)
	ca := clustertest.NewAuthority(t)
	const there, here = "10.0.0.1:7600", "10.0.0.2:7600"
	const warning = `level=WARN msg="no member reachable`
	firstRecords := map[string]string{ // by test case; the default is warning
		"seed not running": `level=INFO msg="no member reachable`,
		"client":           `level=INFO msg="no member reachable`,
		"no such host":     `level=INFO msg="not ready`,
	}
	for name, c := range map[string]struct {
		// there configures the seed and here configures the node under test. If
		// there is nil, no seed is started.
		there, here func(*peercache.Config)
		text        []string
	}{
		"seed not running": {nil, func(*peercache.Config) {}, []string{"refused"}},
		"no such host": {
			nil,
			func(c *peercache.Config) { c.Join = []string{"nowhere.example:7600"} },
			[]string{"nowhere.example"},
		},
		"Discover fails": {nil, func(c *peercache.Config) {
			c.Join = nil
			c.Discover = func(context.Context) ([]string, error) { return nil, fmt.Errorf("no registry") }
		}, []string{"no registry"}},
		"another secret": {
			func(c *peercache.Config) { c.Secret = "0123456789abcdef" },
			func(c *peercache.Config) { c.Secret = "0123456789ABCDEF" }, []string{"Config.Secret"},
		},
		"secret only on seed": {
			func(c *peercache.Config) { c.Secret = "0123456789abcdef" },
			func(*peercache.Config) {},
			[]string{"Config.Secret"},
		},
		"secret only on node": {
			func(*peercache.Config) {},
			func(c *peercache.Config) { c.Secret = "0123456789abcdef" },
			[]string{"Config.Secret"},
		},
		"TLS only on seed": {
			func(c *peercache.Config) { c.TLS = ca.Mutual(t, "10.0.0.1") },
			func(*peercache.Config) {},
			[]string{"Config.TLS"},
		},
		"TLS only on node": {
			func(*peercache.Config) {},
			func(c *peercache.Config) { c.TLS = ca.Mutual(t, "10.0.0.2") },
			[]string{"Config.TLS"},
		},
		"another path": {
			func(c *peercache.Config) { c.Path = "/other/" },
			func(*peercache.Config) {},
			[]string{"Config.Path"},
		},
		"client": {
			nil,
			func(c *peercache.Config) {
				c.Client = true
				c.Listener = nil
			},
			[]string{"refused"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				defer nw.Close()
				config := func(addr string) peercache.Config {
					listener, err := nw.Listen(addr)
					require.NoError(t, err)
					host, _, _ := net.SplitHostPort(addr)
					return peercache.Config{
						Name:        addr,
						Listener:    listener,
						Join:        []string{there, here},
						DialContext: nw.Host(host).DialContext,
						Logger:      slog.New(slog.DiscardHandler),
					}
				}
				if c.there != nil {
					cfg := config(there)
					c.there(&cfg)
					n, err := peercache.Start(t.Context(), cfg)
					require.NoError(t, err)
					defer n.Close()
				}
				cfg := config(here)
				listener := cfg.Listener
				var logs clustertest.LogRecorder
				cfg.Logger = logs.Logger()
				c.here(&cfg)
				if cfg.Listener == nil {
					listener.Close()
				}
				n, err := peercache.Start(t.Context(), cfg)
				require.NoError(t, err)
				defer n.Close()
				records := logs.Matching(append(c.text, cmp.Or(firstRecords[name], warning))...)
				require.Len(t, records, 1, logs.Text())

				time.Sleep(5 * time.Minute)
				records = logs.Matching(append(c.text, warning)...)
				require.GreaterOrEqual(t, len(records), 4, "the warning should be repeated periodically")
				require.LessOrEqual(t, len(records), 6)
			})
		})
	}
}

// TestNodeWithoutSeedsDoesNotWarn checks that no warning is logged by a node
// whose only seed is itself, or by a node that has found its peers.
func TestNodeWithoutSeedsDoesNotWarn(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var logs clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 1, func(i int, cfg *peercache.Config) {
			cfg.Logger = logs.Logger()
			if i == 0 {
				cfg.Join = cfg.Join[:1]
			}
		})
		time.Sleep(5 * time.Minute)
		c.Start(1)
		c.WaitAgree()
		time.Sleep(5 * time.Minute)
		require.Empty(t, logs.Matching("level=WARN"))
		require.False(t, strings.Contains(logs.Text(), "no member reachable"))
	})
}
