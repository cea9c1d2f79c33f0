package node

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

const upgradeHeader = peer.UpgradeToken

// newServer returns an HTTP server for h with default settings.
func newServer(h http.Handler) *http.Server { return &http.Server{Handler: h} }

// newMuxWithNode returns a ServeMux with n mounted at path and an application
// handler at "/".
func newMuxWithNode(path string, n *peercache.Node) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle(path, n)
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "application handler") })
	return mux
}

// TestMountedNodes forms a cluster of nodes that are mounted as handlers in the
// application's HTTP servers, at various paths.
func TestMountedNodes(t *testing.T) {
	for _, path := range []string{"", "/internal/cache/", "/"} {
		t.Run("path "+path, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				var nodes []*peercache.Node
				var addrs []string
				for i := range 3 {
					addr := fmt.Sprintf("10.0.0.%d:80", i+1)
					addrs = append(addrs, addr)
					n := clustertest.StartNode(
						t,
						clustertest.AdvertiseAt(nw, addr, peercache.Config{Path: path, Join: addrs}),
					)
					mount := path
					if mount == "" {
						mount = "/_peercache/"
					}
					handler := http.Handler(n)
					if path != "/" {
						handler = newMuxWithNode(mount, n)
					}
					clustertest.ServeHTTP(t, nw, addr, &http.Server{Handler: handler})
					nodes = append(nodes, n)
				}
				clustertest.WaitAgreed(t, nodes...)
				for i, n := range nodes {
					require.Equal(t, addrs[i], n.Addr())
					require.NoError(t, n.Stats().AnnounceErr)
				}
				if path != "/" {
					client := http.Client{
						Transport: &http.Transport{DialContext: nw.DialContext, DisableKeepAlives: true},
					}
					response, err := client.Get("http://10.0.0.1:80/")
					require.NoError(t, err)
					body, _ := io.ReadAll(response.Body)
					response.Body.Close()
					require.Equal(t, "application handler", string(body))
				}
				require.NoError(t, nodes[0].Shutdown(context.Background()))
				clustertest.WaitAgreed(t, nodes[1:]...)
			})
		})
	}
}

// TestMountedNodeBeforeItsServerServes checks that a mounted node joins the
// cluster only after it can reach itself at its advertised address. Until then
// it uses the cluster like a client.
func TestMountedNodeBeforeItsServerServes(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		const addr = "10.1.0.1:80"
		var logs clustertest.LogRecorder
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(
				c.Network,
				addr,
				peercache.Config{Join: []string{c.Addr(0)}, Logger: logs.Logger()},
			),
		)
		requireClientOnly := func() {
			for _, m := range c.Nodes {
				require.Len(t, m.Members(), 2, "the members should not list the mounted node yet")
			}
			require.Equal(t, peercache.MemberJoining, n.Stats().State)
			require.Len(t, n.Members(), 3, "the node should list the members and itself")
			require.Equal(t, c.Nodes[0].Owners("users", "42"), n.Owners("users", "42"))
			require.NoError(t, clustertest.InternalsOf(n).RequestView(context.Background(), c.Nodes[1].Self()))
			require.Error(t, n.Stats().AnnounceErr)
			require.NoError(t, n.Stats().Seeds[0].Err)
		}
		clustertest.Eventually(
			t,
			"the node reports an AnnounceErr",
			func() bool { return n.Stats().AnnounceErr != nil },
		)
		requireClientOnly()
		require.ErrorContains(t, n.Stats().AnnounceErr, "peercache: Advertise 10.1.0.1:80: ")
		require.ErrorContains(t, n.Stats().AnnounceErr, "connection refused")
		ended, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		require.ErrorIs(t, n.WaitReady(ended), context.DeadlineExceeded)
		requireClientOnly()

		c.Start(2) // The node still learns of membership changes.
		clustertest.Eventually(t, "the node lists the third member", func() bool { return len(n.Members()) == 4 })
		c.Kill(2)
		clustertest.Eventually(t, "the node removes the dead member", func() bool { return len(n.Members()) == 3 })
		require.Len(t, logs.Matching("join delayed"), 1, "the warning should be logged once, not per attempt")

		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: newMuxWithNode("/_peercache/", n)})
		require.NoError(t, n.WaitReady(context.Background()))
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], n)
		require.NoError(t, n.Stats().AnnounceErr)
	})
}

