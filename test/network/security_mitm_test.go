package network

import (
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// A mitmProxy is a man in the middle between a node and the peers that it
// dials. It forwards traffic in both directions and passes the bytes to tamper,
// which may modify them.
type mitmProxy struct {
	dial    func(ctx context.Context, network, addr string) (net.Conn, error)
	nodeTLS *tls.Config // server config for TLS with the dialing node, or nil for plaintext
	peerTLS *tls.Config // client config for TLS with the dialed peer, or nil for plaintext
	tamper  func(p []byte)
}

func (m *mitmProxy) DialContext(ctx context.Context, network, addr string) (net.Conn, error) {
	far, err := m.dial(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	node, near := net.Pipe()
	wrapped := near
	if m.nodeTLS != nil {
		wrapped = tls.Server(near, m.nodeTLS)
	}
	if m.peerTLS != nil {
		with := m.peerTLS.Clone()
		with.ServerName, _, _ = net.SplitHostPort(addr)
		far = tls.Client(far, with)
	}
	var once sync.Once
	end := func() {
		once.Do(func() {
			near.Close()
			far.Close()
		})
	}
	pass := func(to, from net.Conn) {
		defer end()
		for b := make([]byte, 64<<10); ; {
			n, err := from.Read(b)
			if m.tamper != nil {
				m.tamper(b[:n])
			}
			if _, werr := to.Write(b[:n]); err != nil || werr != nil {
				return
			}
		}
	}
	go pass(far, wrapped)
	go pass(wrapped, far)
	return node, nil
}

// TestManInTheMiddleCannotReadOrChangeValues checks that a Secret protects
// traffic even without TLS. An attacker on the path sees no keys or values, and
// corrupting the traffic never makes a read return a wrong value.
func TestManInTheMiddleCannotReadOrChangeValues(t *testing.T) {
	long.Medium(t)
	clustertest.Bubble(t, func(t *testing.T) {
		var mu sync.Mutex
		var seen bytes.Buffer
		var tampering atomic.Bool
		var tampered atomic.Int64
		nw := peercachetest.NewNetwork()
		m := &mitmProxy{tamper: func(p []byte) {
			mu.Lock()
			defer mu.Unlock()
			seen.Write(p)
			if tampering.Load() && len(p) > 100 && tampered.Add(1)%5 == 0 {
				p[len(p)/2] ^= 1
			}
		}}
		const secret = "a secret that is long enough"
		owner := clustertest.StartNode(
			t,
			clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Secret: secret}),
		)
		m.dial = nw.Host("10.0.0.2").DialContext
		var logs clustertest.LogRecorder
		client := clustertest.StartNode(t, peercache.Config{
			Client:      true,
			Secret:      secret,
			Join:        []string{owner.Addr()},
			DialContext: m.DialContext,
			Logger:      logs.Logger(),
		})
		opts := peercache.Options[string]{MaxBytes: 64 << 20}
		clustertest.NewCache(t, owner, opts)
		cache := clustertest.NewCache(t, client, opts)
		const value = "what only those who know the secret may read"
		require.NoError(t, cache.Set(t.Context(), "key-that-nobody-sees", value))
		tampering.Store(true)
		answers := 0
		start := time.Now()
		for i := range 200 {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			written := strings.Repeat("0123456789", 30)
			if cache.Set(ctx, "other", written) == nil {
				if got, err := cache.Get(ctx, "other"); err == nil {
					require.Equal(t, written, got, i)
					answers++
				}
			}
			cancel()
		}
		require.NotZero(t, tampered.Load())
		require.NotEmpty(t, logs.Matching("message authentication failed"))
		require.LessOrEqual(t, len(logs.Matching("message authentication failed")), 1+int(time.Since(start).Minutes()))
		tampering.Store(false)
		time.Sleep(10 * time.Second)
		got, err := cache.Get(t.Context(), "key-that-nobody-sees")
		require.NoError(t, err)
		require.Equal(t, value, got)
		require.NotZero(t, answers, "some reads should succeed")
		mu.Lock()
		defer mu.Unlock()
		require.NotContains(t, seen.String(), "nobody-sees")
		require.NotContains(t, seen.String(), "what only those")
		require.NotContains(t, seen.String(), "0123456789")
	})
}

