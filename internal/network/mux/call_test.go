package mux

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
)

// TestManyCalls runs a thousand concurrent callers on each side of a connection
// and checks that each receives its own reply.
func TestManyCalls(t *testing.T) {
	cn, sn := tcpPair(t)
	fast := func(req *Request) (Reply, bool) {
		return Reply{Code: req.Op, Body: append(req.Scratch, req.Body...)}, req.Op%2 == 0
	}
	opts := Options{Serve: echo, Fast: fast}
	c := New(cn, opts)
	s := New(sn, opts)
	defer c.Close()
	defer s.Close()
	var wg sync.WaitGroup
	for i := range 1000 {
		for _, from := range []*Conn{c, s} {
			wg.Go(func() {
				for round := range 3 {
					body := binary.BigEndian.AppendUint64(nil, uint64(i*10+round))
					tail := pattern(i * 7)
					r, err := from.Call(t.Context(), Request{Op: uint8(i), Body: body, Tail: tail}, nil)
					if err != nil || r.Code != uint8(i) || string(r.Body) != string(body)+string(tail) {
						t.Error(i, round, err, len(r.Body))
					}
				}
			})
		}
	}
	wg.Wait()
	// The writer updates its counters after Write returns, which may be after
	// the replies have arrived.
	eventually(t, func() bool {
		out := c.Stats()
		in := s.Stats()
		return out.FramesOut == in.FramesIn && out.BytesOut == in.BytesIn
	})
	st := c.Stats()
	require.Equal(t, int64(6000), st.FramesOut)
	require.Zero(t, st.Calls)
	require.Zero(t, st.Serving)
	require.Zero(t, announcedBytes(s))
}

func TestFieldsRoundTrip(t *testing.T) {
	fields := wire.Fields{Deadline: time.Second, Digest: 1, Clock: 2, OpID: 3, BodySize: 99, Load: 4}
	want := fields
	want.BodySize = 0
	for _, size := range []int{0, 10, MaxFrameBody + 1} {
		c, _ := pair(t, Options{}, Options{Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
			if size <= MaxFrameBody && req.Fields != want {
				return Reply{Code: 1}
			}
			return Reply{Fields: fields, Body: req.Body}
		}})
		r, err := c.Call(t.Context(), Request{Fields: fields, Body: pattern(size)}, nil)
		require.NoError(t, err)
		require.Equal(t, uint8(0), r.Code)
		require.Equal(t, want, r.Fields)
		requireBytes(t, pattern(size), r.Body)
	}
}

// TestDeadlinePropagates checks that a request carries the time remaining when
// it is written, not when it was queued.
func TestDeadlinePropagates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		for range 2 {
			go func() { _, _ = c.Call(ctx, Request{}, nil) }()
			synctest.Wait() // the first request blocks the writer; the second is queued
		}
		time.Sleep(4 * time.Second)
		require.Equal(t, 10*time.Second, r.next(wire.KindRequest).Fields.Deadline)
		require.Equal(t, 6*time.Second, r.next(wire.KindRequest).Fields.Deadline)
	})
}

// TestDeadlineBoundsHandler checks that the handler's context expires together
// with the caller's.
func TestDeadlineBoundsHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var handler error
		c, s := pair(t, Options{}, Options{Serve: func(ctx context.Context, _ Request, _ func(Reply) bool) Reply {
			<-ctx.Done()
			handler = ctx.Err()
			time.Sleep(time.Second)
			return Reply{}
		}})
		begin := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		_, err := c.Call(ctx, Request{}, nil)
		requireSent(t, true, err, context.DeadlineExceeded)
		require.Equal(t, 3*time.Second, time.Since(begin))
		synctest.Sleep(2 * time.Second)
		require.Error(t, handler)
		require.Zero(t, s.Stats().Serving)
		require.Zero(t, c.Stats().Calls)
	})
}

