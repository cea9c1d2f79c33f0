package memnet_test

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/peercache/peercache/peercachetest/memnet"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	hostA = "10.0.0.1"
	hostB = "10.0.0.2"
	addrB = "10.0.0.2:7600"
)

// bubble runs f with a new network in a synctest bubble. The test fails if f
// leaks a goroutine.
func bubble(t *testing.T, f func(t *testing.T, nw *memnet.Network)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { f(t, memnet.New()) })
}

// connect returns both ends of a new connection from hostA to hostB.
func connect(t *testing.T, nw *memnet.Network) (a, b net.Conn) {
	t.Helper()
	ln, err := nw.Listen(hostB + ":0")
	require.NoError(t, err)
	a, err = nw.Host(hostA).DialContext(context.Background(), "tcp", ln.Addr().String())
	require.NoError(t, err)
	b, err = ln.Accept()
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	return a, b
}

func listen(t *testing.T, nw *memnet.Network, address string) net.Listener {
	t.Helper()
	ln, err := nw.Listen(address)
	require.NoError(t, err)
	return ln
}

func dial(t *testing.T, h *memnet.Host, address string) net.Conn {
	t.Helper()
	c, err := h.DialContext(context.Background(), "tcp", address)
	require.NoError(t, err)
	return c
}

func write(t *testing.T, c net.Conn, s string) {
	t.Helper()
	n, err := c.Write([]byte(s))
	require.NoError(t, err)
	require.Equal(t, len(s), n)
}

// wantRead reads len(want) bytes from c and checks that they equal want.
func wantRead(t *testing.T, c net.Conn, want string) {
	t.Helper()
	b := make([]byte, len(want))
	_, err := io.ReadFull(c, b)
	require.NoError(t, err)
	require.Equal(t, want, string(b))
}

// wantNoData checks that no data arrives on c for one second.
func wantNoData(t *testing.T, c net.Conn) {
	t.Helper()
	require.NoError(t, c.SetReadDeadline(time.Now().Add(time.Second)))
	n, err := c.Read(make([]byte, 1))
	require.Zero(t, n)
	wantTimeout(t, err)
	require.NoError(t, c.SetReadDeadline(time.Time{}))
}

func wantEOF(t *testing.T, c net.Conn) {
	t.Helper()
	n, err := c.Read(make([]byte, 1))
	require.Zero(t, n)
	require.Equal(t, io.EOF, err)
}

// wantReadError checks that reading from c fails with a *net.OpError that wraps
// want.
func wantReadError(t *testing.T, c net.Conn, want error) {
	t.Helper()
	n, err := c.Read(make([]byte, 1))
	require.Zero(t, n)
	wantOpError(t, err, "read", want)
}

func wantWriteError(t *testing.T, c net.Conn, want error) {
	t.Helper()
	_, err := c.Write([]byte("x"))
	wantOpError(t, err, "write", want)
}

func wantOpError(t *testing.T, err error, op string, want error) {
	t.Helper()
	var e *net.OpError
	require.ErrorAs(t, err, &e)
	require.Equal(t, op, e.Op)
	require.Equal(t, "tcp", e.Net)
	require.ErrorIs(t, err, want)
}

func wantTimeout(t *testing.T, err error) {
	t.Helper()
	var e net.Error
	require.True(t, errors.As(err, &e) && e.Timeout(), "want a timeout, got %v", err)
}

// A call is a function running in its own goroutine.
type call struct {
	done chan struct{}
	err  error
}

func start(f func() error) *call {
	c := &call{done: make(chan struct{})}
	go func() {
		defer close(c.done)
		c.err = f()
	}()
	return c
}

// wantWaiting checks that the call has not returned once all goroutines in the
// bubble are blocked.
func (c *call) wantWaiting(t *testing.T) {
	t.Helper()
	synctest.Wait()
	select {
	case <-c.done:
		require.Fail(t, "call returned, want it to block", "%v", c.err)
	default:
	}
}

// wantDone checks that the call returns without virtual time advancing, and
// returns its error.
func (c *call) wantDone(t *testing.T) error {
	t.Helper()
	synctest.Wait()
	select {
	case <-c.done:
	default:
		require.Fail(t, "call is still blocked, want it to return")
	}
	return c.err
}
