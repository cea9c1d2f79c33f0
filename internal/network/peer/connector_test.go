package peer

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/network/mux"
)

// TestAbortedDial checks that aborting a dial fails its waiters but does not
// count as a dial failure, so that the next caller dials without a backoff.
func TestAbortedDial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refused := errors.New("refused")
		attempts := 0
		c := &connector{
			spawn: func(f func(context.Context)) bool { go f(t.Context()); return true },
			dial: func(ctx context.Context) (*mux.Conn, error) {
				attempts++
				if attempts > 2 {
					return nil, refused
				}
				<-ctx.Done()
				return nil, ctx.Err()
			},
		}
		get := func() <-chan error {
			result := make(chan error, 1)
			go func() {
				_, err := c.get(t.Context())
				result <- err
			}()
			synctest.Wait()
			return result
		}

		waits := get()
		c.drop()
		require.ErrorIs(t, <-waits, ErrDialAborted)
		require.False(t, c.failing())

		waits = get()
		require.Equal(t, 2, attempts)
		c.retryNow() // the dial is too recent to be restarted
		synctest.Wait()
		require.Equal(t, 2, attempts)
		time.Sleep(dialStallTimeout + time.Millisecond)
		c.retryNow()
		require.ErrorIs(t, <-waits, refused, "waiters should receive the result of the restarted dial")
		require.Equal(t, 3, attempts)
		require.True(t, c.failing())
		_, err := c.get(t.Context())
		require.ErrorIs(t, err, refused)
		require.Equal(t, 3, attempts, "must not dial during the backoff")
		c.close()
	})
}

// TestBrokenConnectionIsNotReturned checks that get returns a new connection
// immediately after the previous one breaks, even if reap has not yet cleared
// it.
func TestBrokenConnectionIsNotReturned(t *testing.T) {
	var tasks sync.WaitGroup
	c := &connector{
		spawn: func(f func(context.Context)) bool { tasks.Go(func() { f(t.Context()) }); return true },
		dial: func(context.Context) (*mux.Conn, error) {
			conn, other := net.Pipe()
			t.Cleanup(func() { other.Close() })
			return mux.New(conn, mux.Options{}), nil
		},
	}
	for range 1000 {
		conn, err := c.get(t.Context())
		require.NoError(t, err)
		require.False(t, conn.IsClosed())
		conn.Abort(nil)
	}
	c.close()
	tasks.Wait()
}

// TestNoRedialLoopWhenPeerHangsUp checks that get dials only once if the peer
// closes the connection right after the handshake.
func TestNoRedialLoopWhenPeerHangsUp(t *testing.T) {
	var tasks sync.WaitGroup
	var dials atomic.Int64
	c := &connector{
		spawn: func(f func(context.Context)) bool { tasks.Go(func() { f(t.Context()) }); return true },
		dial: func(context.Context) (*mux.Conn, error) {
			dials.Add(1)
			conn, other := net.Pipe()
			other.Close()
			hung := mux.New(conn, mux.Options{})
			<-hung.Done()
			return hung, nil
		},
	}
	conn, err := c.get(t.Context())
	require.NoError(t, err)
	require.True(t, conn.IsClosed())
	require.EqualValues(t, 1, dials.Load())
	c.close()
	tasks.Wait()
}