// The only seed leaves before the server of a mounted node serves. The node joins through the
// members that it has polled, instead of becoming a single-node cluster.
func TestMountedNodeOutlivesItsSeed(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		const addr = "10.1.0.1:80"
		var logs clustertest.LogRecorder
		cfg := peercache.Config{Join: []string{c.Addr(0)}, Logger: logs.Logger()}
		n := clustertest.StartNode(t, clustertest.AdvertiseAt(c.Network, addr, cfg))
		c.Shutdown(0)
		clustertest.Eventually(t, "the node removes its seed", func() bool { return len(n.Members()) == 3 })
		time.Sleep(time.Second)
		dead := len(logs.Matching("member declared dead")) // A poll may miss the state leaving.

		clustertest.ServeHTTP(t, c.Network, addr, newServer(n))
		clustertest.WaitAgreed(t, c.Nodes[1], c.Nodes[2], n)
		require.Len(t, logs.Matching("member declared dead"), dead)
	})
}

// The address of a polled member passes to another deployment just before a mounted node joins.
func TestMountedNodeDoesNotMergeClusters(t *testing.T) {
	long.Medium(t)
	for _, delay := range []time.Duration{300 * time.Millisecond, time.Second} {
		synctest.Test(t, func(t *testing.T) {
			const productionSeed, stagingSeed, reused, addr = "10.0.0.1:80", "10.0.1.1:80", "10.0.0.2:80", "10.0.0.3:80"
			nw := peercachetest.NewNetwork()
			start := func(addr, seed string) *peercache.Node {
				cfg := peercache.Config{Join: []string{seed}}
				return clustertest.StartNode(t, clustertest.ListenAt(t, nw, addr, cfg))
			}
			production := start(productionSeed, productionSeed)
			crashed := start(reused, productionSeed)
			staging := start(stagingSeed, stagingSeed)
			clustertest.WaitAgreed(t, production, crashed)
			cfg := peercache.Config{Join: []string{productionSeed}}
			n := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, addr, cfg))
			time.Sleep(100 * time.Millisecond)
			crashed.Close()
			start(reused, stagingSeed)
			time.Sleep(delay)
			clustertest.ServeHTTP(t, nw, addr, newServer(n))
			time.Sleep(40 * time.Second)
			require.Len(t, production.Members(), 2)
			require.Len(t, staging.Members(), 2)
		})
	}
}

// TestUnreachableMountedNodeWarns checks that a node that is unreachable at its
// advertised address logs a warning, even without a Logger, but only after a
// grace period for startup. The test replaces slog's default logger, so it must
// not run in parallel.
func TestUnreachableMountedNodeWarns(t *testing.T) {
	long.Medium(t)
	var logs clustertest.LogRecorder
	before := slog.Default()
	slog.SetDefault(logs.Logger())
	defer slog.SetDefault(before)
	const text = "cannot join the cluster"
	synctest.Test(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		late := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, "10.1.0.1:80", peercache.Config{Join: []string{c.Addr(0)}}),
		)
		time.Sleep(5 * time.Second)
		clustertest.ServeHTTP(t, c.Network, "10.1.0.1:80", &http.Server{Handler: late})
		clustertest.WaitAgreed(t, c.Nodes[0], late)
		time.Sleep(5 * time.Minute)
		require.Empty(t, logs.Matching(text))

		clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, "10.1.0.2:80", peercache.Config{Join: []string{c.Addr(0)}}),
		)
		time.Sleep(15 * time.Second)
		require.Len(t, logs.Matching("level=WARN", text, "Config.Advertise", "10.1.0.2:80", "refused"), 1, logs.Text())
		time.Sleep(5 * time.Minute)
		require.InDelta(t, 6, len(logs.Matching(text)), 1, "the warning should be repeated periodically")
	})
}

