package mux

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// bareConn is the baseline for the benchmarks: a minimal multiplexer with
// length-prefixed frames, call IDs and a batching writer goroutine, but no
// contexts, deadlines, limits or error handling. The server side replies to
// every request with a fixed value.

type bareConn struct {
	nc   net.Conn
	wake chan struct{}

	mu    sync.Mutex
	buf   []byte
	idle  bool
	over  bool
	calls map[uint32]chan []byte
	next  uint32
}

func newBare(nc net.Conn, value []byte) *bareConn {
	b := &bareConn{nc: nc, wake: make(chan struct{}, 1), calls: map[uint32]chan []byte{}}
	go b.write()
	go b.read(value)
	return b
}

func (b *bareConn) appendLocked(id uint32, body []byte) {
	b.buf = binary.BigEndian.AppendUint32(b.buf, uint32(4+len(body)))
	b.buf = binary.BigEndian.AppendUint32(b.buf, id)
	b.buf = append(b.buf, body...)
	if b.idle {
		b.idle = false
		b.wake <- struct{}{}
	}
}

func (b *bareConn) write() {
	var spare []byte
	for {
		b.mu.Lock()
		for len(b.buf) == 0 {
			if b.over {
				b.mu.Unlock()
				return
			}
			b.idle = true
			b.mu.Unlock()
			<-b.wake
			b.mu.Lock()
		}
		buf := b.buf
		b.buf = spare[:0]
		b.mu.Unlock()
		if _, err := b.nc.Write(buf); err != nil {
			return
		}
		spare = buf
	}
}

func (b *bareConn) read(value []byte) {
	defer func() {
		b.mu.Lock()
		b.over = true
		b.mu.Unlock()
		select {
		case b.wake <- struct{}{}:
		default:
		}
	}()
	r := bufio.NewReaderSize(b.nc, 64<<10)
	for {
		head, err := r.Peek(8)
		if err != nil {
			return
		}
		n := binary.BigEndian.Uint32(head) - 4
		id := binary.BigEndian.Uint32(head[4:])
		_, _ = r.Discard(8)
		body := make([]byte, n)
		if _, err := io.ReadFull(r, body); err != nil {
			return
		}
		b.mu.Lock()
		if value != nil {
			b.appendLocked(id, value)
			b.mu.Unlock()
			continue
		}
		ch := b.calls[id]
		delete(b.calls, id)
		b.mu.Unlock()
		ch <- body
	}
}

func (b *bareConn) call(ch chan []byte, body []byte) []byte {
	b.mu.Lock()
	b.next++
	b.calls[b.next] = ch
	b.appendLocked(b.next, body)
	b.mu.Unlock()
	return <-ch
}

func tcpPair(t testing.TB) (client, server net.Conn) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	ch := make(chan net.Conn)
	go func() {
		nc, _ := ln.Accept()
		ch <- nc
	}()
	client, err = net.Dial("tcp", ln.Addr().String())
	require.NoError(t, err)
	server = <-ch
	require.NotNil(t, server)
	return client, server
}

// runConcurrently runs call b.N times in total, spread over n goroutines.
func runConcurrently(b *testing.B, n int, call func()) {
	var left atomic.Int64
	left.Store(int64(b.N))
	b.ReportAllocs()
	b.ResetTimer()
	var wg sync.WaitGroup
	for range n {
		wg.Go(func() {
			for left.Add(-1) >= 0 {
				call()
			}
		})
	}
	wg.Wait()
	b.StopTimer()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "calls/s")
}

var (
	benchKey   = make([]byte, 24)
	benchValue = make([]byte, 128)
)

func benchBare(b *testing.B, n int) {
	cn, sn := tcpPair(b)
	defer cn.Close()
	defer sn.Close()
	newBare(sn, benchValue)
	c := newBare(cn, nil)
	pool := sync.Pool{New: func() any { return make(chan []byte, 1) }}
	runConcurrently(b, n, func() {
		ch := pool.Get().(chan []byte)
		c.call(ch, benchKey)
		pool.Put(ch)
	})
}

func benchCall(b *testing.B, n int, server Options, ctx context.Context) {
	cn, sn := tcpPair(b)
	s := New(sn, server)
	defer s.Close()
	c := New(cn, Options{})
	defer c.Close()
	runConcurrently(b, n, func() {
		r, err := c.Call(ctx, Request{Op: 1, Body: benchKey}, nil)
		if err != nil || len(r.Body) != len(benchValue) {
			b.Error(err, len(r.Body))
		}
	})
}

