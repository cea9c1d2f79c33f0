package sim

import (
	"context"
	"io"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/peercachetest/memnet"
)

// TestOnlyGossipIsDropped checks that the packet filter drops only packet frames,
// also if they share a write with other frames.
func TestOnlyGossipIsDropped(t *testing.T) {
	frame := func(kind wire.Kind, body string) string {
		return string(wire.AppendFrame(nil, &wire.Header{Kind: kind}, []byte(body), nil))
	}
	request := frame(wire.KindRequest, "request")
	packet := frame(wire.KindPacket, "packet")
	chunk := frame(wire.KindChunk, packet)
	delivered := map[mux.Purpose]string{
		mux.PurposeGossip: request + chunk + packet,
		mux.PurposeCalls:  request + chunk + packet,
		mux.PurposeStream: packet + request + chunk + packet + packet,
	}
	for purpose, want := range delivered {
		t.Run(purpose.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nw := memnet.New()
				listener, err := nw.Listen("b:1")
				require.NoError(t, err)
				p := &packetFilter{random: rand.New(rand.NewPCG(1, 1))}
				conn, err := p.dialer(nw.Host("a").DialContext)(context.Background(), "tcp", "b:1")
				require.NoError(t, err)
				accepted, err := listener.Accept()
				require.NoError(t, err)

				p.lossPercent.Store(100)
				upgrade := "GET / HTTP/1.1"
				_, err = io.WriteString(conn, upgrade)
				require.NoError(t, err)
				_, err = io.ReadFull(accepted, make([]byte, len(upgrade)))
				require.NoError(t, err)
				serverErr := make(chan error, 1)
				go func() {
					_, err := mux.ServerHandshake(
						accepted,
						time.Time{},
						mux.Local{Self: mux.Identity{Incarnation: 2}},
						nil,
					)
					serverErr <- err
				}()
				_, err = mux.ClientHandshake(
					conn,
					time.Time{},
					mux.Local{Self: mux.Identity{Incarnation: 1}},
					purpose,
					0,
				)
				require.NoError(t, err)
				require.NoError(t, <-serverErr)

				for _, s := range []string{
					packet + request + chunk[:wire.HeaderSize],
					chunk[wire.HeaderSize:] + packet,
				} {
					_, err = io.WriteString(conn, s)
					require.NoError(t, err)
				}
				p.lossPercent.Store(0)
				_, err = io.WriteString(conn, packet)
				require.NoError(t, err)
				conn.Close()
				got, err := io.ReadAll(accepted)
				require.NoError(t, err)
				require.Equal(t, want, string(got))
			})
		})
	}
}