func TestMountedNodeWithAddressOfAnotherNode(t *testing.T) {
	long.Test(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		const addr = "10.1.0.1:80"
		first := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, addr, peercache.Config{Join: []string{c.Addr(0)}}),
		)
		server := clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: first})
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], first)

		// The second node advertises an address that leads to the first, as can
		// happen behind a load balancer.
		var logs clustertest.LogRecorder
		second := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(
				c.Network,
				addr,
				peercache.Config{Join: []string{c.Addr(0)}, Logger: logs.Logger()},
			),
		)
		time.Sleep(5 * time.Minute)
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], first)
		require.ErrorContains(t, second.Stats().AnnounceErr, "incarnation mismatch")
		require.ErrorContains(t, second.Stats().AnnounceErr, "10.1.0.1:80")
		require.Len(t, logs.Matching("join delayed"), 1)

		require.NoError(t, first.Shutdown(context.Background()))
		require.NoError(t, server.Close())
		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: second})
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], second)
	})
}

func TestMountedNodeAlone(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		n := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.1:80", peercache.Config{}))
		clustertest.ServeHTTP(t, nw, "10.0.0.1:80", &http.Server{Handler: n})
		require.NoError(t, n.WaitReady(context.Background()))
		clustertest.WaitAgreed(t, n)
	})
}

// TestMountedInATimeoutHandler checks that a node behind http.TimeoutHandler,
// which does not support hijacking, logs the cause and stays out of the
// cluster.
func TestMountedInATimeoutHandler(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 2)
		const addr = "10.1.0.1:80"
		var logs clustertest.LogRecorder
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(
				c.Network,
				addr,
				peercache.Config{Join: []string{c.Addr(0)}, Logger: logs.Logger()},
			),
		)
		server := clustertest.ServeHTTP(t, c.Network, addr, &http.Server{
			Handler: http.TimeoutHandler(newMuxWithNode("/_peercache/", n), time.Second, "too late"),
		})
		views := c.Nodes[0].Stats().Views
		time.Sleep(10 * time.Minute)
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1])
		require.Equal(t, views, c.Nodes[0].Stats().Views, "the members' view should not change")
		require.Equal(t, peercache.MemberJoining, n.Stats().State)
		require.ErrorContains(t, n.Stats().AnnounceErr, "501 Not Implemented")
		require.Len(t, logs.Matching("peers cannot connect", "http.TimeoutHandler"), 1)
		require.Len(t, logs.Matching("join delayed", "501"), 1)
		require.Positive(t, n.Stats().ConnsRejected)

		// The node joins once it is mounted outside the TimeoutHandler.
		require.NoError(t, server.Close())
		mux := http.NewServeMux()
		mux.Handle("/", http.TimeoutHandler(http.NotFoundHandler(), time.Second, "too late"))
		mux.Handle("/_peercache/", n)
		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: mux})
		clustertest.WaitAgreed(t, c.Nodes[0], c.Nodes[1], n)
	})
}

// An unwrapper is a ResponseWriter wrapper that implements the Unwrap method
// used by http.ResponseController.
type unwrapper struct{ http.ResponseWriter }

func (u unwrapper) Unwrap() http.ResponseWriter { return u.ResponseWriter }

func TestMountedInAWrapperThatUnwraps(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		n := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.1:80", peercache.Config{}))
		clustertest.ServeHTTP(
			t,
			nw,
			"10.0.0.1:80",
			&http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				n.ServeHTTP(unwrapper{w}, r)
			})},
		)
		require.NoError(t, n.WaitReady(context.Background()))
	})
}

