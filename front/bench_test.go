package front

import (
	"context"
	"fmt"
	"math"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
)

// A replayConn is a fake client connection that sends the same request
// repeatedly and discards the replies.
type replayConn struct {
	net.Conn
	request   []byte
	remaining int
	end       func() error
}

func (l *replayConn) Read(b []byte) (int, error) {
	if l.remaining == 0 {
		return 0, l.end()
	}
	l.remaining--
	return copy(b, l.request), nil
}

func (l *replayConn) Write(b []byte) (int, error)      { return len(b), nil }
func (l *replayConn) SetReadDeadline(time.Time) error  { return nil }
func (l *replayConn) SetWriteDeadline(time.Time) error { return nil }
func (l *replayConn) Close() error                     { return nil }

func newReplayConn(t testing.TB, request string) *conn {
	node, err := peercache.Start(context.Background(), peercache.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	cache, err := peercache.New(node, "shared", peercache.Options[Item]{Codec: Codec{}})
	require.NoError(t, err)
	require.NoError(t, cache.Set(t.Context(), "user:00000000001", Item{Value: make([]byte, 128)}))
	s := &Server{Cache: cache}
	s.initState()
	t.Cleanup(func() { s.Close() })
	return &conn{
		net:           &replayConn{request: []byte(request), end: func() error { return errClosing }},
		server:        s,
		authenticated: true,
	}
}

const (
	oneGet    = "get user:00000000001\r\n"
	oneGET    = "*2\r\n$3\r\nGET\r\n$16\r\nuser:00000000001\r\n"
	batchSize = 16
)

// TestAllocations checks that reading a locally stored item allocates only the
// key string.
func TestAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("sync.Pool drops items at random under the race detector")
	}
	servers := map[string]func(*conn) error{oneGet: (*conn).serveMemcached, oneGET: (*conn).serveRESP}
	for request, serve := range servers {
		c := newReplayConn(t, strings.Repeat(request, batchSize))
		c.net.(*replayConn).remaining = 100
		require.ErrorIs(t, serve(c), errClosing)
		const times = 1000 / batchSize
		// Take the minimum over several runs, because background goroutines add
		// allocations to some runs.
		minAllocs := math.Inf(1)
		for range 10 {
			minAllocs = min(minAllocs, testing.AllocsPerRun(1, func() {
				c.net.(*replayConn).remaining = times
				serve(c)
			}))
		}
		require.Less(t, minAllocs/(times*batchSize), 1.1, request)
	}
}

func BenchmarkGet(b *testing.B) {
	for name, serve := range map[string]func(*conn) error{oneGet: (*conn).serveMemcached, oneGET: (*conn).serveRESP} {
		b.Run(fmt.Sprintf("%.3q", strings.TrimLeft(name, "*2\r\n$")), func(b *testing.B) {
			c := newReplayConn(b, strings.Repeat(name, batchSize))
			c.net.(*replayConn).remaining = b.N/batchSize + 1
			b.ReportAllocs()
			b.ResetTimer()
			serve(c)
		})
	}
}