func fastServer() Options {
	return Options{Fast: func(*Request) (Reply, bool) { return Reply{Body: benchValue}, true }}
}

func slowServer() Options {
	return Options{Serve: func(context.Context, Request, func(Reply) bool) Reply { return Reply{Body: benchValue} }}
}

func BenchmarkBaseline1(b *testing.B)  { benchBare(b, 1) }
func BenchmarkBaseline64(b *testing.B) { benchBare(b, 64) }

func BenchmarkCall1(b *testing.B)  { benchCall(b, 1, fastServer(), b.Context()) }
func BenchmarkCall64(b *testing.B) { benchCall(b, 64, fastServer(), b.Context()) }

func BenchmarkDeadline64(b *testing.B) {
	ctx, cancel := context.WithTimeout(b.Context(), 1e12)
	defer cancel()
	benchCall(b, 64, fastServer(), ctx)
}

func BenchmarkServe1(b *testing.B)  { benchCall(b, 1, slowServer(), b.Context()) }
func BenchmarkServe64(b *testing.B) { benchCall(b, 64, slowServer(), b.Context()) }

// BenchmarkLarge fetches 16 MiB values.
func BenchmarkLarge(b *testing.B) {
	cn, sn := tcpPair(b)
	value := make([]byte, 16<<20)
	s := New(sn, Options{Serve: func(context.Context, Request, func(Reply) bool) Reply { return Reply{Body: value} }})
	defer s.Close()
	c := New(cn, Options{})
	defer c.Close()
	b.SetBytes(int64(len(value)))
	runConcurrently(b, 2, func() {
		if _, err := c.Call(b.Context(), Request{}, nil); err != nil {
			b.Error(err)
		}
	})
}

// BenchmarkRecords fetches values of several sizes from 16 goroutines, with and
// without record encryption.
func BenchmarkRecords(b *testing.B) {
	for _, size := range []int{128, 4 << 10, 1 << 20} {
		for _, secret := range []string{"", "secret"} {
			b.Run(fmt.Sprintf("%d bytes, secret %q", size, secret), func(b *testing.B) {
				cn, sn := tcpPair(b)
				with := func(l *Local) { l.Secret = secret }
				o := runHandshake(cn, sn, local(1, with), local(2, with), PurposeCalls, 0, nil)
				require.NoError(b, o.clientErr)
				value := make([]byte, size)
				server := Options{
					Serve: func(context.Context, Request, func(Reply) bool) Reply { return Reply{Body: value} },
				}
				if size <= 4<<10 {
					server = Options{Fast: func(*Request) (Reply, bool) { return Reply{Body: value}, true }}
				}
				s := New(o.server.Conn, server)
				defer s.Close()
				c := New(o.client.Conn, Options{})
				defer c.Close()
				b.SetBytes(int64(size))
				runConcurrently(b, 16, func() {
					if _, err := c.Call(b.Context(), Request{Op: 1, Body: benchKey}, nil); err != nil {
						b.Error(err)
					}
				})
			})
		}
	}
}

// BenchmarkSmallCallsDuringLargeTransfers measures sequential small calls while
// 16 MiB values are transferred on the same connection.
func BenchmarkSmallCallsDuringLargeTransfers(b *testing.B) {
	cn, sn := tcpPair(b)
	value := make([]byte, 16<<20)
	s := New(sn, Options{
		Serve: func(context.Context, Request, func(Reply) bool) Reply { return Reply{Body: value} },
		Fast:  func(req *Request) (Reply, bool) { return Reply{Body: benchValue}, req.Op == 1 },
	})
	defer s.Close()
	c := New(cn, Options{})
	defer c.Close()
	ctx, cancel := context.WithCancel(b.Context())
	var wg sync.WaitGroup
	for range 2 {
		wg.Go(func() {
			for ctx.Err() == nil {
				_, _ = c.Call(ctx, Request{Op: 2}, nil)
			}
		})
	}
	runConcurrently(b, 1, func() {
		if _, err := c.Call(b.Context(), Request{Op: 1, Body: benchKey}, nil); err != nil {
			b.Error(err)
		}
	})
	cancel()
	wg.Wait()
}
