package peer

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"reflect"
	"runtime"
	"strings"
)

// This file decides who may connect, apart from the proof of the secret, which is
// part of the handshake in package mux.

// UnauthenticatedWarning is logged for a node that accepts any peer without
// Config.Insecure.
const UnauthenticatedWarning = "peer port is unauthenticated; anyone who can connect can read and modify cached data " +
	"(Config.Secret; SECURITY.md)"

var (
	errUnauthenticatedMount = errors.New("a mounted node must authenticate its peers (Config.Secret, Config.Insecure)")
	errNoTLS                = errors.New("client certificate required (Config.TLS), " +
		"but the HTTP server does not use TLS or hides the TLS state")
	errNoClientCert = errors.New("client certificate required (Config.TLS), " +
		"but the peer has none or the HTTP server did not request it")
	errBadClientCert = errors.New("client certificate rejected (Config.TLS)")
	errUnverified    = errors.New("result of GetConfigForClient does not verify client certificates (Config.TLS)")
)

// MayExpose reports whether the node may accept connections from other hosts,
// because it either authenticates its peers or is deliberately insecure.
func (c *Config) MayExpose() bool {
	// configForClient checks the result of GetConfigForClient for each connection.
	verifiesPerConn := requiresClientCerts(c.TLS) && c.TLS.GetConfigForClient != nil
	return c.Insecure || c.Secret != "" || verifiesClientCerts(c.TLS) || verifiesPerConn
}

// IsLocal reports whether listener is on a loopback address or a Unix socket. The
// listener is nil for a mounted node, whose server may be behind a proxy.
func IsLocal(listener net.Listener) bool {
	return listener != nil && (listener.Addr().Network() == "unix" || IsLoopback(listener.Addr().String()))
}

// InMemory reports whether listener or the dialer belongs to package memnet. It
// compares names, because the dial function is a mounted node's only link to its
// network, and a function cannot implement a marker interface.
func (c *Config) InMemory(listener net.Listener) bool {
	const memnet = "github.com/peercache/peercache/peercachetest/memnet"
	if listener != nil && reflect.Indirect(reflect.ValueOf(listener)).Type().PkgPath() == memnet {
		return true
	}
	return c.Dial != nil && strings.HasPrefix(runtime.FuncForPC(reflect.ValueOf(c.Dial).Pointer()).Name(), memnet+".")
}

func requiresClientCerts(t *tls.Config) bool {
	return t != nil && (t.ClientAuth == tls.RequireAndVerifyClientCert || t.ClientAuth == tls.RequireAnyClientCert)
}

// verifiesClientCerts reports whether t requires client certificates and checks
// them with a callback or its own authorities. The system's authorities would admit
// anyone with a public certificate.
func verifiesClientCerts(t *tls.Config) bool {
	if !requiresClientCerts(t) {
		return false
	}
	hasCallback := t.VerifyPeerCertificate != nil || t.VerifyConnection != nil
	hasOwnAuthorities := t.ClientAuth == tls.RequireAndVerifyClientCert && t.ClientCAs != nil
	return hasCallback || hasOwnAuthorities
}

// configForClient returns the TLS configuration of an incoming connection. It does
// not let GetConfigForClient disable the node's only means of authentication.
func (c *Config) configForClient(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	if c.TLS.GetConfigForClient == nil {
		return c.TLS, nil
	}
	t, err := c.TLS.GetConfigForClient(hello)
	if err != nil {
		return nil, err
	}
	t = cmp.Or(t, c.TLS)
	if !c.Insecure && c.Secret == "" && requiresClientCerts(c.TLS) && !verifiesClientCerts(t) {
		return nil, errUnverified
	}
	return t, nil
}

// checkMounted returns an error unless the node may serve conn, which the
// application's HTTP server has accepted. That server has its own TLS configuration,
// so checkMounted repeats the checks that crypto/tls would make with c.TLS. state
// comes from the HTTP request and may be nil.
func (c *Config) checkMounted(conn net.Conn, state *tls.ConnectionState) error {
	if !c.MayExpose() {
		return errUnauthenticatedMount // the node has a local listener, but is also mounted
	}
	if !requiresClientCerts(c.TLS) {
		return nil
	}
	if t, ok := conn.(interface{ ConnectionState() tls.ConnectionState }); ok {
		state = new(t.ConnectionState())
	}
	if state == nil {
		return errNoTLS
	}
	if len(state.PeerCertificates) == 0 {
		return errNoClientCert
	}
	t, err := c.configForClient(&tls.ClientHelloInfo{ServerName: state.ServerName, Conn: conn})
	if err != nil {
		return err
	}
	return verifyClientCert(t, *state)
}

// verifyClientCert verifies the certificate of a client as t specifies.
func verifyClientCert(t *tls.Config, state tls.ConnectionState) (err error) {
	options := x509.VerifyOptions{
		Roots:         t.ClientCAs,
		Intermediates: x509.NewCertPool(),
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if t.Time != nil {
		options.CurrentTime = t.Time()
	}
	var raw [][]byte
	for _, cert := range state.PeerCertificates {
		options.Intermediates.AddCert(cert)
		raw = append(raw, cert.Raw)
	}
	state.VerifiedChains = nil // the server may trust other authorities
	if t.ClientAuth >= tls.VerifyClientCertIfGiven {
		state.VerifiedChains, err = state.PeerCertificates[0].Verify(options)
	}
	if err == nil && t.VerifyPeerCertificate != nil {
		err = t.VerifyPeerCertificate(raw, state.VerifiedChains)
	}
	if err == nil && t.VerifyConnection != nil {
		err = t.VerifyConnection(state)
	}
	return err
}
