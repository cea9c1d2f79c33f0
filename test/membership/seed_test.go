package membership

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
	"github.com/peercache/peercache/peercachetest"
)

// A foreignServer is a server at a seed's address that is not a compatible
// peer.
type foreignServer struct {
	name  string
	serve func(t testing.TB, listener net.Listener) // starts the server without blocking
	texts []string                                  // expected substrings of the seed's error
}

// httpServer returns a function that serves h on a listener.
func httpServer(h http.HandlerFunc) func(testing.TB, net.Listener) {
	return func(t testing.TB, listener net.Listener) {
		server := &http.Server{Handler: h, ErrorLog: log.New(io.Discard, "", 0)}
		t.Cleanup(func() { server.Close() })
		go server.Serve(listener)
	}
}

// respondWith returns a server that reads one request, writes text and closes
// the connection.
func respondWith(text string) func(testing.TB, net.Listener) {
	return clustertest.EachConn(func(conn net.Conn) {
		defer conn.Close()
		http.ReadRequest(bufio.NewReader(conn))
		io.WriteString(conn, text)
	})
}

// handshakesAs returns a server that accepts the upgrade and performs the
// handshake with the settings in local.
func handshakesAs(local mux.Local) func(testing.TB, net.Listener) {
	return clustertest.AfterUpgrade(func(conn net.Conn) { mux.ServerHandshake(conn, time.Time{}, local, nil) })
}

var foreignServers = []foreignServer{
	{
		"accepts and never responds",
		clustertest.EachConn(func(conn net.Conn) { io.Copy(io.Discard, conn) }),
		[]string{"no response"},
	},
	{
		"accepts and closes",
		clustertest.EachConn(func(conn net.Conn) { conn.Close() }),
		[]string{"connection closed by peer"},
	},
	{"closes after the request", respondWith(""), []string{"connection closed by peer"}},
	{"truncated status line", respondWith("HTTP/1.1 101 Switch"), []string{"connection closed by peer"}},
	{
		"oversized header",
		respondWith("HTTP/1.1 101 Switching Protocols\r\n" + strings.Repeat("X: y\r\n", 1<<14)),
		[]string{"header is longer than 8192 bytes"},
	},
	{"not HTTP", respondWith("SSH-2.0-OpenSSH_9.7\r\n"), []string{"no valid HTTP response", "SSH-2.0"}},
	{
		"other HTTP server, 404",
		httpServer(http.NotFound),
		[]string{"no peercache endpoint at /_peercache/v1/connect (Config.Path): 404 Not Found", "404 page not found"},
	},
	{
		"other HTTP server, 200",
		httpServer(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "hello\x1b[31m") }),
		[]string{"did not upgrade to peercache/1: 200 OK", `"hello\x1b[31m"`},
	},
	{
		"other HTTP server, a redirect",
		httpServer(http.RedirectHandler("/login", http.StatusFound).ServeHTTP),
		[]string{"did not upgrade to peercache/1: 302 Found"},
	},
	{
		"other HTTP server, websockets",
		respondWith("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n"),
		[]string{"did not upgrade to peercache/1: 101"},
	},
	{
		"a newer peercache",
		respondWith(
			"HTTP/1.1 426 Upgrade Required\r\nUpgrade: peercache/2\r\nContent-Length: 22\r\n\r\nspeaks peercache/2 now",
		),
		[]string{"did not upgrade to peercache/1: 426 Upgrade Required", "speaks peercache/2 now"},
	},
	{"a body that never ends", clustertest.EachConn(func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 503 No\r\nContent-Length: 100\r\n\r\nlater")
		io.Copy(io.Discard, conn)
	}), []string{"503 Service Unavailable", "later"}},
	{"HTTPS server", func(t testing.TB, listener net.Listener) {
		httpServer(http.NotFound)(t, tls.NewListener(listener, clustertest.NewAuthority(t).OneWay(t, "10.0.0.2")))
	}, []string{"peer uses TLS but this node does not (Config.TLS)"}},
	{
		"TLS alert",
		respondWith("\x15\x03\x01\x00\x02\x02\x46"),
		[]string{"peer uses TLS but this node does not (Config.TLS)"},
	},
	{
		"stalls during the handshake",
		clustertest.AfterUpgrade(func(conn net.Conn) { io.Copy(io.Discard, conn) }),
		[]string{"no response"},
	},
	{
		"closes during the handshake",
		clustertest.AfterUpgrade(func(net.Conn) {}),
		[]string{"handshake", "connection closed by peer"},
	},
	{"malformed handshake", clustertest.AfterUpgrade(func(conn net.Conn) {
		io.WriteString(conn, strings.Repeat("nonsense", 1000))
		io.Copy(io.Discard, conn)
	}), []string{"handshake", "malformed"}},
	{"newer protocol version", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: ring.Shards}, MinVersion: 8, MaxVersion: 9,
	}), []string{"no common version", "peer supports versions 8 to 9, this node supports 4 to 4"}},
	{"older protocol version", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: ring.Shards}, MinVersion: 1, MaxVersion: 1,
	}), []string{"no common version", "peer supports versions 1 to 1, this node supports 4 to 4"}},
	{"another number of shards", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: 16},
	}), []string{"shard count mismatch", fmt.Sprintf("peer has 16 shards, this node has %d", ring.Shards)}},
	{"another cluster", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/other/", Incarnation: 1, Shards: ring.Shards},
	}), []string{"cluster mismatch", `peer is in cluster "/other/", this node is in "/_peercache/"`, "(Config.Path)"}},
}

