package mux

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/sockerr"
	"github.com/peercache/peercache/internal/model/wire"
)

// TestClose checks that Close cancels the handlers, waits for them, and is
// idempotent.
func TestClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var closed []error
		handler := false
		c, s := pair(t, Options{}, Options{
			Serve: func(ctx context.Context, _ Request, _ func(Reply) bool) Reply {
				<-ctx.Done()
				time.Sleep(time.Second)
				handler = true
				return Reply{}
			},
			OnClose: func(err error) { closed = append(closed, err) },
		})
		var err error
		go func() { _, err = c.Call(t.Context(), Request{}, nil) }()
		synctest.Wait()
		require.NoError(t, s.Err())
		begin := time.Now()
		for range 2 {
			require.NoError(t, s.Close())
			require.True(t, handler)
			require.Equal(t, time.Second, time.Since(begin))
		}
		s.Abort(io.EOF)
		require.Equal(t, ErrClosed, s.Err())
		require.Equal(t, []error{ErrClosed}, closed)
		synctest.Wait()
		require.ErrorIs(t, err, io.EOF)
		require.ErrorIs(t, c.Err(), io.EOF)
		require.False(t, c.Send(nil))
	})
}

func TestAbortFromCallbacks(t *testing.T) {
	reason := errors.New("why")
	var s *Conn
	ready := make(chan struct{})
	abort := func() { <-ready; s.Abort(reason) }
	for name, opts := range map[string]Options{
		"serve":  {Serve: func(context.Context, Request, func(Reply) bool) Reply { abort(); return Reply{} }},
		"fast":   {Fast: func(*Request) (Reply, bool) { abort(); return Reply{}, true }},
		"heard":  {OnRead: func() error { abort(); return nil }},
		"packet": {OnPacket: func([]byte, uint64) { abort() }},
		"error":  {OnRead: func() error { return reason }},
	} {
		t.Run(name, func(t *testing.T) {
			ready = make(chan struct{})
			var closed atomic.Int32
			opts.OnClose = func(err error) {
				require.Equal(t, reason, err)
				closed.Add(1)
			}
			var c *Conn
			c, s = pair(t, Options{}, opts)
			close(ready)
			c.Send([]byte("packet"))
			_, err := c.Call(t.Context(), Request{}, nil)
			require.Error(t, err)
			require.NoError(t, s.Close())
			require.Equal(t, reason, s.Err())
			require.Equal(t, int32(1), closed.Load())
		})
	}
}

// TestNoFrameIsHandledAfterOnReadFails checks that an error from OnRead
// discards the data just read. Nodes rely on this to ignore stale data after a
// process pause.
func TestNoFrameIsHandledAfterOnReadFails(t *testing.T) {
	handled := false
	paused := errors.New("paused")
	c, r := newRawPeer(t, Options{
		OnRead: func() error { return paused },
		Fast:   func(*Request) (Reply, bool) { handled = true; return Reply{}, true },
	})
	r.send(wire.Header{Kind: wire.KindRequest})
	require.Equal(t, paused, waitClosed(t, c))
	c.Close()
	require.False(t, handled)
}

// TestNoFrameIsHandledAfterAbort checks that Abort stops frame handling, even
// for frames from the same read.
func TestNoFrameIsHandledAfterAbort(t *testing.T) {
	handled := 0
	var c *Conn
	ready := make(chan struct{})
	c, r := newRawPeer(t, Options{OnPacket: func([]byte, uint64) { <-ready; handled++; c.Abort(nil) }})
	close(ready)
	h := wire.Header{Kind: wire.KindPacket}
	two := wire.AppendFrame(wire.AppendFrame(nil, &h, nil, nil), &h, nil, nil)
	_, err := r.nc.Write(two)
	require.NoError(t, err)
	<-c.Done()
	c.Close()
	require.Equal(t, 1, handled)
}

// TestNoRequestIsServedAfterAbort checks that a request is not served if the
// connection is aborted during the read that completes its body.
func TestNoRequestIsServedAfterAbort(t *testing.T) {
	var c *Conn
	served := false
	ready := make(chan struct{})
	const size = 4 * minDirectRead
	c, r := newRawPeer(t, Options{
		Serve: func(_ context.Context, req Request, _ func(Reply) bool) Reply {
			served = true
			return Reply{}
		},
		OnRead: func() error {
			<-ready
			c.mu.Lock()
			s := c.requests.calls[1]
			last := s != nil && s.in != nil && s.in.complete()
			c.mu.Unlock()
			if last {
				c.Abort(nil)
			}
			return nil
		},
	})
	close(ready)
	r.send(wire.Header{Kind: wire.KindRequest, Call: 1, Fields: wire.Fields{BodySize: size}})
	r.send(wire.Header{Kind: wire.KindChunk, Call: 1}, make([]byte, size)...)
	<-c.Done()
	c.Close()
	require.False(t, served)
}

