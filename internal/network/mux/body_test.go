package mux

import (
	"bytes"
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// TestBodySizes round-trips bodies whose sizes are near each chunking
// threshold, split in various ways between Body and Tail.
func TestBodySizes(t *testing.T) {
	t.Run("in memory", func(t *testing.T) { testSizes(t, pair) })
	t.Run("over loopback", func(t *testing.T) { testSizes(t, loopback) })
}

func testSizes(t *testing.T, pair func(t testing.TB, client, server Options) (c, s *Conn)) {
	const chunk = 64 << 10
	c, s := pair(t, Options{}, Options{Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
		return Reply{Body: req.Body[:len(req.Body)/3], Tail: req.Body[len(req.Body)/3:]}
	}})
	sizes := []int{
		0, 1, chunk - 1, chunk, chunk + 1, MaxFrameBody - 1,
		MaxFrameBody, MaxFrameBody + 1, 5 * chunk, 5*chunk - 1, 3 << 20,
	}
	for _, n := range sizes {
		for _, split := range []int{0, n / 2, chunk, n} {
			body := pattern(n)
			split = min(split, n)
			r, err := c.Call(t.Context(), Request{Body: body[:split], Tail: body[split:]}, nil)
			require.NoError(t, err)
			requireBytes(t, body, r.Body)
		}
	}
	eventually(t, func() bool { return announcedBytes(c) == 0 && announcedBytes(s) == 0 })
}

// TestLargeFastReplyIsCopied checks that a fast-path reply that must be chunked
// is copied, so that the handler can reuse its buffer.
func TestLargeFastReplyIsCopied(t *testing.T) {
	shared := make([]byte, 3<<20)
	c, _ := pair(t, Options{}, Options{Serve: echo, Fast: func(req *Request) (Reply, bool) {
		copy(shared, pattern(len(shared)))
		shared[0] = req.Op
		return Reply{Body: shared[:1], Tail: shared[1:]}, true
	}})
	var wg sync.WaitGroup
	for i := range 4 {
		wg.Go(func() {
			r, err := c.Call(t.Context(), Request{Op: uint8(i)}, nil)
			if err != nil || len(r.Body) != len(shared) || r.Body[0] != uint8(i) {
				t.Error(err, len(r.Body))
			}
		})
	}
	wg.Wait()
}

// TestNextPortion checks that the portion size grows after fast writes and
// resets after a slow write.
func TestNextPortion(t *testing.T) {
	c := &Conn{direct: new(directWriter)}
	size := 64 << 10
	batchSizes := []int{
		128 << 10, MaxFrameBody, 2 * MaxFrameBody,
		4 * MaxFrameBody, maxBatchChunks * MaxFrameBody, maxBatchChunks * MaxFrameBody,
	}
	for _, want := range batchSizes {
		size = c.nextPortion(size, 0)
		require.Equal(t, want, size)
	}
	require.Zero(t, c.nextPortion(size, 2*maxBatchChunks*fastChunkWrite))
	require.Equal(t, MaxFrameBody, new(Conn).nextPortion(MaxFrameBody, 0), "without a socket")
}

// TestSmallFramesInterleaveWithChunks checks that small frames are sent between
// the chunks of large bodies, and that at most maxStreams bodies are active.
func TestSmallFramesInterleaveWithChunks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{WriteTimeout: time.Hour})
		const size = 1 << 20
		for range maxStreams + 3 {
			go func() { _, _ = c.Call(t.Context(), Request{Body: pattern(size)}, nil) }()
		}
		synctest.Wait()
		got := map[uint64][]byte{}
		whole := 0
		for whole < maxStreams+3 {
			require.True(t, c.Send([]byte("small")))
			synctest.Wait()
			chunks := 0
			for small := false; !small; {
				var f wire.Frame
				require.NoError(t, r.fr.Read(&f))
				switch f.Kind {
				case wire.KindPacket:
					small = true
				case wire.KindRequest:
					require.Equal(t, uint64(size), f.Fields.BodySize)
					require.Empty(t, f.Body)
					got[f.Call] = []byte{}
					require.LessOrEqual(t, len(got)-whole, maxStreams)
				case wire.KindChunk:
					require.LessOrEqual(t, len(f.Body), MaxFrameBody)
					got[f.Call] = append(got[f.Call], f.Body...)
					if len(got[f.Call]) == size {
						requireBytes(t, pattern(size), got[f.Call])
						whole++
					}
					chunks++
				}
			}
			require.LessOrEqual(t, chunks, 2, "the small frame had to wait")
		}
	})
}

