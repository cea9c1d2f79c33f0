package membership

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// TestWrongAdvertiseAddressPreventsJoin checks that a node with a wrong
// advertised address does not join the cluster and that the problem is logged.
// The node joins once the address reaches it.
func TestWrongAdvertiseAddressPreventsJoin(t *testing.T) {
	long.Medium(t)
	for name, c := range map[string]struct {
		wrong int // index of the node with the wrong address (0: seed, 1: joiner)
		addr  string
		text  string
	}{
		"joiner advertises an unused address":  {1, "10.9.9.9:7600", "refused"},
		"joiner advertises the wrong port":     {1, "10.0.0.2:7601", "refused"},
		"joiner advertises the seed's address": {1, "10.0.0.1:7600", "Config.Advertise"},
		"seed advertises an unused address":    {0, "10.9.9.9:7600", "refused"},
		"seed advertises the joiner's address": {0, "10.0.0.2:7600", "Config.Advertise"},
		"seed advertises an unknown host":      {0, "nowhere.example:7600", "nowhere"},
	} {
		t.Run(name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs [2]clustertest.LogRecorder
				cl := peercachetest.NewCluster(t, 0, func(i int, cfg *peercache.Config) {
					cfg.Logger = logs[i].Logger()
					cfg.Join = []string{"10.0.0.1:7600"}
					if i == c.wrong {
						cfg.Advertise = c.addr
					}
				})
				first := cl.Start(0)
				require.NoError(t, first.WaitReady(t.Context()))
				second := cl.Start(1)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				err := second.WaitReady(ctx)
				if c.wrong == 1 {
					require.ErrorContains(t, err, "Config.Advertise")
				} else {
					require.NoError(t, err)
				}
				time.Sleep(30 * time.Second)
				require.Len(t, first.Members(), 1)
				require.Len(t, second.Members(), 1)
				require.NotEmpty(
					t,
					logs[1].Matching("level=WARN", "no member reachable", "Config.Advertise", c.text),
					logs[1].Text(),
				)
				require.Equal(t, c.wrong == 0, len(logs[1].Matching("single-node cluster")) > 0,
					"only a node that is ready runs as a cluster")
				if c.wrong == 0 {
					require.NotEmpty(
						t,
						logs[0].Matching("level=WARN", "cannot reach this node", c.text),
						logs[0].Text(),
					)
				}

				// Make the wrong address work by forwarding it to the node.
				if c.wrong == 1 && c.addr == "10.9.9.9:7600" {
					forward(t, cl, c.addr, "10.0.0.2:7600")
					cl.WaitFor(
						"both nodes have joined",
						time.Minute,
						func() bool { return len(first.Members()) == 2 && len(second.Members()) == 2 },
					)
				}
			})
		})
	}
}

// forward proxies connections from the address from to the address to.
func forward(t *testing.T, c *peercachetest.Cluster, from, to string) {
	listener, err := c.Network.Listen(from)
	require.NoError(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			there, err := c.Network.Host("10.9.9.9").DialContext(context.Background(), "tcp", to)
			if err != nil {
				conn.Close()
				continue
			}
			for _, pair := range [][2]interface {
				Read([]byte) (int, error)
				Write([]byte) (int, error)
				Close() error
			}{{conn, there}, {there, conn}} {
				go func() {
					b := make([]byte, 32<<10)
					for {
						n, err := pair[0].Read(b)
						if n > 0 {
							pair[1].Write(b[:n])
						}
						if err != nil {
							pair[1].Close()
							return
						}
					}
				}()
			}
		}
	}()
}
