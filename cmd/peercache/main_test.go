package main

import (
	"bytes"
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/consensus"
	"github.com/peercache/peercache/internal/testing/loopback"
)

// runTool runs the program with the given standard input and arguments, and
// returns its exit status and output.
func runTool(t *testing.T, in string, args ...string) (code int, out, errs string) {
	var o, e bytes.Buffer
	code = run(t.Context(), args, strings.NewReader(in), &o, &e)
	return code, o.String(), e.String()
}

func TestCommands(t *testing.T) {
	t.Parallel()
	node, err := peercache.Start(
		t.Context(),
		peercache.Config{
			Name:      "one",
			Listen:    "127.0.0.1:0",
			Logger:    slog.New(slog.DiscardHandler),
			Consensus: consensus.New(consensus.Options{}),
		},
	)
	require.NoError(t, err)
	defer node.Close()
	newItemCache(t, node, "shared")
	locks, err := peercache.New(node, "locks", peercache.Options[string]{Consistency: peercache.Linearizable})
	require.NoError(t, err)
	require.NoError(t, locks.Set(t.Context(), "door", "mine"))
	join := "-join=" + node.Addr()
	users, err := peercache.New(node, "users", peercache.Options[struct{ Name string }]{})
	require.NoError(t, err)
	require.NoError(t, users.Set(t.Context(), "1", struct{ Name string }{"Ada"}))
	for _, c := range []struct {
		args string
		in   string
		code int
		out  string // expected stdout, or "..." to accept any output
		errs string // expected substring of stderr
	}{
		{args: "set user:1 ada", out: ""},
		{args: "set user:2 - -ttl 1h", in: "from standard input", out: ""},
		{args: "get user:1", out: "ada\n"},
		{args: "get -- user:1", out: "ada\n"},
		{args: "get user:2", out: "from standard input\n"},
		{args: "get -cache users 1", out: `{"Name":"Ada"}` + "\n"},
		{args: "get -cache locks door", out: "mine\n"},
		{args: "get -cache locks -linearizable door", out: "mine\n"},
		{args: "get none", code: 1, errs: "key not found"},
		{args: "keys user:*1", out: "user:1\n"},
		{args: "keys -o json user:1", out: `["user:1"]` + "\n"},
		{args: "keys -o json none*", out: "[]\n"},
		{args: "set page:/a/b x"},
		{args: "keys page:*", out: "page:/a/b\n"},
		{args: "keys page:?[^b]?b", out: "page:/a/b\n"},
		{args: "touch user:1 90s", out: ""},
		{args: "touch none 90s", code: 1, errs: "key not found"},
		{args: "owners user:1", out: "primary  one  " + node.Addr() + "\n"},
		{args: "owners -o json user:1", out: `[{"name":"one","addr":"` + node.Addr() + `"}]` + "\n"},
		{args: "status", out: "..."},
		{args: "delete user:1 user:2 none", out: ""},
		{args: "get user:1", code: 1, errs: "key not found"},
		{args: "flush", out: ""},

		{args: "get", code: 2, errs: "usage: peercache get [FLAGS] KEY"},
		{args: "get a b", code: 2, errs: "usage: peercache get [FLAGS] KEY"},
		{args: "get -x a", code: 2, errs: "not defined: -x; run 'peercache help get' for usage"},
		{args: "status -o xml", code: 2, errs: `-o must be text or json, not "xml"`},
		{args: "touch a 5x", code: 2, errs: `invalid TTL "5x"; use a duration such as 90s`},
		{args: "set a 1 -ttl -5s", code: 2, errs: "-5s is negative"},
		{args: "get -secret a-secret-that-is-wrong a", code: 1, errs: "this node has a secret but the peer does not"},
	} {
		args := strings.Fields(c.args)
		args = append(args[:1:1], append([]string{join}, args[1:]...)...)
		code, out, errs := runTool(t, c.in, args...)
		require.Equal(t, c.code, code, "%s: %s", c.args, errs)
		if c.out != "..." {
			require.Equal(t, c.out, out, c.args)
		}
		require.Contains(t, errs, c.errs, c.args)
		require.Equal(t, c.errs == "", errs == "", "%s: %s", c.args, errs)
		require.LessOrEqual(t, strings.Count(errs, "\n"), 1, "error output must be a single line: %s", errs)
	}
}