// TestLargeAndSmall sends bodies of many sizes concurrently in both directions.
func TestLargeAndSmall(t *testing.T) {
	c, s := loopback(t, Options{Serve: echo}, Options{Serve: echo})
	var wg sync.WaitGroup
	for i := range 12 {
		wg.Go(func() {
			from := c
			body := pattern(10 << (i + 7))
			if i%2 == 0 {
				from = s
			}
			for j := range 20 {
				r, err := from.Call(t.Context(), Request{Op: uint8(j), Body: body[j:], Tail: body[:j]}, nil)
				if err != nil || r.Code != uint8(j) ||
					!bytes.Equal(r.Body, append(body[j:len(body):len(body)], body[:j]...)) {
					t.Error(err, len(r.Body))
				}
			}
		})
	}
	wg.Wait()
}

// TestReplyIsFreed checks that Reply.Free is called exactly once, whether the
// reply is sent, rejected or canceled.
func TestReplyIsFreed(t *testing.T) {
	var freed atomic.Int64
	serve := func(_ context.Context, req Request, _ func(Reply) bool) Reply {
		return Reply{Body: make([]byte, int(req.Op)<<20), Free: func() { freed.Add(1) }}
	}
	for _, pair := range []func(t testing.TB, client, server Options) (c, s *Conn){pair, loopback} {
		freed.Store(0)
		c, _ := pair(t, Options{}, Options{Serve: serve, MaxBody: fixedLimit(4 << 20)})
		for op := range uint8(5) {
			_, err := c.Call(t.Context(), Request{Op: op}, nil)
			require.NoError(t, err)
		}
		eventually(t, func() bool { return freed.Load() == 5 })
		_, err := c.Call(t.Context(), Request{Op: 5}, nil)
		requireRemote(t, wire.CodeTooLarge, err)
		eventually(t, func() bool { return freed.Load() == 6 })
	}

	// The peer reads nothing and cancels its call while the writer is blocked
	// in the middle of the reply body.
	freed.Store(0)
	cn, sn := tcpPair(t)
	defer cn.Close()
	s := New(sn, Options{Serve: serve, WriteTimeout: time.Hour})
	_, err := cn.Write(wire.AppendFrame(nil, &wire.Header{Kind: wire.KindRequest, Code: 16, Call: 1}, nil, nil))
	require.NoError(t, err)
	writing := func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.out.active) == 1 && s.out.active[0].writing
	}
	at := int64(-1)
	eventually(t, func() bool { // wait until the socket buffer is full
		now := s.traffic.bytesOut.Load()
		blocked := writing() && now == at
		at = now
		time.Sleep(20 * time.Millisecond)
		return blocked
	})
	_, err = cn.Write(wire.AppendFrame(nil, &wire.Header{Kind: wire.KindCancel, Call: 1}, nil, nil))
	require.NoError(t, err)
	eventually(t, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.requests.calls) == 0
	})
	require.Zero(t, freed.Load(), "reply was freed while the writer was reading it")
	require.NoError(t, s.Close())
	require.EqualValues(t, 1, freed.Load())
}

