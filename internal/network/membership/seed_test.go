package membership_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A stranger is a program that is found where a peer was expected.
type foreignServer struct {
	name  string
	serve func(t testing.TB, listener net.Listener) // returns at once
	texts []string                                  // of the seed's error, beside the address
}

// program serves HTTP.
func httpServer(h http.HandlerFunc) func(testing.TB, net.Listener) {
	return func(t testing.TB, listener net.Listener) {
		server := &http.Server{Handler: h, ErrorLog: log.New(io.Discard, "", 0)}
		t.Cleanup(func() { server.Close() })
		go server.Serve(listener)
	}
}

// says answers whatever comes first with a text and closes.
func respondWith(text string) func(testing.TB, net.Listener) {
	return clustertest.EachConn(func(conn net.Conn) {
		defer conn.Close()
		http.ReadRequest(bufio.NewReader(conn))
		io.WriteString(conn, text)
	})
}

// handshakes as a peer with other ideas.
func handshakesAs(local mux.Local) func(testing.TB, net.Listener) {
	return clustertest.AfterUpgrade(func(conn net.Conn) { mux.ServerHandshake(conn, time.Time{}, local, nil) })
}

var foreignServers = []foreignServer{
	{"it accepts and says nothing", clustertest.EachConn(func(conn net.Conn) { io.Copy(io.Discard, conn) }), []string{"no answer"}},
	{"it accepts and hangs up", clustertest.EachConn(func(conn net.Conn) { conn.Close() }), []string{"the other end closed the connection"}},
	{"it hangs up after the request", respondWith(""), []string{"the other end closed the connection"}},
	{"it stops in the middle of a line", respondWith("HTTP/1.1 101 Switch"), []string{"the other end closed the connection"}},
	{"it never ends its header", respondWith("HTTP/1.1 101 Switching Protocols\r\n" + strings.Repeat("X: y\r\n", 1<<14)), []string{"its header is longer than 8192 bytes"}},
	{"it speaks something else", respondWith("SSH-2.0-OpenSSH_9.7\r\n"), []string{"no HTTP answer", "SSH-2.0"}},
	{"another program, 404", httpServer(http.NotFound), []string{"no peer answers at /_peercache/v1/connect there (Config.Path): 404 Not Found", "404 page not found"}},
	{"another program, 200", httpServer(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "hello\x1b[31m") }), []string{"did not upgrade to peercache/1: 200 OK", `"hello\x1b[31m"`}},
	{"another program, a redirect", httpServer(http.RedirectHandler("/login", http.StatusFound).ServeHTTP), []string{"did not upgrade to peercache/1: 302 Found"}},
	{"another program, websockets", respondWith("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n"), []string{"did not upgrade to peercache/1: 101"}},
	{"a newer peercache", respondWith("HTTP/1.1 426 Upgrade Required\r\nUpgrade: peercache/2\r\nContent-Length: 22\r\n\r\nspeaks peercache/2 now"), []string{"did not upgrade to peercache/1: 426 Upgrade Required", "speaks peercache/2 now"}},
	{"a body that never ends", clustertest.EachConn(func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 503 No\r\nContent-Length: 100\r\n\r\nlater")
		io.Copy(io.Discard, conn)
	}), []string{"503 Service Unavailable", "later"}},
	{"TLS, and HTTP behind it", func(t testing.TB, listener net.Listener) {
		httpServer(http.NotFound)(t, tls.NewListener(listener, clustertest.NewAuthority(t).OneWay(t, "10.0.0.2")))
	}, []string{"the other end speaks TLS and this node does not (Config.TLS)"}},
	{"TLS that answers with an alert", respondWith("\x15\x03\x01\x00\x02\x02\x46"), []string{"the other end speaks TLS and this node does not (Config.TLS)"}},
	{"it hangs in the handshake", clustertest.AfterUpgrade(func(conn net.Conn) { io.Copy(io.Discard, conn) }), []string{"no answer"}},
	{"it hangs up in the handshake", clustertest.AfterUpgrade(func(net.Conn) {}), []string{"handshake", "the other end closed the connection"}},
	{"nonsense in the handshake", clustertest.AfterUpgrade(func(conn net.Conn) {
		io.WriteString(conn, strings.Repeat("nonsense", 1000))
		io.Copy(io.Discard, conn)
	}), []string{"handshake", "malformed"}},
	{"another version of the protocol", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: ring.Shards}, MinVersion: 3, MaxVersion: 4,
	}), []string{"no common version", "peer supports versions 3 to 4, this node supports 2 to 2"}},
	{"the version before", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: ring.Shards}, MinVersion: 1, MaxVersion: 1,
	}), []string{"no common version", "peer supports versions 1 to 1, this node supports 2 to 2"}},
	{"another number of shards", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/_peercache/", Incarnation: 1, Shards: 16},
	}), []string{"shard count mismatch", fmt.Sprintf("peer has 16 shards, this node has %d", ring.Shards)}},
	{"another cluster", handshakesAs(mux.Local{
		Self: mux.Identity{Cluster: "/other/", Incarnation: 1, Shards: ring.Shards},
	}), []string{"cluster mismatch", `peer is in cluster "/other/", this node is in "/_peercache/"`, "(Config.Path)"}},
}

