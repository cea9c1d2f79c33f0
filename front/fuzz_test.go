package front

import (
	"bytes"
	"context"
	"fmt"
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
func (l panicLog) WithAttrs([]slog.Attr) slog.Handler       { return l }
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
		"\x80"+strings.Repeat("\x00", 23),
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

// FuzzTransaction checks that a list of commands has the same replies and effects
// in a transaction as it has without a transaction. Each input byte selects a
// command and its keys.
func FuzzTransaction(f *testing.F) {
	commands := []string{
		"SET K 1", "SET K x NX", "SET K 2 XX GET", "SET K 3 EXAT 4000000000", "SET K 4 KEEPTTL", "SET K 5 PXAT 1",
		"GET K", "GETDEL K", "GETEX K PERSIST", "INCR K", "APPEND K 7", "SETRANGE K 1 8", "TYPE K", "EXPIRETIME K",
		"EXPIREAT K 4100000000", "EXPIRE K -1", "PERSIST K", "DEL K a", "EXISTS K a", "MGET K a", "MSET K 9 a 10",
		"MSETNX K 11", "MSETNX K 12 a 13", "SELECT 0", "SELECT 1", "FLUSHDB", "DBSIZE",
		`EVAL "return redis.pcall('incr', KEYS[1])" 1 K`, "MSET K 14 a", "MSETNX K 15 a",
	}
	f.Add([]byte("\x06\x12\x1a\x22\x08\x1a\x29\x27\x30\x36\x2d\x32\x34"))
	addr := startServer(f, &Server{})
	f.Fuzz(func(t *testing.T, choices []byte) {
		const state = "MGET a b\nEXPIRETIME a\nEXPIRETIME b\nDEL a b\n"
		run := func(requests string) string {
			requests += "SELECT 0\n" + state + "SELECT 1\n" + state + "QUIT\n"
			return sendAndRead(t, addr, requests, func(string) bool { return false })
		}
		var block strings.Builder
		for _, b := range choices {
			key := []string{" a ", " b "}[b%2]
			block.WriteString(strings.Replace(commands[int(b/2)%len(commands)]+" \n", " K ", key, 1))
		}
		header := fmt.Sprintf("+OK\r\n%s*%d\r\n", strings.Repeat("+QUEUED\r\n", len(choices)), len(choices))
		require.Equal(t, header+run(block.String()), run("MULTI\n"+block.String()+"EXEC\n"), block.String())
	})
}
