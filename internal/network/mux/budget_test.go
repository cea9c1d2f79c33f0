package mux

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/internal/testing/long"
)

// budgetOf returns a Budget with a fixed limit in bytes.
func budgetOf(limit int) *Budget { return NewBudget(func() int { return limit }) }

// announce sends a request frame that announces a chunked body of size bytes.
func (r *rawPeer) announce(call uint64, size int) {
	r.t.Helper()
	r.send(wire.Header{Kind: wire.KindRequest, Call: call, Fields: wire.Fields{BodySize: uint64(size)}})
}

// chunk sends a request chunk of n bytes.
func (r *rawPeer) chunk(call uint64, n int) {
	r.t.Helper()
	r.send(wire.Header{Kind: wire.KindChunk, Call: call}, pattern(n)...)
}

// block is a handler that blocks until its context is done.
func block(ctx context.Context, _ Request, _ func(Reply) bool) Reply { <-ctx.Done(); return Reply{} }

// emptyReply is a handler that returns an empty reply.
func emptyReply(context.Context, Request, func(Reply) bool) Reply { return Reply{} }

// TestAnnouncedBytesAreNotAllocated checks that memory use depends on the bytes
// that a peer has sent, not on the sizes that it has announced.
func TestAnnouncedBytesAreNotAllocated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, numConns = DefaultMaxBody, 20
		budget := budgetOf(64 << 20)
		var conns []*Conn
		for range numConns {
			c, r := newRawPeer(t, Options{Serve: block, ReceiveBudget: budget})
			conns = append(conns, c)
			for call := range uint64(maxStreams) {
				r.announce(call, size)
				r.chunk(call, 1)
			}
			// Send the header of a maximum-size chunk, but only 100 bytes of
			// its body.
			_, err := r.nc.Write(wire.AppendHeader(nil, &wire.Header{Kind: wire.KindChunk, Call: 1}, MaxFrameBody))
			require.NoError(t, err)
			_, err = r.nc.Write(pattern(100))
			require.NoError(t, err)
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), numConns*maxStreams*initialBodyBuffer)
		for _, c := range conns {
			require.NoError(t, c.Err())
			require.Equal(t, maxStreams*size, announcedBytes(c))
			require.LessOrEqual(t, c.in.frames.Size(), wire.ReadBufferSize)
			c.Close()
		}
		require.Zero(t, budget.Used())

		c, r := newRawPeer(t, Options{Serve: block, ReceiveBudget: budget})
		_, err := r.nc.Write(wire.AppendHeader(nil, &wire.Header{Kind: wire.KindRequest, Call: 1}, MaxFrameBody))
		require.NoError(t, err)
		synctest.Wait()
		require.LessOrEqual(t, c.in.frames.Size(), 4<<10, "frame buffer grew before the data arrived")
		_, err = r.nc.Write(pattern(100 << 10))
		require.NoError(t, err)
		synctest.Wait()
		require.LessOrEqual(t, c.in.frames.Size(), 2*100<<10)
		require.Equal(t, c.in.frames.Size()-wire.ReadBufferSize, budget.Used())
	})
}

// TestBudgetIsShared checks that a request is rejected while another connection
// holds the shared budget, that a retry succeeds, and that neither connection
// is closed.
func TestBudgetIsShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		budget := budgetOf(3 * size / 2)
		opts := Options{Serve: emptyReply, ReceiveBudget: budget}
		a, ra := newRawPeer(t, opts)
		b, rb := newRawPeer(t, opts)
		ra.announce(1, size)
		ra.chunk(1, MaxFrameBody)
		ra.chunk(1, MaxFrameBody)
		ra.chunk(1, MaxFrameBody)
		require.GreaterOrEqual(t, budget.Used(), 3*MaxFrameBody-unbudgetedBodyBytes)

		refused := func(r *rawPeer, call uint64, kind wire.ErrorCode) {
			f := r.next(wire.KindError)
			require.Equal(t, call, f.Call)
			require.Equal(t, uint8(kind), f.Code)
		}
		rb.announce(7, size)
		rb.chunk(7, MaxFrameBody)
		go func() { // the rejection arrives in the middle of a chunk
			rb.chunk(7, MaxFrameBody)
			rb.chunk(7, MaxFrameBody)
			rb.chunk(7, MaxFrameBody)
		}()
		refused(rb, 7, wire.CodeBusy)
		synctest.Wait()
		require.Zero(t, announcedBytes(b))
		ra.chunk(1, MaxFrameBody)
		ra.next(wire.KindReply)
		synctest.Wait()
		require.Zero(t, budget.Used())

		rb.announce(8, size)
		go func() {
			for range 4 {
				rb.chunk(8, MaxFrameBody)
			}
		}()
		require.Equal(t, uint64(8), rb.next(wire.KindReply).Call, "retry must succeed once the budget is free")
		require.NoError(t, a.Err())
		require.NoError(t, b.Err())
	})
}

