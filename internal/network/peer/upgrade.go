package peer

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/peercache/peercache/internal/base/task"
	"github.com/peercache/peercache/internal/network/mux"
)

const (
	// UpgradeToken is the value of the HTTP Upgrade header. The protocol
	// version is negotiated in the handshake that follows the upgrade.
	UpgradeToken = "peercache/1"
	// ConnectPath is the path of the upgrade endpoint, relative to Config.Path.
	ConnectPath = "v1/connect"

	maxResponseHeader = 8 << 10
	maxRefusalText    = 256
	// refusalTextTimeout bounds reading the body of an HTTP error response.
	refusalTextTimeout = 250 * time.Millisecond
)

var errNoConn = errors.New("dialer returned a nil connection and a nil error")

// Config holds the settings for connections between peers.
type Config struct {
	// Path is the URL path prefix that precedes ConnectPath.
	Path string
	// Secret is the shared secret for authentication, or "" for none.
	Secret string
	// AcceptSecrets lists additional secrets that peers may authenticate with.
	AcceptSecrets []string
	// TLS is the TLS configuration, or nil for plain TCP.
	TLS *tls.Config
	// Insecure allows a node without a Secret or client certificates to be exposed.
	Insecure bool
	// Dial opens network connections. If it is nil, a net.Dialer is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Paced keeps large values from delaying other traffic on a slow link, at the cost of
	// extra round trips; see mux.Options. Consensus leases need it. Pages of entries are
	// paced even if it is false.
	Paced bool
}

// dialUpgraded connects to addr, performs the TLS handshake if TLS is
// configured, and upgrades the HTTP connection. ctx bounds all of these steps.
// token is empty unless the peer has requested a reversal. timeout is the heartbeat
// timeout.
func (c *Config) dialUpgraded(ctx context.Context, addr, token string, timeout time.Duration) (net.Conn, error) {
	dial := c.Dial
	if dial == nil {
		dial = new(net.Dialer).DialContext
	}
	conn, err := dial(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	if conn == nil {
		return nil, fmt.Errorf("dial %s: %w", addr, errNoConn)
	}
	noteDialProgress(ctx)
	boundUnacknowledged(conn, timeout)
	if c.TLS != nil {
		conn = tls.Client(conn, c.clientTLS(addr))
	}
	// Interrupt any blocked read or write when ctx is done.
	stop := context.AfterFunc(ctx, func() { conn.SetDeadline(time.Unix(1, 0)) })
	upgraded, err := c.upgrade(ctx, conn, addr, token)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
		if ctx.Err() != nil && task.IsTimeout(err) {
			err = fmt.Errorf("no response: %w", context.Cause(ctx))
		}
		return nil, err
	}
	return upgraded, nil
}

func (c *Config) clientTLS(addr string) *tls.Config {
	t := c.TLS
	if t.ServerName != "" {
		return t
	}
	t = t.Clone()
	t.ServerName, _, _ = net.SplitHostPort(addr)
	return t
}

func (c *Config) upgrade(ctx context.Context, conn net.Conn, addr, token string) (net.Conn, error) {
	if t, ok := conn.(*tls.Conn); ok {
		if err := t.Handshake(); err != nil {
			return nil, explainNoResponse(err)
		}
		noteDialProgress(ctx)
	}
	request := "GET " + c.Path + ConnectPath + " HTTP/1.1\r\nHost: " + addr +
		"\r\nConnection: Upgrade\r\nUpgrade: " + UpgradeToken + "\r\n"
	if token != "" {
		request += reverseHeader + ": " + token + "\r\n"
	}
	// Ignore write errors. A peer that rejects the request may close the
	// connection before reading it, and its response explains the reason.
	_, _ = io.WriteString(conn, request+"\r\n")
	limited := &io.LimitedReader{R: conn, N: maxResponseHeader}
	br := bufio.NewReader(limited)
	if first, _ := br.Peek(1); len(first) == 1 && first[0] == tlsAlert && c.TLS == nil {
		return nil, errPeerHasTLS
	}
	response, err := http.ReadResponse(br, &http.Request{Method: http.MethodGet})
	if err != nil && limited.N == 0 {
		return nil, foreignError{fmt.Errorf("invalid HTTP response: header is longer than %d bytes", maxResponseHeader)}
	}
	if err != nil {
		return nil, explainNoResponse(err)
	}
	if !switched(response) {
		conn.SetReadDeadline(time.Now().Add(refusalTextTimeout))
		text, _ := io.ReadAll(io.LimitReader(response.Body, maxRefusalText))
		err := c.explainStatus(response, strings.TrimSpace(string(text)))
		if response.StatusCode >= http.StatusInternalServerError {
			return nil, err // A closing node responds in this way, and so does a proxy without a backend.
		}
		return nil, foreignError{err}
	}
	early, _ := br.Peek(br.Buffered())
	return withPrefix(conn, early), nil
}

