package loopback

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/sockerr"
)

func TestServerRestartsOnReservedPort(t *testing.T) {
	addr := Addr(t)
	for range 2 {
		_, err := net.Dial("tcp", addr)
		require.True(t, sockerr.IsRefused(err), err)
		listener, err := net.Listen("tcp", addr)
		require.NoError(t, err)
		require.NoError(t, listener.Close())
	}
}

// Without the reservations, about 30 of the listeners would get one of the ports.
func TestSystemDoesNotPickReservedPorts(t *testing.T) {
	reserved := Addrs(t, 100)
	for range 2000 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		require.NotContains(t, reserved, listener.Addr().String())
		require.NoError(t, listener.Close())
	}
}
