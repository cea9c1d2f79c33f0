package network

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// dialUpgraded connects to the node at addr and performs the HTTP upgrade, but
// not the peer handshake.
func dialUpgraded(t testing.TB, dial func(context.Context, string, string) (net.Conn, error), addr string) net.Conn {
	t.Helper()
	conn, err := dial(context.Background(), "tcp", addr)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(clustertest.Timeout))
	_, err = fmt.Fprintf(conn, "GET /_peercache/%s HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n",
		peer.ConnectPath, peer.UpgradeToken)
	require.NoError(t, err)
	br := bufio.NewReader(conn)
	response, err := http.ReadResponse(br, nil)
	require.NoError(t, err)
	require.Equal(t, http.StatusSwitchingProtocols, response.StatusCode)
	require.Zero(t, br.Buffered())
	return conn
}

// outsiderIdentity returns handshake parameters for a process outside the
// cluster. They are valid except possibly for the secret.
func outsiderIdentity(secret string) mux.Local {
	return mux.Local{
		Self: mux.Identity{
			Cluster:     "/_peercache/",
			Name:        "stranger",
			Incarnation: 4711,
			Addr:        "10.9.9.9:1",
			Shards:      ring.Shards,
		},
		Secret: secret,
	}
}

// viewRequest returns a request frame that asks for the member list.
func viewRequest() []byte {
	return wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Code: 1, Call: 1}, wire.AppendUint64(nil, 0), nil)
}

func TestRequestsWithoutSecretGetNoResponse(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const secret = "of the cluster"
		var logs clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.Name = "told-to-members"
			cfg.Secret = secret
			cfg.Logger = logs.Logger()
		})
		dial := c.Network.Host("10.9.9.9").DialContext
		for _, theirs := range []string{"", "another", secret + " ", secret[:len(secret)-1]} {
			purposes := []mux.Purpose{
				mux.PurposeCalls, mux.PurposeGossip, mux.PurposeStream,
				mux.PurposeBulk, mux.PurposeProbe,
			}
			for _, purpose := range purposes {
				conn := dialUpgraded(t, dial, c.Addr(0))
				_, err := mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(theirs), purpose, 0)
				var refusal *mux.HandshakeError
				require.ErrorAs(t, err, &refusal)
				require.Equal(t, mux.RefusedSecret, refusal.Code, "%q, %v: %v", theirs, purpose, err)

				// Requests sent after a failed handshake get no response.
				conn.SetDeadline(time.Now().Add(time.Minute))
				conn.Write(viewRequest())
				answer, _ := io.ReadAll(conn)
				require.Empty(t, answer)
			}
		}
		// A request sent without a handshake gets no response.
		conn := dialUpgraded(t, dial, c.Addr(0))
		conn.Write(viewRequest())
		answer, _ := io.ReadAll(conn)
		require.Empty(t, answer)

		client := clustertest.StartNode(t, peercache.Config{Client: true, Join: []string{c.Addr(0)}, DialContext: dial})
		time.Sleep(time.Minute)
		require.Empty(t, client.Members())
		require.Empty(t, client.Owners("users", "42"))
		require.Error(t, clustertest.InternalsOf(client).RequestView(t.Context(), c.Nodes[0].Self()))

		// With the correct secret, the same request succeeds.
		conn = dialUpgraded(t, dial, c.Addr(0))
		session, err := mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(secret), mux.PurposeCalls, 0)
		require.NoError(t, err)
		session.Conn.Write(viewRequest())
		answer = make([]byte, 1<<10)
		size, err := session.Conn.Read(answer)
		require.NoError(t, err)
		require.Contains(t, string(answer[:size]), "told-to-members")
		conn.Close()

		trusted := c.StartClient(func(cfg *peercache.Config) { cfg.Secret = secret })
		require.Len(t, trusted.Members(), 3)
		require.NoError(t, clustertest.InternalsOf(trusted).RequestView(t.Context(), c.Nodes[0].Self()))

		require.Zero(t, c.WaitAgree())
		require.NotContains(t, logs.Text(), secret, "the secret should not be logged")
	})
}

// A recordingConn is a connection that records all bytes read from it.
type recordingConn struct {
	net.Conn
	mu       *sync.Mutex
	received *[]byte
}

func (k recordingConn) Read(p []byte) (int, error) {
	n, err := k.Conn.Read(p)
	k.mu.Lock()
	defer k.mu.Unlock()
	*k.received = append(*k.received, p[:n]...)
	return n, err
}