func TestPackets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []string
		var digests []uint64
		digest := uint64(0)
		c, _ := pair(t, Options{PacketDigest: func() uint64 { digest++; return digest }}, Options{
			OnPacket: func(p []byte, d uint64) {
				got = append(got, string(p))
				digests = append(digests, d)
			},
		})
		for _, p := range []string{"one", "", "three"} {
			b := []byte(p)
			require.True(t, c.Send(b))
			clear(b) // safe because Send copies the packet
		}
		synctest.Wait()
		require.Equal(t, []string{"one", "", "three"}, got)
		require.Equal(t, []uint64{1, 2, 3}, digests)
		require.False(t, c.Send(make([]byte, MaxFrameBody+1)))
		require.Equal(t, int64(1), c.Stats().PacketsDropped)
	})
}

// TestPacketsAreDropped checks that Send drops packets beyond MaxPackets
// instead of blocking.
func TestPacketsAreDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{MaxPackets: 3})
		require.True(t, c.Send([]byte{0}))
		synctest.Wait() // the writer is now blocked on this packet
		sent := 0
		for i := range 10 {
			if c.Send([]byte{byte(i)}) {
				sent++
			}
		}
		require.Equal(t, 3, sent)
		require.Equal(t, int64(7), c.Stats().PacketsDropped)
		for range 4 {
			r.next(wire.KindPacket)
		}
		synctest.Wait()
		require.True(t, c.Send(nil))
	})
}

// TestPacketsAreDroppedByBytes checks that Send drops packets beyond MaxQueue
// bytes.
func TestPacketsAreDroppedByBytes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := newRawPeer(t, Options{MaxQueue: 1000})
		require.True(t, c.Send(nil))
		synctest.Wait()
		require.True(t, c.Send(make([]byte, 600)))
		require.False(t, c.Send(make([]byte, 600)))
	})
}

func TestLastRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reads := 0
		begin := time.Now()
		c, r := newRawPeer(t, Options{OnRead: func() error { reads++; return nil }})
		time.Sleep(time.Second)
		require.Equal(t, time.Second, c.SinceLastRead())
		require.True(t, c.LastRead().Equal(begin))
		r.send(wire.Header{Kind: wire.KindVoid})
		synctest.Wait()
		require.Equal(t, 1, reads)
		require.Zero(t, c.SinceLastRead())
		time.Sleep(2 * time.Second)
		require.Equal(t, 2*time.Second, c.SinceLastRead())
		require.True(t, c.LastRead().Equal(begin.Add(time.Second)))
		r.nc.Close()
		synctest.Wait()
		require.True(t, c.LastRead().Equal(begin.Add(3*time.Second)), "a hangup must update LastRead")
	})
}

// brokenPipeConn simulates a connection that the peer has closed, where a write
// detects the hangup before a read does.
type brokenPipeConn struct{ net.Conn }

func (brokenPipeConn) Write([]byte) (int, error) { return 0, syscall.EPIPE }

func TestHangupOnWriteUpdatesLastRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cn, sn := net.Pipe()
		defer sn.Close()
		c := New(brokenPipeConn{cn}, Options{})
		defer c.Close()
		time.Sleep(time.Second)
		require.True(t, c.Send(nil))
		synctest.Wait()
		require.True(t, sockerr.IsBrokenPipe(c.Err()), c.Err())
		require.Zero(t, c.SinceLastRead())
	})
}

// TestWriteTimeout checks that the connection is closed if the peer stops
// reading.
func TestWriteTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{WriteTimeout: 4 * time.Second})
		go func() { r.next(wire.KindPacket) }()
		c.Send(nil)
		time.Sleep(time.Second / 2) // too short for the write deadline to be extended
		begin := time.Now()
		_, err := c.Call(t.Context(), Request{}, nil)
		requireSent(t, true, err, os.ErrDeadlineExceeded)
		require.GreaterOrEqual(t, time.Since(begin), 3*time.Second)
		require.LessOrEqual(t, time.Since(begin), 4*time.Second)
	})
}

// TestIdleConnectionDoesNotTimeOut checks that a write deadline that expires
// while the connection is idle does not affect later writes.
func TestIdleConnectionDoesNotTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := pair(t, Options{}, Options{Serve: echo})
		for range 5 {
			_, err := c.Call(t.Context(), Request{}, nil)
			require.NoError(t, err)
			time.Sleep(time.Minute)
		}
	})
}

// TestPeerSendsRequestsWithoutReading checks that unread replies do not
// accumulate without limit.
func TestPeerSendsRequestsWithoutReading(t *testing.T) {
	for name, opts := range map[string]Options{
		"refusals": {},
		"fast":     {Fast: func(*Request) (Reply, bool) { return Reply{Body: make([]byte, 1000)}, true }},
		"serve":    {Fast: func(*Request) (Reply, bool) { return Reply{Body: make([]byte, 1000)}, true }, Serve: echo},
	} {
		t.Run(name, func(t *testing.T) {
			opts.MaxQueue = 10_000
			opts.MaxInFlight = 10
			opts.WriteTimeout = time.Hour
			c, r := newRawPeer(t, opts)
			var b []byte
			for i := range 100 {
				b = wire.AppendFrame(b, &wire.Header{Kind: wire.KindRequest, Call: uint64(i)}, nil, nil)
			}
			for {
				if _, err := r.nc.Write(b); err != nil {
					break
				}
				for i := range 100 {
					b[i*wire.HeaderSize+13]++ // use new call IDs
					if b[i*wire.HeaderSize+13] == 0 {
						b[i*wire.HeaderSize+12]++
					}
				}
				c.mu.Lock()
				pending := len(c.out.buf)
				c.mu.Unlock()
				require.LessOrEqual(t, pending, 10_000+MaxFrameBody+1100)
			}
			require.ErrorIs(t, c.Err(), ErrSlow)
		})
	}
}