// TestMountedInAServerWithTimeouts checks that the HTTP server's timeouts do
// not apply to upgraded peer connections.
func TestMountedInAServerWithTimeouts(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		var nodes []*peercache.Node
		for i := range 2 {
			addr := fmt.Sprintf("10.0.0.%d:80", i+1)
			n := clustertest.StartNode(
				t,
				clustertest.AdvertiseAt(nw, addr, peercache.Config{Join: []string{"10.0.0.1:80"}}),
			)
			clustertest.ServeHTTP(t, nw, addr, &http.Server{
				Handler:           newMuxWithNode("/_peercache/", n),
				ReadTimeout:       time.Second,
				ReadHeaderTimeout: time.Second,
				WriteTimeout:      time.Second,
				IdleTimeout:       time.Second,
			})
			nodes = append(nodes, n)
		}
		clustertest.WaitAgreed(t, nodes...)
		require.NoError(t, clustertest.InternalsOf(nodes[0]).RequestView(t.Context(), nodes[1].Self()))
		time.Sleep(5 * time.Second)
		views := nodes[0].Stats().Views
		before := nodes[0].Stats().Peers[0]
		for range 10 {
			time.Sleep(30 * time.Second)
			now := nodes[0].Stats().Peers[0]
			require.True(t, now.Connected, "the idle connection should stay open")
			require.Greater(t, now.BytesOut, before.BytesOut, "the original connections should still be in use")
			before = now
		}
		require.Equal(t, views, nodes[0].Stats().Views)
	})
}

func TestMountedInAServerWithTLS(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		ca := clustertest.NewAuthority(t)
		nw := peercachetest.NewNetwork()
		var nodes []*peercache.Node
		for i := range 3 {
			host := fmt.Sprintf("10.0.0.%d", i+1)
			addr := host + ":443"
			n := clustertest.StartNode(
				t,
				clustertest.AdvertiseAt(
					nw,
					addr,
					peercache.Config{Join: []string{"10.0.0.1:443"}, TLS: ca.Mutual(t, host)},
				),
			)
			// The server also offers HTTP/2, which peers must not negotiate.
			clustertest.ServeHTTP(
				t,
				nw,
				addr,
				&http.Server{Handler: newMuxWithNode("/_peercache/", n), TLSConfig: ca.Mutual(t, host)},
			)
			nodes = append(nodes, n)
		}
		clustertest.WaitAgreed(t, nodes...)
	})
}

// TestMountedNodeClosesHijackedConnections checks that closing a node closes
// the connections that it hijacked from the HTTP server.
func TestMountedNodeClosesHijackedConnections(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		const addr = "10.1.0.1:80"
		n := clustertest.StartNode(
			t,
			clustertest.AdvertiseAt(c.Network, addr, peercache.Config{Join: []string{c.Addr(0)}}),
		)
		clustertest.ServeHTTP(t, c.Network, addr, &http.Server{Handler: n})
		clustertest.WaitAgreed(t, c.Nodes[0], n)
		require.NoError(t, clustertest.InternalsOf(c.Nodes[0]).RequestView(t.Context(), n.Self()))
		require.NoError(t, n.Close())
		c.WaitAgree()
		clustertest.Eventually(t, "no connection is left", func() bool { return c.Network.Open() == 0 })
		w := clustertest.RequestUpgrade(n, "/_peercache/v1/connect", upgradeHeader)
		require.Equal(t, http.StatusServiceUnavailable, w.Code)
		require.Contains(t, w.Body.String(), "closed")
	})
}

