package peer

import (
	"bytes"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// scriptedConn is a fake connection that returns a fixed response and records
// the bytes written to it.
type scriptedConn struct {
	net.Conn // nil, because no other methods are called
	response *bytes.Reader
	written  bytes.Buffer
}

func (s *scriptedConn) Read(p []byte) (int, error)      { return s.response.Read(p) }
func (s *scriptedConn) Write(p []byte) (int, error)     { return s.written.Write(p) }
func (s *scriptedConn) SetReadDeadline(time.Time) error { return nil }

func TestUpgradeKeepsBufferedBytes(t *testing.T) {
	c := Config{Path: "/a/b/"}
	conn := &scriptedConn{
		response: bytes.NewReader(
			[]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: PeerCache/1\r\n\r\nhello"),
		),
	}
	upgraded, err := c.upgrade(t.Context(), conn, "a:1", "")
	require.NoError(t, err)
	rest, err := io.ReadAll(upgraded)
	require.NoError(t, err)
	require.Equal(t, "hello", string(rest))
	require.Equal(
		t,
		"GET /a/b/v1/connect HTTP/1.1\r\nHost: a:1\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n",
		conn.written.String(),
	)
}

func TestUpgradeLimitsHeaderSize(t *testing.T) {
	c := Config{Path: "/_peercache/"}
	conn := &scriptedConn{
		response: bytes.NewReader([]byte("HTTP/1.1 101 x\r\n" + strings.Repeat("A: b\r\n", maxResponseHeader))),
	}
	size := conn.response.Len()
	_, err := c.upgrade(t.Context(), conn, "a:1", "")
	require.ErrorContains(t, err, "header is longer than 8192 bytes")
	require.LessOrEqual(t, size-conn.response.Len(), maxResponseHeader)
}

// TestUpgradeRejectsInvalidResponses checks that the client accepts only a 101
// response that upgrades to exactly the peercache protocol.
func TestUpgradeRejectsInvalidResponses(t *testing.T) {
	c := Config{Path: "/_peercache/"}
	for response, good := range map[string]bool{
		"HTTP/1.1 101 x\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n":               true,
		"HTTP/1.1 101 x\r\nConnection: a, upgrade\r\nUpgrade: Peercache/1\r\n\r\n":            true,
		"HTTP/1.1 101 x\r\nUpgrade: peercache/1\r\n\r\n":                                      false,
		"HTTP/1.1 101 x\r\nConnection: close\r\nUpgrade: peercache/1\r\n\r\n":                 false,
		"HTTP/1.0 101 x\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n":               false,
		"HTTP/1.1 101 x\r\nConnection: Upgrade\r\nUpgrade: TLS/1.0, peercache/1\r\n\r\n":      false,
		"HTTP/1.1 101 x\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\nUpgrade: x\r\n\r\n": false,
		"HTTP/1.1 200 x\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n":               false,
	} {
		_, err := c.upgrade(t.Context(), &scriptedConn{response: bytes.NewReader([]byte(response))}, "a:1", "")
		if good {
			require.NoError(t, err, "%q", response)
		} else {
			require.ErrorContains(t, err, "did not upgrade to peercache/1", "%q", response)
		}
	}
}

func FuzzUpgradeResponse(f *testing.F) {
	const good = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: peercache/1\r\n\r\n"
	for _, response := range []string{
		good, good + "more", "", "\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\nhello",
		"HTTP/1.0 404 Not Found\r\nContent-Length: 5\r\n\r\nhello",
		"HTTP/1.1 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n",
		"\x15\x03\x01\x00\x02\x02\x46",
		"HTTP/1.1 403 No\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
		"HTTP/1.1 101\r\nUpgrade: peercache/1\r\nContent-Length: 3\r\n\r\nabc",
		"HTTP/1.1 100 Continue\r\n\r\n" + good, "HTTP/1.1 101 x\r\nUpgrade: websocket\r\n\r\n",
	} {
		f.Add([]byte(response))
	}
	c := Config{Path: "/_peercache/"}
	f.Fuzz(func(t *testing.T, response []byte) {
		conn := &scriptedConn{response: bytes.NewReader(response)}
		upgraded, err := c.upgrade(t.Context(), conn, "a:1", "")
		require.LessOrEqual(
			t,
			len(response)-conn.response.Len(),
			maxResponseHeader,
			"must not read beyond the header limit",
		)
		if err != nil {
			require.Nil(t, upgraded)
			require.LessOrEqual(t, len(err.Error()), 4*maxResponseHeader)
			return
		}
		// The upgraded connection must return exactly the bytes after the
		// header.
		end := bytes.Index(bytes.ReplaceAll(response, []byte("\r\n"), []byte("\n")), []byte("\n\n"))
		require.NotEqual(t, -1, end)
		rest, err := io.ReadAll(upgraded)
		require.NoError(t, err)
		require.True(t, bytes.HasSuffix(response, rest))
		header := response[:len(response)-len(rest)]
		require.True(
			t,
			bytes.HasSuffix(header, []byte("\n\r\n")) || bytes.HasSuffix(header, []byte("\n\n")),
			"%q",
			header,
		)
		require.Contains(t, strings.ToLower(string(header)), "peercache/1")
	})
}