// switched reports whether r is a valid 101 response that upgrades to exactly
// UpgradeToken.
func switched(r *http.Response) bool {
	to := r.Header["Upgrade"]
	return r.StatusCode == http.StatusSwitchingProtocols && r.ProtoAtLeast(1, 1) &&
		len(to) == 1 && strings.EqualFold(to[0], UpgradeToken) && hasToken(r.Header["Connection"], "Upgrade")
}

// tlsAlert is the record type of a TLS alert, the first byte that a TLS server
// sends in response to a plaintext request.
const tlsAlert = 21

var errPeerHasTLS = errors.New("peer uses TLS but this node does not (Config.TLS)")

// explainNoResponse describes the likely cause of err, a failure to read the
// HTTP response.
func explainNoResponse(err error) error {
	var header tls.RecordHeaderError
	switch {
	case errors.As(err, &header):
		return fmt.Errorf("this node uses TLS but the peer does not (Config.TLS): %w", err)
	case mux.IsHangup(err):
		return errHangup
	case errors.As(err, new(net.Error)):
		return fmt.Errorf("no valid HTTP response: %w", err)
	default:
		return foreignError{fmt.Errorf("no valid HTTP response: %w", err)}
	}
}

// A foreignError describes a response that no member of this cluster would send.
type foreignError struct{ error }

func (e foreignError) Unwrap() error { return e.error }

// IsForeignServer reports whether err, the error of a dial, shows that the server
// at the address does not serve the peer protocol at Config.Path.
func IsForeignServer(err error) bool {
	refusal, ok := errors.AsType[*mux.HandshakeError](err)
	return (ok && refusal.Code == mux.RefusedMalformed) || errors.As(err, new(foreignError))
}

var errHangup = errors.New("connection closed by peer")

// isHangup reports whether the peer has closed a connection, during or after the handshake.
func isHangup(err error) bool { return mux.IsHangup(err) || errors.Is(err, errHangup) }

func (c *Config) explainStatus(response *http.Response, text string) error {
	switch {
	case response.StatusCode == http.StatusBadRequest && c.TLS == nil && strings.Contains(text, "HTTPS"):
		return errPeerHasTLS
	case response.StatusCode == http.StatusNotFound:
		return fmt.Errorf("no peercache endpoint at %s%s (Config.Path): %s: %q",
			c.Path, ConnectPath, statusText(response), text)
	default:
		return fmt.Errorf("server did not upgrade to %s: %s: %q", UpgradeToken, statusText(response), text)
	}
}

// statusText formats the response's status code with its standard text. It ignores
// the status text sent by the server, which is untrusted.
func statusText(response *http.Response) string {
	return strings.TrimSpace(fmt.Sprint(response.StatusCode, " ", http.StatusText(response.StatusCode)))
}

// withPrefix returns a connection whose reads first return the bytes in early
// and then continue with conn.
func withPrefix(conn net.Conn, early []byte) net.Conn {
	if len(early) == 0 {
		return conn
	}
	return &prefixedConn{Conn: conn, prefix: bytes.NewReader(early)}
}

// prefixedConn is a connection that replays bytes that were already buffered
// from it.
type prefixedConn struct {
	net.Conn
	prefix *bytes.Reader
}

// Read implements [net.Conn].
func (c *prefixedConn) Read(p []byte) (int, error) {
	if c.prefix.Len() > 0 {
		return c.prefix.Read(p)
	}
	return c.Conn.Read(p)
}

// NetConn returns the underlying connection, unwrapping TLS like
// [tls.Conn.NetConn].
func (c *prefixedConn) NetConn() net.Conn {
	if t, ok := c.Conn.(interface{ NetConn() net.Conn }); ok {
		return t.NetConn()
	}
	return c.Conn
}

