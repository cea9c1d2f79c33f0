package sockerr_test

import (
	"context"
	"io"
	"net"
	"os"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/peercachetest/memnet"
)

// classify returns the names of all classes that err belongs to.
func classify(err error) (names string) {
	for name, is := range map[string]func(error) bool{
		"refused":          sockerr.IsRefused,
		"reset":            sockerr.IsReset,
		"broken pipe":      sockerr.IsBrokenPipe,
		"address in use":   sockerr.IsAddrInUse,
		"out of resources": sockerr.IsOutOfResources,
	} {
		if is(err) {
			names += name
		}
	}
	return names
}

func TestCodes(t *testing.T) {
	wrap := func(code syscall.Errno) error { return &net.OpError{Err: os.NewSyscallError("call", code)} }
	for _, c := range []struct {
		posix, windows syscall.Errno
		want           string
	}{
		{syscall.ECONNREFUSED, 10061, "refused"},
		{syscall.ECONNRESET, 10054, "reset"},
		{syscall.EPIPE, 10053, "broken pipe"},
		{syscall.EADDRINUSE, 10048, "address in use"},
		{syscall.EMFILE, 10024, "out of resources"},
		{syscall.ENFILE, 10024, "out of resources"},
		{syscall.ENOBUFS, 10055, "out of resources"},
		{syscall.ENOMEM, 8, "out of resources"},
		{syscall.ETIMEDOUT, 10060, ""},
		{syscall.ENETUNREACH, 10051, ""},
	} {
		assert.Equal(t, c.want, classify(wrap(c.posix)), c.posix)
		if runtime.GOOS == "windows" {
			assert.Equal(t, c.want, classify(wrap(c.windows)), c.windows)
		}
	}
	for _, err := range []error{nil, io.EOF, net.ErrClosed, os.ErrDeadlineExceeded} {
		assert.Empty(t, classify(err), err)
	}
}

// A network opens real or in-memory sockets on the host ip.
type network struct {
	ip     string
	listen func(addr string) (net.Listener, error)
	dial   func(ctx context.Context, network, addr string) (net.Conn, error)
	reset  func(net.Conn)
}

func TestRealSockets(t *testing.T) {
	listen := func(addr string) (net.Listener, error) { return net.Listen("tcp", addr) }
	reset := func(c net.Conn) {
		require.NoError(t, c.(*net.TCPConn).SetLinger(0))
		require.NoError(t, c.Close())
	}
	testNetwork(t, network{"127.0.0.1", listen, new(net.Dialer).DialContext, reset})
}

func TestInMemoryNetwork(t *testing.T) {
	const client, server = "10.0.0.1", "10.0.0.2"
	n := memnet.New()
	defer n.Close()
	reset := func(net.Conn) { n.Reset(client, server) }
	testNetwork(t, network{server, n.Host(server).Listen, n.Host(client).DialContext, reset})
}

func testNetwork(t *testing.T, n network) {
	listener, err := n.listen(n.ip + ":0")
	require.NoError(t, err)
	defer listener.Close()
	connect := func() (dialed, accepted net.Conn) {
		dialed, err := n.dial(t.Context(), "tcp", listener.Addr().String())
		require.NoError(t, err)
		t.Cleanup(func() { dialed.Close() })
		require.NoError(t, dialed.SetDeadline(time.Now().Add(time.Minute)))
		accepted, err = listener.Accept()
		require.NoError(t, err)
		t.Cleanup(func() { accepted.Close() })
		return dialed, accepted
	}

	_, err = n.listen(listener.Addr().String())
	assert.Equal(t, "address in use", classify(err), err)

	_, err = n.dial(t.Context(), "tcp", n.ip+":1")
	assert.Equal(t, "refused", classify(err), err)

	dialed, accepted := connect()
	n.reset(accepted)
	_, err = dialed.Read(make([]byte, 1))
	assert.Equal(t, "reset", classify(err), err)

	dialed, _ = connect()
	require.NoError(t, dialed.(interface{ CloseWrite() error }).CloseWrite())
	_, err = dialed.Write([]byte{0})
	assert.Equal(t, "broken pipe", classify(err), err)
}
