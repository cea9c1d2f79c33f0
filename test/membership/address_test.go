package membership

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// longHost returns a host name of the maximum length, 253 bytes.
func longHost(i int) string {
	label := strings.Repeat("a", 63) + "."
	host := label + label + label + strings.Repeat("b", 59) + fmt.Sprintf("-%d", i)
	if len(host) != 253 {
		panic(len(host))
	}
	return host
}

// TestLongHostNames checks that a cluster works when members advertise the
// longest host names that DNS allows.
func TestLongHostNames(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var c *peercachetest.Cluster
		c = peercachetest.NewCluster(t, 0, func(i int, cfg *peercache.Config) {
			for j := range 4 {
				c.Network.SetName(longHost(j), c.Host(j))
			}
			port := "65535"
			listener, err := c.Network.Host(c.Host(i)).Listen(c.Host(i) + ":" + port)
			require.NoError(t, err)
			cfg.Listener.Close()
			cfg.Listener = listener
			cfg.Advertise = longHost(i) + ":" + port
			cfg.Secret = "secret"
			cfg.Zone = fmt.Sprint("zone ", i)
			cfg.Join = nil
			if i > 0 {
				cfg.Join = []string{longHost(0) + ":" + port}
			}
		})
		for i := range 3 {
			c.Start(i)
		}
		c.WaitAgree()
		all := clustertest.NewCaches(t, c, peercache.Options[string]{})
		for i := range 300 {
			require.NoError(t, all[i%3].Set(t.Context(), fmt.Sprint(i), fmt.Sprint("value ", i)))
		}
		for i := range 300 {
			v, err := all[(i+1)%3].Get(t.Context(), fmt.Sprint(i))
			require.NoError(t, err)
			require.Equal(t, fmt.Sprint("value ", i), v)
		}
		for _, m := range c.Nodes[1].Members() {
			require.Len(t, m.Addr, 253+6)
		}
		require.Len(t, c.Nodes[2].Owners("c", "k")[0].Addr, 253+6)
		c.Shutdown(0)
		c.WaitAgree()
	})
}

// TestReusedAddressDoesNotMergeClusters gives the address of a crashed production pod to a
// staging pod. Both deployments have correct discovery.
func TestReusedAddressDoesNotMergeClusters(t *testing.T) {
	long.Medium(t)
	for _, delay := range []time.Duration{0, 5 * time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			nw := peercachetest.NewNetwork()
			start := func(host, service string) *peercache.Node {
				cfg := peercache.Config{Join: []string{service + ":80"}}
				return clustertest.StartNode(t, clustertest.ListenAt(t, nw, host+":80", cfg))
			}
			nw.SetName("production", "10.0.0.1", "10.0.0.2")
			nw.SetName("staging", "10.0.1.1")
			production := start("10.0.0.1", "production")
			crashed := start("10.0.0.2", "production")
			staging := start("10.0.1.1", "staging")
			require.NoError(t, production.WaitMembers(t.Context(), 2))
			nw.Cut("10.0.0.1", "10.0.0.2")
			crashed.Close()
			nw.SetName("production", "10.0.0.1")
			time.Sleep(delay)
			nw.HealAll()
			nw.SetName("staging", "10.0.1.1", "10.0.0.2")
			start("10.0.0.2", "staging")
			time.Sleep(time.Minute)
			require.Len(t, production.Members(), 1)
			require.Len(t, staging.Members(), 2)
		})
	}
}