func TestInvalidUpgradeRequestsAreRejected(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{Advertise: "127.0.0.1:1", Insecure: true})
	const connect = "/_peercache/v1/connect"
	for _, c := range []struct {
		name, method, path, upgrade string
		status                      int
		text                        string
		header                      [2]string
	}{
		{"mount path", "GET", "/_peercache/", upgradeHeader, 404, "peers connect at /_peercache/v1/connect",
			[2]string{}},
		{"another path", "GET", "/", upgradeHeader, 404, "peers connect at /_peercache/v1/connect", [2]string{}},
		{"extra path segment", "GET", connect + "/x", upgradeHeader, 404, "peers connect at", [2]string{}},
		{"another method", "POST", connect, upgradeHeader, 405, "GET only", [2]string{"Allow", "GET"}},
		{"another method without a body", "HEAD", connect, upgradeHeader, 405, "", [2]string{"Allow", "GET"}},
		{"no upgrade", "GET", connect, "", 426, "expected an upgrade to peercache/1",
			[2]string{"Upgrade", "peercache/1"}},
		{"another protocol", "GET", connect, "websocket", 426, "expected an upgrade to peercache/1",
			[2]string{"Upgrade", "peercache/1"}},
		{"another version", "GET", connect, "peercache/2", 426, "expected an upgrade to peercache/1",
			[2]string{"Upgrade", "peercache/1"}},
		{"server without Hijacker", "GET", connect, upgradeHeader, 501, "http.Hijacker", [2]string{}},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := httptest.NewRequest(c.method, c.path, nil)
			if c.upgrade != "" {
				r.Header.Set("Connection", "Upgrade")
				r.Header.Set("Upgrade", c.upgrade)
			}
			w := httptest.NewRecorder()
			n.ServeHTTP(w, r)
			require.Equal(t, c.status, w.Code)
			require.Contains(t, w.Body.String(), c.text)
			if c.header[0] != "" {
				require.Equal(t, c.header[1], w.Header().Get(c.header[0]))
			}
			unauthenticated, all := clustertest.InternalsOf(n).Inbound()
			require.Zero(t, unauthenticated+all, "the request should not hold an admission slot")
		})
	}
}

// TestUpgradeFollowsRFC9110 checks which upgrade requests a node accepts. See
// RFC 9110, section 7.8.
func TestUpgradeFollowsRFC9110(t *testing.T) {
	long.Medium(t)
	const (
		line       = "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n"
		upgrade    = "Upgrade: peercache/1\r\n"
		connection = "Connection: Upgrade\r\n"
	)
	old := strings.Replace(line, "/1.1", "/1.0", 1)
	for _, c := range []struct {
		name, request string
		status        int
	}{
		{"standard request", line + connection + upgrade, 101},
		{"mixed case", line + "cOnNeCtIoN: uPgRaDe\r\nUPGRADE: PeerCache/1\r\n", 101},
		{"with another connection option", line + "Connection: keep-alive, Upgrade\r\n" + upgrade, 101},
		{"options in two lines", line + "Connection: keep-alive\r\nConnection: \t upgrade ,\r\n" + upgrade, 101},
		{"one of several protocols", line + connection + "Upgrade: websocket, h2c ,peercache/1\r\n", 101},
		{"protocols in two lines", line + connection + "Upgrade: websocket\r\n" + upgrade, 101},
		{"with another protocol's headers", line + connection + "Upgrade: peercache/1, websocket\r\n" +
			"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n", 101},
		{"Expect header", line + connection + upgrade + "Expect: 100-continue\r\n", 101},

		{"no Connection", line + upgrade, 426},
		{"an empty Connection", line + "Connection:\r\n" + upgrade, 426},
		{"another option only", line + "Connection: keep-alive\r\n" + upgrade, 426},
		{"option with Upgrade as prefix", line + "Connection: Upgrade-Insecure-Requests\r\n" + upgrade, 426},
		{"options without commas", line + "Connection: keep-alive Upgrade\r\n" + upgrade, 426},
		{"Connection close", line + "Connection: close\r\n" + upgrade, 426},
		{"no Upgrade", line + connection, 426},
		{"an empty Upgrade", line + connection + "Upgrade:\r\n", 426},
		{"another version", line + connection + "Upgrade: peercache/1.1\r\n", 426},
		{"protocol without version", line + connection + "Upgrade: peercache\r\n", 426},
		{"HTTP/1.0", old + connection + upgrade, 426},
		{"HTTP/1.0 with keep-alive", old + "Connection: keep-alive, Upgrade\r\n" + upgrade, 426},
		{"WebSocket upgrade", line + connection + "Upgrade: websocket\r\nOrigin: http://x\r\n" +
			"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n", 426},
		{"h2c upgrade", line + "Connection: Upgrade, HTTP2-Settings\r\n" +
			"Upgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n", 426},
		{"another method", strings.Replace(line, "GET", "OPTIONS", 1) + connection + upgrade, 405},
		{"a body", line + connection + upgrade + "Content-Length: 5\r\n\r\n123", 400},
		{"a chunked body", line + connection + upgrade + "Transfer-Encoding: chunked\r\n\r\n0\r\n", 400},
		{"a POST", strings.Replace(line, "GET", "POST", 1) + connection + upgrade + "Content-Length: 0\r\n", 405},
	} {
		t.Run(c.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				own := clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.0.0.1:80", peercache.Config{}))
				mounted := clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.0.0.2:80", peercache.Config{}))
				clustertest.ServeHTTP(t, nw, "10.0.0.2:80", &http.Server{Handler: mounted})
				for _, n := range []*peercache.Node{own, mounted} {
					conn, err := nw.Host("10.9.9.9").DialContext(t.Context(), "tcp", n.Addr())
					require.NoError(t, err)
					refused := n.Stats().ConnsRejected
					_, err = io.WriteString(conn, c.request+"\r\n")
					require.NoError(t, err)
					response, err := http.ReadResponse(bufio.NewReader(conn), nil)
					require.NoError(t, err)
					require.Equal(t, c.status, response.StatusCode)
					if c.status == 101 || c.status == 426 {
						require.Equal(t, []string{"peercache/1"}, response.Header["Upgrade"])
					}
					if c.status == 405 {
						require.Equal(t, "GET", response.Header.Get("Allow"))
					}
					synctest.Wait()
					unauthenticated, _ := clustertest.InternalsOf(n).Inbound()
					if c.status == 101 {
						require.Equal(t, 1, unauthenticated)
					} else if n == mounted {
						require.Zero(t, unauthenticated, "the request should not hold an admission slot")
						require.GreaterOrEqual(t, n.Stats().ConnsRejected, refused)
					}
					conn.Close()
				}
			})
		})
	}
}