// TestForeignServerAtSeedAddress checks that Start succeeds regardless of what
// is listening at a seed's address, that Stats reports the problem, and that it
// is logged once. The node joins as soon as a real peer takes over the address.
func TestForeignServerAtSeedAddress(t *testing.T) {
	long.Test(t)
	for _, s := range foreignServers {
		t.Run(s.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				const addr = "10.0.0.2:7600"
				nw := peercachetest.NewNetwork()
				defer nw.Close()
				listener, err := nw.Host(addr).Listen(addr)
				require.NoError(t, err)
				s.serve(t, listener)

				var logs clustertest.LogRecorder
				n := clustertest.StartNode(
					t,
					clustertest.ListenAt(
						t,
						nw,
						"10.0.0.1:7600",
						peercache.Config{Join: []string{addr}, Logger: logs.Logger()},
					),
				)
				seed := n.Stats().Seeds[0]
				require.Equal(t, peer.IsRejection(seed.Err), readyNow(n) != nil, "only a rejection delays readiness")
				require.Equal(t, addr, seed.Addr)
				require.Zero(t, seed.LastContact)
				for _, text := range append(s.texts, "peercache: join "+addr+": ") {
					require.ErrorContains(t, seed.Err, text)
				}
				time.Sleep(5 * time.Minute)
				require.Len(
					t,
					logs.Matching("failed to join seed", "seed="+addr),
					1,
					"should be logged once, not every round",
				)

				require.NoError(t, listener.Close())
				time.Sleep(20 * time.Second)
				require.ErrorContains(t, n.Stats().Seeds[0].Err, "connection refused")
				require.Len(
					t,
					logs.Matching("failed to join seed", "seed="+addr),
					2,
					"a different error should be logged again",
				)

				other := clustertest.StartNode(t, clustertest.ListenAt(t, nw, addr, peercache.Config{}))
				clustertest.WaitAgreed(t, n, other)
				clustertest.Eventually(
					t,
					"the seed error is cleared",
					func() bool { return n.Stats().Seeds[0].Err == nil },
				)
				require.Equal(t, 1, strings.Count(logs.Text(), "seed reachable again"))
				require.NotZero(t, n.Stats().Seeds[0].LastContact)
			})
		})
	}
}

// TestForeignServerAtSeedAddressOnLoopback is like
// TestForeignServerAtSeedAddress, but uses the real network, whose error
// messages contain a different ephemeral port for each attempt.
func TestForeignServerAtSeedAddressOnLoopback(t *testing.T) {
	long.Medium(t)
	for _, s := range foreignServers {
		if s.name == "accepts and never responds" || s.name == "stalls during the handshake" ||
			s.name == "a body that never ends" {
			continue // these cases wait for a real timeout
		}
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			defer listener.Close()
			counted := &countingListener{Listener: listener}
			s.serve(t, counted)
			addr := listener.Addr().String()

			var logs clustertest.LogRecorder
			n := clustertest.StartNode(
				t,
				peercache.Config{Listen: "127.0.0.1:0", Join: []string{addr}, Logger: logs.Logger()},
			)
			for _, text := range append(s.texts, "peercache: join "+addr+": ") {
				require.ErrorContains(t, n.Stats().Seeds[0].Err, text)
			}
			for counted.accepted.Load() < 8 {
				n.Rediscover()
				time.Sleep(time.Millisecond)
			}
			require.NoError(t, n.Close())
			require.Equal(t, 1, strings.Count(logs.Text(), "seed unreachable"), "should be logged once")
			warnings := 1
			if slices.Contains(s.texts, "connection closed by peer") {
				warnings = 0 // A member that exits hangs up too.
			}
			require.Len(t, logs.Matching("failed to join seed", "seed="+addr), warnings)
		})
	}
}

type countingListener struct {
	net.Listener
	accepted atomic.Int32
}

func (l *countingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	l.accepted.Add(1)
	return conn, err
}

