package membership

import (
	"context"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/membership"
	"github.com/peercache/peercache/internal/testing/clustertest"
)

func TestCheckSeed(t *testing.T) {
	for seed, want := range map[string]string{
		"cache.test:7600":                     "",
		"[fd00::1]:7600":                      "",
		"_cache._tcp.example":                 "",
		"_cache._tcp.example.":                "",
		"dnssrv+_cache._tcp.example":          "",
		"dnssrv+cache.service.consul":         "",
		"cache.service.consul":                "(for SRV records, use dnssrv+cache.service.consul)",
		"_cache._tcp":                         "missing port",
		"dnssrv+cache.service.consul:7600":    "an SRV name takes no port",
		"dnssrv+":                             "invalid SRV name",
		"dnssrv+a..b":                         "invalid SRV name",
		"_cache._tcp.a b":                     "invalid SRV name",
		"dns+cache.test:7600":                 `unknown prefix "dns+"`,
		"dnssrvnoa+_cache._tcp.example":       `unknown prefix "dnssrvnoa+"`,
		"http://cache.test:7600":              "not a URL",
		"dnssrv+" + strings.Repeat("a.", 200): "too long",
	} {
		err := membership.CheckSeed(seed)
		if want == "" {
			require.NoError(t, err, seed)
		} else {
			require.ErrorContains(t, err, want, seed)
		}
	}
	require.EqualError(t, membership.CheckSeed("10.0.0.1"), "address 10.0.0.1: missing port in address")
}

// TestJoinThroughSRVRecords checks that a node joins every target of an SRV name
// at the port in its record, despite records that lead nowhere.
func TestJoinThroughSRVRecords(t *testing.T) {
	discover := func(context.Context) ([]string, error) { return []string{"_cache._tcp.example"}, nil }
	for name, cfg := range map[string]peercache.Config{
		"RFC 2782 name": {Join: []string{"_cache._tcp.example"}},
		"prefix":        {Join: []string{"dnssrv+cache.service.consul"}},
		"Discover":      {Discover: discover},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := newNetwork(t)
				nw.SetName("a.node.consul.", "10.0.0.1")
				records := []net.SRV{{Target: "gone.node.consul.", Port: 7600}, {Target: "."}}
				var nodes []*peercache.Node
				for i := range uint16(2) { // two unconnected nodes on one host
					addr := fmt.Sprint("10.0.0.1:", 20000+i)
					alone := clustertest.ListenAt(t, nw, addr, peercache.Config{})
					nodes = append(nodes, clustertest.StartNode(t, alone))
					records = append(records, net.SRV{Target: "a.node.consul.", Port: 20000 + i, Priority: i})
				}
				nw.SetSRV("_cache._tcp.example", records...)
				nw.SetSRV("cache.service.consul", records...)
				n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.2:31000", cfg))
				require.Len(t, n.Members(), 3)
				clustertest.WaitAgreed(t, append(nodes, n)...)
				require.Len(t, n.Stats().Seeds, 1)
				require.NoError(t, n.Stats().Seeds[0].Err)

				nw.SetSRV("_cache._tcp.example", net.SRV{Target: "."})
				nw.SetSRV("cache.service.consul", net.SRV{Target: "."})
				time.Sleep(clustertest.MaxSeedInterval)
				require.ErrorContains(t, n.Stats().Seeds[0].Err, "no SRV record of")
			})
		})
	}
}