// TestUnchunkedRequestsUseBudget checks that single-frame requests are charged
// to the budget while they are served.
func TestUnchunkedRequestsUseBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(1 << 20)
		const size = 100 << 10
		c, r := newRawPeer(t, Options{Serve: block, ReceiveBudget: budget})
		busy := 0
		for call := range uint64(20) {
			r.send(wire.Header{Kind: wire.KindRequest, Call: call}, pattern(size)...)
			synctest.Wait()
			if c.Stats().Serving == int(call)+1-busy {
				continue
			}
			require.Equal(t, uint8(wire.CodeBusy), r.next(wire.KindError).Code)
			busy++
		}
		require.InDelta(t, 10, busy, 2)
		r.nc.Close()
		waitClosed(t, c)
		c.Close()
		require.Zero(t, budget.Used())
	})
}

// TestStalledPeerIsEvicted checks that a peer that stalls during a request or
// reply keeps its memory until another connection needs it, and is then
// disconnected.
func TestStalledPeerIsEvicted(t *testing.T) {
	for _, reply := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			const size = 1 << 20
			budget := budgetOf(3 * size / 2)
			opts := Options{Serve: emptyReply, ReceiveBudget: budget}
			slow, rs := newRawPeer(t, opts)
			good, rg := newRawPeer(t, opts)
			var err error
			if reply {
				go func() { _, err = slow.Call(t.Context(), Request{}, nil) }()
				id := rs.next(wire.KindRequest).Call
				rs.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
				for range 3 {
					rs.send(
						wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id},
						pattern(MaxFrameBody)...)
				}
			} else {
				rs.announce(1, size)
				for range 3 {
					rs.chunk(1, MaxFrameBody)
				}
			}
			time.Sleep(slowPeerTimeout - time.Millisecond)
			request := func(call uint64) wire.Frame {
				rg.announce(call, size)
				go func() {
					for range 4 {
						rg.chunk(call, MaxFrameBody)
					}
				}()
				var f wire.Frame
				for f.Kind = wire.KindVoid; f.Kind == wire.KindVoid; {
					require.NoError(t, rg.fr.Read(&f))
				}
				synctest.Wait()
				return f
			}
			require.Equal(t, wire.KindError, request(1).Kind, "stalled peer was evicted too early")
			require.NoError(t, slow.Err())
			time.Sleep(evictInterval)
			require.Equal(t, wire.KindReply, request(2).Kind)
			require.ErrorIs(t, slow.Err(), ErrStalled)
			require.NoError(t, good.Err())
			synctest.Wait()
			if reply {
				require.ErrorIs(t, err, ErrStalled)
			}
			require.Zero(t, budget.Used())
		})
	}
}

// TestRepliesMayExceedBudget checks that a reply can be received even when
// requests have exhausted the budget.
func TestRepliesMayExceedBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		budget := budgetOf(4 * size)
		c, r := newRawPeer(t, Options{Serve: block, ReceiveBudget: budget})
		for call := range uint64(4) {
			r.announce(call, size)
			for range 4 {
				r.chunk(call, MaxFrameBody)
			}
		}
		require.InDelta(t, 4*size, budget.Used(), unbudgetedBodyBytes)
		var got Reply
		var err error
		go func() { got, err = c.Call(t.Context(), Request{}, nil) }()
		id := r.next(wire.KindRequest).Call
		r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
		for at := 0; at < size; at += MaxFrameBody {
			r.send(
				wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id},
				pattern(size)[at:at+MaxFrameBody]...)
		}
		synctest.Wait()
		require.NoError(t, err)
		requireBytes(t, pattern(size), got.Body)
	})
}

