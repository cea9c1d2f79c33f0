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
)

// budgetOf is a Budget of so many bytes.
func budgetOf(most int) *Budget { return NewBudget(func() int { return most }) }

// announce says that a body comes.
func (r *rogue) announce(call uint64, size int) {
	r.t.Helper()
	r.send(wire.Header{Kind: wire.KindRequest, Call: call, Fields: wire.Fields{BodySize: uint64(size)}})
}

// chunk sends n bytes of a body.
func (r *rogue) chunk(call uint64, n int) {
	r.t.Helper()
	r.send(wire.Header{Kind: wire.KindChunk, Call: call}, pattern(n)...)
}

// block serves a request until its context ends.
func block(ctx context.Context, _ Request, _ func(Reply) bool) Reply { <-ctx.Done(); return Reply{} }

// swallow answers nothing to whatever came.
func swallow(context.Context, Request, func(Reply) bool) Reply { return Reply{} }

// TestClaimsTakeNoRoom: what a peer says that it will send takes as much as it
// has sent of it.
func TestClaimsTakeNoRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, times = DefaultMaxBody, 20
		budget := budgetOf(64 << 20)
		var conns []*Conn
		for range times {
			c, r := withRogue(t, Options{Serve: block, Received: budget})
			conns = append(conns, c)
			for call := range uint64(maxStreams) {
				r.announce(call, size)
				r.chunk(call, 1)
			}
			// The head of a chunk, and of one that would be the largest.
			_, err := r.nc.Write(wire.AppendHead(nil, &wire.Header{Kind: wire.KindChunk, Call: 1}, MaxWhole))
			require.NoError(t, err)
			_, err = r.nc.Write(pattern(100))
			require.NoError(t, err)
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), times*maxStreams*firstBody)
		for _, c := range conns {
			require.NoError(t, c.Err())
			require.Equal(t, maxStreams*size, held(c))
			require.LessOrEqual(t, c.in.frames.Size(), wire.ReadBuffer)
			c.Close()
		}
		require.Zero(t, budget.Used())

		c, r := withRogue(t, Options{Serve: block, Received: budget})
		_, err := r.nc.Write(wire.AppendHead(nil, &wire.Header{Kind: wire.KindRequest, Call: 1}, MaxWhole))
		require.NoError(t, err)
		synctest.Wait()
		require.LessOrEqual(t, c.in.frames.Size(), 4<<10, "of a frame as well")
		_, err = r.nc.Write(pattern(100 << 10))
		require.NoError(t, err)
		synctest.Wait()
		require.LessOrEqual(t, c.in.frames.Size(), 2*100<<10)
		require.Equal(t, c.in.frames.Size()-wire.ReadBuffer, budget.Used())
	})
}

// TestRoomIsShared: connections share a budget. Who finds no room is told so and
// may ask again; nobody who gets on is broken.
func TestRoomIsShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		budget := budgetOf(3 * size / 2)
		opts := Options{Serve: swallow, Received: budget}
		a, ra := withRogue(t, opts)
		b, rb := withRogue(t, opts)
		ra.announce(1, size)
		ra.chunk(1, MaxWhole)
		ra.chunk(1, MaxWhole)
		ra.chunk(1, MaxWhole)
		require.GreaterOrEqual(t, budget.Used(), 3*MaxWhole-freeBodies)

		refused := func(r *rogue, call uint64, kind wire.ErrorCode) {
			f := r.next(wire.KindError)
			require.Equal(t, call, f.Call)
			require.Equal(t, uint8(kind), f.Code)
		}
		rb.announce(7, size)
		rb.chunk(7, MaxWhole)
		go func() { // it is refused in the middle of a chunk, and of the body
			rb.chunk(7, MaxWhole)
			rb.chunk(7, MaxWhole)
			rb.chunk(7, MaxWhole)
		}()
		refused(rb, 7, wire.CodeBusy)
		synctest.Wait()
		require.Zero(t, held(b))
		ra.chunk(1, MaxWhole)
		ra.next(wire.KindReply)
		synctest.Wait()
		require.Zero(t, budget.Used())

		rb.announce(8, size)
		go func() {
			for range 4 {
				rb.chunk(8, MaxWhole)
			}
		}()
		require.Equal(t, uint64(8), rb.next(wire.KindReply).Call, "now there is")
		require.NoError(t, a.Err())
		require.NoError(t, b.Err())
	})
}

