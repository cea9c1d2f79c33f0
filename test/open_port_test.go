package test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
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

// startAndCaptureLogs starts and closes a node whose listener reports the
// address addr. It returns the warnings sent to the node's logger and the
// output of slog's default logger.
func startAndCaptureLogs(t *testing.T, addr net.Addr, cfg peercache.Config) (logged, toDefault string) {
	t.Helper()
	var all bytes.Buffer
	before := slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(&all, nil)))
	defer slog.SetDefault(before)
	var logs clustertest.LogRecorder
	switch cfg.Logger {
	case nil:
		cfg.Logger = logs.Logger()
	case noLogger:
		cfg.Logger = nil
	}
	if addr != nil {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		cfg.Listener, cfg.Advertise = fakeAddrListener{listener, addr}, listener.Addr().String()
	}
	n, err := peercache.Start(context.Background(), cfg)
	require.NoError(t, err)
	require.NoError(t, n.Close())
	return strings.Join(logs.Matching("level=WARN"), "\n"), all.String()
}

// noLogger is a sentinel that makes startAndCaptureLogs leave Config.Logger
// nil.
var noLogger = slog.New(slog.DiscardHandler)

// TestNodeWarnsOfAnOpenPort checks that a node that accepts unauthenticated
// peers on a public address logs one warning at startup, even without a Logger.
func TestNodeWarnsOfAnOpenPort(t *testing.T) {
	ca := clustertest.NewAuthority(t)
	with := func(change func(*tls.Config)) *tls.Config {
		c := ca.OneWay(t, "127.0.0.1")
		change(c)
		return c
	}
	v4, v6 := &net.TCPAddr{IP: net.IPv4zero, Port: 1}, &net.TCPAddr{IP: net.IPv6unspecified, Port: 1}
	for name, c := range map[string]struct {
		addr  net.Addr
		cfg   peercache.Config
		warns bool
	}{
		"IPv4 wildcard":           {v4, peercache.Config{}, true},
		"IPv6 wildcard":           {v6, peercache.Config{}, true},
		"wildcard":                {&net.TCPAddr{Port: 1}, peercache.Config{}, true},
		"wildcard as text":        {textAddr(":7600"), peercache.Config{}, true},
		"IPv6 wildcard as text":   {textAddr("[::]:7600"), peercache.Config{}, true},
		"TLS without client auth": {v4, peercache.Config{TLS: with(func(*tls.Config) {})}, true},
		"TLS with RequestClientCert": {v4, peercache.Config{
			TLS: with(func(c *tls.Config) { c.ClientAuth = tls.RequestClientCert }),
		}, true},
		"TLS with RequireAnyClientCert": {v4, peercache.Config{
			TLS: with(func(c *tls.Config) { c.ClientAuth = tls.RequireAnyClientCert }),
		}, true},
		"TLS with VerifyClientCertIfGiven": {v4, peercache.Config{TLS: with(func(c *tls.Config) {
			c.ClientAuth, c.ClientCAs = tls.VerifyClientCertIfGiven, ca.Pool()
		})}, true},
		"mounted": {nil, peercache.Config{Advertise: "10.0.0.1:80"}, true},

		"mounted on loopback": {nil, peercache.Config{Advertise: "127.0.0.1:1"}, false},
		"mounted, with a secret": {nil, peercache.Config{
			Advertise: "10.0.0.1:80",
			Secret:    "of the whole cluster",
		}, false},

		"a secret":   {v4, peercache.Config{Secret: "of the whole cluster"}, false},
		"mutual TLS": {v4, peercache.Config{TLS: ca.Mutual(t, "127.0.0.1")}, false},
		"a secret and TLS": {v6, peercache.Config{
			Secret: "of the whole cluster",
			TLS:    ca.OneWay(t, "127.0.0.1"),
		}, false},
		"custom VerifyPeerCertificate": {v4, peercache.Config{TLS: with(func(c *tls.Config) {
			c.ClientAuth = tls.RequireAnyClientCert
			c.VerifyPeerCertificate = func([][]byte, [][]*x509.Certificate) error { return nil }
		})}, false},
		"loopback":        {&net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}, peercache.Config{}, false},
		"one address":     {&net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 1}, peercache.Config{}, false},
		"no listener":     {nil, peercache.Config{}, false},
		"another network": {textAddr("a-name"), peercache.Config{}, false},
	} {
		t.Run(name, func(t *testing.T) {
			const text = "peer port is unauthenticated"
			logged, toDefault := startAndCaptureLogs(t, c.addr, c.cfg)
			require.Empty(t, toDefault, "the default logger should not be used if Logger is set")
			if c.warns {
				require.Equal(t, 1, strings.Count(logged, text), logged)
				require.Contains(t, logged, "listen="+cmp.Or(c.cfg.Advertise, fmt.Sprint(c.addr)))
			} else {
				require.NotContains(t, logged, text)
			}

			c.cfg.Logger = noLogger
			_, toDefault = startAndCaptureLogs(t, c.addr, c.cfg)
			if c.warns {
				require.Equal(t, 1, strings.Count(toDefault, text), toDefault)
				require.Equal(t, 1, strings.Count(toDefault, "level="), "want exactly one log record: %s", toDefault)
			} else {
				require.NotContains(t, toDefault, text)
			}
			c.cfg.Logger = slog.New(slog.DiscardHandler)
			_, toDefault = startAndCaptureLogs(t, c.addr, c.cfg)
			require.Empty(t, toDefault, "a discarding Logger should silence the warning")
		})
	}
}
