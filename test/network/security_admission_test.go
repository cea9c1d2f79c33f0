package network

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

type dialFunc = func(context.Context, string, string) (net.Conn, error)

// A stalledClient opens a connection to a node and never completes the
// handshake.
type stalledClient struct {
	name string
	open func(dial dialFunc, addr string) net.Conn
}

var stalledClients = []stalledClient{
	{"idle", func(dial dialFunc, addr string) net.Conn {
		conn, err := dial(context.Background(), "tcp", addr)
		if err != nil {
			return nil
		}
		return conn
	}},
	{"partial request", func(dial dialFunc, addr string) net.Conn {
		conn, err := dial(context.Background(), "tcp", addr)
		if err != nil {
			return nil
		}
		io.WriteString(conn, "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\nConn")
		return conn
	}},
	{"idle after upgrade", func(dial dialFunc, addr string) net.Conn {
		conn, err := dial(context.Background(), "tcp", addr)
		if err != nil {
			return nil
		}
		fmt.Fprintf(
			conn,
			"GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n",
		)
		conn.Read(make([]byte, 1<<10))
		return conn
	}},
}

// flood opens connections to addr from the given number of hosts, with each
// connections per host, and holds them until stop is called. If again is true,
// it reopens connections that the node closes.
func flood(nw *peercachetest.Network, k stalledClient, addr string, hosts, each int, again bool) (stop func()) {
	var all sync.WaitGroup
	var mu sync.Mutex
	ctx, cancel := context.WithCancel(context.Background())
	open := make(map[net.Conn]struct{})
	for i := range hosts {
		dial := nw.Host(fmt.Sprintf("10.66.%d.%d", i/250, i%250+1)).DialContext
		for range each {
			all.Go(func() {
				for ctx.Err() == nil {
					if conn := k.open(dial, addr); conn != nil {
						mu.Lock()
						open[conn] = struct{}{}
						mu.Unlock()
						if ctx.Err() != nil {
							conn.Close()
						}
						io.Copy(io.Discard, conn)
						conn.Close()
					}
					if !again {
						return
					}
					time.Sleep(100 * time.Millisecond)
				}
			})
		}
	}
	synctest.Wait()
	return func() {
		cancel()
		mu.Lock()
		for conn := range open {
			conn.Close()
		}
		mu.Unlock()
		all.Wait()
	}
}

// TestConnectionFloodDoesNotBlockPeers checks that a flood of unauthenticated
// connections does not delay a joining peer or disturb the existing members.
func TestConnectionFloodDoesNotBlockPeers(t *testing.T) {
	long.Scale(t)
	const secret = "of the cluster"
	for _, k := range stalledClients {
		for _, crowd := range []struct {
			name        string
			hosts, each int
			again       bool
			from        string // IP address of the joining peer
		}{
			{"no flood", 0, 0, false, "10.0.1.1"},
			{"one address", 1, peer.MaxUnauthenticated + 100, false, "10.0.1.1"},
			{"one address, reconnecting", 1, 2 * peer.MaxPerAddress, true, "10.0.1.1"},
			{"the peer's own address", 1, peer.MaxUnauthenticated + 100, false, "10.66.0.1"},
			{"many addresses", peer.MaxUnauthenticated + 100, 1, false, "10.0.1.1"},
			{"many addresses, many connections each", 40, 40, false, "10.0.1.1"},
			{"many addresses, reconnecting", peer.MaxUnauthenticated + 20, 1, true, "10.0.1.1"},
		} {
			if crowd.again && k.name == "partial request" {
				continue
			}
			t.Run(k.name+"/"+crowd.name, func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) { cfg.Secret = secret })
					l := startLoad(c.Nodes)
					time.Sleep(time.Second)
					views := c.Nodes[1].Stats().Views
					stop := flood(c.Network, k, c.Addr(0), crowd.hosts, crowd.each, crowd.again)
					unauthenticated, _ := clustertest.InternalsOf(c.Nodes[0]).Inbound()
					require.LessOrEqual(t, unauthenticated, peer.MaxUnauthenticated)
					if crowd.hosts == 1 {
						require.LessOrEqual(t, unauthenticated, peer.MaxPerAddress)
					}
					if crowd.hosts > 0 && !crowd.again {
						require.Equal(
							t,
							min(crowd.hosts*peer.MaxPerAddress, peer.MaxUnauthenticated),
							unauthenticated,
							"all admission slots should be in use",
						)
					}

					start := time.Now()
					late := clustertest.StartNode(
						t,
						clustertest.ListenAt(
							t,
							c.Network,
							crowd.from+":7600",
							peercache.Config{Secret: secret, Join: []string{c.Addr(0)}},
						),
					)
					require.NoError(t, late.Stats().Seeds[0].Err)
					require.Len(t, late.Members(), 4, "the peer should have joined when Start returns")
					require.Less(t, time.Since(start), time.Second, "the flood should not delay the join")
					clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], c.Nodes[2], late)

					time.Sleep(2 * peer.AuthTimeout)
					unauthenticated, _ = clustertest.InternalsOf(c.Nodes[0]).Inbound()
					if !crowd.again {
						require.Zero(t, unauthenticated, "unauthenticated connections should have timed out")
					}
					stop()
					l.finish(t)
					require.LessOrEqual(
						t,
						c.Nodes[1].Stats().Views,
						views+2,
						"only the new peer's join and activation should change the view",
					)
				})
			})
		}
	}
}

