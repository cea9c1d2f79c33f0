package network

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/network/mux"
	"github.com/peercache/peercache/internal/network/peer"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/peercachetest"
)

// An attack is a kind of malicious or malformed traffic sent to a node's port.
type attack struct {
	name    string
	upgrade bool // whether to upgrade the HTTP connection first
	// If purpose is not 0, the attack completes a handshake with that purpose
	// after the upgrade.
	purpose mux.Purpose
	do      func(conn net.Conn)
}

// sendAndDrain returns an attack function that sends b and then reads until the
// connection is closed.
func sendAndDrain(b ...[]byte) func(net.Conn) {
	return func(conn net.Conn) {
		conn.Write(bytes.Join(b, nil))
		io.Copy(io.Discard, conn)
	}
}

// sendAndHangUp returns an attack function that sends b and returns without
// reading.
func sendAndHangUp(b ...[]byte) func(net.Conn) {
	return func(conn net.Conn) { conn.Write(bytes.Join(b, nil)) }
}

// sendForever returns an attack function that sends b at the given interval
// until a write fails.
func sendForever(b []byte, interval time.Duration) func(net.Conn) {
	return func(conn net.Conn) {
		for {
			if _, err := conn.Write(b); err != nil {
				return
			}
			time.Sleep(interval)
		}
	}
}

// sendNoise returns an attack function that sends size random bytes and then
// reads until the connection is closed.
func sendNoise(size int) func(net.Conn) {
	return func(conn net.Conn) {
		b := make([]byte, size)
		for i := range b {
			b[i] = byte(rand.Uint32())
		}
		conn.Write(b)
		io.Copy(io.Discard, conn)
	}
}

// handshakeMessage encodes a handshake message whose length prefix is size,
// regardless of the length of body.
func handshakeMessage(size int, kind byte, body ...[]byte) []byte {
	b := wire.AppendUint16(nil, uint16(size))
	return append(append(b, kind), bytes.Join(body, nil)...)
}

func frame(h wire.Header, body string) []byte { return wire.AppendFrame(nil, &h, []byte(body), nil) }

// frameHeader returns the header of a request frame that declares the given
// size.
func frameHeader(size uint32) []byte {
	return append(binary.BigEndian.AppendUint32(nil, size), byte(wire.KindRequest), 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1)
}

