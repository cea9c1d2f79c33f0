package node

import (
	"context"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

func TestListen(t *testing.T) {
	long.Medium(t)
	for _, listen := range []string{":0", "0.0.0.0:0", "[::]:0", "127.0.0.1:0", "localhost:0", "[::1]:0"} {
		t.Run(listen, func(t *testing.T) {
			probe, err := net.Listen("tcp", listen)
			if err != nil {
				t.Skip("this machine has no such address: ", err)
			}
			probe.Close()

			first := clustertest.StartNode(t, peercache.Config{Listen: listen, Insecure: true})
			host, port, err := net.SplitHostPort(first.Addr())
			require.NoError(t, err)
			require.NotEqual(t, "0", port)
			ip := net.ParseIP(host)
			require.NotNil(t, ip, host)
			require.False(t, ip.IsUnspecified(), "peers could not dial %s", host)
			require.Equal(t, first.Addr(), first.Self().Addr)

			second := clustertest.StartNode(t,
				peercache.Config{Listen: listen, Insecure: true, Join: []string{first.Addr()}})
			clustertest.WaitAgreed(t, first, second)
			require.NoError(t, second.Stats().Seeds[0].Err)
		})
	}
}

func TestConfigListener(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	first := clustertest.StartNode(t, peercache.Config{Listener: listener})
	require.Equal(t, listener.Addr().String(), first.Addr())
	second := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{first.Addr()}})
	clustertest.WaitAgreed(t, first, second)

	require.NoError(t, first.Close())
	require.ErrorIs(t, listener.Close(), net.ErrClosed, "Close should have closed the listener")
}

// An exhaustedListener fails its first Accept for lack of buffers.
type exhaustedListener struct {
	net.Listener
	failed bool
}

func (l *exhaustedListener) Accept() (net.Conn, error) {
	if !l.failed {
		l.failed = true
		return nil, &net.OpError{Op: "accept", Err: syscall.ENOBUFS}
	}
	return l.Listener.Accept()
}

func TestListenerSurvivesLackOfResources(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	first := clustertest.StartNode(t, peercache.Config{Listener: &exhaustedListener{Listener: listener}})
	second := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{first.Addr()}})
	require.NoError(t, second.Stats().Seeds[0].Err)
	clustertest.WaitAgreed(t, first, second)
}

func TestListenOnPortInUse(t *testing.T) {
	back := clustertest.GoroutineLeakCheck(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	n, err := peercache.Start(
		context.Background(),
		peercache.Config{Listen: taken.Addr().String(), Join: []string{"127.0.0.1:1"}},
	)
	require.Nil(t, n)
	require.True(t, sockerr.IsAddrInUse(err), err)
	_, cause := net.Listen("tcp", taken.Addr().String())
	require.EqualError(t, err, "peercache: Listen: "+cause.Error())
	back()
}

func TestListenOnNonLocalAddress(t *testing.T) {
	_, err := peercache.Start(context.Background(), peercache.Config{Listen: "192.0.2.1:7600"})
	var cause *os.SyscallError
	require.ErrorAs(t, err, &cause)
	require.Equal(t, "bind", cause.Syscall)
	require.ErrorContains(t, err, "192.0.2.1:7600")
}

func TestAdvertise(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	_, port, _ := net.SplitHostPort(listener.Addr().String())
	first := clustertest.StartNode(t, peercache.Config{Listener: listener, Advertise: "localhost:" + port})
	require.Equal(t, "localhost:"+port, first.Addr())
	second := clustertest.StartNode(t,
		peercache.Config{Listen: ":0", Insecure: true, Join: []string{"127.0.0.1:" + port}})
	clustertest.WaitAgreed(t, first, second)
	for _, m := range second.Members() {
		if m.Incarnation == first.Self().Incarnation {
			require.Equal(t, "localhost:"+port, m.Addr, "peers should see the advertised address")
		}
	}
	require.NoError(
		t,
		clustertest.InternalsOf(second).RequestView(context.Background(), first.Self()),
		"the advertised address should be dialable",
	)
}

func TestPortIsFreeAfterClose(t *testing.T) {
	addr := loopback.Addr(t)
	var last uint64
	for range 3 {
		n, err := peercache.Start(context.Background(), peercache.Config{Listen: addr})
		require.NoError(t, err)
		require.Equal(t, addr, n.Addr())
		require.Greater(t, n.Self().Incarnation, last, "a later start has a greater incarnation")
		last = n.Self().Incarnation
		require.NoError(t, n.Close())
		time.Sleep(20 * time.Millisecond) // Incarnation numbers have a resolution of 8 ms.
		_, err = net.Dial("tcp", addr)
		require.True(t, err != nil && strings.Contains(err.Error(), "refused"), "%v", err)
	}
}
