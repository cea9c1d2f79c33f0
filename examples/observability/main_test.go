package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const timeout = 30 * time.Second // generous limit for conditions that the tests poll

// A spanBuffer collects the program's trace output. It is safe for concurrent
// use.
type spanBuffer struct {
	mu   sync.Mutex
	text strings.Builder // guarded by mu
}

// Write implements [io.Writer].
func (s *spanBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(p)
}

// start runs the program until the test ends, and returns its address and trace
// output.
func start(t *testing.T) (addr string, written *spanBuffer) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	written = new(spanBuffer)
	done := make(chan error, 1)
	go func() { done <- run(ctx, ln, written) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-done)
	})
	return ln.Addr().String(), written
}

func get(t *testing.T, url string) string {
	reply, err := http.Get(url)
	require.NoError(t, err)
	defer reply.Body.Close()
	body, err := io.ReadAll(reply.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, reply.StatusCode, string(body))
	return string(body)
}

// promtool runs promtool with the given input, and fails the test with the
// command's output on error.
func promtool(t *testing.T, input string, args ...string) {
	cmd := exec.Command("promtool", args...)
	cmd.Stdin = strings.NewReader(input)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, string(out))
}

// startPrometheus starts a Prometheus server that scrapes target every second,
// and returns the server's address.
func startPrometheus(t *testing.T, target string) (addr string) {
	rules, err := filepath.Abs("../../metrics/alerts.yml")
	require.NoError(t, err)
	dir := t.TempDir()
	config := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(
		nil,
		"global: {scrape_interval: 1s, evaluation_interval: 1s}\n"+
			"rule_files: [%q]\n"+
			"scrape_configs: [{job_name: example, static_configs: [{targets: [%q]}]}]\n",
		rules,
		target,
	), 0o644))
	addr = loopback.Addr(t)
	cmd := exec.Command(
		"prometheus",
		"--config.file="+config,
		"--storage.tsdb.path="+dir,
		"--web.listen-address="+addr,
		"--log.level=error",
	)
	cmd.Stderr = os.Stderr
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	require.Eventually(t, func() bool {
		reply, err := http.Get("http://" + addr + "/-/ready")
		if err == nil {
			reply.Body.Close()
		}
		return err == nil && reply.StatusCode == http.StatusOK
	}, timeout, 50*time.Millisecond)
	return addr
}

// dashboardQueries returns the queries of the Grafana dashboard, with the
// template variables set to match all jobs and caches.
func dashboardQueries(t *testing.T) (all []string) {
	text, err := os.ReadFile("../../metrics/grafana.json")
	require.NoError(t, err)
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	require.NoError(t, json.Unmarshal(text, &dashboard))
	vars := strings.NewReplacer("$job", ".*", "$cache", ".*", "$__rate_interval", "1m")
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			all = append(all, vars.Replace(target.Expr))
		}
	}
	return all
}

// TestPrometheus scrapes the program with a real Prometheus server. Every
// dashboard query must return data and every alert rule must be healthy.
func TestPrometheus(t *testing.T) {
	external.Require(t, "prometheus", "promtool")
	promtool(t, "", "check", "rules", "../../metrics/alerts.yml")
	program, _ := start(t)
	server := startPrometheus(t, program)
	promtool(t, get(t, "http://"+program+"/metrics"), "check", "metrics")

	for _, expr := range dashboardQueries(t) {
		var result struct{ Data struct{ Result []any } }
		require.Eventually(t, func() bool {
			out := get(t, "http://"+server+"/api/v1/query?query="+url.QueryEscape(expr))
			return json.Unmarshal([]byte(out), &result) == nil && len(result.Data.Result) > 0
		}, timeout, 200*time.Millisecond, expr)
	}
	alerts, err := os.ReadFile("../../metrics/alerts.yml")
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		rules := get(t, "http://"+server+"/api/v1/rules")
		return strings.Count(rules, `"health":"ok"`) == strings.Count(string(alerts), "- alert:")
	}, timeout, 200*time.Millisecond)
}

func TestPage(t *testing.T) {
	program, written := start(t)
	require.Eventually(
		t,
		func() bool { return strings.Contains(get(t, "http://"+program+"/"), "peer-3") },
		timeout,
		50*time.Millisecond,
	)
	require.Eventually(t, func() bool {
		written.mu.Lock()
		defer written.mu.Unlock()
		return strings.Contains(written.text.String(), "peercache.load")
	}, timeout, 50*time.Millisecond)
}