// TestLargeRequestAbandoned checks that a caller can cancel a call while its
// chunked body is being sent.
func TestLargeRequestAbandoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{WriteTimeout: time.Hour})
		ctx, cancel := context.WithCancel(t.Context())
		body := pattern(1 << 20)
		errs := make([]error, maxStreams+1)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { _, errs[i] = c.Call(ctx, Request{Body: body}, nil) })
			synctest.Wait()
		}
		cancel()
		wg.Wait()
		for i, err := range errs {
			// The writer blocked on the first request, so the others were never
			// sent.
			requireSent(t, i == 0, err, context.Canceled)
		}
		id := r.next(wire.KindRequest).Call
		r.next(wire.KindChunk)
		require.Equal(t, id, r.next(wire.KindCancel).Call)
		require.True(t, c.Send(nil))
		r.next(wire.KindPacket)
		require.Empty(t, c.out.active)
		require.Empty(t, c.out.queue)
	})
}

// TestLargeRequestAnsweredEarly checks that the rest of a chunked request is
// not sent after the peer rejects it.
func TestLargeRequestAnsweredEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		var err error
		go func() { _, err = c.Call(t.Context(), Request{Body: pattern(8 << 20)}, nil) }()
		id := r.next(wire.KindRequest).Call
		go r.send(wire.Header{Kind: wire.KindError, Code: uint8(wire.CodeBusy), Call: id})
		chunks := 0
		for {
			var f wire.Frame
			require.NoError(t, r.fr.Read(&f))
			if f.Kind == wire.KindCancel {
				break
			}
			chunks++
			time.Sleep(time.Nanosecond) // let the reader handle the error frame
		}
		require.Less(t, chunks, 10)
		synctest.Wait()
		requireRemote(t, wire.CodeBusy, err)
	})
}

// TestLargeReplyAbandoned checks that canceling a call during a chunked reply
// sends a cancel frame and releases the reply's memory.
func TestLargeReplyAbandoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{MaxBody: fixedLimit(1 << 20)})
		for range 10 { // more replies than the limit allows at once
			ctx, cancel := context.WithCancel(t.Context())
			var err error
			go func() { _, err = c.Call(ctx, Request{}, nil) }()
			id := r.next(wire.KindRequest).Call
			r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: 1 << 20}})
			r.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(1000)...)
			synctest.Wait()
			require.Equal(t, 1<<20, announcedBytes(c))
			cancel()
			require.Equal(t, id, r.next(wire.KindCancel).Call)
			synctest.Wait()
			requireSent(t, true, err, context.Canceled)
			require.Zero(t, announcedBytes(c))
			// This chunk was already in flight when the call was canceled.
			r.send(wire.Header{Kind: wire.KindChunk, Flags: wire.FlagReply, Call: id}, pattern(1000)...)
		}
		require.NoError(t, c.Err())
	})
}

// TestServerStopsLargeReply checks that the server stops sending a chunked
// reply when the call is canceled.
func TestServerStopsLargeReply(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{Serve: func(context.Context, Request, func(Reply) bool) Reply {
			return Reply{Body: pattern(8 << 20)}
		}})
		r.send(wire.Header{Kind: wire.KindRequest, Call: 5})
		require.Equal(t, uint64(8<<20), r.next(wire.KindReply).Fields.BodySize)
		r.next(wire.KindChunk)
		r.send(wire.Header{Kind: wire.KindCancel, Call: 5})
		r.send(wire.Header{Kind: wire.KindRequest, Call: 6})
		for {
			var f wire.Frame
			require.NoError(t, r.fr.Read(&f))
			if f.Kind == wire.KindReply {
				require.Equal(t, uint64(6), f.Call)
				break
			}
		}
		require.Equal(t, uint64(6), r.next(wire.KindChunk).Call)
		require.Equal(t, uint64(6), r.next(wire.KindChunk).Call)
		require.Equal(t, 1, c.Stats().Serving)
	})
}

// TestDeadlineOfLargeReply checks that a chunked reply is aborted with
// wire.CodeDeadline when the request's deadline passes.
func TestDeadlineOfLargeReply(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{Serve: func(context.Context, Request, func(Reply) bool) Reply {
			return Reply{Body: pattern(8 << 20)}
		}})
		r.send(wire.Header{Kind: wire.KindRequest, Call: 5, Fields: wire.Fields{Deadline: time.Second}})
		time.Sleep(2 * time.Second)
		for {
			var f wire.Frame
			require.NoError(t, r.fr.Read(&f))
			if f.Kind == wire.KindError {
				require.Equal(t, uint8(wire.CodeDeadline), f.Code)
				break
			}
		}
		synctest.Wait()
		require.Zero(t, c.Stats().Serving)
	})
}