func TestSeedThatRefuses(t *testing.T) {
	var logs clustertest.LogRecorder
	addr := loopback.Addr(t)
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{addr}, Logger: logs.Logger()})
	err := n.Stats().Seeds[0].Err
	require.True(t, sockerr.IsRefused(err), err)
	var cause *os.SyscallError // Its text depends on the platform.
	require.ErrorAs(t, err, &cause)
	require.EqualError(t, err, fmt.Sprintf("peercache: join %s: %v", addr, cause))
	n.Close() // flushes the log
	require.Len(t, logs.Matching("level=INFO", "no member reachable", addr, cause.Error()), 1)
}

func TestSeedThatDoesNotResolve(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var logs clustertest.LogRecorder
		n := clustertest.StartNode(
			t,
			clustertest.ListenAt(
				t,
				nw,
				"10.0.0.1:7600",
				peercache.Config{Join: []string{"cache.example:7600"}, Logger: logs.Logger()},
			),
		)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "peercache: join cache.example:7600: lookup cache.example")
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "no such host")
		time.Sleep(5 * time.Minute)
		require.Len(t, logs.Matching("failed to join seed"), 1)

		// If the name has several addresses, their errors are logged once,
		// regardless of the order in which DNS returns the addresses.
		idleHost := nw.Host("10.0.0.9") // no member listens on this host
		nw.SetName("cache.example", "10.0.0.8", idleHost.Name())
		time.Sleep(20 * time.Second)
		nw.SetName("cache.example", idleHost.Name(), "10.0.0.8")
		time.Sleep(20 * time.Second)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "join 10.0.0.8:7600: ")
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "join 10.0.0.9:7600: ")
		require.Len(t, logs.Matching("failed to join seed"), 2)
	})
}

// TestPeerWithMismatchedConfig checks the errors and log messages of two nodes
// with incompatible configurations.
func TestPeerWithMismatchedConfig(t *testing.T) {
	long.Test(t)
	ca := clustertest.NewAuthority(t)
	for _, c := range []struct {
		is           string
		mine, theirs peercache.Config
		text         string // expected substring of the seed's error
		theirLog     string // expected log text on the peer, or "" for none
	}{
		{
			"another secret",
			peercache.Config{Secret: "secret a"}, peercache.Config{Secret: "secret b"},
			"secret mismatch: peer does not accept this node's secret (Config.Secret, AcceptSecrets)",
			"secret mismatch: peer did not authenticate with an accepted secret (Config.Secret, AcceptSecrets)",
		}, {
			"secret on the joiner only",
			peercache.Config{Secret: "secret a"}, peercache.Config{},
			"secret mismatch: this node has a secret but the peer does not (Config.Secret, AcceptSecrets)",
			"secret mismatch: peer has a secret but this node does not (Config.Secret, AcceptSecrets)",
		}, {
			"secret on the seed only",
			peercache.Config{}, peercache.Config{Secret: "secret a"},
			"secret mismatch: peer has a secret but this node does not (Config.Secret, AcceptSecrets)",
			"secret mismatch: this node has a secret but the peer does not (Config.Secret, AcceptSecrets)",
		}, {
			"TLS on the joiner only",
			peercache.Config{TLS: ca.Mutual(t, "10.0.0.1")}, peercache.Config{},
			"this node uses TLS but the peer does not (Config.TLS)", "",
		}, {
			"TLS on the seed only",
			peercache.Config{}, peercache.Config{TLS: ca.Mutual(t, "10.0.0.2")},
			"peer uses TLS but this node does not (Config.TLS)", "",
		}, {
			"another path",
			peercache.Config{Path: "/a/"}, peercache.Config{Path: "/b/"},
			`no peercache endpoint at /a/v1/connect (Config.Path): 404 Not Found: ` +
				`"peercache: peers connect at /b/v1/connect"`, "",
		},
	} {
		t.Run(c.is, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				var mine, theirs clustertest.LogRecorder
				c.mine.Logger = mine.Logger()
				c.theirs.Logger = theirs.Logger()
				c.mine.Name = "mine"
				c.mine.Join = []string{"10.0.0.2:7600"}
				other := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.2:7600", c.theirs))
				n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", c.mine))
				err := n.Stats().Seeds[0].Err
				require.ErrorContains(t, err, "peercache: join 10.0.0.2:7600: ")
				require.ErrorContains(t, err, c.text)

				time.Sleep(5 * time.Minute)
				require.Len(t, n.Members(), 1)
				require.Len(t, other.Members(), 1)
				require.Len(
					t,
					mine.Matching("failed to join seed", "seed=10.0.0.2:7600"),
					1,
					"should be logged once, not every round",
				)
				if c.theirLog == "" {
					require.Empty(t, theirs.Matching("connection refused"))
					return
				}
				require.Len(t, theirs.Matching("connection refused", "remote=10.0.0.1:", c.theirLog), 1, theirs.Text())
				require.Empty(
					t,
					theirs.Matching("connection refused", "mine"),
					"an unauthenticated peer's name should not be logged",
				)
				require.Len(t, theirs.Matching("connection refused"), 1, "should be logged once, not every round")
				require.Greater(t, other.Stats().ConnsRejected, uint64(5))
			})
		})
	}
}

