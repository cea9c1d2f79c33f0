package network

import (
	"context"
	"crypto/tls"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A handshakeRecorder records the state of each TLS connection made with a
// watched configuration.
type handshakeRecorder struct {
	mu     sync.Mutex
	states []tls.ConnectionState
}

func (h *handshakeRecorder) watch(c *tls.Config) *tls.Config {
	c.VerifyConnection = func(s tls.ConnectionState) error {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.states = append(h.states, s)
		return nil
	}
	return c
}

func (h *handshakeRecorder) all() []tls.ConnectionState {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.states
}

func TestClusterOverTLS(t *testing.T) {
	for _, c := range []struct {
		name   string
		config func(*clustertest.Authority, testing.TB, ...string) *tls.Config
		mutual bool
	}{
		{"one way", (*clustertest.Authority).OneWay, false},
		{"mutual", (*clustertest.Authority).Mutual, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ca := clustertest.NewAuthority(t)
				var seen handshakeRecorder
				cluster := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
					cfg.TLS = seen.watch(c.config(ca, t, clustertest.HostOf(t, cfg)))
					// The node must not negotiate HTTP/2, which cannot be upgraded.
					cfg.TLS.NextProtos = []string{"h2", "http/1.1"}
				})
				require.NotEmpty(t, seen.all())
				for _, s := range seen.all() {
					require.Equal(t, "http/1.1", s.NegotiatedProtocol)
					require.Equal(t, uint16(tls.VersionTLS13), s.Version)
					if c.mutual {
						require.NotEmpty(t, s.PeerCertificates)
					}
				}
				cluster.Kill(1)
				cluster.WaitAgree()
				cluster.Start(1)
				cluster.WaitAgree()

				client := cluster.StartClient(func(cfg *peercache.Config) { cfg.TLS = c.config(ca, t, "client") })
				require.Len(t, client.Members(), 3)
			})
		})
	}
}

func TestMismatchedTLSConfig(t *testing.T) {
	long.Test(t)
	for _, c := range []struct {
		name         string
		mine, theirs func(ours, others *clustertest.Authority, t *testing.T) *tls.Config
		text         string // expected substring of the seed's error
	}{
		{
			"another authority",
			func(ours, _ *clustertest.Authority, t *testing.T) *tls.Config { return ours.Mutual(t, "10.0.0.1") },
			func(_, others *clustertest.Authority, t *testing.T) *tls.Config { return others.Mutual(t, "10.0.0.2") },
			"certificate signed by unknown authority",
		}, {
			"client certificate from an unknown authority",
			func(ours, others *clustertest.Authority, t *testing.T) *tls.Config {
				c := ours.Mutual(t, "10.0.0.1")
				c.RootCAs = others.Pool()
				return c
			},
			func(_, others *clustertest.Authority, t *testing.T) *tls.Config { return others.Mutual(t, "10.0.0.2") },
			"tls: ",
		}, {
			"missing client certificate",
			func(ours, _ *clustertest.Authority, t *testing.T) *tls.Config {
				c := ours.OneWay(t, "10.0.0.1")
				c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
					return &tls.Certificate{}, nil
				}
				return c
			},
			func(ours, _ *clustertest.Authority, t *testing.T) *tls.Config { return ours.Mutual(t, "10.0.0.2") },
			"certificate required",
		}, {
			"a certificate for another host",
			func(ours, _ *clustertest.Authority, t *testing.T) *tls.Config { return ours.Mutual(t, "10.0.0.1") },
			func(ours, _ *clustertest.Authority, t *testing.T) *tls.Config { return ours.Mutual(t, "10.0.0.3") },
			"certificate is valid for 10.0.0.3, not 10.0.0.2",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				ours := clustertest.NewAuthority(t)
				others := clustertest.NewAuthority(t)
				nw := peercachetest.NewNetwork()
				var logs clustertest.LogRecorder
				other := clustertest.StartNode(
					t,
					clustertest.ListenAt(t, nw, "10.0.0.2:7600", peercache.Config{TLS: c.theirs(ours, others, t)}),
				)
				n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{
					Join: []string{other.Addr()}, TLS: c.mine(ours, others, t), Logger: logs.Logger(),
				}))
				err := n.Stats().Seeds[0].Err
				require.ErrorContains(t, err, "peercache: join 10.0.0.2:7600: ")
				require.ErrorContains(t, err, c.text)
				time.Sleep(5 * time.Minute)
				require.Len(t, n.Members(), 1)
				require.Len(t, other.Members(), 1)
				require.Len(
					t,
					logs.Matching("failed to join seed"),
					1,
					"the warning should be logged once, not per round",
				)
			})
		})
	}
}

// TestCloseDoesNotWaitForAPeerThatDoesNotRead checks that Close returns
// promptly even if a full send buffer blocks the TLS close_notify alert.
func TestCloseDoesNotWaitForAPeerThatDoesNotRead(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		ca := clustertest.NewAuthority(t)
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) {
			cfg.TLS = ca.OneWay(t, "10.0.0.1")
			cfg.TLS.SessionTicketsDisabled = true
		})
		const host = "10.9.9.9"
		ask := func() {
			conn := dialUpgraded(t, func(ctx context.Context, network, addr string) (net.Conn, error) {
				raw, err := c.Network.Host(host).DialContext(ctx, network, addr)
				if err != nil {
					return nil, err
				}
				return tls.Client(raw, &tls.Config{RootCAs: ca.Pool(), ServerName: "10.0.0.1"}), nil
			}, c.Addr(0))
			_, err := mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(""), mux.PurposeCalls, 0)
			require.NoError(t, err)
			synctest.Wait()
			before := c.Network.Bytes(c.Host(0), host)
			_, err = conn.Write(viewRequest())
			require.NoError(t, err)
			synctest.Wait()
			c.Network.SetBuffer(int(c.Network.Bytes(c.Host(0), host)-before) + 10)
		}
		ask() // The first request measures the size of the reply.
		ask() // The second reply leaves the buffer almost full.
		start := time.Now()
		require.NoError(t, c.Nodes[0].Close())
		require.Less(t, time.Since(start), time.Second, "the call should return without waiting")
	})
}