// TestStalled checks that a transfer that stops or trickles single bytes closes
// the connection, but a slow and steady transfer does not.
func TestStalled(t *testing.T) {
	frame := wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Call: 9}, pattern(MaxFrameBody), nil)
	for name, c := range map[string]struct {
		send  func(r *rawPeer)
		piece int // bytes sent per second after send returns
		limit time.Duration
		slow  bool // whether the connection must stay open
	}{
		"body announced only": {send: func(r *rawPeer) { r.announce(1, 1<<20) }, limit: 10 * time.Second},
		"one byte of a body": {
			send:  func(r *rawPeer) { r.announce(1, 1<<20); r.chunk(1, 1) },
			limit: 10 * time.Second,
		},
		"a body byte by byte": {
			send:  func(r *rawPeer) { r.announce(1, 1<<20); r.chunkHeader(1, MaxFrameBody) },
			piece: 1,
			limit: 10 * time.Second,
		},
		"one of two bodies stalls": {
			send:  func(r *rawPeer) { r.announce(1, 1<<20); r.announce(2, 1<<20); r.chunkHeader(2, MaxFrameBody) },
			piece: 8 << 10,
			limit: 20 * time.Second,
		},
		"partial header": {
			send:  func(r *rawPeer) { _, _ = r.nc.Write(frame[:3]) },
			limit: 10 * time.Second,
		},
		"half a frame": {
			send:  func(r *rawPeer) { _, _ = r.nc.Write(frame[:100<<10]) },
			limit: 10 * time.Second,
		},
		"a frame byte by byte": {
			send:  func(r *rawPeer) { _, _ = r.nc.Write(frame[:20]) },
			piece: 1,
			limit: 10 * time.Second,
		},
		"a slow frame": {
			send:  func(r *rawPeer) { _, _ = r.nc.Write(frame[:20]) },
			piece: 2 << 10,
			slow:  true,
		},
		"a slow body": {
			send:  func(r *rawPeer) { r.announce(1, 1<<20); r.chunkHeader(1, MaxFrameBody) },
			piece: 2 << 10,
			slow:  true,
		},
		"idle":                        {send: func(r *rawPeer) {}, slow: true},
		"idle after a complete frame": {send: func(r *rawPeer) { _, _ = r.nc.Write(frame) }, slow: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn, r := newRawPeer(t, Options{Serve: block})
				start := time.Now()
				go func() { _, _ = io.Copy(io.Discard, r.nc) }()
				c.send(r)
				for range 60 {
					if conn.Err() != nil {
						break
					}
					time.Sleep(time.Second)
					if c.piece > 0 {
						_, _ = r.nc.Write(pattern(c.piece))
					}
				}
				if c.slow {
					require.NoError(t, conn.Err())
					return
				}
				require.ErrorIs(t, waitClosed(t, conn), ErrStalled)
				require.LessOrEqual(t, time.Since(start), c.limit+2*time.Second)
			})
		})
	}
}

// chunkHeader sends the header of a chunk without its body.
func (r *rawPeer) chunkHeader(call uint64, size int) {
	r.t.Helper()
	_, err := r.nc.Write(wire.AppendHeader(nil, &wire.Header{Kind: wire.KindChunk, Call: call}, size))
	require.NoError(r.t, err)
}

// throttled is a net.Conn that writes at most rate bytes per second.
type throttled struct {
	net.Conn
	rate int
}

func (c throttled) Write(b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		part := min(len(b)-n, max(c.rate/10, 1))
		time.Sleep(time.Duration(part) * time.Second / time.Duration(c.rate))
		part, err = c.Conn.Write(b[n : n+part])
		n += part
	}
	return n, err
}

// TestSlowLink checks that several large bodies round-trip over a 10 KiB/s link
// without timing out.
func TestSlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cn, sn := net.Pipe()
		budget := budgetOf(64 << 20)
		const size = 600 << 10
		opts := Options{Serve: echo, ReceiveBudget: budget, WriteTimeout: time.Minute}
		c := New(throttled{cn, 10 << 10}, opts)
		s := New(throttled{sn, 10 << 10}, opts)
		defer c.Close()
		defer s.Close()
		var wg sync.WaitGroup
		for range maxStreams + 1 {
			wg.Go(func() {
				r, err := c.Call(t.Context(), Request{Body: pattern(size)}, nil)
				require.NoError(t, err)
				requireBytes(t, pattern(size), r.Body)
			})
		}
		wg.Wait()
		synctest.Wait()
		require.Zero(t, budget.Used())
	})
}