// TestMemberAddressesHaveReservedSlots checks that a flood from other addresses
// does not evict an unauthenticated connection that comes from a member's
// address.
func TestMemberAddressesHaveReservedSlots(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		conn, err := c.Network.Host(c.Host(1)).DialContext(t.Context(), "tcp", c.Addr(0))
		require.NoError(t, err)
		defer conn.Close()
		start := time.Now()
		stop := flood(c.Network, stalledClients[0], c.Addr(0), 3*peer.MaxUnauthenticated, 1, false)
		unauthenticated, _ := clustertest.InternalsOf(c.Nodes[0]).Inbound()
		require.Equal(t, peer.MaxUnauthenticated+1, unauthenticated)
		conn.SetReadDeadline(time.Now().Add(time.Second))
		_, err = conn.Read(make([]byte, 1))
		require.True(t, isTimeout(err), "connection from a member's address was closed: %v", err)
		stop()
		conn.SetReadDeadline(time.Time{})
		io.Copy(io.Discard, conn)
		require.LessOrEqual(t, time.Since(start), peer.AuthTimeout, "the connection should still time out")

		// The per-address limit also applies to a member's address.
		dial := c.Network.Host(c.Host(1)).DialContext
		for range 2 * peer.MaxPerAddress {
			conn, err := dial(t.Context(), "tcp", c.Addr(0))
			require.NoError(t, err)
			defer conn.Close()
		}
		synctest.Wait()
		unauthenticated, _ = clustertest.InternalsOf(c.Nodes[0]).Inbound()
		require.Equal(t, peer.MaxPerAddress, unauthenticated)
	})
}

// TestUnauthenticatedConnectionsTimeOut checks that a connection that does not
// authenticate is closed after AuthTimeout, even if it keeps sending a few
// bytes at a time.
func TestUnauthenticatedConnectionsTimeOut(t *testing.T) {
	for _, mounted := range []bool{false, true} {
		for _, k := range stalledClients {
			if mounted && k.name != "idle after upgrade" {
				// Before the upgrade, timeouts are up to the application's HTTP
				// server.
				continue
			}
			for _, drip := range []bool{false, true} {
				t.Run(fmt.Sprint(k.name, mounted, drip), func(t *testing.T) {
					clustertest.Bubble(t, func(t *testing.T) {
						nw := peercachetest.NewNetwork()
						n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:80", peercache.Config{}))
						if mounted {
							n = clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{}))
							clustertest.ServeHTTP(t, nw, "10.0.0.2:80", newServer(n))
						}
						start := time.Now()
						conn := k.open(nw.Host("10.9.9.9").DialContext, n.Addr())
						defer conn.Close()
						var dripping sync.WaitGroup
						if drip {
							dripping.Go(func() { sendForever([]byte{0, 'x'}, 100*time.Millisecond)(conn) })
						}
						io.Copy(io.Discard, conn)
						dripping.Wait()
						require.LessOrEqual(t, time.Since(start), peer.AuthTimeout+100*time.Millisecond)
						synctest.Wait()
						unauthenticated, all := clustertest.InternalsOf(n).Inbound()
						require.Zero(t, unauthenticated+all)
					})
				})
			}
		}
	}
}