// TestRequestBytesAreLimited checks the limit on the total size of the requests
// being received or served.
func TestRequestBytesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		c, r := newRawPeer(t, Options{MaxBody: fixedLimit(size), Serve: echo})
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for i := range maxStreams {
			r.send(wire.Header{Kind: wire.KindRequest, Call: uint64(i), Fields: wire.Fields{BodySize: size}})
		}
		synctest.Wait()
		runtime.ReadMemStats(&after)
		require.Less(
			t,
			after.TotalAlloc-before.TotalAlloc,
			uint64(size),
			"buffers were allocated before the first chunk",
		)
		r.send(wire.Header{Kind: wire.KindRequest, Call: 100, Fields: wire.Fields{BodySize: size}})
		f := r.next(wire.KindError)
		require.Equal(t, uint64(100), f.Call)
		require.Equal(t, uint8(wire.CodeBusy), f.Code)
		// chunk of a rejected request; ignored
		r.send(wire.Header{Kind: wire.KindChunk, Call: 100}, 1, 2, 3)
		r.send(wire.Header{Kind: wire.KindCancel, Call: 0})
		r.send(wire.Header{Kind: wire.KindRequest, Call: 101, Fields: wire.Fields{BodySize: size}})
		synctest.Wait()
		require.Equal(t, maxStreams, c.Stats().Serving)
		require.Equal(t, maxStreams*size, announcedBytes(c))
		r.send(wire.Header{Kind: wire.KindRequest, Call: 102, Fields: wire.Fields{BodySize: 1 << 62}})
		require.Equal(t, uint8(wire.CodeTooLarge), r.next(wire.KindError).Code)
	})
}

// TestReplyBytesAreLimited checks that when a peer announces too many large
// replies at once, only the calls over the limit fail.
func TestReplyBytesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		c, r := newRawPeer(t, Options{MaxBody: fixedLimit(size)})
		errs := make([]error, maxStreams+1)
		for i := range errs {
			go func() { _, errs[i] = c.Call(t.Context(), Request{Op: uint8(i)}, nil) }()
		}
		var last uint8
		for range errs {
			f := r.next(wire.KindRequest)
			last = f.Code
			r.send(wire.Header{Kind: wire.KindReply, Call: f.Call, Fields: wire.Fields{BodySize: size}})
		}
		r.next(wire.KindCancel)
		synctest.Wait()
		requireSent(t, true, errs[last], errReplyCapacity)
		require.Equal(t, maxStreams*size, announcedBytes(c))
		require.Equal(t, maxStreams, c.Stats().Calls)
	})
}

