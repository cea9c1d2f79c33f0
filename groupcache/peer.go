package groupcache

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	pb "github.com/golang/groupcache/groupcachepb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
)

// A peerURL is a parsed peer base URL, as passed to [HTTPPool.Set].
type peerURL struct {
	addr   string // host:port
	secure bool   // whether the scheme is https
	prefix string // URL path, without a trailing slash
}

// getFromLegacyPeer fetches key using the hash ring and HTTP protocol of
// golang/groupcache. A client uses this fallback when no owner of the key
// responds. The listed peers may still be running golang/groupcache, or may not
// have formed a cluster yet.
func (p *HTTPPool) getFromLegacyPeer(ctx context.Context, g *Group, key string) (value string, ok bool) {
	peer, ok := p.PickPeer(key)
	if !ok || p.checkLegacyAllowed() != nil {
		return "", false
	}
	ctx, cancel := context.WithTimeout(ctx, legacyTimeout)
	defer cancel()
	return g.getFromPeer(ctx, peer, key)
}

// parsePeer parses a peer's base URL. It returns false if s is not a valid http
// or https URL.
func parsePeer(s string) (p peerURL, ok bool) {
	u, err := url.Parse(s)
	if err != nil || u.Hostname() == "" {
		return p, false
	}
	port := "80"
	switch strings.ToLower(u.Scheme) {
	case "http":
	case "https":
		p.secure = true
		port = "443"
	default:
		return p, false
	}
	if u.Port() != "" {
		port = u.Port()
	}
	p.addr = net.JoinHostPort(u.Hostname(), port)
	p.prefix = strings.TrimSuffix(u.EscapedPath(), "/")
	return p, true
}

// dial opens a connection for the pool's node. It prefers the dialer and TLS
// configuration set by Configure. Otherwise, if HTTPPool.Transport returns an
// [http.Transport], dial uses that transport's settings.
func (p *HTTPPool) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	p.mu.Lock()
	transport := p.dialer.transport
	secure, known := p.dialer.secure[addr]
	if !known {
		secure = p.dialer.defaultSecure
	}
	dial := p.dialer.dial
	tlsConfig := p.dialer.tls
	p.mu.Unlock()

	var httpTransport *http.Transport
	if transport != nil {
		httpTransport, _ = transport(ctx).(*http.Transport)
	} else {
		httpTransport, _ = http.DefaultTransport.(*http.Transport)
	}
	if httpTransport != nil {
		if secure && httpTransport.DialTLSContext != nil && dial == nil && tlsConfig == nil {
			return httpTransport.DialTLSContext(ctx, network, addr)
		}
		if dial == nil {
			dial = httpTransport.DialContext
		}
		if tlsConfig == nil {
			tlsConfig = httpTransport.TLSClientConfig
		}
	}
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	conn, err := dial(ctx, network, addr)
	if err != nil || !secure {
		return conn, err
	}
	return tlsHandshake(ctx, conn, tlsConfig, addr)
}

// tlsHandshake performs a TLS client handshake on conn, which is connected to
// addr. It closes conn if the handshake fails.
func tlsHandshake(ctx context.Context, conn net.Conn, config *tls.Config, addr string) (net.Conn, error) {
	if config == nil {
		config = new(tls.Config)
	}
	config = config.Clone()
	config.NextProtos = []string{"http/1.1"} // HTTP/2 does not support Upgrade
	if config.ServerName == "" {
		config.ServerName, _, _ = net.SplitHostPort(addr)
	}
	tlsConn := tls.Client(conn, config)
	if err := tlsConn.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, fmt.Errorf("groupcache: TLS handshake with %s: %w", addr, err)
	}
	return tlsConn, nil
}

// A peerGetter fetches values from one peer over the legacy protocol, the HTTP
// protocol of the original groupcache.
type peerGetter struct {
	pool      *HTTPPool
	peer      string // base URL, as passed to Set
	transport func(context.Context) http.RoundTripper
}

// Get implements [ProtoGetter].
func (g *peerGetter) Get(ctx context.Context, in *pb.GetRequest, out *pb.GetResponse) error {
	if err := g.pool.checkLegacyAllowed(); err != nil {
		return err
	}
	address := g.peer + g.pool.opts.BasePath + url.QueryEscape(in.GetGroup()) + "/" + url.QueryEscape(in.GetKey())
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if invalid, ok := errors.AsType[*url.Error](err); ok {
		invalid.URL = g.peer // The full URL contains the key.
	}
	if err != nil {
		return fmt.Errorf("groupcache: %w", err)
	}
	request.Header.Set(poolHeader, g.pool.id)
	transport := http.DefaultTransport
	if g.transport != nil {
		transport = g.transport(ctx)
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return fmt.Errorf("groupcache: peer request failed: %w", err)
	}
	defer response.Body.Close()
	if g.pool.isSelfResponse(response) {
		g.pool.recordSelfURL(g.peer)
		return errSelfRequest
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("groupcache: peer returned status %s", response.Status)
	}
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return fmt.Errorf("groupcache: reading peer response: %w", err)
	}
	if err := proto.Unmarshal(body, protoadapt.MessageV2Of(out)); err != nil {
		return fmt.Errorf("groupcache: decoding peer response: %w", err)
	}
	return nil
}
