package mux

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/peercachetest/memnet"
)

const testSilenceTimeout = 2 * time.Second

// memnetPair is like pair, but uses a simulated network that can be
// partitioned.
func memnetPair(t *testing.T, client, server Options) (nw *memnet.Network, c, s *Conn) {
	nw = memnet.New()
	ln, err := nw.Host("b").Listen("b:1")
	require.NoError(t, err)
	cn, err := nw.Host("a").DialContext(t.Context(), "tcp", "b:1")
	require.NoError(t, err)
	sn, err := ln.Accept()
	require.NoError(t, err)
	c = New(cn, client)
	s = New(sn, server)
	t.Cleanup(func() {
		c.Close()
		s.Close()
		ln.Close()
	})
	return nw, c, s
}

// requireAlive fails the test if any of conns is closed.
func requireAlive(t *testing.T, conns ...*Conn) {
	t.Helper()
	synctest.Wait()
	for _, c := range conns {
		require.NoError(t, c.Err())
	}
}

// TestKeepaliveAfterPackets checks that sending a packet during a partition
// closes the connection. Without keepalives, the kernel would accept packets
// for minutes without delivering them.
func TestKeepaliveAfterPackets(t *testing.T) {
	for name, cut := range map[string]func(nw *memnet.Network){
		"both ways": func(nw *memnet.Network) { nw.Cut("a", "b") },
		"outbound":  func(nw *memnet.Network) { nw.CutOneWay("a", "b") },
		"inbound":   func(nw *memnet.Network) { nw.CutOneWay("b", "a") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				packets := 0
				nw, c, s := memnetPair(
					t,
					Options{SilenceTimeout: testSilenceTimeout},
					Options{SilenceTimeout: testSilenceTimeout, OnPacket: func([]byte, uint64) { packets++ }},
				)
				for range 600 {
					require.True(t, c.Send([]byte("x")))
					time.Sleep(100 * time.Millisecond)
				}
				time.Sleep(time.Hour) // an idle connection stays open
				c.Send([]byte("x"))
				time.Sleep(time.Hour)
				requireAlive(t, c, s)
				require.Equal(t, 601, packets)

				cut(nw)
				time.Sleep(time.Hour) // an idle connection sends no pings
				requireAlive(t, c, s)
				c.Send([]byte("x"))
				start := time.Now()
				require.ErrorIs(t, waitClosed(t, c), ErrSilent)
				require.Equal(t, testSilenceTimeout, time.Since(start))
			})
		})
	}
}

// TestKeepaliveAfterProgressReply checks that sending a progress reply during a
// partition closes the connection, which cancels the handler.
func TestKeepaliveAfterProgressReply(t *testing.T) {
	for name, cut := range map[string]func(nw *memnet.Network){
		"both ways": func(nw *memnet.Network) { nw.Cut("a", "b") },
		"outbound":  func(nw *memnet.Network) { nw.CutOneWay("b", "a") },
		"inbound":   func(nw *memnet.Network) { nw.CutOneWay("a", "b") },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				took := make(chan time.Duration, 2)
				nw, c, s := memnetPair(
					t,
					Options{},
					Options{
						SilenceTimeout: testSilenceTimeout,
						Serve: func(ctx context.Context, _ Request, progress func(Reply) bool) Reply {
							time.Sleep(time.Second)
							start := time.Now()
							progress(Reply{Code: 1})
							select {
							case <-ctx.Done():
							case <-time.After(time.Hour):
							}
							took <- time.Since(start)
							return Reply{}
						},
					},
				)
				c.Call(t.Context(), Request{Op: 1}, nil)
				require.Equal(t, time.Hour, <-took)
				requireAlive(t, c, s)
				go c.Call(t.Context(), Request{Op: 1}, nil)
				time.Sleep(time.Second / 2)
				cut(nw)
				require.Equal(t, testSilenceTimeout, <-took)
				require.ErrorIs(t, s.Err(), ErrSilent)
			})
		})
	}
}

// TestKeepaliveDetectsOneWayPartition checks that the peer's own pings do not
// count as keepalive responses.
func TestKeepaliveDetectsOneWayPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		took := make(chan time.Duration, 1)
		nw, c, s := memnetPair(
			t,
			Options{},
			Options{
				SilenceTimeout: testSilenceTimeout,
				Serve: func(ctx context.Context, _ Request, progress func(Reply) bool) Reply {
					time.Sleep(time.Second)
					start := time.Now()
					progress(Reply{Code: 1})
					<-ctx.Done()
					took <- time.Since(start)
					return Reply{}
				},
			},
		)
		go c.Call(t.Context(), Request{Op: 1}, nil)
		time.Sleep(time.Second / 2)
		nw.CutOneWay("b", "a")
		// Sleep until the server has sent its ping.
		time.Sleep(time.Second/2 + testSilenceTimeout*3/8)
		c.mu.Lock()
		require.NoError(t, c.sendControlLocked(&wire.Header{Kind: wire.KindVoid, Flags: wire.FlagPing}, nil))
		c.mu.Unlock()
		require.LessOrEqual(t, <-took, 2*testSilenceTimeout)
		require.ErrorIs(t, s.Err(), ErrSilent)
	})
}