// TestProtocolViolations checks that a protocol violation closes the
// connection.
func TestProtocolViolations(t *testing.T) {
	request := func(call uint64, size uint64) wire.Frame {
		return wire.Frame{Kind: wire.KindRequest, Call: call, Fields: wire.Fields{BodySize: size}}
	}
	chunk := func(call uint64, n int) wire.Frame {
		return wire.Frame{Kind: wire.KindChunk, Call: call, Body: make([]byte, n)}
	}
	block := func(ctx context.Context, _ Request, _ func(Reply) bool) Reply { <-ctx.Done(); return Reply{} }
	for name, frames := range map[string][]wire.Frame{
		"duplicate call ID":           {request(1, 0), request(1, 0)},
		"duplicate chunked call ID":   {request(1, 9), request(1, 9)},
		"chunk exceeds body size":     {request(1, 9), chunk(1, 10)},
		"chunks exceed body size":     {request(1, 9), chunk(1, 5), chunk(1, 5)},
		"empty chunk":                 {request(1, 9), chunk(1, 0)},
		"announcing frame has a body": {{Header: request(1, 9).Header, Body: []byte("x")}},
		"snapshot frame":              {{Kind: wire.KindData}},
		"critical field in a packet":  nil,
	} {
		t.Run(name, func(t *testing.T) {
			c, r := newRawPeer(t, Options{Serve: block})
			var b []byte
			for _, f := range frames {
				b = wire.AppendFrame(b, &f.Header, f.Body, nil)
			}
			if frames == nil {
				b = unknownCriticalFrame(wire.KindPacket, 0)
			}
			_, _ = r.nc.Write(b)
			require.ErrorIs(t, waitClosed(t, c), ErrProtocol)
		})
	}
	t.Run("frame too large", func(t *testing.T) {
		c, r := newRawPeer(t, Options{MaxFrame: 1000})
		_, _ = r.nc.Write([]byte{0, 0, 4, 0})
		require.ErrorIs(t, waitClosed(t, c), wire.ErrTooLarge)
		require.ErrorIs(t, c.Err(), ErrProtocol)
	})
	t.Run("reply announced twice", func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		go func() { _, _ = c.Call(t.Context(), Request{}, nil) }()
		id := r.next(wire.KindRequest).Call
		r.send(wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: 9}})
		_, _ = r.nc.Write(
			wire.AppendFrame(
				nil,
				&wire.Header{Kind: wire.KindReply, Call: id, Fields: wire.Fields{BodySize: 9}},
				nil,
				nil,
			),
		)
		require.ErrorIs(t, waitClosed(t, c), ErrProtocol)
	})
}

// unknownCriticalFrame returns an encoded frame with an unknown critical field.
func unknownCriticalFrame(kind wire.Kind, call byte) []byte {
	return []byte{0, 0, 0, 14, byte(kind), 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, call, 0x80 | 99, 0}
}

// TestUnknownCriticalField checks that an unknown critical field fails only the
// affected call.
func TestUnknownCriticalField(t *testing.T) {
	c, r := newRawPeer(t, Options{Serve: echo})
	_, err := r.nc.Write(unknownCriticalFrame(wire.KindRequest, 9))
	require.NoError(t, err)
	f := r.next(wire.KindError)
	require.Equal(t, uint64(9), f.Call)
	require.Equal(t, uint8(wire.CodeUnsupported), f.Code)
	require.Contains(t, string(f.Body), "critical field")

	done := make(chan error)
	go func() {
		_, err := c.Call(t.Context(), Request{}, nil)
		done <- err
	}()
	b := unknownCriticalFrame(wire.KindReply, 0)
	id := r.next(wire.KindRequest).Call
	for i := range 7 {
		b[9+i] = byte(id >> (8 * (6 - i)))
	}
	_, err = r.nc.Write(b)
	require.NoError(t, err)
	r.next(wire.KindCancel)
	requireSent(t, true, <-done, wire.ErrCritical)
	require.NoError(t, c.Err())
}

// TestFramesForUnknownCallsAreIgnored checks that replies and chunks with an
// unknown call ID do not affect the connection.
func TestFramesForUnknownCallsAreIgnored(t *testing.T) {
	c, r := newRawPeer(t, Options{Serve: echo})
	for _, h := range []wire.Header{
		{Kind: wire.KindReply, Call: 1}, {Kind: wire.KindReply, Call: wire.MaxCall, Fields: wire.Fields{BodySize: 9}},
		{Kind: wire.KindError}, {Kind: wire.KindProgress, Call: 1}, {Kind: wire.KindCancel, Call: 1},
		{Kind: wire.KindChunk, Call: 1}, {Kind: wire.KindChunk, Flags: wire.FlagReply, Call: 1},
		{Kind: wire.KindVoid}, {Kind: wire.KindPacket}, {Kind: wire.KindGoaway, Flags: wire.FlagAck},
	} {
		r.send(h, 1)
	}
	r.send(wire.Header{Kind: wire.KindRequest, Call: 3, Code: 4})
	require.Equal(t, uint8(4), r.next(wire.KindReply).Code)
	require.NoError(t, c.Err())
}