// Whatever is found at a seed's address, Start succeeds, Stats and the log say
// what is wrong, the log once, and when a peer is there instead it is joined.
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
				n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Join: []string{addr}, Logger: logs.Logger()}))
				require.NoError(t, n.WaitReady(t.Context()), "it is active, alone")
				seed := n.Stats().Seeds[0]
				require.Equal(t, addr, seed.Addr)
				require.Zero(t, seed.LastContact)
				for _, text := range append(s.texts, "peercache: join "+addr+": ") {
					require.ErrorContains(t, seed.Err, text)
				}
				time.Sleep(5 * time.Minute)
				require.Len(t, logs.Matching("cannot join through a seed", "seed="+addr), 1, "once, not per round")

				require.NoError(t, listener.Close())
				time.Sleep(20 * time.Second)
				require.ErrorContains(t, n.Stats().Seeds[0].Err, "connection refused")
				require.Len(t, logs.Matching("cannot join through a seed", "seed="+addr), 2, "it is another fault now")

				other := clustertest.StartNode(t, clustertest.ListenAt(t, nw, addr, peercache.Config{}))
				clustertest.WaitAgreed(t, n, other)
				clustertest.Eventually(t, "the seed is well", func() bool { return n.Stats().Seeds[0].Err == nil })
				require.Equal(t, 1, strings.Count(logs.Text(), "a seed answers again"))
				require.NotZero(t, n.Stats().Seeds[0].LastContact)
			})
		})
	}
}

// The same where the real network words the errors: they hold the port that
// the system picked for each attempt.
func TestForeignServerAtSeedAddressOnLoopback(t *testing.T) {
	for _, s := range foreignServers {
		if s.name == "it accepts and says nothing" || s.name == "it hangs in the handshake" || s.name == "a body that never ends" {
			continue // they take their time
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
			n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{addr}, Logger: logs.Logger()})
			for _, text := range append(s.texts, "peercache: join "+addr+": ") {
				require.ErrorContains(t, n.Stats().Seeds[0].Err, text)
			}
			for counted.accepted.Load() < 8 {
				n.Rediscover()
				time.Sleep(time.Millisecond)
			}
			require.NoError(t, n.Close())
			require.Len(t, logs.Matching("cannot join through a seed", "seed="+addr), 1, "once, not per round")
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
	addr := clustertest.FreeAddr(t)
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{addr}, Logger: logs.Logger()})
	require.EqualError(t, n.Stats().Seeds[0].Err,
		fmt.Sprintf("peercache: join %s: connect: connection refused", addr))
	require.Len(t, logs.Matching("cannot join through a seed", "seed="+addr, "connection refused"), 1)
}

func TestSeedThatDoesNotResolve(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var logs clustertest.LogRecorder
		n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Join: []string{"cache.example:7600"}, Logger: logs.Logger()}))
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "peercache: join cache.example:7600: lookup cache.example")
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "no such host")
		time.Sleep(5 * time.Minute)
		require.Len(t, logs.Matching("cannot join through a seed"), 1)

		// Of several addresses each has its own fault, told once, in whatever
		// order the name service gives them.
		idleHost := nw.Host("10.0.0.9") // a host where no member listens
		nw.SetName("cache.example", "10.0.0.8", idleHost.Name())
		time.Sleep(20 * time.Second)
		nw.SetName("cache.example", idleHost.Name(), "10.0.0.8")
		time.Sleep(20 * time.Second)
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "join 10.0.0.8:7600: ")
		require.ErrorContains(t, n.Stats().Seeds[0].Err, "join 10.0.0.9:7600: ")
		require.Len(t, logs.Matching("cannot join through a seed"), 2)
	})
}