// TestLastStreamSurvivesSlowLink checks that the last of several interleaved
// bodies is not treated as stalled when the others complete.
func TestLastStreamSurvivesSlowLink(t *testing.T) {
	long.Medium(t)
	testSlowLink(t, func(cn, sn net.Conn) (net.Conn, net.Conn) { return cn, sn })
}

func testSlowLink(t *testing.T, over func(cn, sn net.Conn) (net.Conn, net.Conn)) {
	for size := 270 << 10; size < 700<<10; size += 54 << 10 {
		synctest.Test(t, func(t *testing.T) {
			cn, sn := net.Pipe()
			a, b := over(throttled{cn, 10 << 10}, throttled{sn, 10 << 10})
			opts := Options{Serve: echo, WriteTimeout: time.Minute, SilenceTimeout: 2 * time.Second}
			c := New(a, opts)
			s := New(b, opts)
			defer c.Close()
			defer s.Close()
			var wg sync.WaitGroup
			for range maxStreams {
				wg.Go(func() {
					r, err := c.Call(t.Context(), Request{Body: pattern(size)}, nil)
					require.NoError(t, err, "%d bytes", size)
					requireBytes(t, pattern(size), r.Body)
				})
			}
			wg.Wait()
		})
	}
}

// TestBudgetIsReleased checks that the memory of incomplete bodies is released
// when the call is canceled or the connection closes.
func TestBudgetIsReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(64 << 20)
		const size = 1 << 20
		for end, finish := range []func(c *Conn, r *rawPeer){
			func(c *Conn, r *rawPeer) { r.send(wire.Header{Kind: wire.KindCancel, Call: 1}) },
			func(c *Conn, r *rawPeer) { c.Abort(nil) },
			func(c *Conn, r *rawPeer) { r.nc.Close() },
			func(c *Conn, r *rawPeer) { c.Close() },
		} {
			for _, chunks := range []int{0, 1, 3} {
				c, r := newRawPeer(t, Options{Serve: block, ReceiveBudget: budget})
				ctx, cancel := context.WithCancel(t.Context())
				go func() { _, _ = c.Call(ctx, Request{}, nil) }()
				id := r.next(wire.KindRequest).Call
				r.announce(1, size)
				r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
				for range chunks {
					r.chunk(1, MaxFrameBody)
					r.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(MaxFrameBody)...)
				}
				synctest.Wait()
				if chunks > 0 {
					require.Positive(t, budget.Used())
				}
				finish(c, r)
				cancel()
				if end == 0 {
					r.next(wire.KindCancel)
				}
				synctest.Wait()
				require.Zero(t, budget.Used(), "%d", end)
				c.Close()
			}
		}
	})
}

// reserveAndReply is a handler that reserves and returns a reply of req.Op
// times 64 KiB.
func reserveAndReply(ctx context.Context, req Request, _ func(Reply) bool) Reply {
	size := int(req.Op) << 16
	if req.Reserve(ctx, size) != nil {
		return Reply{Code: 99}
	}
	return Reply{Body: make([]byte, size)}
}

// TestUnreadRepliesAreLimited checks that a peer that does not read its replies
// holds at most a quarter of the budget and is eventually disconnected.
func TestUnreadRepliesAreLimited(t *testing.T) {
	for _, op := range []uint8{1, 4, 16} { // both single-frame and chunked replies
		synctest.Test(t, func(t *testing.T) {
			budget := budgetOf(8 << 20)
			opts := Options{Serve: reserveAndReply, ReplyBudget: budget}
			var conns []*Conn
			for i := range 3 {
				c, r := newRawPeer(t, opts)
				for call := range uint64(100) {
					r.send(wire.Header{Kind: wire.KindRequest, Code: op, Call: call})
				}
				synctest.Wait()
				require.LessOrEqual(t, budget.Used(), (i+1)*2<<20)
				require.Greater(t, budget.Used(), (i+1)*2<<20-2*int(op)<<16)
				conns = append(conns, c)
			}
			c, r := newRawPeer(t, opts)
			start := time.Now()
			r.send(wire.Header{Kind: wire.KindRequest, Code: 16, Call: 1})
			require.Equal(
				t,
				uint64(1<<20),
				r.next(wire.KindReply).Fields.BodySize,
				"other connections must still be served",
			)
			require.Zero(t, time.Since(start))
			for received := 0; received < 1<<20; {
				received += len(r.next(wire.KindChunk).Body)
			}
			time.Sleep(11 * time.Second)
			for _, c := range conns {
				require.Error(t, c.Err())
			}
			require.NoError(t, c.Err())
			synctest.Wait()
			require.Zero(t, budget.Used())
		})
	}
}

