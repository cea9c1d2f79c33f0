package network

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A fakeAddrListener is a listener whose Addr method returns addr instead of
// the real address.
type fakeAddrListener struct {
	net.Listener
	addr net.Addr
}

func (l fakeAddrListener) Addr() net.Addr { return l.addr }

// A textAddr is a net.Addr that is not a TCP address.
type textAddr string

func (textAddr) Network() string  { return "mem" }
func (a textAddr) String() string { return string(a) }

func TestStartRequiresAuthentication(t *testing.T) {
	type config = peercache.Config
	ca := clustertest.NewAuthority(t)
	withTLS := func(c *tls.Config) config {
		c.Certificates = ca.OneWay(t, "127.0.0.1").Certificates
		return config{TLS: c}
	}
	withAuth := func(auth tls.ClientAuthType) config {
		return withTLS(&tls.Config{ClientAuth: auth, ClientCAs: ca.Pool()})
	}
	verify := func(tls.ConnectionState) error { return nil }
	choose := func(*tls.ClientHelloInfo) (*tls.Config, error) { return nil, nil }
	all := &net.TCPAddr{Port: 1}
	for _, c := range []struct {
		name   string
		starts bool
		addr   net.Addr
		cfg    config
	}{
		{"Listen", false, nil, config{Listen: ":0", Advertise: "127.0.0.1:1"}},
		{"wildcard", false, all, config{}},
		{"private address", false, &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1)}, config{}},
		{"unknown network", false, textAddr("a-name"), config{}},
		{"mounted", false, nil, config{Advertise: "127.0.0.1:1"}},
		{"custom dialer", false, all, config{DialContext: new(net.Dialer).DialContext}},
		{"no certificate", false, all, withAuth(tls.NoClientCert)},
		{"requested certificate", false, all, withAuth(tls.RequestClientCert)},
		{"any certificate", false, all, withAuth(tls.RequireAnyClientCert)},
		{"optional certificate", false, all, withAuth(tls.VerifyClientCertIfGiven)},
		{"system authorities", false, all, withTLS(&tls.Config{ClientAuth: tls.RequireAndVerifyClientCert})},
		{"only a verifier", false, all, withTLS(&tls.Config{VerifyConnection: verify})},
		{"only GetConfigForClient", false, all, withTLS(&tls.Config{GetConfigForClient: choose})},

		{"secret", true, all, config{Secret: "of the whole cluster"}},
		{"insecure", true, all, config{Insecure: true}},
		{"mutual TLS", true, all, withAuth(tls.RequireAndVerifyClientCert)},
		{"verifier", true, all, withTLS(&tls.Config{ClientAuth: tls.RequireAnyClientCert, VerifyConnection: verify})},
		{"loopback", true, nil, config{Listen: "localhost:0"}},
		{"IPv6 loopback", true, &net.TCPAddr{IP: net.IPv6loopback}, config{}},
		{"Unix socket", true, &net.UnixAddr{Net: "unix", Name: "socket"}, config{}},
		{"standalone", true, nil, config{}},
		{"client", true, nil, config{Client: true, Join: []string{"127.0.0.1:1"}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.addr != nil {
				listener, err := net.Listen("tcp", "127.0.0.1:0")
				require.NoError(t, err)
				c.cfg.Listener = fakeAddrListener{listener, c.addr}
				c.cfg.Advertise = listener.Addr().String()
			}
			if c.starts {
				clustertest.StartNode(t, c.cfg)
				return
			}
			_, err := peercache.Start(t.Context(), c.cfg)
			require.ErrorAs(t, err, new(*peercache.ConfigError))
			require.ErrorContains(t, err, "openssl rand -hex 32")
		})
	}
}

func TestUnauthenticatedNodeInMemoryWarns(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const warning = "peer port is unauthenticated"
		var logs clustertest.LogRecorder
		nw := peercachetest.NewCluster(t, 1, func(_ int, c *peercache.Config) { c.Logger = logs.Logger() }).Network
		require.Empty(t, logs.Matching(warning))
		cfg := peercache.Config{Logger: logs.Logger()}
		clustertest.StartNode(t, clustertest.ListenAt(t, nw, "10.1.0.1:80", cfg))
		clustertest.StartNode(t, clustertest.AdvertiseAt(nw, "10.1.0.2:80", cfg))
		require.Len(t, logs.Matching(warning), 2)
	})
}

