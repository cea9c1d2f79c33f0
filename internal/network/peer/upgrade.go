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
	// UpgradeToken is what an HTTP connection is upgraded to. The protocol's
	// version is agreed on by the handshake that follows.
	UpgradeToken = "peercache/1"
	ConnectPath  = "v1/connect"

	maxResponseHeader  = 8 << 10
	maxRefusalText     = 256
	refusalTextTimeout = 250 * time.Millisecond // what follows a refusal's header later is not waited for
)

var errNoConn = errors.New("neither a connection nor an error came of it")

// A Config is what connections between peers are made with.
type Config struct {
	Path          string                                                               // before ConnectPath
	Secret        string                                                               // empty: none
	AcceptSecrets []string                                                             // accepted as well
	TLS           *tls.Config                                                          // nil: plain TCP
	Dial          func(ctx context.Context, network, address string) (net.Conn, error) // nil: a net.Dialer
}

// dialUpgraded connects to addr, speaks TLS where configured, and upgrades the
// connection. ctx bounds all of it. timeout is that of the heartbeats.
func (c *Config) dialUpgraded(ctx context.Context, addr string, timeout time.Duration) (net.Conn, error) {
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
	// Ends whatever the connection is doing when ctx ends.
	stop := context.AfterFunc(ctx, func() { conn.SetDeadline(time.Unix(1, 0)) })
	upgraded, err := c.upgrade(ctx, conn, addr)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
		if ctx.Err() != nil && task.IsTimeout(err) {
			err = fmt.Errorf("no answer: %w", context.Cause(ctx))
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

func (c *Config) upgrade(ctx context.Context, conn net.Conn, addr string) (net.Conn, error) {
	if t, ok := conn.(*tls.Conn); ok {
		if err := t.Handshake(); err != nil {
			return nil, explainNoResponse(err)
		}
		noteDialProgress(ctx)
	}
	request := "GET " + c.Path + ConnectPath + " HTTP/1.1\r\nHost: " + addr +
		"\r\nConnection: Upgrade\r\nUpgrade: " + UpgradeToken + "\r\n\r\n"
	// A peer that refuses may close before it has read, and has said why before that.
	_, _ = io.WriteString(conn, request)
	limited := &io.LimitedReader{R: conn, N: maxResponseHeader}
	br := bufio.NewReader(limited)
	if first, _ := br.Peek(1); len(first) == 1 && first[0] == tlsAlert && c.TLS == nil {
		return nil, errPeerHasTLS
	}
	response, err := http.ReadResponse(br, &http.Request{Method: http.MethodGet})
	if err != nil && limited.N == 0 {
		return nil, fmt.Errorf("no HTTP answer: its header is longer than %d bytes", maxResponseHeader)
	}
	if err != nil {
		return nil, explainNoResponse(err)
	}
	if !switched(response) {
		conn.SetReadDeadline(time.Now().Add(refusalTextTimeout))
		text, _ := io.ReadAll(io.LimitReader(response.Body, maxRefusalText))
		return nil, c.explainStatus(response, strings.TrimSpace(string(text)))
	}
	early, _ := br.Peek(br.Buffered())
	return withPrefix(conn, early), nil
}

// switched reports whether a response says that frames follow, and nothing else.
func switched(r *http.Response) bool {
	to := r.Header["Upgrade"]
	return r.StatusCode == http.StatusSwitchingProtocols && r.ProtoAtLeast(1, 1) &&
		len(to) == 1 && strings.EqualFold(to[0], UpgradeToken) && hasToken(r.Header["Connection"], "Upgrade")
}

// tlsAlert is the first byte of what TLS says to a client that does not speak it.
const tlsAlert = 21

var errPeerHasTLS = errors.New("the other end speaks TLS and this node does not (Config.TLS)")

// explainNoAnswer says what it means when there was no answer of HTTP.
func explainNoResponse(err error) error {
	var header tls.RecordHeaderError
	switch {
	case errors.As(err, &header):
		return fmt.Errorf("the other end does not speak TLS and this node does (Config.TLS): %w", err)
	case mux.IsHangup(err):
		return errHangup
	default:
		return fmt.Errorf("no HTTP answer: %w", err)
	}
}

var errHangup = errors.New("the other end closed the connection")

func (c *Config) explainStatus(response *http.Response, text string) error {
	switch {
	case response.StatusCode == http.StatusBadRequest && c.TLS == nil && strings.Contains(text, "HTTPS"):
		return errPeerHasTLS
	case response.StatusCode == http.StatusNotFound:
		return fmt.Errorf("no peer answers at %s%s there (Config.Path): %s: %q", c.Path, ConnectPath, status(response), text)
	default:
		return fmt.Errorf("the other end did not upgrade to %s: %s: %q", UpgradeToken, status(response), text)
	}
}

// status is a response's status in words that are not the other end's.
func status(response *http.Response) string {
	return strings.TrimSpace(fmt.Sprint(response.StatusCode, " ", http.StatusText(response.StatusCode)))
}

// withPrefix returns a connection on which some bytes come before all others.
func withPrefix(conn net.Conn, early []byte) net.Conn {
	if len(early) == 0 {
		return conn
	}
	return &prefixedConn{Conn: conn, prefix: bytes.NewReader(early)}
}

// prefixedConn is a connection of which some bytes were read already.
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

// NetConn returns the connection below TLS, as [tls.Conn] does.
func (c *prefixedConn) NetConn() net.Conn {
	if t, ok := c.Conn.(interface{ NetConn() net.Conn }); ok {
		return t.NetConn()
	}
	return c.Conn
}

// channelOf returns what only the two ends of a TLS connection know (RFC 9266), if there is a
// Secret that is to be bound to it, or nil without TLS.
func (c *Config) channelBinding(conn net.Conn) ([]byte, error) {
	if p, ok := conn.(*prefixedConn); ok {
		conn = p.Conn
	}
	t, ok := conn.(interface{ ConnectionState() tls.ConnectionState })
	if !ok || c.Secret == "" {
		return nil, nil
	}
	state := t.ConnectionState()
	channel, err := state.ExportKeyingMaterial("EXPORTER-Channel-Binding", nil, 32)
	if err != nil {
		return nil, fmt.Errorf("Config.Secret cannot be bound to a TLS connection of this kind (it takes TLS 1.3, set MinVersion of Config.TLS): %w", err)
	}
	return channel, nil
}

// breakConn closes a connection without saying goodbye: TLS would wait for
// room to do so, up to seconds where the other end does not read.
func abortConn(conn net.Conn) {
	if t, ok := conn.(interface{ NetConn() net.Conn }); ok {
		t.NetConn().Close()
	}
	conn.Close()
}

// A requestFault is why a request is not upgraded, and how it is answered.
type upgradeRejection struct {
	status int
	text   string // for the client
	reason string // for the log
}

// checkUpgrade reports what keeps a request from being upgraded (RFC 9110, section 7.8), or nil.
// The sender of Upgrade has to name it in Connection. Otherwise it comes from a proxy that passed
// on what was not meant for it. From a client that speaks HTTP/1.0 Upgrade does not count at all.
func checkUpgrade(r *http.Request) *upgradeRejection {
	other := func(text, reason string) *upgradeRejection {
		return &upgradeRejection{http.StatusUpgradeRequired, "this node speaks " + UpgradeToken + text, reason}
	}
	switch {
	case r.ProtoMajor > 1:
		return &upgradeRejection{http.StatusNotImplemented, "peers connect with HTTP/1.1", "asked over " + r.Proto}
	case r.Method != http.MethodGet:
		return &upgradeRejection{http.StatusMethodNotAllowed, "GET only", "method " + r.Method}
	case !r.ProtoAtLeast(1, 1):
		return other(", and peers connect with HTTP/1.1", "asked over "+r.Proto)
	case !hasToken(r.Header["Upgrade"], UpgradeToken):
		return other("", "asked for another protocol")
	case !hasToken(r.Header["Connection"], "Upgrade"):
		return other(", and peers say Connection: Upgrade", "asked without Connection: Upgrade")
	case r.ContentLength != 0 || len(r.TransferEncoding) > 0:
		// What comes next would be the body to one reader and frames to another.
		return &upgradeRejection{http.StatusBadRequest, "a request to be upgraded has no body", "asked with a body"}
	default:
		return nil
	}
}

// hasToken reports whether a header's values, which are lists, have a token,
// however it is written.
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

// answer tells the client.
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

// takeOver takes the connection of a request that may be upgraded, and what was
// read of it already. An error was told to the client.
func hijack(w http.ResponseWriter) (conn net.Conn, early []byte, err error) {
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		http.Error(w, "peercache: the server that this node is mounted in does not let go of connections (http.Hijacker)", http.StatusNotImplemented)
		return nil, nil, err
	}
	// The server's timeouts were for a request; this is a connection now.
	conn.SetDeadline(time.Time{})
	if n := buffered.Reader.Buffered(); n > 0 {
		early, _ = buffered.Reader.Peek(n)
		early = bytes.Clone(early)
	}
	return conn, early, nil
}

var errNoHijack = errors.New("the HTTP server does not let go of connections; mount the node outside of wrappers such as http.TimeoutHandler")

// confirmUpgrade sends the answer after which both ends speak frames.
func confirmUpgrade(conn net.Conn) error {
	_, err := io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "+UpgradeToken+"\r\n\r\n")
	return err
}

// WarnOpen says once, at the start, that anybody may be a peer who reaches the node. One without a listener is served
// by the program at the address that it announces, beside what that server is for.
func (in *Inbound) WarnIfUnauthenticated(listener net.Listener, advertised string) {
	at, open := advertised, advertised != "" && !IsLoopback(advertised)
	if listener != nil {
		at, open = listener.Addr().String(), IsWildcard(listener.Addr())
	}
	if !open || in.p.link.Secret != "" || verifiesClientCerts(in.p.link.TLS) {
		return
	}
	in.Warn("whoever reaches this port can read and change what is cached: there is neither a Secret nor client certificates "+
		"(Config.Secret, Config.TLS; SECURITY.md)", "listen", at)
}
