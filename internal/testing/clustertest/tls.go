package clustertest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// Authority is a certificate authority for tests.
type Authority struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// NewAuthority returns an authority whose certificates are also valid in
// virtual time, which begins in the year 2000.
func NewAuthority(t testing.TB) *Authority {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	template := validCertificate("authority")
	template.IsCA = true
	template.BasicConstraintsValid = true
	template.KeyUsage = x509.KeyUsageCertSign
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	require.NoError(t, err)
	cert, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	return &Authority{cert: cert, key: key}
}

func validCertificate(name string) *x509.Certificate {
	return &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: name},
		NotBefore:    time.Date(1999, 1, 1, 0, 0, 0, 0, time.UTC),
		NotAfter:     time.Date(2199, 1, 1, 0, 0, 0, 0, time.UTC),
	}
}

// DER returns the authority's encoded certificate.
func (a *Authority) DER() []byte { return a.cert.Raw }

// Pool returns a pool with the authority's certificate.
func (a *Authority) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(a.cert)
	return pool
}

// certificate issues a certificate for hosts, which may be DNS names or IP
// addresses.
func (a *Authority) certificate(t testing.TB, hosts ...string) tls.Certificate {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	template := validCertificate(hosts[0])
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, a.cert, key.Public(), a.key)
	require.NoError(t, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// OneWay returns the TLS configuration of a node that requires no client
// certificates.
func (a *Authority) OneWay(t testing.TB, hosts ...string) *tls.Config {
	return &tls.Config{Certificates: []tls.Certificate{a.certificate(t, hosts...)}, RootCAs: a.Pool()}
}

// Mutual returns the TLS configuration of a node that verifies every peer's
// certificate.
func (a *Authority) Mutual(t testing.TB, hosts ...string) *tls.Config {
	c := a.OneWay(t, hosts...)
	c.ClientAuth = tls.RequireAndVerifyClientCert
	c.ClientCAs = a.Pool()
	return c
}

// HostOf returns the host part of the address of cfg.Listener.
func HostOf(t testing.TB, cfg *peercache.Config) string {
	host, _, err := net.SplitHostPort(cfg.Listener.Addr().String())
	require.NoError(t, err)
	return host
}
