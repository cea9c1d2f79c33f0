package cache

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A hedge response that arrives after the primary has reported a load must not
// cause the request to the primary to time out.
func TestLateHedgeResponseDoesNotTimeOutLoad(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ctx := t.Context()
		c := peercachetest.NewCluster(t, 3)
		var loads atomic.Int64
		all := clustertest.NewCaches(t, c, peercache.Options[string]{
			Load: func(context.Context, string) (string, error) {
				loads.Add(1)
				time.Sleep(time.Second)
				return "value", nil
			},
		})
		// Find a key whose primary is node 1 and whose replica is node 2. Node
		// 0 is the caller.
		key := ""
		for i := 0; key == ""; i++ {
			k := fmt.Sprint("key-", i)
			if o := c.Nodes[0].Owners("things", k); o[0].Name == "node-1" && o[1].Name == "node-2" {
				key = k
			}
		}
		for i := range 100 { // Establish connections to all nodes.
			_, _, err := all[0].Lookup(ctx, fmt.Sprint("warm-", i))
			require.NoError(t, err)
		}
		c.Network.Delay(c.Host(0), c.Host(1), 30*time.Millisecond)
		c.Network.Delay(c.Host(0), c.Host(2), 60*time.Millisecond)
		_, err := all[0].Get(ctx, key)
		require.NoError(t, err)
		require.EqualValues(t, 1, loads.Load())
	})
}

// A hedged read must neither load nor claim its keys. The replica would forward such a
// request to the primary, which is already slow.
func TestHedgedReadOnlyReadsTheStore(t *testing.T) {
	type cache = *peercache.Cache[string]
	load := func(context.Context) (string, error) { return "value", nil }
	loadMany := func(context.Context, []string) (map[string]string, error) { return nil, nil }
	for name, read := range map[string]func(context.Context, cache, []string){
		"Get":       func(ctx context.Context, c cache, keys []string) { _, _ = c.Get(ctx, keys[0]) },
		"GetMany":   func(ctx context.Context, c cache, keys []string) { _, _ = c.GetMany(ctx, keys) },
		"GetOrLoad": func(ctx context.Context, c cache, keys []string) { _, _ = c.GetOrLoad(ctx, keys[0], load) },
		"GetManyOrLoad": func(ctx context.Context, c cache, keys []string) {
			_, _ = c.GetManyOrLoad(ctx, keys, loadMany)
		},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const caller, primary, replica = 0, 1, 2
				c := peercachetest.NewCluster(t, 3)
				all := clustertest.NewCaches(t, c, peercache.Options[string]{LoadMany: loadMany})
				clustertest.WaitGracePeriod(c)
				for i := range 100 { // Establish connections to all nodes.
					_, _, err := all[caller].Lookup(t.Context(), fmt.Sprint("warm-", i))
					require.NoError(t, err)
				}
				c.Network.Delay(c.Host(caller), c.Host(primary), 30*time.Millisecond)
				before := all[replica].Stats()
				read(t.Context(), all[caller], clustertest.KeysOf(c, 5, primary, replica))
				after := all[replica].Stats()
				require.Greater(t, after.ServerRequests, before.ServerRequests, "the read was not hedged")
				require.Equal(t, before.PeerGets, after.PeerGets)
				require.Zero(t, after.Loads)
			})
		})
	}
}

// Connecting takes several round trips, which on a high-latency link exceeds
// the silence timeout. The owners must not be considered unresponsive during that
// time, and a check of the link must not abort the dial.
func TestDistantOwnersDoNotTimeOutWhileConnecting(t *testing.T) {
	long.Medium(t)
	for _, delay := range []time.Duration{20, 40, 60, 80, 100} {
		for _, secure := range []bool{false, true} {
			for _, checked := range []bool{false, true} {
				t.Run(fmt.Sprintf("%d ms away, TLS %v, link check %v", delay, secure, checked), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						requireNoTimeout(t, delay*time.Millisecond, secure, checked)
					})
				})
			}
		}
	}
}

func requireNoTimeout(t *testing.T, delay time.Duration, secure, checked bool) {
	src := new(clustertest.Source)
	ca := clustertest.NewAuthority(t)
	c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
		if secure {
			cfg.TLS = ca.OneWay(t, clustertest.HostOf(t, cfg))
		}
	})
	all := clustertest.NewCaches(t, c, peercache.Options[string]{Load: src.Load})
	key := clustertest.KeyOf(c, 0, 1)
	require.NoError(t, all[0].Set(t.Context(), key, "stored"))
	c.Network.DelayAll(delay)
	for _, get := range []func() (string, error){
		func() (string, error) { return all[2].Get(t.Context(), key) },
		func() (string, error) {
			values, err := all[2].GetMany(t.Context(), []string{key})
			return values[key], err
		},
	} {
		for i := range 2 {
			c.Network.Reset(c.Host(i), c.Host(2))
			if checked { // Any call that is in flight during the reset can start a check.
				clustertest.InternalsOf(c.Nodes[2]).Peers.CheckLink(clustertest.InternalsOf(c.Nodes[i]).Local.Self())
			}
		}
		time.Sleep(delay)
		v, err := get()
		require.NoError(t, err)
		require.Equal(t, "stored", v)
		// Let node 2 refute any suspicion. Two resets in a row would cut it off for longer
		// than the failure timeout, and the owners would rightly declare it dead.
		time.Sleep(clustertest.FailureDetectionTime)
	}
	require.Zero(t, src.Calls.Load())
	require.Zero(t, all[2].Stats().PeerErrors, "no request to an owner should have failed")
}