// TestNonReadingPeerIsEvicted checks that a peer that does not read is
// disconnected after slowPeerTimeout when other connections are waiting for the
// budget.
func TestNonReadingPeerIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(8 << 20)
		opts := Options{Serve: reserveAndReply, ReplyBudget: budget}
		var conns []*Conn
		for range 5 {
			c, r := newRawPeer(t, opts)
			for call := range uint64(100) {
				r.send(wire.Header{Kind: wire.KindRequest, Code: 4, Call: call})
			}
			conns = append(conns, c)
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), 8<<20)
		time.Sleep(time.Second)
		_, r := newRawPeer(t, opts)
		start := time.Now()
		r.send(wire.Header{Kind: wire.KindRequest, Code: 1, Call: 1})
		require.Len(t, r.next(wire.KindReply).Body, 64<<10)
		require.InDelta(t, 2*time.Second, time.Since(start), float64(time.Second))
		broken := 0
		for _, c := range conns {
			if c.Err() != nil {
				require.ErrorIs(t, c.Err(), ErrSlow)
				broken++
			}
		}
		require.Positive(t, broken)
	})
}

// TestReserveIsCanceled checks that Reserve returns when the deadline passes,
// the call is canceled or the connection closes.
func TestReserveIsCanceled(t *testing.T) {
	for name, end := range map[string]func(r *rawPeer){
		"deadline":   func(*rawPeer) { time.Sleep(2 * time.Second) },
		"cancel":     func(r *rawPeer) { r.send(wire.Header{Kind: wire.KindCancel, Call: 100}) },
		"connection": func(r *rawPeer) { r.nc.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				budget := budgetOf(2 << 20)
				failed := 0
				c, r := newRawPeer(
					t,
					Options{
						ReplyBudget: budget,
						Serve: func(ctx context.Context, req Request, p func(Reply) bool) Reply {
							reply := reserveAndReply(ctx, req, p)
							if reply.Code == 99 {
								failed++
							}
							return reply
						},
					},
				)
				r.send(wire.Header{Kind: wire.KindRequest, Code: 16, Call: 1})
				synctest.Wait()
				used := budget.Used()
				require.Equal(t, 1<<20, used)
				r.send(
					wire.Header{
						Kind:   wire.KindRequest,
						Code:   16,
						Call:   100,
						Fields: wire.Fields{Deadline: time.Second},
					},
				)
				synctest.Wait()
				require.Equal(t, 2, c.Stats().Serving)
				require.Equal(t, used, budget.Used())
				end(r)
				synctest.Wait()
				require.Equal(t, 1, failed)
				c.Close()
				require.Zero(t, budget.Used())
				require.Empty(t, budget.queue)
			})
		})
	}
}

// TestFastRepliesUseBudget checks that fast-path requests are rejected once
// unread replies fill the connection's share of the budget.
func TestFastRepliesUseBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(1 << 20)
		c, r := newRawPeer(t, Options{ReplyBudget: budget, Serve: echo, Fast: func(*Request) (Reply, bool) {
			return Reply{Body: make([]byte, 30<<10)}, true
		}})
		for call := range uint64(500) {
			r.send(wire.Header{Kind: wire.KindRequest, Call: call})
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), 1<<20)
		answered := 0
		busy := 0
		for range 500 {
			var f wire.Frame
			require.NoError(t, r.fr.Read(&f))
			if f.Kind == wire.KindReply {
				answered++
			} else {
				require.Equal(t, uint8(wire.CodeBusy), f.Code)
				busy++
			}
		}
		require.InDelta(t, (256<<10)/(30<<10), answered, 4, "want a quarter of the budget plus the batch being written")
		require.Positive(t, busy)
		synctest.Wait()
		require.Zero(t, budget.Used())
		require.NoError(t, c.Err())
	})
}