// TestIdentityIsHiddenWithoutSecret checks that a node never reveals its name,
// address or incarnation to a party that lacks the secret, whichever side opens
// the connection.
func TestIdentityIsHiddenWithoutSecret(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		const name, secret = "the-host-name", "of the cluster"
		nw := peercachetest.NewNetwork()
		var mu sync.Mutex
		var received []byte
		var members []peercache.Member
		requireNoLeak := func(label string) {
			mu.Lock()
			defer mu.Unlock()
			require.NotEmpty(t, received, label)
			for _, m := range members {
				for _, part := range []string{m.Name, m.Addr, strings.Split(m.Addr, ":")[0],
					fmt.Sprintf("%016x", m.Incarnation), string(wire.AppendUint64(nil, m.Incarnation))} {
					require.NotContains(t, string(received), part, label)
				}
			}
			received = nil
		}
		listener, err := nw.Host("10.5.5.5").Listen("10.5.5.5:7600")
		require.NoError(t, err)
		defer listener.Close()
		outsiders := []mux.Local{
			outsiderIdentity(""), outsiderIdentity("another"),
			{Self: outsiderIdentity("").Self, MinVersion: 1, MaxVersion: 1},
		}
		for _, outsider := range outsiders {
			clustertest.EachConn(func(conn net.Conn) {
				defer conn.Close()
				request, err := http.ReadRequest(bufio.NewReader(conn))
				if err != nil {
					return
				}
				mu.Lock()
				received = fmt.Append(received, request)
				mu.Unlock()
				io.WriteString(
					conn,
					"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n",
				)
				mux.ServerHandshake(recordingConn{conn, &mu, &received}, time.Now().Add(time.Second), outsider, nil)
			})(t, listener)
		}
		own := clustertest.StartNode(
			t,
			clustertest.ListenAt(
				t,
				nw,
				"10.0.0.1:7600",
				peercache.Config{Name: name + "-1", Secret: secret, Join: []string{"10.5.5.5:7600"}},
			),
		)
		mounted := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{Name: name + "-2", Secret: secret}),
		)
		clustertest.ServeHTTP(t, nw, "10.0.0.2:80", &http.Server{Handler: mounted})
		members = []peercache.Member{own.Self(), mounted.Self()}
		time.Sleep(time.Minute)
		requireNoLeak("dialed")

		dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := nw.Host("10.9.9.9").DialContext(ctx, network, addr)
			return recordingConn{conn, &mu, &received}, err
		}
		for _, n := range []*peercache.Node{own, mounted} {
			for _, request := range []string{
				"GET / HTTP/1.1\r\nHost: x\r\n", "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n",
				"GET /_peercache/ HTTP/1.0\r\n", "nonsense\r\n",
				"POST /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n",
				"OPTIONS * HTTP/1.1\r\nHost: x\r\n",
				"PRI * HTTP/2.0\r\n\r\nSM\r\n",
				"GET /_peercache/v1/connect HTTP/1.1\r\n",
			} {
				conn, err := dial(t.Context(), "tcp", n.Addr())
				require.NoError(t, err)
				conn.SetDeadline(time.Now().Add(10 * time.Second))
				io.WriteString(conn, request+"\r\n")
				io.ReadAll(conn)
				conn.Close()
				requireNoLeak(request)
			}
			for _, theirs := range []string{"", "another"} {
				purposes := []mux.Purpose{
					mux.PurposeCalls, mux.PurposeGossip, mux.PurposeStream,
					mux.PurposeBulk, mux.PurposeProbe, 99,
				}
				for _, purpose := range purposes {
					for _, expect := range []uint64{0, 4711, 1} {
						conn := dialUpgraded(t, dial, n.Addr())
						_, err := mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(theirs), purpose, expect)
						require.Error(t, err)
						conn.Close()
						requireNoLeak(fmt.Sprint(theirs, purpose, expect))
					}
				}
			}
		}
		mounted.Close()
		conn, err := dial(t.Context(), "tcp", mounted.Addr())
		require.NoError(t, err)
		io.WriteString(
			conn,
			"GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n"+
				"Connection: Upgrade, close\r\nUpgrade: peercache/1\r\n\r\n",
		)
		io.ReadAll(conn)
		conn.Close()
		requireNoLeak("a node that is closed")

		// A peer with the secret learns the node's identity and the reason for
		// a rejection.
		conn = dialUpgraded(t, dial, own.Addr())
		_, err = mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(secret), mux.PurposeCalls, 1)
		var refusal *mux.HandshakeError
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, mux.RefusedIncarnation, refusal.Code)
		require.Equal(t, own.Self().Incarnation, refusal.Peer.Incarnation)
		require.Equal(t, own.Addr(), refusal.Peer.Addr)
	})
}

