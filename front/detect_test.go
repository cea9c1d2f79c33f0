package front

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestDetect checks that the protocol is detected from the first line of a
// connection, even for command names that memcached and Redis share.
func TestDetect(t *testing.T) {
	addr := startServer(t, &Server{})
	for _, c := range []struct{ sent, reply string }{
		{"set a 0 0 1\r\n1\r\n", "STORED\r\n"},
		{"set a 1\r\n", "+OK\r\n"},
		{"get a\r\n", "VALUE a 0 1\r\n1\r\nEND\r\n"},
		{"GET a\r\n", "$1\r\n1\r\n"},
		{"incr a\r\n", ":2\r\n"},
		{"incr a 1\r\n", "3\r\n"},
		{"append a 4\r\n", ":2\r\n"},
		{"touch a\r\n", ":1\r\n"},
		{"touch a 0\r\n", "TOUCHED\r\n"},
		{"ttl a\r\n", ":-1\r\n"},
		{"set a\r\n", "ERROR\r\n"},
		{"mn\r\n", "MN\r\n"},
		{"set \"a\"b 1\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n" + closedMark},
		{"$1\r\n", "-ERR unknown command '$1', with args beginning with: \r\n"},
		{"set " + strings.Repeat("a", 1<<20), closedMark},
	} {
		reply := sendAndRead(t, addr, c.sent, func(reply string) bool { return reply == c.reply })
		require.Equal(t, c.reply, reply, "%.60q", c.sent)
	}
}

// TestBinaryProtocol checks that memcached binary protocol clients receive an
// error response and that only one warning is logged.
func TestBinaryProtocol(t *testing.T) {
	var log bytes.Buffer
	s := &Server{Logger: slog.New(slog.NewTextHandler(&log, nil))}
	addr := startServer(t, s)
	for range 3 {
		reply := sendAndRead(t, addr, "\x80\x0b"+strings.Repeat("\x00", 22), func(string) bool { return false })
		require.Equal(t, "\x81\x0b\x00\x00\x00\x00\x00\x83", reply[:8])
		require.Contains(t, reply, "switch the client to the text protocol")
	}
	// Close the server so that reading the log does not race with writes to it.
	require.NoError(t, s.Close())
	require.Equal(t, 1, strings.Count(log.String(), "binary protocol is not supported"), log.String())
}