// TestKeepalivesDuringLargeRequest checks that the receiver of a slow chunked
// request sends periodic keepalive responses, whether chunks arrive whole or in
// parts.
func TestKeepalivesDuringLargeRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, r := newRawPeer(t, Options{Serve: echo, ChunkThreshold: 1})
		const size = 1 << 20
		body := pattern(size)
		r.send(wire.Header{Kind: wire.KindRequest, Call: 1, Fields: wire.Fields{BodySize: size}})
		keepalives := 0
		var reply []byte
		done := make(chan struct{})
		go func() {
			defer close(done)
			for len(reply) < size {
				var f wire.Frame
				if r.fr.Read(&f) != nil {
					return
				}
				switch f.Kind {
				case wire.KindVoid:
					keepalives++
				case wire.KindChunk:
					reply = append(reply, f.Body...)
				}
			}
		}()
		const chunk = 64 << 10
		for at := 0; at < size; at += chunk {
			h := wire.Header{Kind: wire.KindChunk, Call: 1}
			if at < size/2 {
				time.Sleep(2 * partialAckInterval)
				r.send(h, body[at:at+chunk]...)
				continue
			}
			frame := wire.AppendFrame(nil, &h, body[at:at+chunk], nil)
			for len(frame) > 0 {
				time.Sleep(partialAckInterval / 2)
				n := min(len(frame), 16<<10)
				_, err := r.nc.Write(frame[:n])
				require.NoError(t, err)
				frame = frame[n:]
			}
		}
		<-done
		requireBytes(t, body, reply)
		require.InDelta(t, 8+4*8/2, keepalives, 4)
	})
}

// TestActiveStreamBytesAreLimited checks that fewer than maxStreams very large
// bodies are sent concurrently, so that the receiver's limit is not exceeded.
func TestActiveStreamBytesAreLimited(t *testing.T) {
	const limit, size = largeBody + 1<<20, 20 << 20
	o := new(outbox)
	for i := range 6 {
		o.add(
			&stream{
				header: wire.Header{Call: uint64(i)},
				size:   size,
				body:   make([]byte, size),
				done:   make(chan struct{}),
			},
		)
	}
	o.add(&stream{header: wire.Header{Call: 6}, size: limit, body: make([]byte, limit), done: make(chan struct{})})
	peak := 0
	for {
		o.announce(maxActiveBytes(limit))
		if len(o.active) == 0 {
			break
		}
		o.advance(new(batch), size/3, 0)
		sum := 0
		for _, a := range o.active {
			sum += a.size
		}
		require.Equal(t, sum, o.activeBytes)
		require.LessOrEqual(t, sum, maxActiveBytes(limit))
		peak = max(peak, len(o.active))
		o.buf = o.buf[:0]
	}
	require.Equal(t, 3, peak)
	require.Zero(t, o.activeBytes)
	require.Empty(t, o.queue)
}

// TestInitialReplyBuffer checks that a reply's initial buffer is at most 1.5
// MiB, regardless of the announced size.
func TestInitialReplyBuffer(t *testing.T) {
	cn, sn := tcpPair(t)
	defer sn.Close()
	c := New(cn, Options{})
	defer c.Close()
	for _, size := range []int{1 << 20, 3<<19 - 1, 3<<19 + 1, DefaultMaxBody} {
		a := &assembly{header: wire.Header{Kind: wire.KindReply}, size: size}
		require.NoError(t, c.growBuffer(a))
		require.Positive(t, cap(a.body))
		require.LessOrEqual(t, cap(a.body), 3<<19)
	}
}

func TestRequestBufferGrowsWithData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := newRawPeer(t, Options{})
		for _, size := range []int{24<<10 - 1, 25 << 10, 192<<10 - 1, 193 << 10, 2 << 20} {
			a := &assembly{header: wire.Header{Kind: wire.KindRequest}, size: size}
			for len(a.body) < size {
				require.NoError(t, c.growBuffer(a))
				require.LessOrEqual(t, cap(a.body), max(12*len(a.body), 24<<10))
				a.body = a.body[:cap(a.body)]
			}
		}
	})
}
