package clustertest

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/peercachetest"
)

// RequestUpgrade sends an HTTP upgrade request to h and returns the recorded
// response.
func RequestUpgrade(h http.Handler, path, upgrade string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, path, nil)
	r.Header.Set("Connection", "Upgrade")
	r.Header.Set("Upgrade", upgrade)
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

// AdvertiseAt returns a copy of cfg for a node that advertises addr on an
// in-memory network. The caller must serve the node's handler at that address.
func AdvertiseAt(nw *peercachetest.Network, addr string, cfg peercache.Config) peercache.Config {
	cfg.Advertise = addr
	cfg.DialContext = nw.Host(addr).DialContext
	return cfg
}

// ServeHTTP runs server at addr on an in-memory network until the test ends.
func ServeHTTP(t testing.TB, nw *peercachetest.Network, addr string, server *http.Server) *http.Server {
	t.Helper()
	listener, err := nw.Host(addr).Listen(addr)
	require.NoError(t, err)
	t.Cleanup(func() { server.Close() })
	go func() {
		if server.TLSConfig != nil {
			server.ServeTLS(listener, "", "")
		} else {
			server.Serve(listener)
		}
	}()
	return server
}

// ListenAt returns a copy of cfg for a node that listens at addr on an
// in-memory network.
func ListenAt(t testing.TB, nw *peercachetest.Network, addr string, cfg peercache.Config) peercache.Config {
	t.Helper()
	host := nw.Host(addr)
	listener, err := host.Listen(addr)
	require.NoError(t, err)
	cfg.Listener = listener
	cfg.DialContext = host.DialContext
	return cfg
}

// EachConn returns a server that runs f in a goroutine for each connection,
// until its listener is closed.
func EachConn(f func(conn net.Conn)) func(testing.TB, net.Listener) {
	return func(_ testing.TB, listener net.Listener) {
		go func() {
			for {
				conn, err := listener.Accept()
				if err != nil {
					return
				}
				go f(conn)
			}
		}()
	}
}

// AfterUpgrade returns a server that accepts the HTTP upgrade of each
// connection and then calls f.
func AfterUpgrade(f func(conn net.Conn)) func(testing.TB, net.Listener) {
	return EachConn(func(conn net.Conn) {
		defer conn.Close()
		if _, err := http.ReadRequest(bufio.NewReader(conn)); err != nil {
			return
		}
		io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\n"+
			"Connection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n")
		f(conn)
	})
}