func TestRequestOverHTTP2(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{Advertise: "127.0.0.1:1", Insecure: true})
	server := httptest.NewUnstartedServer(n)
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	response, err := server.Client().Get(server.URL + "/_peercache/v1/connect")
	require.NoError(t, err)
	defer response.Body.Close()
	require.Equal(t, 2, response.ProtoMajor)
	require.Equal(t, http.StatusNotImplemented, response.StatusCode)
	body, _ := io.ReadAll(response.Body)
	require.Contains(t, string(body), "HTTP/1.1")
}

// TestNodeListenerDoesNotOfferHTTP2 checks that the node's own listener
// negotiates HTTP/1.1 even with a client that prefers HTTP/2, which cannot be
// upgraded.
func TestNodeListenerDoesNotOfferHTTP2(t *testing.T) {
	ca := clustertest.NewAuthority(t)
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", TLS: ca.OneWay(t, "127.0.0.1")})
	conn, err := tls.Dial("tcp", n.Addr(), &tls.Config{RootCAs: ca.Pool(), NextProtos: []string{"h2", "http/1.1"}})
	require.NoError(t, err)
	defer conn.Close()
	require.Equal(t, "http/1.1", conn.ConnectionState().NegotiatedProtocol)
}

// TestNodeListenerRespondsToPlainHTTP checks that an ordinary HTTP request to
// the node's own listener gets a helpful 404 response.
func TestNodeListenerRespondsToPlainHTTP(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	conn, err := net.Dial("tcp", n.Addr())
	require.NoError(t, err)
	defer conn.Close()
	_, err = io.WriteString(conn, "GET / HTTP/1.1\r\nHost: x\r\n\r\n")
	require.NoError(t, err)
	answer, err := io.ReadAll(conn)
	require.NoError(t, err)
	require.True(t, strings.HasPrefix(string(answer), "HTTP/1.1 404 Not Found\r\n"), "%s", answer)
	require.Contains(t, string(answer), "peercache: peers connect at /_peercache/v1/connect")
}