// TestNodeSendsNoDataToSeedWithoutSecret checks that a node sends no data after
// the handshake with a seed that lacks the secret has failed.
func TestNodeSendsNoDataToSeedWithoutSecret(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		listener, err := nw.Host("10.0.0.2").Listen("10.0.0.2:7600")
		require.NoError(t, err)
		var mu sync.Mutex
		var received []byte
		clustertest.AfterUpgrade(func(conn net.Conn) {
			_, err := mux.ServerHandshake(conn, time.Time{}, outsiderIdentity("another"), nil)
			if err == nil {
				panic("handshake succeeded with the wrong secret")
			}
			more, _ := io.ReadAll(conn)
			mu.Lock()
			defer mu.Unlock()
			received = append(received, more...)
		})(t, listener)
		n := clustertest.StartNode(
			t,
			clustertest.ListenAt(
				t,
				nw,
				"10.0.0.1:7600",
				peercache.Config{Secret: "right", Join: []string{"10.0.0.2:7600"}},
			),
		)
		time.Sleep(time.Minute)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "secret mismatch")
		mu.Lock()
		defer mu.Unlock()
		require.Empty(t, received)
	})
}

// TestSecretRotation changes the cluster's secret in three rolling restarts.
// The nodes must agree after each step, and no running member may be declared
// dead.
func TestSecretRotation(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var mu sync.Mutex
		var lost []uint64 // incarnations reported by MemberLeft
		current := peercache.Config{Secret: "the old one"}
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.Secret = current.Secret
			cfg.AcceptSecrets = current.AcceptSecrets
			cfg.Events = &peercache.Events{MemberLeft: func(m peercache.Member) {
				mu.Lock()
				defer mu.Unlock()
				lost = append(lost, m.Incarnation)
			}}
		})
		stopped := make(map[uint64]bool)
		for _, step := range []peercache.Config{
			{Secret: "the old one", AcceptSecrets: []string{"the new one"}},
			{Secret: "the new one", AcceptSecrets: []string{"the old one"}},
			{Secret: "the new one"},
		} {
			for i := range c.Nodes {
				stopped[c.Nodes[i].Self().Incarnation] = true
				c.Shutdown(i)
				c.WaitAgree()
				current = step
				c.Start(i)
				c.WaitAgree()
				// Let several heartbeats and seed polls happen.
				time.Sleep(20 * time.Second)
				require.Zero(t, c.WaitAgree(), "node %d with %v", i, step)
				for _, n := range c.Nodes {
					for _, s := range n.Stats().Seeds {
						require.NoError(t, s.Err)
					}
				}
			}
		}
		mu.Lock()
		defer mu.Unlock()
		require.NotEmpty(t, lost)
		for _, incarnation := range lost {
			require.True(t, stopped[incarnation], "running member %016x was removed", incarnation)
		}
		stale, err := peercache.Start(t.Context(), peercache.Config{
			Client:      true,
			Secret:      "the old one",
			Join:        []string{c.Addr(0)},
			DialContext: c.Network.Host("10.9.9.9").DialContext,
		})
		require.NoError(t, err)
		defer stale.Close()
		require.ErrorContains(t, stale.Stats().Seeds[0].Err, "secret mismatch", "the old secret should be rejected")
	})
}

// TestSecretOverHighLatencyLinks checks that the round trips of the handshake
// fit in the timeouts for joining, for first requests and for the bulk
// connections that are opened on demand.
func TestSecretOverHighLatencyLinks(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		configure := func(cfg *peercache.Config) { cfg.Secret = "a secret of sixteen" }
		c := newSlowCluster(t, 3, 10<<20, 100*time.Millisecond, func(_ int, cfg *peercache.Config) { configure(cfg) })
		c.Kill(2)
		c.WaitAgree()
		c.Start(2)
		c.WaitAgree()
		client := c.StartClient(configure)
		require.NoError(t, client.Stats().Seeds[0].Err)
		for _, n := range []*peercache.Node{client, c.Nodes[2]} {
			cache := clustertest.NewCache(t, n, peercache.Options[string]{})
			for i, size := range []int{10, 10, 900 << 10, 900 << 10} {
				key := fmt.Sprint(i)
				value := strings.Repeat("x", size)
				require.NoError(t, cache.Set(t.Context(), key, value))
				time.Sleep(15 * time.Second) // let idle connections close
				clustertest.RequireLarge(t, cache, key, value)
			}
		}
		require.Zero(t, c.WaitAgree())
	})
}
