package front

import (
	"net"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
)

// TestTools runs common command-line clients against a Server: libmemcached's
// memccapable, redis-cli, redis-benchmark and curl. It skips tools that are not
// installed.
func TestTools(t *testing.T) {
	long.Test(t)
	addr := startServer(t, &Server{})
	host, port, err := net.SplitHostPort(addr)
	require.NoError(t, err)
	for _, c := range []struct {
		program string
		args    []string
		out     string // expected substring of the output
	}{
		{"memccapable", []string{"-a", "-h", host, "-p", port}, "All tests passed"},
		{"redis-cli", []string{"-h", host, "-p", port, "SET", "a", "b c"}, "OK\n"},
		{"redis-cli", []string{"-3", "-h", host, "-p", port, "GET", "a"}, "b c\n"},
		{
			"redis-benchmark",
			[]string{"-h", host, "-p", port, "-n", "1000", "-q", "-t", "ping,set,get,incr,mset", "-P", "4"},
			"MSET",
		},
		{"curl", []string{"-sS", "-X", "PUT", "-d", "d e", "http://" + addr + "/v1/keys/b"}, ""},
		{"curl", []string{"-sS", "http://" + addr + "/v1/keys/b"}, "d e"},
	} {
		t.Run(c.program, func(t *testing.T) {
			external.Require(t, c.program)
			out, err := exec.CommandContext(t.Context(), c.program, c.args...).CombinedOutput()
			require.NoError(t, err, "%s", out)
			require.Contains(t, string(out), c.out)
		})
	}
}
