package front

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A panicLog is a slog.Handler that fails the test if the server logs a panic.
type panicLog struct {
	slog.Handler
	t testing.TB
}

func (l panicLog) Enabled(context.Context, slog.Level) bool { return true }
func (l panicLog) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "panic") {
		r.Attrs(func(a slog.Attr) bool {
			l.t.Errorf("%s: %s", r.Message, a)
			return true
		})
	}
	return nil
}

// fuzzServer sends fuzzed input to a server, which must not panic, hang or stop
// serving other connections. The corpus is seeded with the requests in file and
// the strings in more.
func fuzzServer(f *testing.F, protocols Protocol, file string, more ...string) {
	for _, seed := range more {
		f.Add([]byte(seed))
	}
	if file != "" {
		for _, e := range readExchanges(f, file) {
			f.Add([]byte(e.request))
		}
	}
	s := &Server{Protocols: protocols, MaxValueBytes: 1000, Logger: slog.New(panicLog{slog.DiscardHandler, f})}
	startServer(f, s)
	s.initState()
	f.Fuzz(func(t *testing.T, sent []byte) {
		client, server := net.Pipe()
		s.admit(server)
		client.SetDeadline(time.Now().Add(10 * time.Second))
		done := make(chan struct{})
		go func() {
			defer close(done)
			io.Copy(io.Discard, client)
		}()
		if _, err := io.Copy(client, bytes.NewReader(sent)); err != nil {
			require.NotErrorIs(t, err, context.DeadlineExceeded)
		}
		client.Close()
		<-done
	})
}

func FuzzMemcached(f *testing.F) {
	fuzzServer(
		f,
		Memcached,
		"testdata/memcached.txt",
		"set a 0 0 2000\r\n",
		"set a 0 0 4611686018427387904\r\n",
		strings.Repeat("get ", 1000),
	)
}

func FuzzRESP(f *testing.F) {
	fuzzServer(
		f,
		RESP,
		"testdata/redis-server.txt",
		"*1\r\n$4611686018427387904\r\n",
		"*1000000\r\n$1\r\na\r\n",
		"*2\r\n$2000\r\n",
		strings.Repeat("*1\r\n", 1000),
	)
}

func FuzzHTTP(f *testing.F) {
	fuzzServer(
		f,
		HTTP,
		"",
		"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n",
		"PUT /v1/keys/a%2Fb HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\nCache-Control: max-age=5\r\n\r\nab",
		"PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\nIf-None-Match: *\r\n\r\n"+
			"2\r\nab\r\n0\r\n\r\n",
		"DELETE /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nIf-Match: \"0000\"\r\n\r\n",
		"POST /v1/mget HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n{\"keys\":[\"a\"]}",
	)
}

// FuzzMatchGlob compares matchGlob with a simple recursive implementation.
func FuzzMatchGlob(f *testing.F) {
	seeds := [][2]string{
		{"a*b?c", "axxbyc"}, {"[a-c]*", "b"}, {"[^a]", "b"}, {`\*`, "*"},
		{"[a", "a"}, {"**a", "a"}, {"*[", "["},
	}
	for _, seed := range seeds {
		f.Add(seed[0], seed[1])
	}
	f.Fuzz(func(t *testing.T, pattern, key string) {
		if len(pattern) > 12 || len(key) > 12 {
			return
		}
		require.Equal(t, matchGlobRecursive(pattern, key), matchGlob(pattern, key), "%q %q", pattern, key)
	})
}

func matchGlobRecursive(pattern, key string) bool {
	switch {
	case pattern == "":
		return key == ""
	case pattern[0] == '*':
		return matchGlobRecursive(pattern[1:], key) || key != "" && matchGlobRecursive(pattern, key[1:])
	case key == "":
		return false
	}
	ok, size := matchByte(pattern, key[0])
	return ok && matchGlobRecursive(pattern[size:], key[1:])
}