// TestDrain checks that in-flight requests are answered and that later requests
// fail on the peer without being sent.
func TestDrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, s := pair(
			t,
			Options{Serve: echo},
			Options{Serve: func(ctx context.Context, req Request, _ func(Reply) bool) Reply {
				time.Sleep(time.Second)
				return Reply{Body: pattern(300_000)}
			}},
		)
		var wg sync.WaitGroup
		for range 3 {
			wg.Go(func() {
				_, err := c.Call(t.Context(), Request{}, nil)
				require.NoError(t, err)
			})
		}
		synctest.Wait()
		begin := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second/2)
		defer cancel()
		require.ErrorIs(t, s.Drain(ctx), context.DeadlineExceeded)
		_, err := c.Call(t.Context(), Request{}, nil)
		require.ErrorIs(t, err, ErrGoingAway)
		for range 2 {
			wg.Go(func() { require.NoError(t, s.Drain(t.Context())) })
		}
		wg.Wait()
		require.Equal(t, time.Second, time.Since(begin))
		_, err = c.Call(t.Context(), Request{}, nil)
		requireSent(t, false, err, ErrGoingAway)
		// the draining side can still make calls
		_, err = s.Call(t.Context(), Request{}, nil)
		require.NoError(t, err)
		require.NoError(t, s.Drain(t.Context()))
		s.Close()
		require.ErrorIs(t, s.Drain(t.Context()), ErrClosed)
	})
}

// TestDrainWaitsForTheAck checks that Drain waits for the goaway
// acknowledgement, because requests may be in transit until then.
func TestDrainWaitsForTheAck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{Serve: echo})
		drained := false
		go func() {
			require.NoError(t, c.Drain(t.Context()))
			drained = true
		}()
		r.next(wire.KindGoaway)
		synctest.Wait()
		require.False(t, drained)
		r.send(wire.Header{Kind: wire.KindRequest, Call: 1, Code: 7})
		require.Equal(t, uint8(7), r.next(wire.KindReply).Code)
		synctest.Wait()
		require.False(t, drained)
		r.send(wire.Header{Kind: wire.KindGoaway, Flags: wire.FlagAck})
		synctest.Wait()
		require.True(t, drained)
	})
}

// TestDrainAndLargeRequests checks that after a goaway, announced chunked
// requests complete and unannounced ones fail with ErrNotSent.
func TestDrainAndLargeRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, r := newRawPeer(t, Options{})
		errs := make([]error, maxStreams+2)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { _, errs[i] = c.Call(t.Context(), Request{Body: pattern(MaxFrameBody + 1)}, nil) })
			synctest.Wait()
		}
		r.send(wire.Header{Kind: wire.KindGoaway})
		synctest.Wait()
		got := map[uint64]int{}
		acked := false
		for done := 0; done < len(got) || !acked; {
			var f wire.Frame
			require.NoError(t, r.fr.Read(&f))
			switch f.Kind {
			case wire.KindGoaway:
				require.Equal(t, wire.FlagAck, f.Flags)
				acked = true
			case wire.KindRequest:
				require.False(t, acked)
				got[f.Call] = 0
			case wire.KindChunk:
				got[f.Call] += len(f.Body)
				if got[f.Call] == MaxFrameBody+1 {
					done++
				}
			}
		}
		for id := range got {
			r.send(wire.Header{Kind: wire.KindReply, Call: id})
		}
		wg.Wait()
		failed := 0
		for _, err := range errs {
			if err != nil {
				requireSent(t, false, err, ErrGoingAway)
				failed++
			}
		}
		require.Equal(t, len(errs)-len(got), failed)
		require.Positive(t, failed)
	})
}

// TestCloseSkipsCloseNotify checks that Close does not block on a TLS-style
// closing message when the peer is not reading.
func TestCloseSkipsCloseNotify(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cn, sn := net.Pipe()
		defer sn.Close()
		c := New(closeNotifyConn{cn}, Options{})
		begin := time.Now()
		c.Close()
		require.Zero(t, time.Since(begin))
	})
}

// closeNotifyConn writes a final message on Close, as a TLS connection does.
type closeNotifyConn struct{ net.Conn }

func (p closeNotifyConn) NetConn() net.Conn { return p.Conn }

func (p closeNotifyConn) Close() error {
	_ = p.SetWriteDeadline(time.Now().Add(5 * time.Second))
	_, _ = p.Write([]byte("bye"))
	return p.Conn.Close()
}