// TestJSON checks the keys of the JSON output, on which scripts depend.
func TestJSON(t *testing.T) {
	node, err := peercache.Start(
		t.Context(),
		peercache.Config{Name: "one", Listen: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler)},
	)
	require.NoError(t, err)
	defer node.Close()
	newItemCache(t, node, "shared")
	code, _, errs := runTool(t, "", "set", "-join", node.Addr(), "-ttl", "1h", "a", "1")
	require.Zero(t, code, errs)
	names := func(args ...string) (names []string) {
		code, out, errs := runTool(t, "", args...)
		require.Zero(t, code, errs)
		var one map[string]any
		if err := json.Unmarshal([]byte(out), &one); err != nil {
			var all []map[string]any
			require.NoError(t, json.Unmarshal([]byte(out), &all))
			one = all[0]
		}
		for name := range one {
			names = append(names, name)
		}
		return names
	}
	require.ElementsMatch(
		t,
		[]string{"key", "value", "flags", "version", "expires"},
		names("get", "-o", "json", "-join", node.Addr(), "a"),
	)
	require.ElementsMatch(
		t,
		[]string{"name", "addr", "state", "latency_ms", "load", "clock_offset_ms", "silent"},
		names("status", "-o", "json", "-join", node.Addr()),
	)
}

func TestMisuse(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	addr := taken.Addr().String()
	for _, c := range []struct {
		args string
		code int
		errs string
	}{
		{"", 2, "no command specified"},
		{"foo", 2, `unknown command "foo"; run 'peercache help' for usage`},
		{"help", 0, ""},
		{"help serve", 0, ""},
		{"get -join 127.0.0.1:1 a", 1,
			"cannot reach a member at 127.0.0.1:1: connection refused; " +
				"-join must be the -listen address of a running member\n"},
		{"get -join nonsense a", 2, "Join"},
		{"serve -front " + addr, 1, "-front " + addr + ": address already in use"},
		{"serve -front 127.0.0.1:0 -listen " + addr, 1, "-listen " + addr + ": address already in use"},
		{"serve -front :0 -listen 127.0.0.1:0", 2, "is not a loopback address; set -password, or -insecure"},
		{"serve -memory much", 2, `-memory: invalid size "much"; use a value such as 512MiB`},
		{"serve -memory 1k", 2, "MaxBytes"},
		{"serve -zone " + strings.Repeat("z", 65), 2, "Zone"},
		{"serve -accept-secret another", 2, "-accept-secret requires -secret"},
		{"serve -tls-mutual", 2, "-tls-mutual requires -tls-ca"},
		{"serve -tls-server-name a", 2, "requires -tls-cert and -tls-key"},
		{"status -tls-cert a", 2, "must be set together"},
		{"status -tls-cert none -tls-key none", 2, "-tls-key: open none"},
		{"status -tls-ca none", 2, "-tls-ca: open none"},
		{"status -tls-ca main.go", 2, "contains no PEM certificate"},
		{"serve more", 2, "usage: peercache serve [FLAGS]"},
	} {
		code, out, errs := runTool(t, "", strings.Fields(c.args)...)
		require.Equal(t, c.code, code, "%s: %s%s", c.args, out, errs)
		require.Contains(t, errs, c.errs, c.args)
	}
}

func TestServe(t *testing.T) {
	addr := loopback.Addr(t)
	ctx, cancel := context.WithCancel(t.Context())
	var errs bytes.Buffer
	ended := make(chan int, 1)
	go func() {
		ended <- run(
			ctx,
			[]string{"serve", "-listen", "127.0.0.1:0", "-front", addr},
			nil,
			&errs,
			&errs,
		)
	}()
	var c net.Conn
	var err error
	require.Eventually(t, func() bool {
		c, err = net.Dial("tcp", addr)
		return err == nil
	}, 5*time.Second, 10*time.Millisecond)
	defer c.Close()
	_, err = c.Write([]byte("PING\r\n"))
	require.NoError(t, err)
	reply := make([]byte, 7)
	_, err = c.Read(reply)
	require.NoError(t, err)
	require.Equal(t, "+PONG\r\n", string(reply))
	cancel()
	require.Zero(t, <-ended, "%s", errs.String())
	require.Regexp(t, `source="?default`, errs.String(), "without -memory, the node must choose its limit")
}

func TestSizes(t *testing.T) {
	sizes := map[string]int64{
		"1": 1, "1k": 1 << 10, "512MiB": 512 << 20, "3GB": 3 << 30, "": 0,
		"-1": 0, "1X": 0, "1MM": 0, "9999999999G": 0,
	}
	for text, want := range sizes {
		size, err := parseSize(text)
		require.Equal(t, want, size, text)
		require.Equal(t, want == 0, err != nil, text)
	}
}

func TestVersion(t *testing.T) {
	require.Regexp(t, `^peercache \S+, protocol \d+ `, succeed(t, "version"))
}
