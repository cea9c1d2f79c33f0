package front

import (
	"context"
	"fmt"
	"io"
	"math"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front/internal/clientconn"
)

// A replayConn is a fake client connection that sends the same request
// repeatedly and discards the replies.
type replayConn struct {
	net.Conn
	request   []byte
	remaining int
}

func (l *replayConn) Read(b []byte) (int, error) {
	if l.remaining == 0 {
		return 0, io.EOF
	}
	l.remaining--
	return copy(b, l.request), nil
}

func (l *replayConn) Write(b []byte) (int, error)      { return len(b), nil }
func (l *replayConn) SetReadDeadline(time.Time) error  { return nil }
func (l *replayConn) SetWriteDeadline(time.Time) error { return nil }
func (l *replayConn) Close() error                     { return nil }

func newReplayConn(t testing.TB, request string) (*Server, *clientconn.Conn) {
	node, err := peercache.Start(context.Background(), peercache.Config{})
	require.NoError(t, err)
	t.Cleanup(func() { node.Close() })
	cache, err := peercache.New(node, "shared", peercache.Options[Item]{Codec: Codec{}})
	require.NoError(t, err)
	require.NoError(t, cache.Set(t.Context(), "user:00000000001", Item{Value: make([]byte, 128)}))
	s := &Server{Cache: cache}
	startServer(t, s)
	c, _ := s.state.conns.Add(&replayConn{request: []byte(request)})
	t.Cleanup(c.Close)
	return s, c
}

// serveTimes serves a replayConn until it has sent its request the given number of
// times.
func serveTimes(s *Server, c *clientconn.Conn, times int) error {
	client := c.Net.(*replayConn)
	client.remaining = times
	if client.request[0] == '*' {
		return s.state.redis.Serve(c)
	}
	return s.state.memcached.Serve(c)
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
	for _, request := range []string{oneGet, oneGET} {
		s, c := newReplayConn(t, strings.Repeat(request, batchSize))
		require.ErrorIs(t, serveTimes(s, c, 100), io.EOF)
		const times = 1000 / batchSize
		// Take the minimum over several runs, because background goroutines add
		// allocations to some runs.
		minAllocs := math.Inf(1)
		for range 10 {
			minAllocs = min(minAllocs, testing.AllocsPerRun(1, func() {
				serveTimes(s, c, times)
			}))
		}
		require.Less(t, minAllocs/(times*batchSize), 1.1, request)
	}
}

func BenchmarkGet(b *testing.B) {
	for _, name := range []string{oneGet, oneGET} {
		b.Run(fmt.Sprintf("%.3q", strings.TrimLeft(name, "*2\r\n$")), func(b *testing.B) {
			s, c := newReplayConn(b, strings.Repeat(name, batchSize))
			b.ReportAllocs()
			b.ResetTimer()
			serveTimes(s, c, b.N/batchSize+1)
		})
	}
}