// TestSmallRequestsShareTheRoom: requests that are served count as well.
func TestSmallRequestsShareTheRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(1 << 20)
		const size = 100 << 10
		c, r := withRogue(t, Options{Serve: block, Received: budget})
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
		ended(t, c)
		c.Close()
		require.Zero(t, budget.Used())
	})
}

// TestSlowPeersMakeRoom: a peer that does not go on keeps its room until others
// need it, whether it sends a request or a reply.
func TestSlowPeersMakeRoom(t *testing.T) {
	for _, reply := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			const size = 1 << 20
			budget := budgetOf(3 * size / 2)
			opts := Options{Serve: swallow, Received: budget}
			slow, rs := withRogue(t, opts)
			good, rg := withRogue(t, opts)
			var err error
			if reply {
				go func() { _, err = slow.Call(t.Context(), Request{}, nil) }()
				id := rs.next(wire.KindRequest).Call
				rs.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
				for range 3 {
					rs.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(MaxWhole)...)
				}
			} else {
				rs.announce(1, size)
				for range 3 {
					rs.chunk(1, MaxWhole)
				}
			}
			time.Sleep(slowTime - time.Millisecond)
			ask := func(call uint64) wire.Frame {
				rg.announce(call, size)
				go func() {
					for range 4 {
						rg.chunk(call, MaxWhole)
					}
				}()
				var f wire.Frame
				for f.Kind = wire.KindVoid; f.Kind == wire.KindVoid; {
					require.NoError(t, rg.fr.Read(&f))
				}
				synctest.Wait()
				return f
			}
			require.Equal(t, wire.KindError, ask(1).Kind, "it may still go on")
			require.NoError(t, slow.Err())
			time.Sleep(relieveEvery)
			require.Equal(t, wire.KindReply, ask(2).Kind)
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

// TestRepliesFindRoom: what this side asked for finds some when requests have
// taken all.
func TestRepliesFindRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		budget := budgetOf(4 * size)
		c, r := withRogue(t, Options{Serve: block, Received: budget})
		for call := range uint64(4) {
			r.announce(call, size)
			for range 4 {
				r.chunk(call, MaxWhole)
			}
		}
		require.InDelta(t, 4*size, budget.Used(), freeBodies)
		var got Reply
		var err error
		go func() { got, err = c.Call(t.Context(), Request{}, nil) }()
		id := r.next(wire.KindRequest).Call
		r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
		for at := 0; at < size; at += MaxWhole {
			r.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(size)[at:at+MaxWhole]...)
		}
		synctest.Wait()
		require.NoError(t, err)
		requireBytes(t, pattern(size), got.Body)
	})
}

// TestStalled: what does not get on for long breaks the connection, byte by byte
// or not; what is merely slow does not.
func TestStalled(t *testing.T) {
	frame := wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Call: 9}, pattern(MaxWhole), nil)
	for name, c := range map[string]struct {
		send  func(r *rogue)
		piece int // bytes that follow each second
		most  time.Duration
		slow  bool // it is not broken
	}{
		"nothing of a body":            {send: func(r *rogue) { r.announce(1, 1<<20) }, most: 10 * time.Second},
		"a byte of a body":             {send: func(r *rogue) { r.announce(1, 1<<20); r.chunk(1, 1) }, most: 10 * time.Second},
		"a body byte by byte":          {send: func(r *rogue) { r.announce(1, 1<<20); r.head(1, MaxWhole) }, piece: 1, most: 10 * time.Second},
		"four bodies of which one is":  {send: func(r *rogue) { r.announce(1, 1<<20); r.announce(2, 1<<20); r.head(2, MaxWhole) }, piece: 8 << 10, most: 20 * time.Second},
		"half a head":                  {send: func(r *rogue) { _, _ = r.nc.Write(frame[:3]) }, most: 10 * time.Second},
		"half a frame":                 {send: func(r *rogue) { _, _ = r.nc.Write(frame[:100<<10]) }, most: 10 * time.Second},
		"a frame byte by byte":         {send: func(r *rogue) { _, _ = r.nc.Write(frame[:20]) }, piece: 1, most: 10 * time.Second},
		"a slow frame":                 {send: func(r *rogue) { _, _ = r.nc.Write(frame[:20]) }, piece: 2 << 10, slow: true},
		"a slow body":                  {send: func(r *rogue) { r.announce(1, 1<<20); r.head(1, MaxWhole) }, piece: 2 << 10, slow: true},
		"nothing":                      {send: func(r *rogue) {}, slow: true},
		"a frame and nothing after it": {send: func(r *rogue) { _, _ = r.nc.Write(frame) }, slow: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn, r := withRogue(t, Options{Serve: block})
				began := time.Now()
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
				require.ErrorIs(t, ended(t, conn), ErrStalled)
				require.LessOrEqual(t, time.Since(began), c.most+2*time.Second)
			})
		})
	}
}

