package main

import (
	"context"
	"crypto/rand"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/loopback"
)

// start runs an instance of the service in the test process, and waits until
// it is ready. It returns the instance's address and a function that shuts it
// down.
func start(t *testing.T, join string, db database) (addr string, stop func()) {
	addr = loopback.Addr(t)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- run(ctx, options{listen: addr, join: join}, db) }()
	require.Eventually(t, func() bool { return isReady(addr) }, 10*time.Second, 10*time.Millisecond)
	_, status, _ := call("GET", addr, "nobody", "")
	require.Equal(t, http.StatusNotFound, status)
	return addr, func() {
		cancel()
		require.NoError(t, <-done)
	}
}

// isReady runs the readiness probe. An instance that is still joining the
// cluster already answers requests, but cannot take over from its peers.
func isReady(addr string) bool {
	resp, err := http.Get("http://" + addr + "/ready")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

func call(method, addr, id, body string) (respBody string, status int, from string) {
	req, err := http.NewRequest(method, "http://"+addr+"/users/"+id, strings.NewReader(body))
	if err != nil {
		return err.Error(), 0, ""
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err.Error(), 0, ""
	}
	defer resp.Body.Close()
	data, _ := io.ReadAll(resp.Body)
	return strings.TrimSpace(string(data)), resp.StatusCode, resp.Header.Get("X-Cache")
}

func TestService(t *testing.T) {
	db := database(t.TempDir())
	t.Setenv("PEERCACHE_SECRET", "")
	require.ErrorContains(t, run(t.Context(), options{listen: "127.0.0.1:0"}, db), "Secret: not set")
	t.Setenv("PEERCACHE_SECRET", rand.Text())
	first, stopFirst := start(t, "", db)
	second, stopSecond := start(t, first, db)
	_, status, _ := call("PUT", first, "42", `{"name": "Ada"}`)
	require.Equal(t, http.StatusNoContent, status)
	for _, addr := range []string{first, second} {
		respBody, status, _ := call("GET", addr, "42", "")
		require.Equal(t, http.StatusOK, status, respBody)
		require.Equal(t, `{"name":"Ada"}`, respBody)
	}
	_, status, _ = call("PUT", second, "42", `{"name": "Grace"}`)
	require.Equal(t, http.StatusNoContent, status)
	respBody, _, _ := call("GET", first, "42", "")
	require.Equal(t, `{"name":"Grace"}`, respBody)
	stopFirst()
	respBody, _, from := call("GET", second, "42", "")
	require.Equal(t, `{"name":"Grace"}`, respBody)
	require.NotEqual(t, "load", from, "the value should have been handed off, not reloaded")
	stopSecond()
}