// TestPeerOfAnotherCluster checks that Config.Path identifies the cluster. The
// handshake fails even if a handler rewrites the request to the peer's path.
func TestPeerOfAnotherCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var theirs clustertest.LogRecorder
		other := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{Path: "/b/", Logger: theirs.Logger()}),
		)
		clustertest.ServeHTTP(
			t,
			nw,
			"10.0.0.2:80",
			&http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				r.URL.Path = strings.Replace(r.URL.Path, "/a/", "/b/", 1)
				other.ServeHTTP(w, r)
			})},
		)
		require.NoError(t, other.WaitReady(t.Context()))
		n := clustertest.StartNode(
			t,
			clustertest.ListenAt(
				t,
				nw,
				"10.0.0.1:7600",
				peercache.Config{Name: "mine", Path: "/a/", Join: []string{"10.0.0.2:80"}},
			),
		)
		require.ErrorContains(
			t,
			n.Stats().Seeds[0].Err,
			`cluster mismatch: peer is in cluster "/b/", this node is in "/a/" (Config.Path)`,
		)
		synctest.Wait() // the peer logs after it has sent the rejection
		require.Len(
			t,
			theirs.Matching(
				"connection refused",
				`peer="mine (10.0.0.1:7600)"`,
				`peer is in cluster \"/a/\", this node is in \"/b/\" (Config.Path)`,
			),
			1,
			theirs.Text(),
		)
		require.Len(t, other.Members(), 1)
	})
}

// TestClientWithFailingSeeds checks that a client reports seed errors in the
// same way as a member.
func TestClientWithFailingSeeds(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1, func(_ int, cfg *peercache.Config) { cfg.Secret = "secret a" })
		var logs clustertest.LogRecorder
		client, err := peercache.Start(context.Background(), peercache.Config{
			Client: true, Join: []string{c.Addr(0), "10.9.9.9:7600"}, Secret: "secret b",
			DialContext: c.Network.Host("10.1.1.1").DialContext, Logger: logs.Logger(),
		})
		require.NoError(t, err)
		defer client.Close()
		require.ErrorContains(t, client.Stats().Seeds[0].Err, "peercache: join "+c.Addr(0)+": ")
		require.ErrorContains(t, client.Stats().Seeds[0].Err, "secret mismatch")
		require.ErrorContains(t, client.Stats().Seeds[1].Err, "connection refused")
		time.Sleep(5 * time.Minute)
		require.Len(t, logs.Matching("failed to join seed"), 2)
		require.Empty(t, client.Members())
		require.Empty(t, client.Owners("users", "42"))
		waiting, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.ErrorIs(t, client.WaitReady(waiting), context.DeadlineExceeded)
	})
}

// TestClientIgnoresStartingSeed checks that a client keeps its member list when
// it contacts a seed that is still waiting for its own seeds.
func TestClientIgnoresStartingSeed(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		client := c.StartClient()
		c.Shutdown(2)
		c.Network.Partition(c.Hosts(0, 1), c.Hosts(2))
		start := time.Now()
		// Restart the seed until the client has run several discovery rounds.
		for time.Since(start) < time.Minute {
			var wg sync.WaitGroup
			wg.Go(func() {
				time.Sleep(500 * time.Millisecond)
				assert.Len(t, client.Members(), 2)
			})
			c.Start(2)
			c.Kill(2)
			wg.Wait()
		}
	})
}

// TestClientRecoversFromLateSeedResponse checks that a client does not keep an
// outdated member list that a slow seed delivers after the current list.
func TestClientRecoversFromLateSeedResponse(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		clientHost := c.Network.Host("192.168.0.1")
		c.Network.Delay(c.Host(1), "192.168.0.1", 200*time.Millisecond)
		// The clients start at intervals, so that the response of the slow seed is in
		// flight to some of them when a member joins.
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() {
				client := clustertest.StartNode(t, peercache.Config{
					Client: true, Join: []string{c.Addr(0), c.Addr(1)}, DialContext: clientHost.DialContext,
				})
				time.Sleep(4 * time.Second)
				assert.Len(t, client.Members(), 4)
			})
			time.Sleep(40 * time.Millisecond)
		}
		c.Start(3)
		wg.Wait()
	})
}
