package write

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A slowClient is a client whose requests can be delayed, and whose connections
// can be closed while the bytes already sent are still in flight.
type slowClient struct {
	cluster *peercachetest.Cluster
	cache   *peercache.Cache[string]

	mu    sync.Mutex
	conns []net.Conn
}

const slowClientHost = "10.255.0.1"

// startSlowClient starts a cluster, and returns a client and the members' caches.
func startSlowClient(t *testing.T, consistency peercache.Consistency) (*slowClient, []*peercache.Cache[string]) {
	s := &slowClient{cluster: peercachetest.NewCluster(t, 3, clustertest.WithConsensus)}
	opts := peercache.Options[string]{Consistency: consistency}
	members := clustertest.NewCaches(t, s.cluster, opts)
	node := s.cluster.StartClient(func(cfg *peercache.Config) {
		clustertest.WithConsensus(0, cfg)
		dial := cfg.DialContext
		cfg.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			if err == nil {
				s.mu.Lock()
				defer s.mu.Unlock()
				s.conns = append(s.conns, conn)
			}
			return conn, err
		}
	})
	s.cache = clustertest.NewCache(t, node, opts)
	require.NoError(t, node.WaitReady(t.Context()))
	large := map[peercache.Consistency]int{peercache.Available: 300 << 10, peercache.Linearizable: 64 << 10}
	for i := range 30 { // Write small and large values, to open all connections.
		require.NoError(t, s.cache.Set(t.Context(), fmt.Sprint(i), strings.Repeat("x", i%2*large[consistency])))
	}
	return s, members
}

func (s *slowClient) delay(d time.Duration) {
	for i := range s.cluster.Nodes {
		s.cluster.Network.Delay(slowClientHost, s.cluster.Host(i), d)
	}
}

// reconnect closes the client's connections and removes the delay for new
// connections.
func (s *slowClient) reconnect() {
	// Remove the delay last, so that the close is delayed as long as the data.
	defer s.delay(0)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, conn := range s.conns {
		conn.Close()
	}
}

// abandonments lists the ways in which a caller can stop waiting after 10 ms.
var abandonments = map[string]func(context.Context) (context.Context, context.CancelFunc){
	"cancelled": func(ctx context.Context) (context.Context, context.CancelFunc) {
		ctx, cancel := context.WithCancel(ctx)
		time.AfterFunc(10*time.Millisecond, cancel)
		return ctx, cancel
	},
	"deadline": func(ctx context.Context) (context.Context, context.CancelFunc) {
		return context.WithTimeout(ctx, 10*time.Millisecond)
	},
}

func TestAbandonedWriteDoesNotOvertake(t *testing.T) {
	long.Medium(t)
	type call func(context.Context, *peercache.Cache[string]) error
	set := func(v string, opts ...peercache.SetOption) call {
		return func(ctx context.Context, c *peercache.Cache[string]) error { return c.Set(ctx, "key", v, opts...) }
	}
	remove := func(ctx context.Context, c *peercache.Cache[string]) error { return c.Delete(ctx, "key") }
	clearAll := func(ctx context.Context, c *peercache.Cache[string]) error { return c.Clear(ctx) }
	setMany := func(ctx context.Context, c *peercache.Cache[string]) error {
		return c.SetMany(ctx, map[string]string{"key": "first", "a": "", "b": "", "c": ""})
	}
	cases := map[string]struct {
		first, second call
		want          string // empty if the key must be absent
	}{
		"Set, Delete":       {set("first"), remove, ""},
		"large Set, Delete": {set(strings.Repeat("x", 64<<10)), remove, ""},
		"IfAbsent, Delete":  {set("first", peercache.IfAbsent()), remove, ""},
		"SetMany, Set":      {setMany, set("second"), "second"},
		"Set, Clear":        {set("first"), clearAll, ""},
		"Delete, Set":       {remove, set("second"), "second"},
		"Clear, Set":        {clearAll, set("second"), "second"},
	}
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		for how, abandon := range abandonments {
			for name, tc := range cases {
				t.Run(fmt.Sprint(consistency, "/", how, "/", name), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						client, members := startSlowClient(t, consistency)
						client.delay(100 * time.Millisecond)
						ctx, cancel := abandon(t.Context())
						defer cancel()
						require.Error(t, tc.first(ctx, client.cache))
						client.reconnect()
						require.NoError(t, tc.second(t.Context(), client.cache))
						time.Sleep(3 * time.Second)
						for _, cache := range members {
							got, _, err := cache.Lookup(t.Context(), "key")
							require.NoError(t, err)
							require.True(t, got == tc.want, "got %.10q", got)
						}
					})
				})
			}
		}
	}
}

// requireWritesSurvive writes 100 keys and checks that they still exist after
// all delayed requests have arrived.
func requireWritesSurvive(t *testing.T, cache *peercache.Cache[string]) {
	t.Helper()
	for i := range 100 {
		require.NoError(t, cache.Set(t.Context(), fmt.Sprint(i), "value"))
	}
	time.Sleep(3 * time.Second)
	n, err := cache.Len(t.Context())
	require.NoError(t, err)
	require.Equal(t, 100, n)
}

func TestClearOverABrokenConnectionTakesEffectOnce(t *testing.T) {
	long.Medium(t)
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		t.Run(consistency.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				client, members := startSlowClient(t, consistency)
				client.delay(time.Second)
				time.AfterFunc(10*time.Millisecond, client.reconnect)
				require.NoError(t, client.cache.Clear(t.Context()))
				requireWritesSurvive(t, members[0])
			})
		})
	}
}

func TestAbandonedClearSparesWritesOfOtherProcesses(t *testing.T) {
	long.Medium(t)
	for how, abandon := range abandonments {
		t.Run(how, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				client, members := startSlowClient(t, peercache.Available)
				client.delay(time.Second)
				ctx, cancel := abandon(t.Context())
				defer cancel()
				require.Error(t, client.cache.Clear(ctx))
				// The abort needs a new connection to overtake the Clear.
				if how == "cancelled" {
					client.reconnect()
				}
				require.NoError(t, members[1].Clear(t.Context()))
				requireWritesSurvive(t, members[0])
			})
		})
	}
}

// A delayed request is rejected even if it arrives after the primary has
// discarded the record of its abort or of its successful retry.
func TestVeryLateWriteIsRefused(t *testing.T) {
	long.Medium(t)
	for _, consistency := range []peercache.Consistency{peercache.Available, peercache.Linearizable} {
		for _, cancelled := range []bool{false, true} {
			t.Run(fmt.Sprint(consistency, "/cancelled ", cancelled), func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					client, members := startSlowClient(t, consistency)
					client.delay(20 * time.Second)
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					if cancelled {
						time.AfterFunc(10*time.Millisecond, cancel)
					}
					time.AfterFunc(20*time.Millisecond, client.reconnect)
					require.Equal(t, cancelled, client.cache.Set(ctx, "key", "first") != nil)
					time.Sleep(time.Second)
					require.NoError(t, client.cache.Set(t.Context(), "key", "second"))
					time.Sleep(30 * time.Second)
					clustertest.GetAll(t, 1, "key", "second", members...)
				})
			})
		}
	}
}