// TestKeepaliveExcludesSchedulerLag checks that local scheduler lag does not
// count toward the timeout.
func TestKeepaliveExcludesSchedulerLag(t *testing.T) {
	for _, late := range []time.Duration{0, testSilenceTimeout / 2, 3 * testSilenceTimeout} {
		synctest.Test(t, func(t *testing.T) {
			busy := late
			opts := Options{
				SilenceTimeout: testSilenceTimeout,
				SchedulerLag:   func(last time.Duration) time.Duration { return min(busy, last) },
			}
			nw, c, _ := memnetPair(t, opts, Options{})
			nw.Cut("a", "b")
			c.Send([]byte("x"))
			start := time.Now()
			require.ErrorIs(t, waitClosed(t, c), ErrSilent)
			require.Equal(t, testSilenceTimeout+late, time.Since(start))
		})
	}
}

// TestKeepaliveUnderContinuousSends checks that the timeout fires even if
// packets are sent continuously or the socket buffer is full.
func TestKeepaliveUnderContinuousSends(t *testing.T) {
	for _, size := range []int{10, 60 << 10} {
		synctest.Test(t, func(t *testing.T) {
			nw, c, _ := memnetPair(t, Options{SilenceTimeout: testSilenceTimeout}, Options{})
			for range 33 {
				c.Send(make([]byte, size))
				time.Sleep(10 * time.Millisecond)
			}
			nw.Cut("a", "b")
			start := time.Now()
			for c.Err() == nil {
				c.Send(make([]byte, size))
				time.Sleep(10 * time.Millisecond)
			}
			require.ErrorIs(t, c.Err(), ErrSilent)
			require.LessOrEqual(t, time.Since(start), testSilenceTimeout+10*time.Millisecond)
			require.GreaterOrEqual(t, time.Since(start), testSilenceTimeout/2)
		})
	}
}

// TestKeepaliveDuringLongCall checks that a call may take arbitrarily long as
// long as the peer responds to pings.
func TestKeepaliveDuringLongCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw, c, s := memnetPair(t, Options{SilenceTimeout: testSilenceTimeout}, Options{
			SilenceTimeout: testSilenceTimeout,
			Serve: func(ctx context.Context, req Request, _ func(Reply) bool) Reply {
				select {
				case <-ctx.Done():
				case <-time.After(time.Hour):
				}
				return Reply{}
			},
		})
		_, err := c.Call(t.Context(), Request{}, nil)
		require.NoError(t, err)
		requireAlive(t, c, s)

		time.AfterFunc(10*time.Minute, func() { nw.Cut("a", "b") })
		start := time.Now()
		_, err = c.Call(t.Context(), Request{}, nil)
		requireSent(t, true, err, ErrSilent)
		require.LessOrEqual(t, time.Since(start), 10*time.Minute+testSilenceTimeout+testSilenceTimeout/checksPerTimeout)
	})
}

// TestKeepaliveToleratesShortPartition checks that a partition shorter than the
// timeout does not close the connection.
func TestKeepaliveToleratesShortPartition(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw, c, s := memnetPair(t, Options{SilenceTimeout: testSilenceTimeout}, Options{})
		for range 20 {
			nw.Cut("a", "b")
			for range 14 {
				c.Send([]byte("x"))
				time.Sleep(100 * time.Millisecond)
			}
			nw.HealAll()
			time.Sleep(time.Second)
		}
		requireAlive(t, c, s)
	})
}

// slowConn is a net.Conn that limits its write rate.
type slowConn struct {
	net.Conn
	rate int // bytes per second
}

func (c slowConn) Write(b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		var k int
		k, err = c.Conn.Write(b[n:min(n+c.rate/100, len(b))])
		n += k
		time.Sleep(10 * time.Millisecond)
	}
	return n, err
}

// TestKeepaliveDuringLargeTransfer checks that a large request or reply on a
// slow link may take longer than the timeout.
func TestKeepaliveDuringLargeTransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cn, sn := net.Pipe()
		opts := Options{SilenceTimeout: testSilenceTimeout, WriteTimeout: time.Hour, Serve: echo}
		c := New(slowConn{cn, 100_000}, opts)
		s := New(slowConn{sn, 100_000}, opts)
		defer c.Close()
		defer s.Close()
		body := pattern(5 << 20)
		reply, err := c.Call(t.Context(), Request{Body: body}, nil)
		require.NoError(t, err)
		requireBytes(t, body, reply.Body)
	})
}

// TestKeepaliveAfterProcessPause checks that the timeout restarts after this
// process was paused.
func TestKeepaliveAfterProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nw, c, _ := memnetPair(t, Options{SilenceTimeout: testSilenceTimeout}, Options{})
		nw.Cut("a", "b")
		c.Send([]byte("x"))
		time.Sleep(testSilenceTimeout * 3 / 4)
		c.mu.Lock()
		c.keepalive.due -= time.Hour // simulate a timer that fired late
		c.mu.Unlock()
		start := time.Now()
		require.ErrorIs(t, waitClosed(t, c), ErrSilent)
		require.Greater(t, time.Since(start), testSilenceTimeout/2)
	})
}

// TestPacketDoesNotDelayFailureOfCall checks that a call on a broken link fails
// after the silence timeout, whenever a packet is sent during the call.
func TestPacketDoesNotDelayFailureOfCall(t *testing.T) {
	for delay := 50 * time.Millisecond; delay < testSilenceTimeout; delay += 200 * time.Millisecond {
		synctest.Test(t, func(t *testing.T) {
			nw, c, _ := memnetPair(t, Options{SilenceTimeout: testSilenceTimeout}, Options{})
			nw.Cut("a", "b")
			start := time.Now()
			time.AfterFunc(delay, func() { c.Send([]byte("x")) })
			_, err := c.Call(t.Context(), Request{Op: 1}, nil)
			require.ErrorIs(t, err, ErrSilent)
			require.Equal(t, testSilenceTimeout, time.Since(start), "packet after %v", delay)
		})
	}
}
