package test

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

// upgraded connects to a peer's port and upgrades the connection, as a peer
// does, and no more.
func upgraded(t testing.TB, dial func(context.Context, string, string) (net.Conn, error), addr string) net.Conn {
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

// strangersLocal is what a stranger brings to a handshake: right in all but what it cannot know.
func strangersLocal(secret string) mux.Local {
	return mux.Local{
		Self:   mux.Identity{Cluster: "/_peercache/", Name: "stranger", Incarnation: 4711, Addr: "10.9.9.9:1", Shards: ring.Shards},
		Secret: secret,
	}
}

// question is a frame that asks for the members.
func question() []byte {
	return wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Code: 1, Call: 1}, wire.AppendUint64(nil, 0), nil)
}

func TestStrangerWithoutTheSecretLearnsNothing(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const secret = "of the cluster"
		var book clustertest.LogRecorder
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.Name, cfg.Secret, cfg.Logger = "told-to-members", secret, book.Logger()
		})
		dial := c.Network.Host("10.9.9.9").DialContext
		for _, theirs := range []string{"", "another", secret + " ", secret[:len(secret)-1]} {
			for _, purpose := range []mux.Purpose{mux.PurposeCalls, mux.PurposeGossip, mux.PurposeStream, mux.PurposeBulk, mux.PurposeProbe} {
				conn := upgraded(t, dial, c.Addr(0))
				_, err := mux.ClientHandshake(conn, time.Time{}, strangersLocal(theirs), purpose, 0)
				var refusal *mux.HandshakeError
				require.ErrorAs(t, err, &refusal)
				require.Equal(t, mux.RefusedSecret, refusal.Code, "%q, %v: %v", theirs, purpose, err)

				// Whatever it goes on to say is not heard.
				conn.SetDeadline(time.Now().Add(time.Minute))
				conn.Write(question())
				answer, _ := io.ReadAll(conn)
				require.Empty(t, answer)
			}
		}
		// It asks without any handshake.
		conn := upgraded(t, dial, c.Addr(0))
		conn.Write(question())
		answer, _ := io.ReadAll(conn)
		require.Empty(t, answer)

		client := clustertest.StartNode(t, peercache.Config{Client: true, Join: []string{c.Addr(0)}, DialContext: dial})
		time.Sleep(time.Minute)
		require.Empty(t, client.Members())
		require.Empty(t, client.Owners("users", "42"))
		require.Error(t, clustertest.InternalsOf(client).RequestView(t.Context(), c.Nodes[0].Self()))

		// The same question of somebody who knows it is answered.
		conn = upgraded(t, dial, c.Addr(0))
		session, err := mux.ClientHandshake(conn, time.Time{}, strangersLocal(secret), mux.PurposeCalls, 0)
		require.NoError(t, err)
		session.Conn.Write(question())
		answer = make([]byte, 1<<10)
		size, err := session.Conn.Read(answer)
		require.NoError(t, err)
		require.Contains(t, string(answer[:size]), "told-to-members")
		conn.Close()

		knowing := c.StartClient(func(cfg *peercache.Config) { cfg.Secret = secret })
		require.Len(t, knowing.Members(), 3)
		require.NoError(t, clustertest.InternalsOf(knowing).RequestView(t.Context(), c.Nodes[0].Self()))

		require.Zero(t, c.WaitAgree())
		require.NotContains(t, book.Text(), secret, "it is not logged")
	})
}

// keeper is a connection that keeps what comes over it.
type keeper struct {
	net.Conn
	mu   *sync.Mutex
	came *[]byte
}

func (k keeper) Read(p []byte) (int, error) {
	n, err := k.Conn.Read(p)
	k.mu.Lock()
	defer k.mu.Unlock()
	*k.came = append(*k.came, p[:n]...)
	return n, err
}

