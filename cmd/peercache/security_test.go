package main

import (
	"crypto/x509"
	"encoding/pem"
	"io"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// startServer runs the serve command until the test ends, and sets the key "k".
// It returns the -join flag for the server.
func startServer(t *testing.T, serverFlags, clientFlags string) (join string) {
	addr := loopback.Addr(t)
	ended := make(chan int, 1)
	args := strings.Fields("serve -front 127.0.0.1:0 -listen " + addr + serverFlags)
	go func() { ended <- run(t.Context(), args, nil, io.Discard, t.Output()) }()
	t.Cleanup(func() { require.Zero(t, <-ended) })
	join = " -join " + addr
	require.Eventually(t, func() bool {
		code, _, _ := runTool(t, "", strings.Fields("set k v"+join+clientFlags)...)
		return code == 0
	}, time.Minute, 10*time.Millisecond)
	return join
}

func TestSecretRotation(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("PEERCACHE_SECRET", "hidden-old-secret")
	t.Setenv("PEERCACHE_ACCEPT_SECRET", "hidden-new-secret")
	t.Setenv("PEERCACHE_PASSWORD", "hidden-password")
	require.NotContains(t, succeed(t, "help serve"), "hidden")

	const swapped = " -secret hidden-new-secret -accept-secret hidden-old-secret"
	join := startServer(t, "", swapped)
	fail(t, "get k -secret another-secret"+join, "secret mismatch")
	succeed(t, "backup -o old.pcs"+join)
	require.Contains(t, succeed(t, "cat -values old.pcs"+swapped), `"v"`)
}

func TestTLS(t *testing.T) {
	t.Chdir(t.TempDir())
	authority := clustertest.NewAuthority(t)
	pair := authority.OneWay(t, "cache.internal").Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	require.NoError(t, err)
	for name, block := range map[string]*pem.Block{
		"ca.pem":   {Type: "CERTIFICATE", Bytes: authority.DER()},
		"cert.pem": {Type: "CERTIFICATE", Bytes: pair.Certificate[0]},
		"key.pem":  {Type: "PRIVATE KEY", Bytes: key},
	} {
		require.NoError(t, os.WriteFile(name, pem.EncodeToMemory(block), 0o600))
	}
	const trust = " -tls-ca ca.pem -tls-server-name cache.internal"
	const identity = trust + " -tls-cert cert.pem -tls-key key.pem"

	join := startServer(t, identity, trust)
	fail(t, "get k"+join, "peer uses TLS but this node does not (-tls-ca")
	fail(t, "get k -tls-server-name cache.internal"+join, "failed to verify certificate")

	join = startServer(t, identity+" -tls-mutual -password p", identity)
	fail(t, "get k"+join+trust, "cannot reach a member")
	succeed(t, "backup -o tls.pcs"+join+identity)
	require.Contains(t, succeed(t, "restore tls.pcs"+join+identity), "1 skipped: held")
}

func TestServeProtectsThePeerPort(t *testing.T) {
	t.Setenv("PEERCACHE_SECRET", "")
	for flags, want := range map[string]string{
		"-listen :0 -advertise a:1":                 "PEERCACHE_SECRET.*openssl rand.*-tls-mutual.*-insecure",
		"-listen 127.0.0.1:0 -password p":           "does not protect the peer port",
		"-listen 127.0.0.1:0 -password p -insecure": "does not protect the peer port",
	} {
		code, _, errs := runTool(t, "", strings.Fields("serve -front 127.0.0.1:0 "+flags)...)
		require.Equal(t, 2, code)
		require.Regexp(t, want, errs)
	}
}

func TestPlainBackup(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("PEERCACHE_SECRET", "of-the-whole-cluster")
	join := startServer(t, "", "")
	require.NoError(t, os.WriteFile("plain.pcs.part", nil, 0o644))
	succeed(t, "backup -plain -o plain.pcs"+join)
	info, err := os.Stat("plain.pcs")
	require.NoError(t, err)
	require.True(t, info.Mode() == 0o600 || runtime.GOOS == "windows", info.Mode())
	for _, command := range []string{"verify", "cat", "restore" + join} {
		fail(t, command+" plain.pcs", "not encrypted")
		succeed(t, command+" -plain plain.pcs")
	}
}
