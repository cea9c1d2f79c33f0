package network

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

func TestRequestHeaderIsLimited(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 1)
		defer time.Sleep(time.Second) // net/http lingers before it closes a connection
		for _, size := range []int{8 << 10, 8<<10 + 1} {
			conn, err := c.Network.Host("10.9.9.9").DialContext(t.Context(), "tcp", c.Addr(0))
			require.NoError(t, err)
			fmt.Fprintf(conn, "%-*s\r\n\r\n", size-4, "GET / HTTP/1.1\r\nHost: x\r\nA: b")
			reply, _ := io.ReadAll(conn)
			conn.Close()
			require.Equal(t, size > 8<<10, strings.HasPrefix(string(reply), "HTTP/1.1 431"), size)
		}
	})
}

// TestLimitsFollowConfig checks the limits of a node whose peer has another
// MaxValueBytes. Sizes are in MiB.
func TestLimitsFollowConfig(t *testing.T) {
	for _, size := range []struct{ memory, peerValue, body, budget int }{
		{256, 1, 24, 128}, {16, 1, 24, 96}, {256, 32, 40, 160},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 2, func(i int, cfg *peercache.Config) {
				cfg.MaxBytes = int64(size.memory) << 20
				cfg.MaxValueBytes = max(i*size.peerValue, 1) << 20
			})
			n := clustertest.InternalsOf(c.Nodes[0])
			require.Equal(t, size.body<<20, n.Shards.MaxBody())
			require.Equal(t, size.budget<<20, n.InFlightLimit())
			require.EqualValues(t, 16384, n.Peers.Inbound.MaxConns.Load())
		})
	}
}

func TestAddressChecksAreLimited(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		outsider := outsiderIdentity("")
		var dials atomic.Int64
		cfg := clustertest.ListenAt(t, nw, "10.0.0.1:7600", peercache.Config{})
		cfg.DialContext = func(ctx context.Context, _, addr string) (net.Conn, error) {
			if addr == outsider.Self.Addr {
				dials.Add(1)
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}
		raw := dialUpgraded(t, nw.Host("10.9.9.9").DialContext, clustertest.StartNode(t, cfg).Addr())
		session, err := mux.ClientHandshake(raw, time.Time{}, outsider, mux.PurposeCalls, 0)
		require.NoError(t, err)
		conn := mux.New(session.Conn, mux.Options{})
		defer conn.Close()
		for range 40 {
			go conn.Call(t.Context(), mux.Request{Op: protocol.OpDialBack, Body: protocol.EncodeText("")}, nil)
		}
		time.Sleep(1900 * time.Millisecond)
		require.EqualValues(t, 16, dials.Load())
		time.Sleep(200 * time.Millisecond)
		require.EqualValues(t, 32, dials.Load())
	})
}

// TestSlowBufferedLink sends four large bodies at 64 KiB per second. The first
// writes only fill the socket buffer, so the link looks fast at first.
func TestSlowBufferedLink(t *testing.T) {
	clustertest.Bubble(t, func(t *testing.T) {
		nw := peercachetest.NewNetwork()
		ln, err := nw.Host("10.0.0.1").Listen("10.0.0.1:1")
		require.NoError(t, err)
		defer ln.Close()
		dialed, err := nw.Host("10.0.0.2").DialContext(t.Context(), "tcp", "10.0.0.1:1")
		require.NoError(t, err)
		accepted, err := ln.Accept()
		require.NoError(t, err)
		nw.Rate("10.0.0.2", "10.0.0.1", 64<<10)
		opts := mux.Options{Serve: func(context.Context, mux.Request, func(mux.Reply) bool) mux.Reply {
			return mux.Reply{}
		}}
		client := mux.New(dialed, opts)
		server := mux.New(accepted, opts)
		defer client.Close()
		defer server.Close()
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				_, err := client.Call(t.Context(), mux.Request{Body: make([]byte, 600<<10)}, nil)
				assert.NoError(t, err)
			})
		}
		wg.Wait()
	})
}