// TestDeadlineFieldWithoutContextDeadline checks that Fields.Deadline applies
// to the handler when the caller's context has no deadline.
func TestDeadlineFieldWithoutContextDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := pair(t, Options{}, Options{Serve: func(ctx context.Context, _ Request, _ func(Reply) bool) Reply {
			<-ctx.Done()
			return Reply{Code: 7}
		}})
		begin := time.Now()
		r, err := c.Call(context.Background(), Request{Fields: wire.Fields{Deadline: time.Second}}, nil)
		require.NoError(t, err)
		require.Equal(t, uint8(7), r.Code)
		require.Equal(t, time.Second, time.Since(begin))
	})
}

func TestCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var handler error
		c, s := pair(t, Options{}, Options{Serve: func(ctx context.Context, _ Request, _ func(Reply) bool) Reply {
			<-ctx.Done()
			handler = ctx.Err()
			return Reply{}
		}})
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			time.Sleep(time.Second)
			cancel()
		}()
		_, err := c.Call(ctx, Request{}, nil)
		requireSent(t, true, err, context.Canceled)
		synctest.Wait()
		require.Equal(t, context.Canceled, handler)
		require.Zero(t, s.Stats().Serving)

		_, err = c.Call(ctx, Request{}, nil) // ctx is already canceled
		requireSent(t, false, err, context.Canceled)
	})
}

// TestUnsentRequestIsWithdrawn checks that a request canceled while queued
// never reaches the peer and fails with ErrNotSent. A request canceled during
// the write counts as sent.
func TestUnsentRequestIsWithdrawn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		first, leaveFirst := context.WithCancel(t.Context())
		second, leaveSecond := context.WithTimeout(t.Context(), time.Hour)
		errs := make([]error, 3)
		var wg sync.WaitGroup
		for i, ctx := range []context.Context{first, second, t.Context()} {
			wg.Go(func() { _, errs[i] = c.Call(ctx, Request{Op: uint8(i)}, nil) })
			synctest.Wait()
		}
		leaveSecond()
		leaveFirst()
		synctest.Wait()
		requireSent(t, true, errs[0], context.Canceled)
		requireSent(t, false, errs[1], context.Canceled)

		require.Equal(t, uint8(0), r.next(wire.KindRequest).Code)
		require.Equal(t, uint8(1), r.next(wire.KindVoid).Code)
		f := r.next(wire.KindRequest)
		require.Equal(t, uint8(2), f.Code)
		r.next(wire.KindCancel) // cancels the first call
		r.send(wire.Header{Kind: wire.KindReply, Call: f.Call})
		wg.Wait()
		require.NoError(t, errs[2])
	})
}

// TestBrokenConnectionFailsCalls checks that all calls fail immediately when
// the connection breaks, and that each error reports whether the request may
// have been sent.
func TestBrokenConnectionFailsCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		errs := make([]error, 3)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { _, errs[i] = c.Call(t.Context(), Request{}, nil) })
			synctest.Wait()
		}
		begin := time.Now()
		r.nc.Close()
		wg.Wait()
		require.Zero(t, time.Since(begin))
		// The peer read no bytes of the first request, but it counts as sent
		// because the writer had picked up its batch.
		requireSent(t, true, errs[0], c.Err())
		requireSent(t, false, errs[1], c.Err())
		requireSent(t, false, errs[2], c.Err())
		_, err := c.Call(t.Context(), Request{}, nil)
		requireSent(t, false, err, c.Err())
		require.ErrorContains(t, err, "request not sent")
		require.ErrorContains(t, errs[0], "call failed")
	})
}

func TestProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var late func(Reply) bool
		c, s := pair(
			t,
			Options{},
			Options{Serve: func(ctx context.Context, req Request, progress func(Reply) bool) Reply {
				late = progress
				for i := range req.Op {
					if !progress(Reply{Code: i, Body: []byte{i}, Fields: wire.Fields{Clock: 9}}) {
						return Reply{Code: 255}
					}
					time.Sleep(time.Second)
				}
				return Reply{Code: req.Op}
			}},
		)
		var got []Reply
		begin := time.Now()
		r, err := c.Call(t.Context(), Request{Op: 3}, func(r Reply) {
			require.Equal(t, time.Duration(len(got))*time.Second, time.Since(begin))
			got = append(got, r)
		})
		require.NoError(t, err)
		require.Equal(t, uint8(3), r.Code)
		require.Len(t, got, 3)
		for i, r := range got {
			require.Equal(t, Reply{Code: uint8(i), Body: []byte{byte(i)}, Fields: wire.Fields{Clock: 9}}, r)
		}
		require.False(t, late(Reply{}), "progress reply was accepted after the call ended")

		r, err = c.Call(t.Context(), Request{Op: 2}, nil) // no progress callback
		require.NoError(t, err)
		require.Equal(t, uint8(2), r.Code)
		require.Zero(t, s.Stats().Serving)
	})
}

// TestProgressIsBounded checks that a slow caller receives only the most recent
// progress replies.
func TestProgressIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := pair(t, Options{}, Options{Serve: func(_ context.Context, _ Request, progress func(Reply) bool) Reply {
			if progress(Reply{Body: make([]byte, maxProgressBody+1)}) {
				return Reply{Code: 1}
			}
			for i := range 100 {
				progress(Reply{Code: uint8(i)})
			}
			time.Sleep(time.Minute)
			return Reply{}
		}})
		var got []uint8
		r, err := c.Call(t.Context(), Request{}, func(r Reply) {
			if len(got) == 0 {
				time.Sleep(time.Second)
			}
			got = append(got, r.Code)
		})
		require.NoError(t, err)
		require.Zero(t, r.Code)
		require.LessOrEqual(t, len(got), 2*maxProgress)
		require.Equal(t, uint8(99), got[len(got)-1])
	})
}

// TestProgressPanics checks that a panic in onProgress propagates to the caller
// and cancels the call.
func TestProgressPanics(t *testing.T) {
	c, s := pair(t, Options{}, Options{Serve: func(ctx context.Context, _ Request, progress func(Reply) bool) Reply {
		progress(Reply{})
		<-ctx.Done()
		return Reply{}
	}})
	require.PanicsWithValue(t, "mine", func() {
		_, _ = c.Call(t.Context(), Request{}, func(Reply) { panic("mine") })
	})
	require.Zero(t, c.Stats().Calls)
	eventually(t, func() bool { return s.Stats().Serving == 0 })
}

func TestPanicBecomesErrorReply(t *testing.T) {
	for name, f := range map[string]func(){
		"panic":  func() { panic("at the disco") },
		"error":  func() { panic(io.ErrNoProgress) },
		"nil":    func() { var p *int; *p = 1 },
		"goexit": runtime.Goexit,
	} {
		t.Run(name, func(t *testing.T) {
			var calls atomic.Int32
			opts := Options{
				Serve:   func(context.Context, Request, func(Reply) bool) Reply { f(); return Reply{} },
				OnPanic: func(v any, stack []byte) { calls.Add(1); panic("again") },
			}
			c, _ := pair(t, Options{}, opts)
			for range 3 {
				_, err := c.Call(t.Context(), Request{}, nil)
				requireRemote(t, wire.CodePanic, err)
			}
			require.Equal(t, int32(3), calls.Load())
			if name == "goexit" {
				return // Goexit in Fast ends the reader goroutine; tested below
			}
			opts.Fast = func(*Request) (Reply, bool) { f(); return Reply{}, true }
			opts.Serve = nil
			c, _ = pair(t, Options{}, opts)
			for range 3 {
				_, err := c.Call(t.Context(), Request{}, nil)
				requireRemote(t, wire.CodePanic, err)
			}
		})
	}
	t.Run("others", func(t *testing.T) {
		c, s := pair(t, Options{}, Options{
			OnPacket: func([]byte, uint64) { panic("packet") },
			OnClose:  func(error) { panic("closed") },
		})
		require.True(t, c.Send(nil))
		require.ErrorContains(t, waitClosed(t, s), "packet")
		c, s = pair(t, Options{}, Options{OnRead: func() error { panic("heard") }})
		require.True(t, c.Send(nil))
		require.ErrorContains(t, waitClosed(t, s), "heard")
		c, s = pair(
			t,
			Options{},
			Options{Fast: func(*Request) (Reply, bool) { runtime.Goexit(); return Reply{}, false }},
		)
		_, err := c.Call(t.Context(), Request{}, nil)
		require.Error(t, err)
		require.Error(t, waitClosed(t, s))
	})
}