// Whatever somebody without the secret says to a node, and whatever somebody
// without it hears who is dialed by one, there is nothing in it of who is there.
func TestNobodyIsToldWhoIsThere(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const name, secret = "the-host-name", "of the cluster"
		nw := peercachetest.NewNetwork()
		var mu sync.Mutex
		var came []byte
		var members []peercache.Member
		silent := func(is string) {
			mu.Lock()
			defer mu.Unlock()
			require.NotEmpty(t, came, is)
			for _, m := range members {
				for _, part := range []string{m.Name, m.Addr, strings.Split(m.Addr, ":")[0],
					fmt.Sprintf("%016x", m.Incarnation), string(wire.AppendUint64(nil, m.Incarnation))} {
					require.NotContains(t, string(came), part, is)
				}
			}
			came = nil
		}
		listener, err := nw.Host("10.5.5.5").Listen("10.5.5.5:7600")
		require.NoError(t, err)
		defer listener.Close()
		for _, stranger := range []mux.Local{strangersLocal(""), strangersLocal("another"), {Self: strangersLocal("").Self, MinVersion: 1, MaxVersion: 1}} {
			clustertest.EachConn(func(conn net.Conn) {
				defer conn.Close()
				request, err := http.ReadRequest(bufio.NewReader(conn))
				if err != nil {
					return
				}
				mu.Lock()
				came = fmt.Append(came, request)
				mu.Unlock()
				io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n")
				mux.ServerHandshake(keeper{conn, &mu, &came}, time.Now().Add(time.Second), stranger, nil)
			})(t, listener)
		}
		own := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Name: name + "-1", Secret: secret, Join: []string{"10.5.5.5:7600"}}))
		mounted := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{Name: name + "-2", Secret: secret}))
		clustertest.ServeHTTP(t, nw, "10.0.0.2:80", &http.Server{Handler: mounted})
		members = []peercache.Member{own.Self(), mounted.Self()}
		time.Sleep(time.Minute)
		silent("dialed")

		dial := func(ctx context.Context, network, addr string) (net.Conn, error) {
			conn, err := nw.Host("10.9.9.9").DialContext(ctx, network, addr)
			return keeper{conn, &mu, &came}, err
		}
		for _, n := range []*peercache.Node{own, mounted} {
			for _, request := range []string{
				"GET / HTTP/1.1\r\nHost: x\r\n", "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n", "GET /_peercache/ HTTP/1.0\r\n", "nonsense\r\n",
				"POST /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n", "OPTIONS * HTTP/1.1\r\nHost: x\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n", "GET /_peercache/v1/connect HTTP/1.1\r\n",
			} {
				conn, err := dial(t.Context(), "tcp", n.Addr())
				require.NoError(t, err)
				conn.SetDeadline(time.Now().Add(10 * time.Second))
				io.WriteString(conn, request+"\r\n")
				io.ReadAll(conn)
				conn.Close()
				silent(request)
			}
			for _, theirs := range []string{"", "another"} {
				for _, purpose := range []mux.Purpose{mux.PurposeCalls, mux.PurposeGossip, mux.PurposeStream, mux.PurposeBulk, mux.PurposeProbe, 99} {
					for _, expect := range []uint64{0, 4711, 1} {
						conn := upgraded(t, dial, n.Addr())
						_, err := mux.ClientHandshake(conn, time.Time{}, strangersLocal(theirs), purpose, expect)
						require.Error(t, err)
						conn.Close()
						silent(fmt.Sprint(theirs, purpose, expect))
					}
				}
			}
		}
		mounted.Close()
		conn, err := dial(t.Context(), "tcp", mounted.Addr())
		require.NoError(t, err)
		io.WriteString(conn, "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\nConnection: Upgrade, close\r\nUpgrade: peercache/1\r\n\r\n")
		io.ReadAll(conn)
		conn.Close()
		silent("a node that is closed")

		// Who knows the secret is told, also why it is refused.
		conn = upgraded(t, dial, own.Addr())
		_, err = mux.ClientHandshake(conn, time.Time{}, strangersLocal(secret), mux.PurposeCalls, 1)
		var refusal *mux.HandshakeError
		require.ErrorAs(t, err, &refusal)
		require.Equal(t, mux.RefusedIncarnation, refusal.Code)
		require.Equal(t, own.Self().Incarnation, refusal.Peer.Incarnation)
		require.Equal(t, own.Addr(), refusal.Peer.Addr)
	})
}

// A node tells nothing to somebody who answers at a seed's address and does
// not know the secret.
func TestNodeTellsNothingToAServerWithoutTheSecret(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		defer nw.Close()
		listener, err := nw.Host("10.0.0.2").Listen("10.0.0.2:7600")
		require.NoError(t, err)
		var mu sync.Mutex
		var heard []byte
		clustertest.AfterUpgrade(func(conn net.Conn) {
			_, err := mux.ServerHandshake(conn, time.Time{}, strangersLocal("another"), nil)
			if err == nil {
				panic("it let a stranger in")
			}
			more, _ := io.ReadAll(conn)
			mu.Lock()
			defer mu.Unlock()
			heard = append(heard, more...)
		})(t, listener)
		n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Secret: "right", Join: []string{"10.0.0.2:7600"}}))
		time.Sleep(time.Minute)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "secret mismatch")
		mu.Lock()
		defer mu.Unlock()
		require.Empty(t, heard)
	})
}

// The secret of a cluster is changed by rolling restarts. At each step all
// agree, and nobody takes a running member for a dead one.
func TestSecretIsRotated(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var mu sync.Mutex
		var lost []uint64 // incarnations that somebody saw leave
		current := peercache.Config{Secret: "the old one"}
		c := peercachetest.NewCluster(t, 3, func(_ int, cfg *peercache.Config) {
			cfg.Secret, cfg.AcceptSecrets = current.Secret, current.AcceptSecrets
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
				time.Sleep(20 * time.Second) // heartbeats and seeds go on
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
			require.True(t, stopped[incarnation], "%016x was running", incarnation)
		}
		stale, err := peercache.Start(t.Context(), peercache.Config{
			Client: true, Secret: "the old one", Join: []string{c.Addr(0)}, DialContext: c.Network.Host("10.9.9.9").DialContext,
		})
		require.NoError(t, err)
		defer stale.Close()
		require.ErrorContains(t, stale.Stats().Seeds[0].Err, "secret mismatch", "the old secret is worth nothing any more")
	})
}