// TestNonMemberConnectionsAreEvictedFirst checks that a node at its inbound
// connection limit closes connections from non-members first. Without a Secret,
// any client can complete the handshake.
func TestNonMemberConnectionsAreEvictedFirst(t *testing.T) {
	long.Medium(t)
	for _, purpose := range []mux.Purpose{mux.PurposeCalls, mux.PurposeStream} {
		t.Run(purpose.String(), func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const limit = 100
				c := peercachetest.NewCluster(t, 3)
				l := startLoad(c.Nodes)
				time.Sleep(time.Second)
				views := c.Nodes[1].Stats().Views
				clustertest.InternalsOf(c.Nodes[0]).SetMaxInbound(limit)
				var broken atomic.Int64
				var all sync.WaitGroup
				for i := range 3 * limit {
					conn := dialUpgraded(t, c.Network.Host(fmt.Sprintf("10.66.0.%d", i%7+1)).DialContext, c.Addr(0))
					local := outsiderIdentity("")
					local.Self.Incarnation = incarnations.Add(1)
					_, err := mux.ClientHandshake(conn, time.Time{}, local, purpose, 0)
					require.NoError(t, err)
					conn.SetDeadline(time.Time{})
					all.Go(func() {
						io.Copy(io.Discard, conn)
						broken.Add(1)
					})
					t.Cleanup(func() { conn.Close() })
				}
				synctest.Wait()
				require.GreaterOrEqual(t, broken.Load(), int64(2*limit))
				_, inbound := clustertest.InternalsOf(c.Nodes[0]).Inbound()
				require.LessOrEqual(t, inbound, limit)
				late := clustertest.StartNode(
					t,
					clustertest.ListenAt(t, c.Network, "10.0.1.1:7600", peercache.Config{Join: []string{c.Addr(0)}}),
				)
				require.Len(t, late.Members(), 4)
				clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], c.Nodes[2], late)
				l.finish(t)
				require.LessOrEqual(t, c.Nodes[1].Stats().Views, views+2)
				require.NoError(t, c.Nodes[0].Close())
				all.Wait()
			})
		})
	}
}

// TestConnectionFloodOnLoopback checks on real sockets that a peer can join
// despite 600 idle connections, which come either from the peer's own address
// or from 300 loopback addresses.
func TestConnectionFloodOnLoopback(t *testing.T) {
	long.Medium(t)
	const secret, times = "of the cluster", 600
	for _, addresses := range []int{1, 300} {
		t.Run(fmt.Sprint(addresses), func(t *testing.T) {
			n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Secret: secret})
			for i := range times {
				from := net.TCPAddr{IP: net.IPv4(127, 0, byte(i%addresses/200), byte(i%addresses%200+1))}
				conn, err := (&net.Dialer{LocalAddr: &from}).Dial("tcp", n.Addr())
				if err != nil && addresses > 1 {
					t.Skip("cannot bind additional loopback addresses:", err)
				}
				require.NoError(t, err)
				defer conn.Close()
			}
			late := clustertest.StartNode(
				t,
				peercache.Config{Listen: "127.0.0.1:0", Secret: secret, Join: []string{n.Addr()}},
			)
			require.NoError(t, late.Stats().Seeds[0].Err)
			require.Len(t, late.Members(), 2, "the peer should have joined when Start returns")
			clustertest.WaitAgreed(t, n, late)
		})
	}
}

// TestAdmissionKey checks how remote addresses are grouped for admission
// limits: IPv4 by address and IPv6 by /64 prefix.
func TestAdmissionKey(t *testing.T) {
	for remote, address := range map[string]string{
		"10.0.0.1:80": "10.0.0.1", "[::ffff:10.0.0.1]:80": "10.0.0.1", "10.0.0.1": "10.0.0.1",
		"[2001:db8:1:2:3:4:5:6]:1": "2001:db8:1:2::/64", "[2001:db8:1:2::9]:1": "2001:db8:1:2::/64",
		"[fe80::1%eth0]:1": "fe80::/64",
		"a-host:80":        "a-host", "@": "@", "": "",
	} {
		require.Equal(t, address, peer.AdmissionKey(remote), remote)
	}
}

// newServer returns an HTTP server for h with default settings.
func newServer(h http.Handler) *http.Server { return &http.Server{Handler: h} }