func TestMountingDoesNotExposeALoopbackNode(t *testing.T) {
	server := httptest.NewServer(clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0"}))
	defer server.Close()
	client := clustertest.StartNode(t, peercache.Config{Client: true, Join: []string{server.Listener.Addr().String()}})
	require.ErrorContains(t, client.Stats().Seeds[0].Err, "a mounted node must authenticate its peers")
}

// A stateListener wraps TLS connections, but exposes their state.
type stateListener struct{ net.Listener }

func (l stateListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &struct{ *tls.Conn }{conn.(*tls.Conn)}, nil
}

// TestClientCertificates checks that a node in a permissive HTTP server admits the
// same peers as a node with its own listener.
func TestClientCertificates(t *testing.T) {
	long.Medium(t)
	const host, addr, secret = "10.0.0.1", "10.0.0.1:443", "of the whole cluster"
	ca := clustertest.NewAuthority(t)
	member := ca.Mutual(t, host)
	foreign := clustertest.NewAuthority(t).OneWay(t, host)
	foreign.RootCAs = ca.Pool()
	permissive := ca.OneWay(t, host)
	permissive.ClientAuth = tls.RequestClientCert
	pinned := func(der []byte) error {
		if !bytes.Equal(der, member.Certificates[0].Certificate[0]) {
			return errors.New("private reason")
		}
		return nil
	}
	custom := func(c *tls.Config) *tls.Config {
		c.Certificates = member.Certificates
		c.RootCAs = ca.Pool()
		c.ClientAuth = tls.RequireAnyClientCert
		return c
	}
	choosing := func(c *tls.Config) *tls.Config {
		return custom(&tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			return c, nil
		}})
	}
	for name, c := range map[string]struct {
		admitsMember bool
		secret       string
		tls          *tls.Config
	}{
		"ClientCAs":            {true, "", member},
		"ClientCAs and secret": {true, secret, member},
		"chooses mutual TLS":   {true, "", choosing(member)},
		"chooses no verifier":  {false, "", choosing(permissive)},
		"chooses nil":          {false, "", choosing(nil)},
		"VerifyConnection": {true, "", custom(&tls.Config{
			VerifyConnection: func(s tls.ConnectionState) error { return pinned(s.PeerCertificates[0].Raw) },
		})},
		"VerifyPeerCertificate": {true, "", custom(&tls.Config{
			VerifyPeerCertificate: func(raw [][]byte, _ [][]*x509.Certificate) error { return pinned(raw[0]) },
		})},
	} {
		for _, mode := range []string{"listening", "mounted", "wrapped", "hidden"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				clustertest.Bubble(t, func(t *testing.T) {
					nw := peercachetest.NewNetwork()
					quiet := slog.New(slog.DiscardHandler)
					cfg := clustertest.ListenAt(t, nw, addr,
						peercache.Config{Advertise: addr, Secret: c.secret, TLS: c.tls, Logger: quiet})
					l := tls.NewListener(cfg.Listener, permissive)
					l = map[string]net.Listener{
						"mounted": l, "wrapped": stateListener{l}, "hidden": opaqueListener{l},
					}[mode]
					if l != nil {
						cfg.Listener = nil
					}
					server := newServer(clustertest.StartNode(t, cfg))
					if l != nil {
						defer server.Close()
						go server.Serve(l)
					}
					for i, peer := range []*tls.Config{member, foreign, {RootCAs: ca.Pool()}} {
						err := clustertest.StartNode(t, peercache.Config{
							Client: true, Secret: c.secret, TLS: peer, Logger: quiet,
							Join: []string{addr}, DialContext: nw.DialContext,
						}).Stats().Seeds[0].Err
						admitted := peer == member && c.admitsMember && mode != "hidden"
						require.Equal(t, admitted, err == nil, "peer %d: %v", i, err)
						require.NotContains(t, fmt.Sprint(err), "private reason")
					}
				})
			})
		}
	}
}

// A wrapper with a ConnectionState method provides the channel binding, so the
// node does not fall back to inner TLS.
func TestWrapperProvidesChannelBinding(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const addr = "10.0.0.1:443"
		nw := peercachetest.NewNetwork()
		cfg := peercache.Config{Secret: "of the whole cluster", TLS: clustertest.NewAuthority(t).OneWay(t, "10.0.0.1")}
		server := newServer(clustertest.StartNode(t, clustertest.AdvertiseAt(nw, addr, cfg)))
		defer server.Close()
		listener, err := nw.Listen(addr)
		require.NoError(t, err)
		go server.Serve(stateListener{tls.NewListener(listener, cfg.TLS)})
		proxy := &mitmProxy{dial: nw.DialContext, nodeTLS: cfg.TLS, peerTLS: cfg.TLS}
		cfg.Client = true
		cfg.Join = []string{addr}
		cfg.DialContext = proxy.DialContext
		require.ErrorContains(t, clustertest.StartNode(t, cfg).Stats().Seeds[0].Err, "TLS is not end-to-end")
	})
}
