package front

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/long"
)

// sendAndRead writes sent to a new connection to addr and returns the reply. It
// reads until complete returns true or the server closes the connection.
func sendAndRead(t *testing.T, addr, sent string, complete func(string) bool) string {
	c, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	defer c.Close()
	// Write in a goroutine, because the server may stop reading before the end
	// of the input.
	go io.WriteString(c, sent)
	c.SetDeadline(time.Now().Add(time.Minute))
	var reply strings.Builder
	for in := bufio.NewReader(c); !complete(reply.String()); {
		line, err := in.ReadString('\n')
		reply.WriteString(line)
		if err != nil {
			require.NotErrorIs(t, err, net.ErrClosed)
			timeout, ok := err.(net.Error)
			require.False(t, ok && timeout.Timeout(), "no reply to %.60q", sent)
			return reply.String() + closedMark
		}
	}
	return reply.String()
}

// TestHostileInput checks that malformed and oversized requests get the same
// errors as in memcached and Redis. After the error, the server must either
// parse the next request correctly or close the connection.
func TestHostileInput(t *testing.T) {
	long.Medium(t)
	addr := startServer(t, &Server{MaxValueBytes: 1 << 20})
	const tooLarge = "-TOOLARGE string exceeds maximum allowed size of 1048576 bytes " +
		"(Server.MaxValueBytes; peercache serve -max-value)\r\n"
	large := strings.Repeat("x", 1<<20+1)
	many := 1_000_000
	if !long.FullScale() {
		many /= 20 // the full size is too slow under the race detector
	}
	for _, c := range []struct{ sent, reply string }{
		{strings.Repeat("a", 1<<20), closedMark},
		{"get " + strings.Repeat("a", 3<<20), closedMark},
		{"set a 0 0 4611686018427387904\r\nget a\r\n", "CLIENT_ERROR bad command line format\r\nEND\r\n"},
		{fmt.Sprintf("set a 0 0 %d\r\n%s\r\nget a\r\n", len(large), large),
			"SERVER_ERROR object too large for cache\r\nEND\r\n"},
		{fmt.Sprintf("ms a %d\r\n%s\r\nmn\r\n", len(large), large),
			"SERVER_ERROR object too large for cache\r\nMN\r\n"},
		{"PING\r\n" + strings.Repeat("a", 1<<20),
			"+PONG\r\n-ERR Protocol error: too big inline request\r\n" + closedMark},
		{"*1\r\n$4611686018427387904\r\n", "-ERR Protocol error: invalid bulk length\r\n" + closedMark},
		{"*1000000000\r\n", "-ERR Protocol error: invalid multibulk length\r\n" + closedMark},
		{"*1\r\n" + strings.Repeat("*1\r\n", 1000), "-ERR Protocol error: expected '$', got '*'\r\n" + closedMark},
		{fmt.Sprintf("*%d\r\n$6\r\nEXISTS\r\n", many+1) + strings.Repeat("$1\r\na\r\n", many) + "*1\r\n$4\r\nPING\r\n",
			":0\r\n+PONG\r\n"},
		{fmt.Sprintf("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$%d\r\n%s\r\n*1\r\n$4\r\nPING\r\n", len(large), large),
			tooLarge + "+PONG\r\n"},
		{fmt.Sprintf("*4\r\n$4\r\nMGET\r\n$%d\r\n%s\r\n$1\r\na\r\n$%d\r\n%s\r\n*1\r\n$4\r\nPING\r\n",
			len(large), large, len(large), large),
			tooLarge + "+PONG\r\n"},
		{"\x80\x0b\x00\x00", closedMark},
		{"\x16\x03\x01\x02\x00", closedMark},
	} {
		reply := sendAndRead(t, addr, c.sent, func(reply string) bool { return reply == c.reply })
		require.Equal(t, c.reply, reply, "%.60q", c.sent)
	}
}

// TestClientThatNeverReads checks that clients that request large values and
// never read the replies cannot exceed the buffer budget or block other
// clients.
func TestClientThatNeverReads(t *testing.T) {
	long.Medium(t)
	s := &Server{}
	addr := startServer(t, s)
	size := 1 << 20
	require.Equal(
		t,
		"STORED\r\n",
		sendAndRead(
			t,
			addr,
			fmt.Sprintf("set a 0 0 %d\r\n%s\r\n", size, strings.Repeat("x", size)),
			func(r string) bool { return r != "" },
		),
	)
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	for range 50 {
		c, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		defer c.Close()
		// Request 10 GB of replies.
		go io.WriteString(c, strings.Repeat("get a\r\n", 10_000))
	}
	time.Sleep(300 * time.Millisecond)
	require.Equal(t, "+PONG\r\n", sendAndRead(t, addr, "PING\r\n", func(r string) bool { return r != "" }))
	runtime.GC()
	runtime.ReadMemStats(&after)
	require.Less(t, int64(after.HeapAlloc)-int64(before.HeapAlloc), s.state.conns.BufferBudget()+64<<20)
}

func TestServeValidatesConfig(t *testing.T) {
	ln, err := net.Listen("tcp", "0.0.0.0:0")
	require.NoError(t, err)
	s := &Server{}
	startServer(t, s)
	require.ErrorContains(t, s.Serve(ln), "set Server.Password, or Server.Insecure")
	require.ErrorContains(t, new(Server).Serve(ln), "Server.Cache is nil")
	require.NoError(t, new(Server).Close())
	require.True(t, isLocal(&net.UnixAddr{Name: "socket"}))
}

func TestPasswords(t *testing.T) {
	addr := startServer(t, &Server{Password: "open sesame"})
	for _, c := range []struct{ sent, reply string }{
		{"get a\r\n", "CLIENT_ERROR unauthenticated\r\n"},
		{"set a 0 0 9\r\nany wrong\r\nget a\r\n",
			"CLIENT_ERROR authentication failure\r\nCLIENT_ERROR unauthenticated\r\n"},
		{"set a 0 0 15\r\nany open sesame\r\nget a\r\n", "STORED\r\nEND\r\n"},
		{"set a 0 0 4\r\nabcd\r\n", "CLIENT_ERROR bad authentication token format\r\n"},
		{"set a 0 0 9999\r\n" + strings.Repeat("x", 9999) + "\r\nmn\r\n",
			"CLIENT_ERROR auth token too long\r\nCLIENT_ERROR unauthenticated\r\n"},
		{"get " + strings.Repeat("a ", 4000), closedMark},
		{"GET a\r\n", "-NOAUTH Authentication required.\r\n"},
		{"AUTH wrong\r\nPING\r\n",
			"-WRONGPASS invalid username-password pair or user is disabled.\r\n" +
				"-NOAUTH Authentication required.\r\n"},
		{"AUTH \"open sesame\"\r\nPING\r\nRESET\r\nPING\r\n",
			"+OK\r\n+PONG\r\n+RESET\r\n-NOAUTH Authentication required.\r\n"},
		{"*100\r\n", "-ERR Protocol error: unauthenticated multibulk length\r\n" + closedMark},
		{"*1\r\n$100000\r\n", "-ERR Protocol error: unauthenticated bulk length\r\n" + closedMark},
	} {
		reply := sendAndRead(t, addr, c.sent, func(reply string) bool { return reply == c.reply })
		require.Equal(t, c.reply, reply, "%.60q", c.sent)
	}
}