func TestBusy(t *testing.T) {
	release := make(chan struct{})
	c, s := pair(t, Options{}, Options{
		MaxInFlight: 2,
		Serve:       func(context.Context, Request, func(Reply) bool) Reply { <-release; return Reply{} },
	})
	errs := make(chan error, 2)
	for range 2 {
		go func() {
			_, err := c.Call(t.Context(), Request{}, nil)
			errs <- err
		}()
	}
	eventually(t, func() bool { return s.Stats().Serving == 2 })
	_, err := c.Call(t.Context(), Request{}, nil)
	require.True(t, requireRemote(t, wire.CodeBusy, err).Refused())
	close(release)
	require.NoError(t, <-errs)
	require.NoError(t, <-errs)
	_, err = c.Call(t.Context(), Request{}, nil)
	require.NoError(t, err)
}

func TestNoHandler(t *testing.T) {
	c, s := pair(t, Options{}, Options{})
	_, err := c.Call(t.Context(), Request{}, nil)
	requireRemote(t, wire.CodeUnsupported, err)
	_, err = s.Call(t.Context(), Request{}, nil) // the server can also call the client
	requireRemote(t, wire.CodeUnsupported, err)
}

// TestQueueIsBounded checks that a call blocks while the write queue is full,
// and fails with ErrNotSent if its context expires first.
func TestQueueIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{MaxQueue: 1000, WriteTimeout: time.Hour})
		call := func(ctx context.Context, n int, err *error) {
			go func() { _, *err = c.Call(ctx, Request{Body: make([]byte, n)}, nil) }()
			synctest.Wait()
		}
		var errs [4]error
		call(t.Context(), 10, &errs[0])  // blocks the writer
		call(t.Context(), 900, &errs[1]) // fills the queue
		begin := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		// blocks on the full queue
		_, err := c.Call(ctx, Request{Body: make([]byte, 900)}, nil)
		requireSent(t, false, err, context.DeadlineExceeded)
		require.Equal(t, time.Second, time.Since(begin))
		require.LessOrEqual(t, len(c.out.buf), 1000)

		_, _, err = c.Try(t.Context(), Request{Body: make([]byte, 900)}, time.Hour)
		requireSent(t, false, err, ErrFull)
		require.Equal(t, time.Second, time.Since(begin), "Try must not block")

		call(t.Context(), 900, &errs[2]) // queued once the writer picks up the second call
		require.Len(t, r.next(wire.KindRequest).Body, 10)
		require.Len(t, r.next(wire.KindRequest).Body, 900)
		require.Len(t, r.next(wire.KindRequest).Body, 900)

		call(t.Context(), 900, &errs[3])
		c.Abort(nil)
		synctest.Wait()
		for _, err := range errs {
			require.ErrorIs(t, err, ErrClosed)
		}
	})
}

func TestTooLarge(t *testing.T) {
	large := MaxFrameBody + 1000
	c, _ := pair(
		t,
		Options{},
		Options{MaxBody: fixedLimit(large), Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
			return Reply{Body: make([]byte, large+int(req.Op))}
		}},
	)
	_, err := c.Call(t.Context(), Request{Body: make([]byte, 18<<20)}, nil)
	requireSent(t, false, err, ErrTooLarge)
	_, err = c.Call(t.Context(), Request{Body: make([]byte, large+1)}, nil)
	requireRemote(t, wire.CodeTooLarge, err)
	_, err = c.Call(t.Context(), Request{Op: 1}, nil)
	requireRemote(t, wire.CodeTooLarge, err)
	r, err := c.Call(t.Context(), Request{Body: make([]byte, large)}, nil)
	require.NoError(t, err)
	require.Len(t, r.Body, large)

	c, s := pair(t, Options{MaxBody: fixedLimit(MaxFrameBody)}, Options{Serve: echo})
	go func() { _, _ = s.Call(t.Context(), Request{}, nil) }()
	_, err = c.Call(t.Context(), Request{Body: make([]byte, MaxFrameBody)}, nil)
	require.NoError(t, err)
}

