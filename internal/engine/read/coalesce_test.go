package read

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/base/clock"
	"github.com/peercache/peercache/internal/model/protocol"
	"github.com/peercache/peercache/internal/state/local"
)

// A coalescerFixture is a coalescer with one request in flight and several
// callers queued behind it.
type coalescerFixture struct {
	coalescer *coalescer
	key       fetchKey
	requests  atomic.Int64 // number of requests sent for the queued callers
	results   chan Result
}

const coalescedCallers = 5

func newCoalescerFixture(ctx context.Context, t *testing.T) *coalescerFixture {
	member := local.New(
		local.Options{Name: "test", Clock: clock.NewSystem(), Interval: time.Second, Timeout: 5 * time.Second},
	)
	t.Cleanup(member.Tasks.Close)
	c := &coalescerFixture{
		coalescer: newCoalescer(&Reader{local: member}),
		results:   make(chan Result, coalescedCallers),
	}
	require.True(t, c.coalescer.tryStart(0, c.key))
	require.False(t, c.coalescer.tryStart(0, c.key))
	for range coalescedCallers {
		go func() {
			c.results <- c.coalescer.joinNext(ctx, 0, c.key, 0, func(context.Context) Result {
				c.requests.Add(1)
				return resultOf(protocol.Entry{Value: []byte("new")})
			})
		}()
	}
	synctest.Wait()
	return c
}

// Queued callers must not use the request in flight, because its response may
// predate a write that they have observed.
func TestCallersShareTheNextRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		require.Zero(t, c.requests.Load())
		c.coalescer.finish(0, c.key, resultOf(protocol.Entry{Value: []byte("old")}))
		for range coalescedCallers {
			require.Equal(t, "new", string((<-c.results).Entry.Value))
		}
		require.EqualValues(t, 1, c.requests.Load())
	})
}

func TestCallersShareAFailedLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCoalescerFixture(t.Context(), t)
		c.coalescer.finish(0, c.key, Result{Err: &protocol.LoadError{Err: errors.New("database down")}})
		for range coalescedCallers {
			require.ErrorIs(t, (<-c.results).Err, protocol.ErrLoad)
		}
		require.Zero(t, c.requests.Load())
	})
}

func TestNoRequestIsSentForCancelledCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		c := newCoalescerFixture(ctx, t)
		cancel()
		c.coalescer.finish(0, c.key, Result{})
		for range coalescedCallers {
			require.ErrorIs(t, (<-c.results).Err, context.Canceled)
		}
		require.Zero(t, c.requests.Load())
		require.True(t, c.coalescer.tryStart(0, c.key))
	})
}
