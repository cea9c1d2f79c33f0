package mux

import (
	"context"
	"encoding/binary"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// runOverSockets runs test on a TCP connection with small socket buffers, with
// and without inner TLS.
func runOverSockets(t *testing.T, test func(t *testing.T, cn, sn net.Conn)) {
	for _, name := range []string{"plain", "records"} {
		t.Run(name, func(t *testing.T) {
			cn, sn := tcpPair(t)
			defer sn.Close()
			require.NoError(t, cn.(*net.TCPConn).SetWriteBuffer(32<<10))
			require.NoError(t, sn.(*net.TCPConn).SetReadBuffer(64<<10))
			if name == "records" {
				o := runHandshake(cn, sn, local(1), local(2), PurposeCalls, 0, nil)
				require.NoError(t, o.clientErr)
				cn = o.client.Conn
				sn = o.server.Conn
			}
			test(t, cn, sn)
		})
	}
}

// TestPortionsOverASocket checks that multi-chunk batches arrive intact when
// mixed with small requests that callers write directly.
func TestPortionsOverASocket(t *testing.T) {
	runOverSockets(t, func(t *testing.T, cn, sn net.Conn) {
		server := New(sn, Options{Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
			return Reply{Body: req.Body[:7], Tail: req.Body[7:]}
		}})
		defer server.Close()
		client := New(cn, Options{})
		defer client.Close()
		for _, size := range []int{10, 3<<20 + 1, maxDirectWrite - 100, maxBatchChunks * MaxFrameBody, 10} {
			server.mu.Lock()
			server.out.portion = maxBatchChunks * MaxFrameBody
			server.mu.Unlock()
			reply, err := client.Call(t.Context(), Request{Body: pattern(size)}, nil)
			require.NoError(t, err)
			requireBytes(t, pattern(size), reply.Body)
		}
	})
}

// TestPortionExceedsSocketBuffer checks that when a non-blocking write accepts
// only part of a batch, the rest is written chunk by chunk.
func TestPortionExceedsSocketBuffer(t *testing.T) {
	runOverSockets(t, func(t *testing.T, cn, sn net.Conn) {
		body := pattern(maxBatchChunks * MaxFrameBody)
		c := New(
			cn,
			Options{
				WriteTimeout: time.Hour,
				Serve:        func(context.Context, Request, func(Reply) bool) Reply { return Reply{Tail: body} },
			},
		)
		defer c.Close()
		c.mu.Lock()
		c.out.portion = len(body)
		c.mu.Unlock()
		_, err := sn.Write(wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Call: 1}, nil, nil))
		require.NoError(t, err)
		require.Eventually(t, func() bool { return c.traffic.writeStart.Load() != 0 }, time.Minute, time.Millisecond)
		var got []byte
		for frames := wire.NewFrameReader(sn, MaxFrameBody+wire.MaxOverhead); len(got) < len(body); {
			var f wire.Frame
			require.NoError(t, frames.Read(&f))
			got = append(got, f.Body...)
		}
		requireBytes(t, body, got)
	})
}

// TestPartialDirectWrite checks that the writer goroutine sends the remainder
// of a partial non-blocking write before any later frame.
func TestPartialDirectWrite(t *testing.T) { runOverSockets(t, testPartialDirectWrite) }

func testPartialDirectWrite(t *testing.T, cn, sn net.Conn) {
	const replies, size = 600, 1000
	c := New(cn, Options{WriteTimeout: time.Hour, Fast: func(req *Request) (Reply, bool) {
		body := append(req.Scratch, req.Body...)
		return Reply{Body: append(body, pattern(size)...)}, true
	}})
	defer c.Close()
	for i := range replies {
		number := binary.BigEndian.AppendUint64(nil, uint64(i))
		_, err := sn.Write(wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Call: uint64(i)}, number, nil))
		require.NoError(t, err)
		if i%3 == 0 { // wait, so that requests are not all read in one batch
			for c.traffic.framesIn.Load() <= int64(i) {
				time.Sleep(time.Microsecond) // Gosched would not poll the network.
			}
		}
	}
	frames := wire.NewFrameReader(sn, MaxFrameBody+wire.MaxOverhead)
	for i := range replies {
		var f wire.Frame
		require.NoError(t, frames.Read(&f))
		require.Equal(t, uint64(i), f.Call)
		require.Equal(t, uint64(i), binary.BigEndian.Uint64(f.Body))
		requireBytes(t, pattern(size), f.Body[8:])
	}
	require.NoError(t, c.Err())
}