// head sends the head of a chunk.
func (r *rogue) head(call uint64, size int) {
	r.t.Helper()
	_, err := r.nc.Write(wire.AppendHead(nil, &wire.Header{Kind: wire.KindChunk, Call: call}, size))
	require.NoError(r.t, err)
}

// throttled lets so many bytes through in a second.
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

// TestSlowLink: several large bodies over a link that carries ten kilobytes a
// second arrive, each way, however long it takes.
func TestSlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cn, sn := net.Pipe()
		budget := budgetOf(64 << 20)
		const size = 600 << 10
		opts := Options{Serve: echo, Received: budget, WriteTimeout: time.Minute}
		c, s := New(throttled{cn, 10 << 10}, opts), New(throttled{sn, 10 << 10}, opts)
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

// TestSlowLinkOfFew: of large bodies that are sent in turn the last is not cut off
// when the others are complete, whatever their size.
func TestSlowLinkOfFew(t *testing.T) {
	slowLink(t, func(cn, sn net.Conn) (net.Conn, net.Conn) { return cn, sn })
}

func slowLink(t *testing.T, over func(cn, sn net.Conn) (net.Conn, net.Conn)) {
	for size := 270 << 10; size < 700<<10; size += 54 << 10 {
		synctest.Test(t, func(t *testing.T) {
			cn, sn := net.Pipe()
			a, b := over(throttled{cn, 10 << 10}, throttled{sn, 10 << 10})
			opts := Options{Serve: echo, WriteTimeout: time.Minute, Silence: 2 * time.Second}
			c, s := New(a, opts), New(b, opts)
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

// TestRoomIsGivenBack: whatever becomes of bodies, their room is there again.
func TestRoomIsGivenBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(64 << 20)
		const size = 1 << 20
		for end, how := range []func(c *Conn, r *rogue){
			func(c *Conn, r *rogue) { r.send(wire.Header{Kind: wire.KindCancel, Call: 1}) },
			func(c *Conn, r *rogue) { c.Abort(nil) },
			func(c *Conn, r *rogue) { r.nc.Close() },
			func(c *Conn, r *rogue) { c.Close() },
		} {
			for _, chunks := range []int{0, 1, 3} {
				c, r := withRogue(t, Options{Serve: block, Received: budget})
				ctx, cancel := context.WithCancel(t.Context())
				go func() { _, _ = c.Call(ctx, Request{}, nil) }()
				id := r.next(wire.KindRequest).Call
				r.announce(1, size)
				r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: size}})
				for range chunks {
					r.chunk(1, MaxWhole)
					r.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(MaxWhole)...)
				}
				synctest.Wait()
				if chunks > 0 {
					require.Positive(t, budget.Used())
				}
				how(c, r)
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

// maker serves requests with replies of their op in 64 KiB, for which it asks
// for room.
func maker(ctx context.Context, req Request, _ func(Reply) bool) Reply {
	size := int(req.Op) << 16
	if req.Room(ctx, size) != nil {
		return Reply{Code: 99}
	}
	return Reply{Body: make([]byte, size)}
}

// TestRepliesThatAreNotRead: they are made as far as there is room, a connection
// has a quarter of it, and in the end the peer that does not read is cut off.
func TestRepliesThatAreNotRead(t *testing.T) {
	for _, op := range []uint8{1, 4, 16} { // whole ones and those in chunks
		synctest.Test(t, func(t *testing.T) {
			budget := budgetOf(8 << 20)
			opts := Options{Serve: maker, Replies: budget}
			var conns []*Conn
			for i := range 3 {
				c, r := withRogue(t, opts)
				for call := range uint64(100) {
					r.send(wire.Header{Kind: wire.KindRequest, Code: op, Call: call})
				}
				synctest.Wait()
				require.LessOrEqual(t, budget.Used(), (i+1)*2<<20)
				require.Greater(t, budget.Used(), (i+1)*2<<20-2*int(op)<<16)
				conns = append(conns, c)
			}
			c, r := withRogue(t, opts)
			began := time.Now()
			r.send(wire.Header{Kind: wire.KindRequest, Code: 16, Call: 1})
			require.Equal(t, uint64(1<<20), r.next(wire.KindReply).Fields.BodySize, "there is room for others")
			require.Zero(t, time.Since(began))
			for came := 0; came < 1<<20; {
				came += len(r.next(wire.KindChunk).Body)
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

// TestWhoDoesNotReadMakesRoom: when others wait, three seconds are enough.
func TestWhoDoesNotReadMakesRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(8 << 20)
		opts := Options{Serve: maker, Replies: budget}
		var conns []*Conn
		for range 5 {
			c, r := withRogue(t, opts)
			for call := range uint64(100) {
				r.send(wire.Header{Kind: wire.KindRequest, Code: 4, Call: call})
			}
			conns = append(conns, c)
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), 8<<20)
		time.Sleep(time.Second)
		_, r := withRogue(t, opts)
		began := time.Now()
		r.send(wire.Header{Kind: wire.KindRequest, Code: 1, Call: 1})
		require.Len(t, r.next(wire.KindReply).Body, 64<<10)
		require.InDelta(t, 2*time.Second, time.Since(began), float64(time.Second))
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

// TestWaitingForRoomEnds: with the request, the caller and the connection.
func TestWaitingForRoomEnds(t *testing.T) {
	for name, end := range map[string]func(r *rogue){
		"deadline":   func(*rogue) { time.Sleep(2 * time.Second) },
		"cancel":     func(r *rogue) { r.send(wire.Header{Kind: wire.KindCancel, Call: 100}) },
		"connection": func(r *rogue) { r.nc.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				budget := budgetOf(2 << 20)
				failed := 0
				c, r := withRogue(t, Options{Replies: budget, Serve: func(ctx context.Context, req Request, p func(Reply) bool) Reply {
					reply := maker(ctx, req, p)
					if reply.Code == 99 {
						failed++
					}
					return reply
				}})
				r.send(wire.Header{Kind: wire.KindRequest, Code: 16, Call: 1})
				synctest.Wait()
				used := budget.Used()
				require.Equal(t, 1<<20, used)
				r.send(wire.Header{Kind: wire.KindRequest, Code: 16, Call: 100, Fields: wire.Fields{Deadline: time.Second}})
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

// TestFastAnswersNeedRoom: those that gather because the peer does not read are
// refused beyond the room that there is.
func TestFastAnswersNeedRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		budget := budgetOf(1 << 20)
		c, r := withRogue(t, Options{Replies: budget, Serve: echo, Fast: func(*Request) (Reply, bool) {
			return Reply{Body: make([]byte, 30<<10)}, true
		}})
		for call := range uint64(500) {
			r.send(wire.Header{Kind: wire.KindRequest, Call: call})
		}
		synctest.Wait()
		require.LessOrEqual(t, budget.Used(), 1<<20)
		answered, busy := 0, 0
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
		require.InDelta(t, (256<<10)/(30<<10), answered, 4, "a quarter, and what is being written")
		require.Positive(t, busy)
		synctest.Wait()
		require.Zero(t, budget.Used())
		require.NoError(t, c.Err())
	})
}