// TestTLSTerminatingProxyIsDetected checks that TLS must be end to end if a
// Secret is set. The handshake fails if a proxy terminates TLS, even with a
// valid certificate.
func TestTLSTerminatingProxyIsDetected(t *testing.T) {
	ca := clustertest.NewAuthority(t)
	ours := func() *tls.Config { return ca.OneWay(t, "10.0.0.1", "10.0.0.2") }
	old := ours()
	old.MaxVersion = tls.VersionTLS12
	for _, c := range []struct {
		name                     string
		client, near, far, owner *tls.Config
		secret, text             string
	}{
		{name: "proxy between the nodes", client: ours(), near: ours(), far: ours(), owner: ours(),
			secret: "a secret of sixteen",
			text:   "TLS is not end-to-end: TLS is terminated by a proxy or attacker between the nodes (Config.TLS"},
		{name: "proxy terminates TLS for the server", client: ours(), near: ours(), secret: "a secret of sixteen",
			text: "TLS is not end-to-end: this node uses TLS but the peer does not (Config.TLS"},
		{name: "proxy originates TLS for the client", far: ours(), owner: ours(), secret: "a secret of sixteen",
			text: "TLS is not end-to-end: peer uses TLS but this node does not (Config.TLS"},
		{name: "without a secret", client: ours(), near: ours()},
		{name: "TCP passthrough", client: ours(), owner: ours(), secret: "a secret of sixteen"},
		{name: "TLS 1.2", client: old, owner: ours(), secret: "a secret of sixteen"},
	} {
		t.Run(c.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				nw := peercachetest.NewNetwork()
				owner := clustertest.StartNode(
					t,
					clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{Secret: c.secret, TLS: c.owner}),
				)
				m := &mitmProxy{dial: nw.Host("10.0.0.2").DialContext, nodeTLS: c.near, peerTLS: c.far}
				n := clustertest.StartNode(t, peercache.Config{
					Client:      true,
					Secret:      c.secret,
					TLS:         c.client,
					Join:        []string{owner.Addr()},
					DialContext: m.DialContext,
				})
				err := n.Stats().Seeds[0].Err
				if c.text == "" {
					require.NoError(t, err)
					return
				}
				require.ErrorContains(t, err, c.text)
			})
		})
	}
}

// An opaqueListener hides the type of its connections, as cmux and
// netutil.LimitListener do.
type opaqueListener struct{ net.Listener }

func (l opaqueListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &struct{ net.Conn }{conn}, nil
}

// TestListenerThatHidesTLSState checks that mounted nodes form a cluster without
// access to the TLS state, even with a round-trip time of 200 ms, and that a
// proxy that terminates TLS in front of such nodes sees only ciphertext.
func TestListenerThatHidesTLSState(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		const secret = "a secret of sixteen"
		config := clustertest.NewAuthority(t).OneWay(t, "10.0.0.1", "10.0.0.2")
		addrs := []string{"10.0.0.1:443", "10.0.0.2:443"}
		nw := peercachetest.NewNetwork()
		nw.DelayAll(100 * time.Millisecond)
		var node *peercache.Node
		for i, addr := range addrs {
			node = clustertest.StartNode(t, clustertest.AdvertiseAt(nw, addr,
				peercache.Config{Name: "private name", Secret: secret, TLS: config, Join: addrs[:i]}))
			listener, err := nw.Host(addr).Listen(addr)
			require.NoError(t, err)
			server := &http.Server{Handler: node}
			t.Cleanup(func() { server.Close() })
			go server.Serve(opaqueListener{tls.NewListener(listener, config)})
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, node.WaitReady(ctx))
		require.NoError(t, node.Stats().Seeds[0].Err, "the first attempt to join must succeed")
		require.Len(t, node.Members(), 2)
		require.NoError(t, clustertest.NewCache(t, node, peercache.Options[string]{}).Set(ctx, "private", "private"))

		var mu sync.Mutex
		var seen bytes.Buffer
		m := &mitmProxy{dial: nw.Host("10.0.0.3").DialContext, nodeTLS: config, peerTLS: config}
		m.tamper = func(p []byte) {
			mu.Lock()
			defer mu.Unlock()
			seen.Write(p)
		}
		nw.DelayAll(0) // the proxy holds a mutex during its TLS handshake, which stops virtual time
		client := clustertest.StartNode(t,
			peercache.Config{Client: true, Secret: secret, TLS: config, Join: addrs, DialContext: m.DialContext})
		got, err := clustertest.NewCache(t, client, peercache.Options[string]{}).Get(ctx, "private")
		require.NoError(t, err)
		require.Equal(t, "private", got)
		mu.Lock()
		defer mu.Unlock()
		require.Contains(t, seen.String(), "Upgrade")
		require.NotContains(t, seen.String(), "private")
	})
}