// TestReplyTooLarge checks that an oversized reply fails only its own call, and
// that the peer stops sending it.
func TestReplyTooLarge(t *testing.T) {
	c, s := pair(
		t,
		Options{MaxBody: fixedLimit(MaxFrameBody)},
		Options{Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
			return Reply{Body: make([]byte, int(req.Op)*4<<20)}
		}},
	)
	_, err := c.Call(t.Context(), Request{Op: 1}, nil)
	requireSent(t, true, err, ErrTooLarge)
	eventually(t, func() bool { return s.Stats().Serving == 0 })
	_, err = c.Call(t.Context(), Request{}, nil)
	require.NoError(t, err)
}

// TestCodesMatchContexts checks that remote deadline and cancellation errors
// match the corresponding context errors.
func TestCodesMatchContexts(t *testing.T) {
	require.ErrorIs(t, &RemoteError{Code: wire.CodeDeadline}, context.DeadlineExceeded)
	require.ErrorIs(t, &RemoteError{Code: wire.CodeCanceled}, context.Canceled)
	require.False(t, errors.Is(&RemoteError{Code: wire.CodePanic}, context.Canceled))
	require.Equal(t, "peercache: remote error: panic: why", (&RemoteError{wire.CodePanic, "why"}).Error())
	require.Equal(t, "peercache: remote error: busy", (&RemoteError{Code: wire.CodeBusy}).Error())
}

// TestExpiredRequestIsNotServed checks that the handler is not called if the
// deadline passes while the body is arriving.
func TestExpiredRequestIsNotServed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		served := false
		_, r := newRawPeer(t, Options{Serve: func(context.Context, Request, func(Reply) bool) Reply {
			served = true
			return Reply{}
		}})
		h := wire.Header{Kind: wire.KindRequest, Call: 1, Fields: wire.Fields{Deadline: time.Second, BodySize: 2}}
		r.send(h)
		r.send(wire.Header{Kind: wire.KindChunk, Call: 1}, 1)
		time.Sleep(2 * time.Second)
		r.send(wire.Header{Kind: wire.KindChunk, Call: 1}, 2)
		time.Sleep(time.Millisecond)
		f := r.next(wire.KindError)
		require.Equal(t, uint8(wire.CodeDeadline), f.Code)
		require.False(t, served)
	})
}

// TestConnectionFailsUnderLoad checks that no call hangs and no goroutine leaks
// when a busy connection fails.
func TestConnectionFailsUnderLoad(t *testing.T) {
	for i := range 20 {
		cn, sn := tcpPair(t)
		c := New(cn, Options{Serve: echo})
		failing := &failingConn{Conn: sn}
		failing.left.Store(int64(1000 * (i + 1)))
		s := New(failing, Options{Serve: echo})
		var wg sync.WaitGroup
		var failed atomic.Int32
		for range 50 {
			for _, from := range []*Conn{c, s} {
				wg.Go(func() {
					for {
						if _, err := from.Call(t.Context(), Request{Body: pattern(200)}, nil); err != nil {
							failed.Add(1)
							return
						}
					}
				})
			}
		}
		wg.Wait()
		require.Equal(t, int32(100), failed.Load())
		c.Close()
		s.Close()
	}
}

// failingConn is a net.Conn whose writes fail after a given number of bytes.
type failingConn struct {
	net.Conn
	left atomic.Int64
}

func (c *failingConn) Write(b []byte) (int, error) {
	if left := c.left.Add(-int64(len(b))); left < 0 {
		n, _ := c.Conn.Write(b[:max(0, len(b)+int(left))])
		return n, fmt.Errorf("cable cut")
	}
	return c.Conn.Write(b)
}