var attacks = []attack{
	{"noise", false, 0, sendNoise(4 << 10)},
	{"idle", false, 0, sendAndDrain()},
	{"immediate hangup", false, 0, sendAndHangUp()},
	{"half a request", false, 0, sendAndHangUp([]byte("GET /_peercache/v1/conn"))},
	{"half a request, then idle", false, 0, sendAndDrain([]byte("GET /_peercache/v1/connect HTTP/1.1\r\nUpg"))},
	{"a header byte by byte", false, 0, func(conn net.Conn) {
		io.WriteString(conn, "GET / HTTP/1.1\r\n")
		sendForever([]byte("x"), 100*time.Millisecond)(conn)
	}},
	{"endless header", false, 0, func(conn net.Conn) {
		io.WriteString(conn, "GET /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\n")
		sendForever([]byte("X-Y: "+strings.Repeat("z", 1000)+"\r\n"), 0)(conn)
	}},
	{"endless request line", false, 0, func(conn net.Conn) {
		io.WriteString(conn, "GET /")
		sendForever(bytes.Repeat([]byte("x"), 1000), 0)(conn)
	}},
	{"endless body", false, 0, func(conn net.Conn) {
		io.WriteString(conn, "POST /_peercache/v1/connect HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n")
		sendForever(bytes.Repeat([]byte("x"), 1000), 0)(conn)
	}},
	{"pipelined requests", false, 0, sendForever([]byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"), 0)},
	{"HTTP/2", false, 0, sendAndDrain([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))},
	{"TLS", false, 0, func(conn net.Conn) { tls.Client(conn, &tls.Config{InsecureSkipVerify: true}).Handshake() }},

	{"noise in the handshake", true, 0, sendNoise(8 << 10)},
	{"idle in the handshake", true, 0, sendAndDrain()},
	{"hangup in the handshake", true, 0, sendAndHangUp()},
	{"empty message", true, 0, sendAndDrain(handshakeMessage(0, 0))},
	{"a message too large", true, 0, sendAndDrain(handshakeMessage(0xffff, 1), bytes.Repeat([]byte("x"), 1<<16))},
	{"half a message", true, 0, sendAndDrain(handshakeMessage(1000, 1, []byte("peercach")))},
	{"a hello of another protocol", true, 0, sendAndDrain(handshakeMessage(101, 1, bytes.Repeat([]byte("x"), 100)))},
	{
		"hello with oversized strings",
		true,
		0,
		sendAndDrain(
			handshakeMessage(
				300,
				1,
				[]byte("peercach\x00\x03\x00\x03\x01\x00\x00\xff\xff\xff\xff\x0f"),
				make([]byte, 300),
			),
		),
	},
	{"a proof without a hello", true, 0, sendAndDrain(handshakeMessage(10, 3, make([]byte, 9)))},
	{"unsolicited rejection", true, 0, sendAndDrain(handshakeMessage(10, 5, make([]byte, 9)))},
	{"a handshake byte by byte", true, 0, sendForever([]byte{0}, 100*time.Millisecond)},

	{"calls: noise", true, mux.PurposeCalls, sendNoise(8 << 10)},
	{"calls: idle", true, mux.PurposeCalls, sendAndDrain()},
	{"calls: a frame of 4 GB", true, mux.PurposeCalls, sendAndDrain(frameHeader(0xffffffff))},
	{"calls: a frame too large", true, mux.PurposeCalls, func(conn net.Conn) {
		conn.Write(frameHeader(mux.MaxFrameBody * 2))
		sendForever(make([]byte, 1<<10), 0)(conn)
	}},
	{"calls: a frame too small", true, mux.PurposeCalls, sendAndDrain(frameHeader(3))},
	{"calls: half a frame", true, mux.PurposeCalls, sendAndDrain(frameHeader(1000), []byte("half"))},
	{
		"calls: a body of 16 EB",
		true,
		mux.PurposeCalls,
		sendAndDrain(
			frame(wire.Header{Kind: wire.KindRequest, Code: 1, Call: 1, Fields: wire.Fields{BodySize: 1 << 63}}, ""),
		),
	},
	{"calls: unknown frame kind", true, mux.PurposeCalls, sendAndDrain(frame(wire.Header{Kind: 250, Call: 1}, "x"))},
	{"calls: invalid operations", true, mux.PurposeCalls, func(conn net.Conn) {
		for op := range 256 {
			conn.Write(
				frame(
					wire.Header{Kind: wire.KindRequest, Code: uint8(op), Call: uint64(op + 1)},
					"nonsense of 20 bytes",
				),
			)
		}
		io.Copy(io.Discard, conn)
	}},
	{"calls: duplicate call ID", true, mux.PurposeCalls, sendAndDrain(viewRequest(), viewRequest())},
	{"calls: replies not read", true, mux.PurposeCalls, func(conn net.Conn) {
		for call := range uint64(200) {
			if _, err := conn.Write(
				frame(wire.Header{Kind: wire.KindRequest, Code: 1, Call: call + 1}, "12345678"),
			); err != nil {
				return
			}
		}
		time.Sleep(5 * time.Second) // Keep the connection open without reading the replies.
	}},
	{
		"calls: unsolicited replies",
		true,
		mux.PurposeCalls,
		sendAndDrain(
			frame(wire.Header{Kind: wire.KindReply, Call: 7}, "x"),
			frame(wire.Header{Kind: wire.KindChunk, Call: 7}, "x"),
		),
	},
	{"calls: packets", true, mux.PurposeCalls, sendRepeatedly(frame(wire.Header{Kind: wire.KindPacket}, "x"), 1000)},

	{"gossip: noise in packets", true, mux.PurposeGossip, func(conn net.Conn) {
		for i := range 300 {
			b := make([]byte, i)
			for j := range b {
				b[j] = byte(rand.Uint32())
			}
			conn.Write(frame(wire.Header{Kind: wire.KindPacket}, string(b)))
		}
		io.Copy(io.Discard, conn)
	}},
	{
		"gossip: packets too large",
		true,
		mux.PurposeGossip,
		sendRepeatedly(frame(wire.Header{Kind: wire.KindPacket}, strings.Repeat("x", 100<<10)), 3),
	},
	{"gossip: requests", true, mux.PurposeGossip, sendAndDrain(viewRequest())},
	{"stream: noise", true, mux.PurposeStream, sendNoise(8 << 10)},
	{"stream: idle", true, mux.PurposeStream, sendAndDrain()},
	{
		"stream: a message of 4 GB",
		true,
		mux.PurposeStream,
		sendAndDrain([]byte{0xff, 0xff, 0xff, 0xff}, make([]byte, 1<<10)),
	},
	{"stream: a megabyte of zeros", true, mux.PurposeStream, sendAndDrain([]byte{0, 0x10, 0, 0}, make([]byte, 1<<20))},
	{"bulk: noise", true, mux.PurposeBulk, sendNoise(8 << 10)},
	{"probe: left open", true, mux.PurposeProbe, sendAndDrain()},
}

func sendRepeatedly(b []byte, times int) func(net.Conn) {
	return func(conn net.Conn) {
		for range times {
			if _, err := conn.Write(b); err != nil {
				return
			}
		}
		io.Copy(io.Discard, conn)
	}
}

var incarnations atomic.Uint64

// run performs the attack once against the node at addr, using a new
// incarnation. It returns when the attack is over or the deadline passes.
func (a attack) run(
	t testing.TB,
	dial func(context.Context, string, string) (net.Conn, error),
	addr string,
	deadline time.Time,
) {
	var conn net.Conn
	if a.upgrade {
		conn = dialUpgraded(t, dial, addr)
	} else {
		var err error
		conn, err = dial(context.Background(), "tcp", addr)
		require.NoError(t, err)
	}
	defer conn.Close()
	if a.purpose != 0 {
		local := outsiderIdentity("")
		local.Self.Incarnation = incarnations.Add(1)
		_, err := mux.ClientHandshake(conn, deadline, local, a.purpose, 0)
		require.NoError(t, err)
	}
	conn.SetDeadline(deadline)
	a.do(conn)
}

// A backgroundLoad is a stream of calls between members, all of which are
// expected to succeed.
type backgroundLoad struct {
	stop  chan struct{}
	wg    sync.WaitGroup
	calls atomic.Int64
	err   atomic.Pointer[error]
}

// startLoad makes every node call every other node in a loop until finish is
// called.
func startLoad(nodes []*peercache.Node) *backgroundLoad {
	l := &backgroundLoad{stop: make(chan struct{})}
	for _, from := range nodes {
		for _, to := range nodes {
			if from == to {
				continue
			}
			l.wg.Go(func() {
				for {
					ctx, cancel := context.WithTimeout(context.Background(), clustertest.Timeout)
					if err := clustertest.InternalsOf(from).RequestView(ctx, to.Self()); err != nil {
						err = fmt.Errorf("call from %v to %v: %w", from, to, err)
						l.err.CompareAndSwap(nil, &err)
					}
					cancel()
					l.calls.Add(1)
					select {
					case <-l.stop:
						return
					case <-time.After(20 * time.Millisecond):
					}
				}
			})
		}
	}
	return l
}

// finish stops the calls and fails the test if any call failed.
func (l *backgroundLoad) finish(t testing.TB) {
	t.Helper()
	close(l.stop)
	l.wg.Wait()
	if err := l.err.Load(); err != nil {
		require.NoError(t, *err)
	}
	require.Positive(t, l.calls.Load())
}

// TestAttacksOnThePort runs each attack on up to 200 concurrent connections
// while the members call each other. No call may fail, no member may be
// declared dead, and no attacker's connection may remain afterward.
func TestAttacksOnThePort(t *testing.T) {
	long.Medium(t)
	times := 200
	if !long.FullScale() {
		times = 20
	}
	for _, a := range attacks {
		t.Run(a.name, func(t *testing.T) {
			clustertest.Bubble(t, func(t *testing.T) {
				var logs clustertest.LogRecorder
				c := peercachetest.NewCluster(t, 3, func(i int, cfg *peercache.Config) {
					if i == 0 {
						cfg.Logger = logs.Logger()
					}
				})
				l := startLoad(c.Nodes)
				time.Sleep(time.Second)
				views := c.Nodes[1].Stats().Views

				var attackers sync.WaitGroup
				deadline := time.Now().Add(10 * time.Second)
				for i := range times {
					dial := c.Network.Host(fmt.Sprintf("10.66.0.%d", i+1)).DialContext
					attackers.Go(func() { a.run(t, dial, c.Addr(0), deadline) })
				}
				time.Sleep(time.Second)
				unauthenticated, all := clustertest.InternalsOf(c.Nodes[0]).Inbound()
				require.LessOrEqual(t, unauthenticated, peer.MaxUnauthenticated)
				require.LessOrEqual(t, all, times+peer.MaxUnauthenticated)
				attackers.Wait()
				l.finish(t)
				require.Zero(t, c.WaitAgree())
				require.Equal(t, views, c.Nodes[1].Stats().Views, "no member should have been declared dead")

				time.Sleep(10 * time.Second)
				require.Zero(t, c.WaitAgree())
				unauthenticated, all = clustertest.InternalsOf(c.Nodes[0]).Inbound()
				require.Zero(t, unauthenticated)
				require.LessOrEqual(t, all, 2*2*peer.MaxPerPeer, "only the members' connections should remain")
				require.Less(
					t,
					len(logs.Matching("")),
					2*peer.MaxUnauthenticated,
					"the attack should not flood the log",
				)
			})
		})
	}
}

// TestAttacksOnLoopback runs all attacks concurrently over real sockets. The
// members must keep working, and no goroutines or memory may leak.
func TestAttacksOnLoopback(t *testing.T) {
	long.Scale(t)
	first := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	second := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0", Join: []string{first.Addr()}})
	clustertest.WaitAgreed(t, first, second)
	require.NoError(t, clustertest.InternalsOf(first).RequestView(t.Context(), second.Self()))
	require.NoError(t, clustertest.InternalsOf(second).RequestView(t.Context(), first.Self()))
	memory := clustertest.HeapInUse()
	back := clustertest.GoroutineLeakCheck(t)

	l := startLoad([]*peercache.Node{first, second})
	dial := new(net.Dialer).DialContext
	var attackers sync.WaitGroup
	deadline := time.Now().Add(8 * time.Second)
	for _, a := range attacks {
		// More connections would exceed the admission limit and evict each
		// other.
		for range 2 {
			attackers.Go(func() { a.run(t, dial, first.Addr(), deadline) })
		}
	}
	attackers.Wait()
	l.finish(t)
	clustertest.WaitAgreed(t, first, second)
	back()
	unauthenticated, _ := clustertest.InternalsOf(first).Inbound()
	require.Zero(t, unauthenticated)
	held := clustertest.HeapInUse() - memory
	t.Logf("%d KiB retained after the attacks", held>>10)
	require.Less(t, held, int64(8<<20))
	require.NoError(t, clustertest.InternalsOf(first).RequestView(t.Context(), second.Self()))
}

// TestDeclaredSizesAreNotPreallocated checks that a node allocates memory for
// the bytes that it receives, not for the sizes that headers declare. The test
// sends 17 KB of body, chunk and frame headers that declare 6.8 GiB in total.
func TestDeclaredSizesAreNotPreallocated(t *testing.T) {
	n := clustertest.StartNode(t, peercache.Config{Listen: "127.0.0.1:0"})
	const times, each, size = 100, 4, 17 << 20
	dial := new(net.Dialer).DialContext
	before := clustertest.HeapInUse()
	for i := range times {
		conn := dialUpgraded(t, dial, n.Addr())
		purpose := []mux.Purpose{mux.PurposeCalls, mux.PurposeBulk, mux.PurposeStream}[i%3]
		local := outsiderIdentity("")
		local.Self.Incarnation = incarnations.Add(1)
		_, err := mux.ClientHandshake(conn, time.Now().Add(clustertest.Timeout), local, purpose, 0)
		require.NoError(t, err)
		var claims []byte
		if purpose == mux.PurposeStream {
			claims = append(binary.BigEndian.AppendUint32(nil, 1<<20), 0)
		}
		for call := range uint64(each) {
			if purpose == mux.PurposeStream {
				break
			}
			claims = append(
				claims,
				frame(
					wire.Header{Kind: wire.KindRequest, Code: 1, Call: call + 1, Fields: wire.Fields{BodySize: size}},
					"",
				)...)
			claims = append(claims, frame(wire.Header{Kind: wire.KindChunk, Call: call + 1}, "1")...)
		}
		switch purpose {
		case mux.PurposeBulk:
			claims = wire.AppendHeader(claims, &wire.Header{Kind: wire.KindChunk, Call: 1}, mux.MaxFrameBody)
		case mux.PurposeCalls:
			claims = append(claims, frameHeader(mux.MaxFrameBody)...)
		}
		_, err = conn.Write(claims)
		require.NoError(t, err)
	}
	clustertest.Eventually(
		t,
		"all handshakes have completed",
		func() bool { unauthenticated, _ := clustertest.InternalsOf(n).Inbound(); return unauthenticated == 0 },
	)
	held := clustertest.HeapInUse() - before
	t.Logf("%d connections hold %d KiB", times, held>>10)
	require.Less(t, held, int64(times*(each+2)*(32<<10)))
	require.LessOrEqual(t, clustertest.InternalsOf(n).ReceivingBytes(), times*each*(16<<10))
}

// TestUnfinishedBodiesStayWithinBudget sends large request bodies that are
// never completed. They must not exceed the node's receive budget or block
// other requests, and must eventually be dropped.
func TestUnfinishedBodiesStayWithinBudget(t *testing.T) {
	long.Scale(t)
	clustertest.Bubble(t, func(t *testing.T) {
		c := peercachetest.NewCluster(t, 3)
		caches := make([]*peercache.Cache[[]byte], 3)
		for i, n := range c.Nodes {
			var err error
			caches[i], err = peercache.New(n, "files", peercache.Options[[]byte]{})
			require.NoError(t, err)
		}
		const size, sent, conns = 17 << 20, 10 << 20, 20
		var all sync.WaitGroup
		for i := range conns {
			conn := dialUpgraded(t, c.Network.Host(fmt.Sprintf("10.66.0.%d", i+1)).DialContext, c.Addr(0))
			local := outsiderIdentity("")
			local.Self.Incarnation = incarnations.Add(1)
			_, err := mux.ClientHandshake(conn, time.Time{}, local, mux.PurposeBulk, 0)
			require.NoError(t, err)
			// The node may leave the connection open after rejecting the
			// request.
			conn.SetDeadline(time.Now().Add(time.Minute))
			all.Go(func() {
				defer conn.Close()
				conn.Write(
					frame(
						wire.Header{Kind: wire.KindRequest, Code: 6, Call: 1, Fields: wire.Fields{BodySize: size}},
						"",
					),
				)
				for range sent / (64 << 10) {
					conn.Write(frame(wire.Header{Kind: wire.KindChunk, Call: 1}, strings.Repeat("x", 64<<10)))
				}
				io.Copy(io.Discard, conn)
			})
		}
		time.Sleep(100 * time.Millisecond)
		limit := clustertest.InternalsOf(c.Nodes[0]).InFlightLimit()
		require.Equal(t, 128<<20, limit, "the in-flight limit should be half of MaxBytes")
		require.LessOrEqual(t, clustertest.InternalsOf(c.Nodes[0]).ReceivingBytes(), limit)
		require.Greater(t, clustertest.InternalsOf(c.Nodes[0]).ReceivingBytes(), limit/2)
		value := bytes.Repeat([]byte("v"), 10<<20)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		for i := range 6 {
			require.NoError(t, caches[i%3].Set(ctx, fmt.Sprint(i), value), i)
		}
		for i := range 6 {
			got, err := caches[(i+1)%3].Get(ctx, fmt.Sprint(i))
			require.NoError(t, err)
			require.Len(t, got, len(value))
		}
		time.Sleep(30 * time.Second)
		require.Zero(t, clustertest.InternalsOf(c.Nodes[0]).ReceivingBytes())
		all.Wait()
	})
}

// TestConnectionsPerPeerAreBounded checks that a node closes a peer's oldest
// connections when the peer opens too many for the same purpose.
func TestConnectionsPerPeerAreBounded(t *testing.T) {
	for purpose, limit := range map[mux.Purpose]int{mux.PurposeCalls: 4, mux.PurposeStream: 16} {
		synctest.Test(t, func(t *testing.T) {
			c := peercachetest.NewCluster(t, 1)
			dial := c.Network.Host("10.9.9.9").DialContext
			var conns []net.Conn
			for range 3 * limit {
				conn := dialUpgraded(t, dial, c.Addr(0))
				_, err := mux.ClientHandshake(conn, time.Time{}, outsiderIdentity(""), purpose, 0)
				require.NoError(t, err)
				conns = append(conns, conn)
				time.Sleep(time.Millisecond)
			}
			_, all := clustertest.InternalsOf(c.Nodes[0]).Inbound()
			require.Equal(t, limit, all)
			for i, conn := range conns {
				conn.SetReadDeadline(time.Now().Add(time.Millisecond))
				_, err := conn.Read(make([]byte, 1))
				require.Equal(t, i >= len(conns)-limit, isTimeout(err), "connection %d: %v", i, err)
			}
		})
	}
}

func isTimeout(err error) bool {
	timeout, ok := err.(net.Error)
	return ok && timeout.Timeout()
}