// channelBinding returns the TLS channel binding (RFC 9266) of conn, which ties
// the proof of the secret to this TLS session. It returns nil if conn does not
// expose a TLS state or no secret is configured.
func (c *Config) channelBinding(conn net.Conn) ([]byte, error) {
	if p, ok := conn.(*prefixedConn); ok {
		conn = p.Conn
	}
	t, ok := conn.(interface{ ConnectionState() tls.ConnectionState })
	if !ok || c.Secret == "" {
		return nil, nil
	}
	channel, err := mux.ChannelBinding(t.ConnectionState())
	if err != nil {
		return nil, fmt.Errorf("TLS channel binding for Config.Secret failed "+
			"(use TLS 1.3; set MinVersion in Config.TLS): %w", err)
	}
	return channel, nil
}

// abortConn closes conn without sending a TLS close_notify alert, which can
// block for seconds if the peer is not reading.
func abortConn(conn net.Conn) {
	if t, ok := conn.(interface{ NetConn() net.Conn }); ok {
		t.NetConn().Close()
	}
	conn.Close()
}

// An upgradeRejection describes why an HTTP request cannot be upgraded.
type upgradeRejection struct {
	status int
	text   string // response body for the client
}

// checkUpgrade returns nil if r is a valid upgrade request (RFC 9110, section
// 7.8), and otherwise the reason for rejecting it. The Connection header must
// list Upgrade. If it does not, a proxy must have forwarded the hop-by-hop
// Upgrade header by mistake. The Upgrade header is not valid in HTTP/1.0.
func checkUpgrade(r *http.Request) *upgradeRejection {
	upgradeRequired := func(detail string) *upgradeRejection {
		return &upgradeRejection{http.StatusUpgradeRequired, "expected an upgrade to " + UpgradeToken + detail}
	}
	switch {
	case r.ProtoMajor > 1:
		return &upgradeRejection{http.StatusNotImplemented, "peer connections require HTTP/1.1"}
	case r.Method != http.MethodGet:
		return &upgradeRejection{http.StatusMethodNotAllowed, "GET only"}
	case !r.ProtoAtLeast(1, 1):
		return upgradeRequired(" over HTTP/1.1")
	case !hasToken(r.Header["Upgrade"], UpgradeToken):
		return upgradeRequired("")
	case !hasToken(r.Header["Connection"], "Upgrade"):
		return upgradeRequired(" with the header Connection: Upgrade")
	case r.ContentLength != 0 || len(r.TransferEncoding) > 0:
		// The bytes after the header would be ambiguous, since they could be
		// parsed either as the body or as frames.
		return &upgradeRejection{http.StatusBadRequest, "upgrade request must not have a body"}
	default:
		return nil
	}
}

// hasToken reports whether the comma-separated header values contain token,
// ignoring case.
func hasToken(values []string, token string) bool {
	for _, value := range values {
		for part := range strings.SplitSeq(value, ",") {
			if strings.EqualFold(strings.Trim(part, " \t"), token) {
				return true
			}
		}
	}
	return false
}

// write sends the rejection as an HTTP error response.
func (f *upgradeRejection) write(w http.ResponseWriter) {
	switch f.status {
	case http.StatusMethodNotAllowed:
		w.Header().Set("Allow", http.MethodGet)
	case http.StatusUpgradeRequired:
		w.Header().Set("Upgrade", UpgradeToken)
		w.Header().Set("Connection", "Upgrade")
	}
	http.Error(w, "peercache: "+f.text, f.status)
}

// hijack takes over the connection behind w and returns it along with any bytes
// that the server has already buffered. On failure, it sends an error response
// to the client.
func hijack(w http.ResponseWriter) (conn net.Conn, early []byte, err error) {
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		http.Error(w, "peercache: HTTP server does not support connection hijacking (http.Hijacker)",
			http.StatusNotImplemented)
		return nil, nil, err
	}
	// Clear the deadlines that the HTTP server set for the request.
	conn.SetDeadline(time.Time{})
	if n := buffered.Reader.Buffered(); n > 0 {
		early, _ = buffered.Reader.Peek(n)
		early = bytes.Clone(early)
	}
	return conn, early, nil
}

var errNoHijack = errors.New("HTTP server does not support connection hijacking; " +
	"mount the node outside of wrappers such as http.TimeoutHandler")

// confirmUpgrade sends the 101 Switching Protocols response.
func confirmUpgrade(conn net.Conn) error {
	_, err := io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\n"+
		"Connection: Upgrade\r\nUpgrade: "+UpgradeToken+"\r\n\r\n")
	return err
}

// forbidUpgrade sends a 403 Forbidden response, whose body ends when conn is closed.
func forbidUpgrade(conn net.Conn, reason error) {
	conn.SetWriteDeadline(time.Now().Add(headerTimeout))
	fmt.Fprintf(conn, "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"+
		"peercache: %v\n", reason)
}