// Two nodes that are not set up alike. Each says so.
func TestPeerWithMismatchedConfig(t *testing.T) {
	long.Test(t)
	ca := clustertest.NewAuthority(t)
	for _, c := range []struct {
		is           string
		mine, theirs peercache.Config
		text         string // of the seed's error
		theirLog     string // what the other end logs; empty: nothing
	}{
		{
			"another secret",
			peercache.Config{Secret: "secret a"}, peercache.Config{Secret: "secret b"},
			"secret mismatch: peer does not accept this node's secret (Config.Secret, AcceptSecrets)",
			"secret mismatch: peer did not authenticate with an accepted secret (Config.Secret, AcceptSecrets)",
		}, {
			"a secret here only",
			peercache.Config{Secret: "secret a"}, peercache.Config{},
			"secret mismatch: this node has a secret but the peer does not (Config.Secret, AcceptSecrets)",
			"secret mismatch: peer has a secret but this node does not (Config.Secret, AcceptSecrets)",
		}, {
			"a secret there only",
			peercache.Config{}, peercache.Config{Secret: "secret a"},
			"secret mismatch: peer has a secret but this node does not (Config.Secret, AcceptSecrets)",
			"secret mismatch: this node has a secret but the peer does not (Config.Secret, AcceptSecrets)",
		}, {
			"TLS here only",
			peercache.Config{TLS: ca.Mutual(t, "10.0.0.1")}, peercache.Config{},
			"the other end does not speak TLS and this node does (Config.TLS)", "",
		}, {
			"TLS there only",
			peercache.Config{}, peercache.Config{TLS: ca.Mutual(t, "10.0.0.2")},
			"the other end speaks TLS and this node does not (Config.TLS)", "",
		}, {
			"another path",
			peercache.Config{Path: "/a/"}, peercache.Config{Path: "/b/"},
			`no peer answers at /a/v1/connect there (Config.Path): 404 Not Found: "peercache: peers connect at /b/v1/connect"`, "",
		},
	} {
		t.Run(c.is, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				var mine, theirs clustertest.LogRecorder
				c.mine.Logger, c.theirs.Logger = mine.Logger(), theirs.Logger()
				c.mine.Name, c.mine.Join = "mine", []string{"10.0.0.2:7600"}
				other := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.2:7600", c.theirs))
				n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", c.mine))
				err := n.Stats().Seeds[0].Err
				require.ErrorContains(t, err, "peercache: join 10.0.0.2:7600: ")
				require.ErrorContains(t, err, c.text)

				time.Sleep(5 * time.Minute)
				require.Len(t, n.Members(), 1)
				require.Len(t, other.Members(), 1)
				require.Len(t, mine.Matching("cannot join through a seed", "seed=10.0.0.2:7600"), 1, "once, not per round")
				if c.theirLog == "" {
					require.Empty(t, theirs.Matching("connection refused"))
					return
				}
				require.Len(t, theirs.Matching("connection refused", "remote=10.0.0.1:", c.theirLog), 1, theirs.Text())
				require.Empty(t, theirs.Matching("connection refused", "mine"), "it has not told who it is")
				require.Len(t, theirs.Matching("connection refused"), 1, "once, not per round")
				require.Greater(t, other.Stats().ConnsRejected, uint64(5))
			})
		})
	}
}

// A handler that serves a node below a path other than its own. Path says which
// cluster it is, too.
func TestPeerOfAnotherCluster(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var theirs clustertest.LogRecorder
		other := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{Path: "/b/", Logger: theirs.Logger()}))
		clustertest.ServeHTTP(t, nw, "10.0.0.2:80", &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.URL.Path = strings.Replace(r.URL.Path, "/a/", "/b/", 1)
			other.ServeHTTP(w, r)
		})})
		require.NoError(t, other.WaitReady(t.Context()))
		n := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Name: "mine", Path: "/a/", Join: []string{"10.0.0.2:80"}}))
		require.ErrorContains(t, n.Stats().Seeds[0].Err, `cluster mismatch: peer is in cluster "/b/", this node is in "/a/" (Config.Path)`)
		synctest.Wait() // it refuses first, and logs then
		require.Len(t, theirs.Matching("connection refused", `peer="mine (10.0.0.1:7600)"`, `peer is in cluster \"/a/\", this node is in \"/b/\" (Config.Path)`), 1, theirs.Text())
		require.Len(t, other.Members(), 1)
	})
}

// A client says the same of its seeds as a member does.
func TestClientWithFailingSeeds(t *testing.T) {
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
		require.Len(t, logs.Matching("cannot join through a seed"), 2)
		require.Empty(t, client.Members())
		require.Empty(t, client.Owners("users", "42"))
		waiting, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.ErrorIs(t, client.WaitReady(waiting), context.DeadlineExceeded)
	})
}
