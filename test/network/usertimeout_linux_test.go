package network

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/peercache/peercache"
)

// TestTCPUserTimeout checks that peer connections have a TCP_USER_TIMEOUT that
// is long enough for lost packets to be retransmitted.
func TestTCPUserTimeout(t *testing.T) {
	var mu sync.Mutex
	var made []*net.TCPConn
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err == nil {
			mu.Lock()
			defer mu.Unlock()
			made = append(made, conn.(*net.TCPConn))
		}
		return conn, err
	}
	one, err := peercache.Start(t.Context(), peercache.Config{Listen: "127.0.0.1:0"})
	require.NoError(t, err)
	defer one.Close()
	other, err := peercache.Start(
		t.Context(),
		peercache.Config{Listen: "127.0.0.1:0", Join: []string{one.Addr()}, DialContext: dial},
	)
	require.NoError(t, err)
	defer other.Close()
	require.NoError(t, other.WaitReady(t.Context()))

	mu.Lock()
	defer mu.Unlock()
	checked := 0
	for _, conn := range made {
		raw, err := conn.SyscallConn()
		require.NoError(t, err)
		if raw.Control(func(fd uintptr) {
			checked++
			ms, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT)
			require.NoError(t, err)
			require.Equal(t, 10*time.Second, time.Duration(ms)*time.Millisecond)
		}) != nil {
			continue // the connection is already closed
		}
	}
	require.NotZero(t, checked)
}
