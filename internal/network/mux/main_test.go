package mux

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/peercache/peercache/internal/model/wire"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// pair returns two Conns connected by an unbuffered in-memory pipe.
func pair(t testing.TB, client, server Options) (c, s *Conn) {
	cn, sn := net.Pipe()
	c = New(cn, client)
	s = New(sn, server)
	t.Cleanup(func() {
		c.Close()
		s.Close()
	})
	return c, s
}

// loopback is like pair, but uses a TCP connection.
func loopback(t testing.TB, client, server Options) (c, s *Conn) {
	cn, sn := tcpPair(t)
	c = New(cn, client)
	s = New(sn, server)
	t.Cleanup(func() {
		c.Close()
		s.Close()
	})
	return c, s
}

// echo is a handler that replies with the request's operation, fields and body.
func echo(_ context.Context, req Request, _ func(Reply) bool) Reply {
	return Reply{Code: req.Op, Fields: req.Fields, Body: req.Body}
}

// A rawPeer is the remote end of a Conn, on which a test reads and writes
// frames directly.
type rawPeer struct {
	t  testing.TB
	nc net.Conn
	fr *wire.FrameReader
}

// newRawPeer returns a Conn and the rawPeer connected to it.
func newRawPeer(t testing.TB, opts Options) (*Conn, *rawPeer) {
	cn, sn := net.Pipe()
	c := New(cn, opts)
	t.Cleanup(func() {
		c.Close()
		sn.Close()
	})
	return c, &rawPeer{t, sn, wire.NewFrameReader(sn, 1<<20)}
}

func (r *rawPeer) send(h wire.Header, body ...byte) {
	r.t.Helper()
	_, err := r.nc.Write(wire.AppendFrame(nil, &h, body, nil))
	require.NoError(r.t, err)
}

// next reads a frame and checks its kind. The body is valid until the next
// call.
func (r *rawPeer) next(kind wire.Kind) wire.Frame {
	r.t.Helper()
	var f wire.Frame
	require.NoError(r.t, r.fr.Read(&f))
	require.Equal(r.t, kind, f.Kind)
	return f
}

// waitClosed waits for c to close and returns the reason.
func waitClosed(t testing.TB, c *Conn) error {
	t.Helper()
	select {
	case <-c.Done():
	case <-time.After(10 * time.Second):
		require.Fail(t, "timed out waiting for the connection to close")
	}
	return c.Err()
}

// eventually polls f until it returns true, and fails the test after 10
// seconds.
func eventually(t testing.TB, f func() bool) {
	t.Helper()
	for deadline := time.Now().Add(10 * time.Second); !f(); time.Sleep(time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "timed out waiting for the condition")
	}
}

// pattern returns n bytes whose values depend on their position.
func pattern(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(i * 31 >> 3)
	}
	return b
}

// requireSent checks that err is a *CallError that matches target and has the
// given Sent value.
func requireSent(t testing.TB, sent bool, err, target error) {
	t.Helper()
	require.ErrorIs(t, err, target)
	var call *CallError
	require.ErrorAs(t, err, &call)
	require.Equal(t, sent, call.Sent, err.Error())
	if sent {
		require.NotErrorIs(t, err, ErrNotSent)
	} else {
		require.ErrorIs(t, err, ErrNotSent)
	}
}

func requireRemote(t testing.TB, code wire.ErrorCode, err error) *RemoteError {
	t.Helper()
	var remote *RemoteError
	require.ErrorAs(t, err, &remote)
	require.Equal(t, code, remote.Code, err.Error())
	return remote
}

func requireBytes(t testing.TB, want, got []byte) {
	t.Helper()
	require.True(t, bytes.Equal(want, got), "bytes differ: want length %d, got length %d", len(want), len(got))
}

// announcedBytes returns the total announced size of the bodies that c is
// receiving or serving.
func announcedBytes(c *Conn) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.requests.bytes + c.in.announced
}

// fixedLimit returns an Options.MaxBody function that always returns size.
func fixedLimit(size int) func() int { return func() int { return size } }
