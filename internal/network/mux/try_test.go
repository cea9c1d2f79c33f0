package mux

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestTry checks that Try returns a Pending when the soft timeout expires or a
// progress reply arrives, and that Wait then returns the reply.
func TestTry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := pair(t, Options{}, Options{
			Fast: func(req *Request) (Reply, bool) { return Reply{Code: 1}, req.Op == 1 },
			Serve: func(ctx context.Context, req Request, progress func(Reply) bool) Reply {
				if req.Op == 3 {
					progress(Reply{Code: 9})
				}
				select {
				case <-time.After(time.Second):
				case <-ctx.Done():
				}
				return Reply{Code: req.Op}
			},
		})
		reply, pending, err := c.Try(t.Context(), Request{Op: 1}, time.Minute)
		require.NoError(t, err)
		require.True(t, pending.IsZero())
		require.Equal(t, uint8(1), reply.Code)

		// Concurrent calls with different soft timeouts share one timer.
		var wg sync.WaitGroup
		for i := range 20 {
			wg.Go(func() {
				softTimeout := time.Duration(1+(i*7)%20) * 20 * time.Millisecond
				start := time.Now()
				_, pending, err := c.Try(t.Context(), Request{Op: 2}, softTimeout)
				require.NoError(t, err)
				require.False(t, pending.IsZero())
				require.Equal(t, softTimeout, time.Since(start))
				reply, err := pending.Wait(t.Context(), nil)
				require.NoError(t, err)
				require.Equal(t, uint8(2), reply.Code)
				require.Equal(t, time.Second, reply.Latency)
				require.False(t, reply.HadProgress)
			})
		}
		wg.Wait()

		start := time.Now()
		_, pending, err = c.Try(t.Context(), Request{Op: 3}, time.Minute)
		require.NoError(t, err)
		require.Zero(t, time.Since(start))
		progressCalls := 0
		reply, err = pending.Wait(t.Context(), func(Reply) { progressCalls++ })
		require.NoError(t, err)
		require.True(t, reply.HadProgress)
		require.Equal(t, 1, progressCalls)

		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(100*time.Millisecond, cancel)
		_, pending, err = c.Try(ctx, Request{Op: 2}, time.Minute)
		require.True(t, pending.IsZero())
		requireSent(t, true, err, context.Canceled)

		// Closing the connection fails pending calls and stops the timer.
		_, pending, err = c.Try(t.Context(), Request{Op: 2}, time.Millisecond)
		require.NoError(t, err)
		c.Abort(nil)
		_, err = pending.Wait(t.Context(), nil)
		requireSent(t, true, err, ErrClosed)
		_, _, err = c.Try(t.Context(), Request{Op: 2}, time.Millisecond)
		requireSent(t, false, err, ErrClosed)
	})
}
